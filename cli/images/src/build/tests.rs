//! Tests of `orlop build`, against a fake node.

use std::fs;
use std::path::Path;

use axum::body::Body;
use build_protocol::{
    EntryKind, Event, FrameReader, Listing, MAX_CHUNK_BYTES, Request, write_frame,
};
use clap::{CommandFactory as _, Parser};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::*;
use crate::tests::{serve, session};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    arguments: BuildArgs,
}

struct FakeNode {
    connection: TokioIo<Upgraded>,
    start: Start,
}

impl FakeNode {
    async fn send(&mut self, event: Event) {
        write_frame(&mut self.connection, &event).await.unwrap();
    }

    /// Returns a content, or `None` if the client closes the connection instead.
    async fn fetch(&mut self, digest: &Digest) -> Option<Vec<u8>> {
        self.send(Event::Need(vec![digest.clone()])).await;
        let mut content = Vec::new();
        loop {
            let Request::Data(build_protocol::Chunk { bytes, last, .. }) =
                FrameReader::new(&mut self.connection)
                    .read::<Request>()
                    .await
                    .ok()??
                    .decompressed()
                    .unwrap()
            else {
                continue;
            };
            content.extend(bytes);
            if last {
                return Some(content);
            }
        }
    }

    /// Returns all entries of the context by their path.
    async fn tree(&mut self) -> BTreeMap<String, EntryKind> {
        let mut tree = BTreeMap::new();
        let mut pending = vec![(String::new(), self.start.context.clone())];
        while let Some((prefix, digest)) = pending.pop() {
            match Listing::decode(&self.fetch(&digest).await.unwrap()).unwrap() {
                Listing::Parts(parts) => {
                    pending.extend(parts.into_iter().map(|part| (prefix.clone(), part)))
                }
                Listing::Entries(entries) => {
                    for entry in entries {
                        if let EntryKind::Directory { listing } = &entry.kind {
                            pending.push((format!("{prefix}{}/", entry.name), listing.clone()));
                        }
                        tree.insert(format!("{prefix}{}", entry.name), entry.kind);
                    }
                }
            }
        }
        tree
    }

    async fn done(&mut self) {
        self.send(Event::Done {
            names: self.start.tags.clone(),
            digest: Digest::of(b"image"),
        })
        .await;
    }
}

/// Returns a directory with a Dockerfile and these files.
fn project(files: &[(&str, &str)]) -> TempDir {
    let dir = TempDir::new().unwrap();
    for (path, content) in [("Dockerfile", "FROM scratch\nCOPY . /\n")]
        .iter()
        .chain(files)
    {
        fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
        fs::write(dir.path().join(path), content).unwrap();
    }
    dir
}

/// Parses a command line, in which `DIR` is replaced.
async fn parse(dir: &Path, line: &str) -> Result<(BuildArgs, BuildRequest)> {
    let words = line
        .split(' ')
        .map(|word| word.replace("DIR", dir.to_str().unwrap()));
    let arguments = Cli::try_parse_from(["build".to_owned()].into_iter().chain(words))?.arguments;
    let environment = |name: &str| {
        ["SOURCE_DATE_EPOCH", "FROM_ENV"]
            .contains(&name)
            .then(|| "7".into())
    };
    let request = arguments.request(&environment).await?;
    Ok((arguments, request))
}

/// Runs a build against `node`, and returns its lines on stdout.
async fn run_build(
    dir: &Path,
    line: &str,
    node: impl AsyncFnOnce(FakeNode),
) -> Result<Vec<String>> {
    let (connections, mut accepted) = mpsc::unbounded_channel();
    let upgrade = move |request: http::Request<Body>| async move {
        connections.send(hyper::upgrade::on(request)).unwrap();
        (
            http::StatusCode::SWITCHING_PROTOCOLS,
            [("connection", "upgrade"), ("upgrade", "orlop-build.v1")],
        )
    };
    let session = session(
        &serve(axum::Router::new().route("/v2/_builds/shop", axum::routing::post(upgrade))).await,
    );
    let node = async {
        let mut connection = TokioIo::new(accepted.recv().await.unwrap().await.unwrap());
        let Some(Request::Start(start)) = FrameReader::new(&mut connection).read().await.unwrap()
        else {
            panic!()
        };
        node(FakeNode {
            connection,
            start: *start,
        })
        .await;
    };
    let (arguments, request) = parse(dir, line).await?;
    let (image, ()) = tokio::join!(arguments.build(&session, &request), node);
    Ok(arguments.lines(&image?))
}

#[tokio::test]
async fn flags_reach_the_node() {
    Cli::command().debug_assert();
    let dir = project(&[
        ("other", "FROM base AS one\nFROM scratch\n"),
        ("token", "secret"),
    ]);
    let line = "DIR --tag a --tag b:v2 --file DIR/other --build-arg A=1=2 --build-arg FROM_ENV --build-arg UNSET --target one \
        --platform linux/arm64 --label l=v --secret id=s,src=DIR/token --no-cache --pull --cpus 2 -m 512m --node n \
        --build-context base=docker-image://alpine --quiet --iidfile DIR/id";
    let node = async |mut node: FakeNode| {
        let Start {
            tags,
            options,
            secrets,
            no_cache,
            pull,
            pod,
            dockerfile,
            ..
        } = node.start.clone();
        assert_eq!(
            tags,
            ["cluster.local/shop/a:latest", "cluster.local/shop/b:v2"]
        );
        assert!(no_cache && pull && dockerfile.contains("AS one") && secrets["s"].0 == b"secret");
        let expected = serde_json::json!({
            "buildArgs": {"A": "1=2", "FROM_ENV": "7", "SOURCE_DATE_EPOCH": "7"}, "target": "one", "labels": {"l": "v"},
            "platform": Platform::linux("arm64"), "secretIds": ["s"], "namedContexts": {"base": "alpine"},
            "contextPaths": [],
        });
        assert_eq!(options, serde_json::from_value(expected).unwrap());
        assert_eq!(
            [pod.cpu, pod.memory, pod.node].map(Option::unwrap),
            ["2", "512Mi", "n"]
        );
        assert_eq!(pod.platform, Some(options.platform));
        node.done().await;
    };
    let digest = Digest::of(b"image");
    assert_eq!(
        run_build(dir.path(), line, node).await.unwrap(),
        [format!("cluster.local/shop/a:latest@{digest}")]
    );
    assert_eq!(
        fs::read_to_string(dir.path().join("id")).unwrap(),
        digest.as_str()
    );
    assert_eq!(
        parse(&dir.path().join("."), "DIR")
            .await
            .unwrap()
            .1
            .pod
            .platform,
        None
    );
}

#[tokio::test]
async fn flags_overrule_the_protections() {
    let dir = project(&[]);
    let options = parse(
        dir.path(),
        "DIR -t a --allow-secret-in-image s --host-users",
    )
    .await
    .unwrap()
    .1
    .options;
    assert!(options.host_users && options.secrets_allowed_in_image.contains("s"));
}

#[tokio::test]
async fn context_has_what_is_not_ignored_and_links_are_not_followed() {
    let large = "x".repeat(MAX_CHUNK_BYTES + 1);
    let ignore = "Dockerfile*\n.dockerignore\nlogs\n!logs/keep\ncache\n!**/none\n";
    let files = [
        ("Dockerfile.dockerignore", ignore),
        (".dockerignore", "*"),
        ("large", &large),
        ("src/empty", ""),
    ];
    let dir = project(
        &[
            &files[..],
            &[("logs/keep", "1"), ("logs/a", "2"), ("cache/a", "3")],
        ]
        .concat(),
    );
    #[cfg(unix)]
    std::os::unix::fs::symlink("/etc", dir.path().join("src/link")).unwrap();
    let node = async |mut node: FakeNode| {
        let mut tree = node.tree().await;
        assert_eq!(
            tree.remove("src/link"),
            cfg!(unix).then(|| EntryKind::Symlink {
                target: "/etc".into()
            })
        );
        assert_eq!(
            Vec::from_iter(tree.keys()),
            ["large", "logs", "logs/keep", "src", "src/empty"]
        );
        for content in [large.as_bytes(), b""] {
            assert_eq!(node.fetch(&Digest::of(content)).await.unwrap(), content);
        }
        node.done().await;
    };
    assert_eq!(
        run_build(dir.path(), "DIR -t a --progress quiet", node)
            .await
            .unwrap(),
        ["cluster.local/shop/a:latest"]
    );
}

#[tokio::test]
async fn ignored_files_are_not_sent() {
    let dir = project(&[(".dockerignore", ".env"), (".env", "secret")]);
    let node =
        async |mut node: FakeNode| assert_eq!(node.fetch(&Digest::of(b"secret")).await, None);
    let error = run_build(dir.path(), "DIR -q", node)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("is not in the context"), "{error}");
}

#[tokio::test]
async fn contexts_are_a_snapshot_of_what_steps_read() {
    let dockerfile = "FROM scratch\nCOPY src/*.py /\nCOPY --from=lib . /\n";
    let dir = project(&[
        ("Dockerfile", dockerfile),
        ("src/a.py", "edited"),
        ("src/b.py", "deleted"),
        ("src/notes", ""),
        ("lib/.dockerignore", "*\n!c.py"),
        ("lib/c.py", "shared"),
    ]);
    let node = async |mut node: FakeNode| {
        fs::write(dir.path().join("src/a.py"), "half written").unwrap();
        fs::remove_file(dir.path().join("src/b.py")).unwrap();
        assert_eq!(
            Vec::from_iter(node.tree().await.into_keys()),
            ["src", "src/a.py", "src/b.py"]
        );
        for content in ["edited", "deleted", "shared"].map(str::as_bytes) {
            assert_eq!(node.fetch(&Digest::of(content)).await.unwrap(), content);
        }

        node.start.context = node.start.options.directories.clone().unwrap();
        let lib = builder_core::directory_entry("lib");
        assert_eq!(
            Vec::from_iter(node.tree().await.into_keys()),
            [lib.clone(), format!("{lib}/c.py")]
        );
        node.done().await;
    };
    run_build(dir.path(), "DIR -q --build-context lib=DIR/lib", node)
        .await
        .unwrap();
}

#[tokio::test]
async fn only_done_is_success() {
    let dir = project(&[("id", "earlier")]);
    let failure = Failure {
        line: Some(2),
        ..Failure::new("no such file")
    };
    let node = async |mut node: FakeNode| node.send(Event::Failed(failure)).await;
    let error = run_build(dir.path(), "DIR -q --iidfile DIR/id", node)
        .await
        .unwrap_err();
    assert!(
        error.to_string().ends_with("Dockerfile:2: no such file"),
        "{error}"
    );
    assert_eq!(fs::read(dir.path().join("id")).unwrap(), b"");
    let node =
        async |mut node: FakeNode| node.send(Event::Built(oci::Descriptor::of("", b""))).await;
    assert!(
        run_build(dir.path(), "DIR -q", node)
            .await
            .unwrap_err()
            .to_string()
            .contains("was lost")
    );
}

#[tokio::test]
async fn a_broken_connection_is_one_sentence() {
    let node = async |mut node: FakeNode| {
        tokio::io::AsyncWriteExt::write_all(&mut node.connection, &[0, 0, 0, 9, 0])
            .await
            .unwrap();
    };
    let error = run_build(project(&[]).path(), "DIR -q", node)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("was lost") && error.chain().count() == 1,
        "{error:#}"
    );
}

#[tokio::test]
async fn default_name_is_that_of_the_directory_but_of_no_base_image() {
    let dir = project(&[
        ("My Shop!/Dockerfile", "FROM a"),
        ("nginx/Dockerfile", "FROM nginx"),
    ]);
    for (directory, expected) in [("My Shop!", "my-shop"), ("nginx", "nginx-build")] {
        assert_eq!(
            parse(&dir.path().join(directory), "DIR")
                .await
                .unwrap()
                .1
                .tags,
            [expected]
        );
    }
}

#[tokio::test]
async fn mistakes_are_found_without_a_cluster() {
    let dir = project(&[("typo", "FROM a\n\nCOPPY a b\n")]);
    for (line, expected) in [
        ("DIR -f DIR/typo", "typo:3: "),
        ("DIR --target none", "none"),
        (
            "DIR --platform linux/amd64,linux/arm64",
            "several platforms",
        ),
        ("DIR --build-context a", "expected NAME=DIRECTORY"),
        ("DIR --build-context a=DIR/none", "not a directory"),
        ("ext::sh", "nor the URL of a Git repository"),
        ("DIR --memory 512", "did you mean 512Mi"),
        ("DIR --memory 5m", "minimum of 6Mi"),
        ("DIR --memory much", "invalid --memory"),
        ("DIR/none", "not a directory"),
    ] {
        let error = parse(dir.path(), line)
            .await
            .and_then(|(_, request)| request.check())
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}
