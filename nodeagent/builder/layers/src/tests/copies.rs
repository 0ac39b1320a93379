//! Tests of `COPY`, `WORKDIR` and plain copies.

use super::*;

const USERS: &str = "etc/, etc/passwd->../../../users, users=x:x:1:1\napp:x:10:20::/:/bin/sh, etc/group=staff:x:50:";

#[track_caller]
fn check(from: &str, source: &str, options: &CopyOptions, lower: &str, expected: &str) {
    let fixture = Fixture::new();
    let from = fixture.layer(from);
    let lower = [fixture.layer(lower)];
    let before = show(&lower);
    assert_eq!(
        outcome(fixture.copy(&from, &Source::literal(source), false, options, &lower)),
        expected
    );
    assert_eq!(show(&lower), before);
}

#[test]
#[ignore = "needs root"]
fn destinations() {
    check("f=1", "f", &to("/a/b"), "", "a/, a/b=1");
    check("f=1", "f", &to("/a/b/"), "", "a/, a/b/, a/b/f=1");
    check(
        "f=1",
        "f",
        &to("/a"),
        "a/ 1777 1:2, a/g=2",
        "a/ 1777 1:2, a/f=1",
    );
    check("f=1", "f", &to("/a"), "a=2 600 1:2", "a=1");
    check(
        "f=1",
        "f",
        &to("/a/b/"),
        "a/ 2775 1:2",
        "a/ 2775 1:2, a/b/ 2755 0:2, a/b/f=1",
    );
    check("f=1, l->f", "l", &to("/"), "", "l=1");
    check(
        "d/ 700 1:1, d/e/ 700 1:1, d/l->/f",
        "d",
        &to("/a"),
        "",
        "a/, a/e/ 700 1:1, a/l->/f",
    );
    check("d/, d/f=1", "/", &to("/"), "d/ 700 1:1, d/g=2", "d/, d/f=1");
    check("f=1", "f", &to("/a/"), "a=2", "\"/a\": not a directory");
    check("f=1", "f", &to("/a/b/c"), "a=2", "\"/a\": not a directory");
    check(
        "f=1",
        "f",
        &to("/"),
        "f/",
        "\"/f\": cannot replace a directory with a file",
    );
}

#[test]
#[ignore = "needs root"]
fn symlinks_stay_in_the_root() {
    check(
        "f=1",
        "f",
        &to("/bin/"),
        "bin->usr/bin, usr/ 711, usr/bin/",
        "usr/ 711, usr/bin/, usr/bin/f=1",
    );
    check(
        "f=1",
        "f",
        &to("/l"),
        "l->../../../../outside/g",
        "outside/, outside/g=1",
    );
    check("f=1", "f", &to("/"), "f->/outside", "f=1");
    check(
        "d/, d/f=1",
        "/",
        &to("/"),
        "d->/tmp",
        "\"/d\": cannot copy a directory to a file or symlink",
    );
    check("l->/etc/passwd", "l", &to("/"), "", "\"/l\": not found");
    check(
        "l->../../../../../etc",
        "l/passwd",
        &to("/"),
        "",
        "\"/l/passwd\": not found",
    );
    check("p|", "p", &to("/"), "", "p|");
}

#[test]
#[ignore = "needs root"]
fn owners_and_modes() {
    let chown = |owner: &str| CopyOptions {
        chown: Some(owner.into()),
        ..to("/a/")
    };
    check("f=1 4755", "f", &chown("7"), "", "a/ 7:7, a/f=1 4755 7:7");
    check("f=1", "f", &chown("app"), USERS, "a/ 10:20, a/f=1 10:20");
    check(
        "f=1",
        "f",
        &chown("app:staff"),
        USERS,
        "a/ 10:50, a/f=1 10:50",
    );
    check("f=1 1:1", "f", &chown("root:8"), "a/", "a/, a/f=1 0:8");
    check("f=1 1:1", "f", &chown("app"), "", "a/, a/f=1");
    check(
        "f=1",
        "f",
        &chown("app:missing"),
        USERS,
        "a/ 10:20, a/f=1 10:20",
    );
    let fifo = "\"/etc/passwd\": not a regular file of at most 10 MiB";
    check("f=1", "f", &chown("app"), "etc/, etc/passwd|", fifo);

    let chmod = |mode: &str| CopyOptions {
        chmod: Some(mode.parse().unwrap()),
        ..to("/a/")
    };
    check(
        "d/, f=1, l->f",
        "/",
        &chmod("4750"),
        "",
        "a/, a/d/ 4750, a/f=1 4750, a/l->f",
    );
    check(
        "d/ 700, f=1 600",
        "/",
        &chmod("g+rX"),
        "",
        "a/, a/d/ 750, a/f=1 640",
    );
}

#[test]
#[ignore = "needs root"]
fn link_ignores_the_lower_layers() {
    check(
        "f=1",
        "f",
        &CopyOptions {
            link: true,
            ..to("/a/b/")
        },
        "a->c, c/ 700",
        "a/, a/b/, a/b/f=1",
    );
}

#[test]
#[ignore = "needs root"]
fn link_applies_only_where_it_replaces_no_symlink_mode_or_owner() {
    let fixture = Fixture::new();
    let lower = [fixture.layer("bin->usr, home/ 1:1, tmp/ 1777, usr/, usr/f=1 600")];
    for (destination, expected) in [
        ("/bin/", None),
        ("/bin/new/f", None),
        ("/home/f", None),
        ("/tmp/", None),
        ("/usr", Some("/usr/")),
        ("/usr/f", Some("/usr/f")),
        ("/new/", Some("/new/")),
    ] {
        assert_eq!(
            link_destination(destination, &lower).unwrap().as_deref(),
            expected,
            "{destination}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn hard_links_capabilities_and_times_are_kept() {
    let fixture = Fixture::new();
    let from = fixture.layer("d/, d/f=1, l->d");
    let lower = fixture.layer("a/, a/b/");
    fs::hard_link(from.join("d/f"), from.join("g")).unwrap();
    set_xattr(&from.join("g"), "security.capability", &CAPABILITIES);
    set_xattr(&from.join("d"), "trusted.other", b"1");
    for path in [from.join("d"), from.join("g"), lower.join("a")] {
        fs::File::open(path)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
    }
    let options = CopyOptions {
        chown: Some("1".into()),
        ..to("/a/b")
    };
    let layer = fixture
        .copy(&from, &Source::literal("/"), false, &options, &[lower])
        .unwrap();
    let file = metadata(&layer, "a/b/g");
    assert!(file.inode.is_some() && file == metadata(&layer, "a/b/d/f"));
    assert_eq!(
        file.xattrs.into_values().collect::<Vec<_>>(),
        [CAPABILITIES]
    );
    assert_eq!(
        ["a", "a/b/d", "a/b/g"].map(|path| metadata(&layer, path).mtime.seconds),
        [0; 3]
    );
    assert_eq!(metadata(&layer, "a/b/l").mtime, metadata(&from, "l").mtime);
    assert!(rustix::fs::getxattr(layer.join("a/b/d"), "trusted.other", &mut [0u8; 1][..]).is_err());
}

#[test]
#[ignore = "needs root"]
fn working_directories() {
    let fixture = Fixture::new();
    let lower = [fixture.layer(USERS), fixture.layer("l->/srv, srv/ 700")];
    let check = |path, expected: Option<&str>| {
        let target = fixture.target();
        let is_created = create_directory(path, Some("app"), &lower, &target, &budget()).unwrap();
        assert_eq!(target.exists(), is_created);
        assert_eq!(is_created.then(|| show(&[target])).as_deref(), expected);
    };
    check("/l/a/b", Some("srv/ 700, srv/a/ 10:20, srv/a/b/ 10:20"));
    check("/l", None);
    check("/", None);
}

#[test]
#[ignore = "needs root"]
fn extracts_files_and_directories() {
    let fixture = Fixture::new();
    let tree = stack(&fixture.layer("d/ 700 1:2, d/f=1 600 3:4, l->/d/f, p|"));
    let into = fixture.layer("");
    let run = |path: &str| {
        extract(
            &tree,
            &select(&tree, &Source::literal(path), &budget())?,
            &into.join(path),
            &budget(),
        )
    };
    run("d").and(run("l")).unwrap();
    assert!(run("p").is_err());
    assert_eq!(show(&[into]), "d/ 700 1:2, d/f=1 600 3:4, l=1 600 3:4");
}
