//! Tables of three-way decisions.
//!
//! A tree is written as words: `PATH=CONTENT[:MODE[:USER]]`. The content `/` is a directory.

use super::*;

fn tree(text: &str, user: u32) -> Tree {
    let mut tree = Tree::new();
    for word in ["=/"].into_iter().chain(text.split_whitespace()) {
        let (path, rest) = word.split_once('=').unwrap();
        let mut fields = rest.split(':');
        let content = match fields.next().unwrap() {
            "/" => Content::Directory,
            digest => Content::File {
                size: 1,
                digest: digest.to_owned(),
            },
        };
        let mode = u32::from_str_radix(fields.next().unwrap_or("644"), 8).unwrap();
        let owner = fields.next().map_or(user, |id| id.parse().unwrap());
        let entry = Entry {
            content,
            mode,
            owner: (owner, owner),
            mtime: user.into(),
        };
        tree.insert(path.to_owned(), entry);
    }
    tree
}

/// Returns a checkout in which Git tracks `*.conf` and ignores `*.db` and a missing `local.conf`.
fn checkout(text: &str, user: u32) -> Checkout {
    let files = tree(text, user);
    let mut git = BTreeMap::new();
    for path in files.keys() {
        if path.ends_with(".conf") {
            git.insert(path.clone(), GitStatus::Tracked);
        } else if !path.ends_with(".db") {
            git.insert(path.clone(), GitStatus::Untracked);
        }
    }
    Checkout {
        id: user.to_string(),
        owner: (user, user),
        mode: 0o755,
        files,
        git: Some(git),
        ignored: BTreeSet::from(["local.conf".to_owned()]),
        unreadable: Vec::new(),
    }
}

/// Checks rows of: what user 1 has deployed, the checkout of `user`, the live files, the result.
fn check(user: u32, choices: &Choices, rows: &[[&str; 4]]) {
    for row @ [deployed, local, live, expected] in rows {
        let first = Merge {
            record: &Record::default(),
            checkout: &checkout(deployed, 1),
            choices: &Choices::default(),
        };
        let record = &first.decide(&Tree::new()).record.unwrap();
        let checkout = &checkout(local, user);
        let merged = Merge {
            record,
            checkout,
            choices,
        }
        .decide(&tree(live, 1));

        let mut words = Vec::from_iter(merged.conflicts.iter().map(|path| format!("!{path}")));
        for Change { path, after, .. } in &merged.changes {
            words.push(match after {
                Some(Entry {
                    content: Content::File { digest, .. },
                    mode,
                    owner,
                    ..
                }) => format!("{path}={digest}:{mode:o}:{}", owner.0),
                Some(_) => format!("{path}=/"),
                None => format!("-{path}"),
            });
        }
        assert_eq!(words.join(" "), *expected, "{row:?}");

        let again = Merge {
            record: merged.record.as_ref().unwrap_or(record),
            checkout,
            choices: &Choices::default(),
        };
        assert_eq!(again.paths(), BTreeSet::new(), "{row:?}");
    }
}

#[test]
fn changes_of_one_side_are_kept() {
    let rows = [
        ["a=1", "a=1", "a=2 own=1", ""],
        ["a=1", "a=1", "", ""],
        ["a=1", "a=2", "a=1 own=1", "a=2:644:1"],
        ["a=1", "a=2", "a=2", ""],
        ["a=1", "a=2", "a=1:600:991", "a=2:600:991"],
        ["a=1", "a=1:600", "a=2", "a=2:600:1"],
        ["a=1", "a=1:644:991", "a=1", "a=1:644:991"],
        ["", "a=1:400:999", "", "a=1:400:999"],
        ["a=1 b=1", "b=1", "a=1 b=1", "-a"],
        ["d=/", "d=/ d/a=1", "", "d=/ d/a=1:644:1"],
        ["d=1", "d=/ d/a=1", "d=1", "d=/ d/a=1:644:1"],
    ];
    check(1, &Choices::default(), &rows);
}

#[test]
fn changes_of_both_sides_conflict() {
    let rows = [
        ["a=1", "a=2", "a=3", "!a"],
        ["a=1", "a=2", "", "!a"],
        ["", "a=1", "a=2", "!a"],
        ["a=1 b=1", "b=1", "a=2", "!a"],
        ["d=/", "d=/ d/a=1", "d=1", "!d d/a=1:644:1"],
    ];
    check(1, &Choices::default(), &rows);
}

#[test]
fn cleaned_checkout_deletes_nothing() {
    let rows = [
        ["a.db=1 b=1", "b=1", "a.db=1", ""],
        ["a=1 .keep=1", ".keep=1", "a=1", ""],
    ];
    check(1, &Choices::default(), &rows);
}

#[test]
fn another_checkout_changes_only_what_git_carries() {
    let rows = [
        ["a=1:600:991", "a=1:664", "a=1:600:991", ""],
        ["a=1:600:991", "a=2", "a=1:600:991", "a=2:600:991"],
        ["a=1", "a=1:755", "a=1", "a=1:755:1"],
        ["a=1", "a=1:400:999", "a=1", "a=1:400:999"],
        ["", "a=1", "", "a=1:644:1"],
        ["a=1 b.db=1 c=1", "c=1", "a=1 b.db=1", ""],
        ["a.conf=1 c=1", "c=1", "a.conf=1", "-a.conf"],
    ];
    check(2, &Choices::default(), &rows);
}

#[test]
fn innermost_choice_resolves_a_conflict() {
    let choices = Choices {
        local: vec![String::new(), "d/b".to_owned()],
        cluster: vec!["d".to_owned()],
    };
    let rows = [
        ["a=1", "a=2", "a=3", "a=2:644:1"],
        ["a=1 b.db=1", "a=1", "a=3 b.db=2", ""],
        ["d=/ d/a=1", "d=/ d/a=2", "d=/ d/a=3", ""],
        ["d=/ d/b=1", "d=/ d/b=1", "d=/ d/b=3", "d/b=1:644:1"],
        ["d=/ d/b=1", "d=/", "d=/ d/b=3", "-d/b"],
        ["d=/", "d=/", "d=/ d/b=3", "-d/b"],
        ["a.db=1", "a.db=2", "a.db=1", "a.db=2:644:1"],
    ];
    check(2, &choices, &rows);
}

#[test]
fn ignored_files_of_another_checkout_replace_and_delete_nothing() {
    let rows = [
        ["a.db=1", "a.db=2", "a.db=1", "!a.db"],
        ["local.conf=1 c=1", "c=1", "local.conf=1", ""],
    ];
    check(2, &Choices::default(), &rows);
    check(
        1,
        &Choices::default(),
        &[["a.db=1", "a.db=2", "a.db=1", "a.db=2:644:1"]],
    );
}
