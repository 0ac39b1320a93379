//! Whole builds with a fake pod.

mod network;
mod node;

use std::fs;

use build_protocol::{Entry, EntryKind, Event, Listing, Secret};
use node::{Client, Node, Pod};
use oci::Digest;

const APP: &str =
    "FROM scratch\nWORKDIR /app\nCOPY deps .\nRUN cp /app/deps /installed\nCOPY main .\n";

#[tokio::test]
#[ignore = "needs root"]
async fn only_steps_after_a_change_run_and_only_their_files_are_sent() {
    let node = Node::new().await;
    let client = |deps, main| Client::new(APP, &[("deps", deps), ("main", main), ("unused", "x")]);
    let first = node.build(&client("d1", "m1")).await;
    assert_eq!(
        node.image(&first),
        ["app/deps=d1", "installed=d1", "app/main=m1"]
    );
    assert_eq!((first.sent.len(), node.commands().len()), (3, 1));

    let again = node.build(&client("d1", "m1")).await;
    assert_eq!((again.digest(), again.sent.len()), (first.digest(), 0));
    assert_eq!(
        again
            .events
            .iter()
            .filter(|event| matches!(event, Event::StepCached { .. }))
            .count(),
        4
    );

    let changed = client("d1", "m2");
    let outcome = node.build(&changed).await;
    assert_eq!(outcome.sent, [changed.start.context, Digest::of(b"m2")]);
    assert_eq!(node.image(&outcome)[2], "app/main=m2");
    assert!(node.commands().is_empty());

    assert_eq!(
        node.image(&node.build(&client("d2", "m2")).await)[1],
        "installed=d2"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_cache_and_other_namespaces_run_all_steps_with_a_reproducible_result() {
    let mut node = Node::new().await;
    let mut client = Client::new(APP, &[("deps", "d"), ("main", "m")]);
    client
        .start
        .options
        .build_args
        .insert("SOURCE_DATE_EPOCH".to_owned(), "5".to_owned());
    let first = node.build(&client).await;
    client.start.no_cache = true;
    assert_eq!(node.build(&client).await.digest(), first.digest());
    assert_eq!(node.commands().len(), 2);

    client.start.no_cache = false;
    client.start.namespace_uid = "recreated".to_owned();
    assert_eq!(
        (node.build(&client).await.sent, node.commands().len()),
        (first.sent.clone(), 1)
    );

    node.pod = Pod::new("other");
    assert_eq!(
        (node.build(&client).await.sent, node.commands().len()),
        (first.sent, 1)
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn independent_stages_run_at_once_and_copies_are_cached_by_content() {
    let node = Node::new().await;
    let dockerfile = "FROM scratch AS a\nRUN meet; write /a 1\nFROM scratch AS b\nRUN meet; write /b 2\n\
        FROM a\nCOPY --from=b /b /\nRUN --mount=from=b,target=/in cp /in/b /c";
    assert_eq!(
        node.image(&node.build(&Client::new(dockerfile, &[])).await),
        ["a=1", "b=2", "c=2"]
    );

    let client = |extra| {
        let stage = format!("FROM scratch AS a\nRUN write /a 1; write /extra {extra}");
        Client::new(
            &format!("{stage}\nFROM scratch\nCOPY --from=a /a /\nRUN write /z 1"),
            &[],
        )
    };
    let first = node.build(&client(1)).await;
    node.commands();
    assert_eq!(node.build(&client(2)).await.digest(), first.digest());
    assert_eq!(node.commands(), ["write /a 1; write /extra 2"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_command_names_its_line_and_stops_other_stages() {
    let node = Node::new().await;
    let dockerfile =
        "FROM scratch AS a\nRUN meet; meet\nFROM scratch\nRUN meet; oops\nCOPY --from=a / /";
    let outcome = node.build(&Client::new(dockerfile, &[])).await;
    let failure = outcome.failure();
    assert_eq!(
        (failure.line, failure.instruction.as_deref()),
        (Some(4), Some("RUN meet; oops"))
    );
    assert!(failure.message.ends_with("exit code: 127") && failure.step.is_some());
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_with_more_layers_than_linux_can_mount_is_refused() {
    let node = Node::new().await;
    // Equal steps run only once.
    let dockerfile = format!("FROM scratch\n{}", "COPY --link f /f\n".repeat(501));
    for last in ["", "RUN write /a 1"] {
        let outcome = node
            .build(&Client::new(&format!("{dockerfile}{last}"), &[("f", "1")]))
            .await;
        assert!(
            outcome.failure().message.contains("501 layers"),
            "{:?}",
            outcome.failure()
        );
    }
    assert!(node.commands().is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_unknown_owner_is_a_warning() {
    let node = Node::new().await;
    let outcome = node
        .build(&Client::new(
            "FROM scratch\nCOPY --chown=app a /",
            &[("a", "1")],
        ))
        .await;
    assert_eq!(node.image(&outcome), ["a=1"]);
    let is_warning =
        |event: &Event| matches!(event, Event::Warning(text) if text.contains("no user \"app\""));
    assert!(outcome.events.iter().any(is_warning));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cancelled_build_keeps_only_its_finished_steps() {
    let node = Node::new().await;
    let client = Client::new(
        "FROM scratch\nRUN write /done 1\nRUN write /partial 1; hang",
        &[],
    );
    node.build(&client).await;
    node.commands();
    node.build(&client).await;
    assert_eq!(node.commands(), ["write /partial 1; hang"]);
    assert!(
        !node
            .files_in("")
            .iter()
            .any(|path| path.ends_with("partial"))
    );
    assert!(node.files_in("blobs").iter().all(|path| !path.is_file()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn cache_mounts_persist_and_bind_mounts_are_inputs() {
    let node = Node::new().await;
    let dockerfile = "FROM scratch\nRUN --mount=type=cache,target=/c --mount=target=/src cat /c/last; cp /src/a /c/last";
    for (text, expected) in [("1", ""), ("2", "1"), ("3", "2"), ("3", "")] {
        let outcome = node.build(&Client::new(dockerfile, &[("a", text)])).await;
        assert_eq!(
            (
                outcome.output.as_str(),
                node.manifest(&outcome).layers.len()
            ),
            (expected, 0)
        );
    }
    let seeded = "FROM scratch AS s\nCOPY <<EOF /seed/x\nseed\nEOF\nFROM scratch\n\
        RUN --mount=type=cache,from=s,source=/seed,target=/c cat /c/x";
    assert_eq!(node.build(&Client::new(seeded, &[])).await.output, "seed\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn secrets_reach_neither_output_nor_disk() {
    let node = Node::new().await;
    let build = async |command: &str| {
        let mut client = Client::new(
            &format!("FROM scratch\nRUN --mount=type=secret,id=token {command}"),
            &[],
        );
        client
            .start
            .secrets
            .insert("token".to_owned(), Secret(b"correct horse\n".to_vec()));
        node.build(&client).await
    };
    assert_eq!(build("cat /run/secrets/token").await.output, "****\n");
    let leaked = build("cp /run/secrets/token /leak").await;
    assert!(
        leaked
            .failure()
            .message
            .contains("secret \"token\" in /leak"),
        "{:?}",
        leaked.failure()
    );
    let has_secret =
        |path| memchr::memmem::find(&fs::read(path).unwrap(), b"correct horse").is_some();
    assert!(!node.files_in("").into_iter().any(has_secret));
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_a_secret_that_reaches_the_image_is_refused() {
    let node = Node::new().await;
    let client = |last: &str, token: &str| {
        let first = "FROM scratch AS a\nRUN --mount=type=secret,id=token cp /run/secrets/token /leak; write /a 1";
        let mut client = Client::new(&format!("{first}\n{last}"), &[]);
        client
            .start
            .secrets
            .insert("token".to_owned(), Secret(token.into()));
        client
    };
    let discarded = client("FROM scratch\nCOPY --from=a /a /", "first value");
    assert_eq!(node.image(&node.build(&discarded).await), ["a=1"]);
    node.commands();

    // The first stage is in the cache.
    let copy = "FROM scratch\nCOPY --from=a /leak /";
    for last in [
        "FROM a",
        copy,
        "FROM scratch\nRUN --mount=from=a,target=/in cp /in/leak /leak",
    ] {
        let mut client = client(last, "first value");
        for is_allowed in [false, true, false] {
            client.start.options.secrets_allowed_in_image =
                is_allowed.then(|| "token".to_owned()).into_iter().collect();
            let outcome = node.build(&client).await;
            if is_allowed {
                assert!(
                    node.image(&outcome)
                        .contains(&"leak=first value".to_owned()),
                    "{last}"
                );
            } else {
                assert!(
                    outcome
                        .failure()
                        .message
                        .contains("secret \"token\" in /leak"),
                    "{last}"
                );
            }
        }
    }
    assert!(
        !node
            .commands()
            .iter()
            .any(|command| command.contains("/run/secrets"))
    );

    // Builds with another value, or with none, do not get the cached one.
    let mut other = client(copy, "other value");
    assert!(
        node.build(&other)
            .await
            .failure()
            .message
            .contains("in /leak")
    );
    other.start.secrets.clear();
    assert_eq!(node.image(&node.build(&other).await), ["leak="]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn damaged_files_of_the_context_are_fetched_again() {
    let node = Node::new().await;
    let mut client = Client::new("FROM scratch\nCOPY a /", &[("a", "good")]);
    node.build(&client).await;
    for path in node
        .files_in("cache")
        .iter()
        .filter(|path| path.parent().unwrap().ends_with("context"))
    {
        fs::write(path, "evil").unwrap();
    }
    client.start.no_cache = true;
    let outcome = node.build(&client).await;
    assert_eq!(
        (node.image(&outcome), outcome.sent.len()),
        (vec!["a=good".to_owned()], 2)
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_step_with_a_damaged_layer_runs_again() {
    let node = Node::new().await;
    let client = |to| {
        Client::new(
            &format!("FROM scratch\nRUN write /a 1\nRUN cp /a /{to}"),
            &[],
        )
    };
    node.build(&client("b")).await;
    fs::write(
        node.files_in("cache")
            .iter()
            .find(|path| path.ends_with("content/a"))
            .unwrap(),
        "",
    )
    .unwrap();
    assert_eq!(node.image(&node.build(&client("c")).await), ["a=1", "c=1"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_damaged_blob_is_packed_again() {
    let node = Node::new().await;
    let client = Client::new("FROM scratch\nRUN write /a 1", &[]);
    let blob = node.blob(&node.manifest(&node.build(&client).await).layers[0].digest);
    // The cache has the same file, which the blob store deletes when it notices.
    fs::write(&blob, "damaged")
        .and_then(|()| fs::remove_file(&blob))
        .unwrap();
    node.build(&client).await.failure();
    assert_eq!(node.image(&node.build(&client).await), ["a=1"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn equal_steps_of_concurrent_stages_run_once() {
    let node = Node::new().await;
    let dockerfile =
        "FROM scratch AS a\nRUN write /a 1\nFROM scratch\nRUN write /a 1\nCOPY --from=a /a /b";
    assert_eq!(
        node.image(&node.build(&Client::new(dockerfile, &[])).await),
        ["a=1", "b=1"]
    );
    assert_eq!(node.commands().len(), 1);
}

/// File system that is slightly larger than the space that steps leave free.
struct SmallDisk(tempfile::TempDir);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        hostfs::mounts::unmount(self.0.path()).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_command_that_fills_the_disk_is_stopped() {
    let disk = SmallDisk(tempfile::tempdir().unwrap());
    rustix::mount::mount(
        "tmpfs",
        disk.0.path(),
        "tmpfs",
        rustix::mount::MountFlags::empty(),
        c"size=136m",
    )
    .unwrap();
    let node = Node::in_dir(disk.0.path()).await;
    let outcome = node
        .build(&Client::new("FROM scratch\nRUN fill", &[]))
        .await;
    assert!(
        outcome.failure().message.contains("too full"),
        "{:?}",
        outcome.failure()
    );
    assert_eq!(outcome.failure().line, Some(2));
}

/// Returns the message of a build whose root listing is `leaf`, wrapped `depth` times.
async fn refusal(
    node: &Node,
    leaf: Listing,
    depth: usize,
    wrap: impl Fn(Digest) -> Listing,
) -> String {
    let mut client = Client::new("FROM scratch\nCOPY . /", &[("a", "text")]);
    let mut listing = leaf;
    for _ in 0..=depth {
        let bytes = serde_json::to_vec(&listing).unwrap();
        client.start.context = Digest::of(&bytes);
        client.contents.insert(Digest::of(&bytes), bytes);
        listing = wrap(client.start.context.clone());
    }
    node.build(&client).await.failure().message.clone()
}

fn entry(name: impl ToString, kind: EntryKind) -> Entry {
    Entry {
        name: name.to_string(),
        mode: 0o755,
        mtime: 0,
        kind,
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_with_one_link_number_become_one_file() {
    let node = Node::new().await;
    let file = |name: &str, link| {
        entry(
            name,
            EntryKind::File {
                size: 1,
                digest: Digest::of(name.as_bytes()),
                link,
            },
        )
    };
    let listing = Listing::Entries(vec![
        file("a", Some(1)),
        file("b", Some(1)),
        file("c", Some(2)),
    ]);
    let listing = serde_json::to_vec(&listing).unwrap();
    let mut client = Client::new(
        "FROM scratch\nCOPY . /",
        &[("a", "a"), ("b", "b"), ("c", "c")],
    );
    client.start.context = Digest::of(&listing);
    client.contents.insert(Digest::of(&listing), listing);
    assert_eq!(
        node.image(&node.build(&client).await),
        ["a=a", "b=a", "c=c"]
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn hostile_listings_are_refused() {
    let node = Node::new().await;
    let empty = || Listing::Entries(Vec::new());
    let file = |name, size| {
        Listing::Entries(vec![entry(
            name,
            EntryKind::File {
                size,
                digest: Digest::of(b"text"),
                link: None,
            },
        )])
    };
    let directories = |count| {
        move |listing: Digest| {
            let directory = |name| {
                entry(
                    name,
                    EntryKind::Directory {
                        listing: listing.clone(),
                    },
                )
            };
            Listing::Entries((100..100 + count).map(directory).collect())
        }
    };
    let parts = |count| move |digest| Listing::Parts(vec![digest; count]);
    for (message, expected) in [
        (
            refusal(&node, empty(), 5, directories(100)).await,
            "more than 500000 files",
        ),
        (
            refusal(&node, empty(), 200, directories(1)).await,
            "nested directories",
        ),
        (
            refusal(&node, empty(), 5, parts(100)).await,
            "more than 500000 directories",
        ),
        (
            refusal(&node, file("a", 4), 1, parts(2)).await,
            "listed twice",
        ),
        (
            refusal(&node, file("../a", 4), 0, parts(1)).await,
            "not valid",
        ),
        (
            refusal(&node, file("a", u64::MAX), 0, parts(1)).await,
            "GiB",
        ),
        (
            refusal(&node, file("a", 3), 0, parts(1)).await,
            "has changed",
        ),
        (
            refusal(&node, file("a", 5), 0, parts(1)).await,
            "wrong size",
        ),
    ] {
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn contents_are_verified_and_links_stay_in_the_context() {
    let node = Node::new().await;
    let mut client = Client::new("FROM scratch\nCOPY a /", &[("a", "good")]);
    client
        .contents
        .insert(Digest::of(b"good"), b"evil".to_vec());
    assert!(
        node.build(&client)
            .await
            .failure()
            .message
            .contains("has changed")
    );

    let link = Listing::Entries(vec![entry(
        "link",
        EntryKind::Symlink {
            target: "/etc".to_owned(),
        },
    )]);
    let link = serde_json::to_vec(&link).unwrap();
    for instruction in [
        "COPY link/passwd /",
        "RUN --mount=source=link,target=/in cat /in/passwd",
    ] {
        let mut client = Client::new(&format!("FROM scratch\n{instruction}"), &[]);
        client.start.context = Digest::of(&link);
        client.contents.insert(Digest::of(&link), link.clone());
        assert!(
            node.build(&client)
                .await
                .failure()
                .message
                .contains("not found")
        );
    }
}
