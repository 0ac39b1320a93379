//! `orlop build`: Dockerfiles, the cache, failures, hostile input and cancellation.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::builds::{Built, Project, names_in, noise};

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("build_is_run_elsewhere_cached_and_reproduced", multi_stage),
    ("build_failures_name_their_cause", failures),
    ("build_reaches_nothing_of_the_host", hostile),
    ("build_of_a_killed_client_leaves_nothing", cancelled),
];

/// Node of all builds but that of [`cancelled`], which needs one without others.
pub const BUILD_NODE: &str = "node-1";
pub const OTHER_NODE: &str = "node-2";

const LARGE_FILE_BYTES: usize = 4_000_000;

const MULTI_STAGE: &str = r#"# syntax=docker/dockerfile:1
FROM @base AS sources
WORKDIR /out
COPY src/main.txt .
RUN --mount=type=cache,target=/cache \
    --mount=type=bind,source=data,target=/data \
    --mount=type=secret,id=token \
    --mount=type=tmpfs,target=/scratch <<EOF
set -e
echo "cache-$(cat /cache/state 2> /dev/null)-found"
echo warm > /cache/state
echo "token-$(cat /run/secrets/token)-found"
stat -c %s /data/large /run/secrets/token > report
stat -f -c %T /scratch >> report
echo temporary > /scratch/file
case $(cat /proc/net/dev) in *eth0*) echo online ;; *) echo offline ;; esac >> report
EOF

FROM @base
COPY <<EOF /etc/greeting
hello from a heredoc
EOF
RUN --network=none --mount=type=secret,id=token --mount=type=cache,target=/cache rm /bin/ln && \
    case $(cat /proc/net/dev) in *eth0*) echo online ;; *) echo offline ;; esac > /etc/network
COPY --from=sources --chown=app:app --chmod=640 /out/report /out/main.txt /app/
USER app
RUN id -u > /tmp/user
"#;

const CHECK_FILES: &str = "id -u
cat /app/main.txt /app/report /etc/greeting /etc/network /tmp/user
stat -c '%n %u:%g %a' /app/report /etc/network /tmp/user
for path in /bin/ln /cache /out /run/secrets/token; do if [ -e $path ]; then echo $path exists; fi; done";

const FILES: &str = "1000
first version
4000000
32
tmpfs
online
hello from a heredoc
offline
1000
/app/report 1000:1000 640
/etc/network 0:0 644
/tmp/user 1000:1000 644
";

/// Returns the keywords of the `RUN` and `COPY` steps that did not come from the cache, sorted.
fn executed(built: &Built) -> Vec<&str> {
    let steps = built.log.lines().filter_map(|line| {
        let (id, rest) = line.split_once(" [")?;
        Some((id, rest.split_once("] ")?.1.split(' ').next()?))
    });
    let is_cached = |id: &str| built.log.contains(&format!("\n{id} CACHED\n"));
    let mut steps: Vec<_> = steps
        .filter(|(id, word)| ["RUN", "COPY"].contains(word) && !is_cached(id))
        .collect();
    steps.sort_by_key(|(id, word)| (*word, *id));
    steps.dedup();
    steps.into_iter().map(|(_, word)| word).collect()
}

fn multi_stage(ctx: &TestContext) -> Result<()> {
    const ALL_STEPS: [&str; 6] = ["COPY", "COPY", "COPY", "RUN", "RUN", "RUN"];
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    project.dockerfile(MULTI_STAGE)?;
    project.write("src/main.txt", "first version\n")?;
    project.write("data/large", noise(LARGE_FILE_BYTES)?)?;
    (0..100).try_for_each(|number| project.write(&format!("data/{number}"), noise(2000)?))?;

    let first = project.build(BUILD_NODE, &[])?;
    let log = &first.log;
    ensure!(
        executed(&first) == ALL_STEPS && log.contains("cache--found"),
        "{log}"
    );
    ensure!(
        log.contains("token-****-found") && !log.contains(&project.secret),
        "{log}"
    );
    ensure!(
        first.sent_bytes > LARGE_FILE_BYTES as u64,
        "{} bytes were sent",
        first.sent_bytes
    );
    let files = project.run("app:v1", OTHER_NODE, CHECK_FILES)?;
    ensure!(files == FILES, "{files}");

    let cached = project.build(BUILD_NODE, &[])?;
    ensure!(
        executed(&cached).is_empty() && cached.digest == first.digest,
        "{log}\n{}",
        cached.log
    );

    project.write("src/main.txt", "second version\n")?;
    let changed = project.build(BUILD_NODE, &[])?;
    let log = &changed.log;
    ensure!(
        executed(&changed) == ["COPY", "COPY", "RUN", "RUN"] && log.contains("cache-warm-found"),
        "{log}"
    );
    ensure!(
        changed.digest != first.digest && changed.sent_bytes < 100_000,
        "{log}"
    );

    let flags = ["--no-cache", "--build-arg", "SOURCE_DATE_EPOCH=1700000000"];
    let one = project.build(BUILD_NODE, &flags)?;
    // As in another checkout, the file is newer.
    project.write("src/main.txt", "second version\n")?;
    let other = project.build(BUILD_NODE, &flags)?;
    ensure!(
        executed(&other) == ALL_STEPS && one.digest == other.digest,
        "{}\n{}",
        one.log,
        other.log
    );
    let created = project
        .orlop
        .ok(&["image", "inspect", "app:v1", "--format", "{{.Created}}"])?;
    ensure!(created == "2023-11-14T22:13:20Z\n", "{created}");
    project.check_secret_is_on_no_disk()
}

fn failures(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    project.dockerfile("FROM @base\nRUN --mount=type=ssh,required true\n")?;
    project.build_fails(
        BUILD_NODE,
        &[],
        &["Dockerfile:2: ", "--mount=type=ssh is not supported"],
    )?;
    ensure!(
        kubectl.path("builds.orlop.dev", "{.items}")? == "[]",
        "a refused Dockerfile has a Build"
    );

    project.dockerfile("FROM @base\n\nRUN echo no rule for $((6 * 7)) >&2; exit 3\n")?;
    project.build_fails(
        BUILD_NODE,
        &[],
        &["Dockerfile:3: ", "exit code: 3", "no rule for 42"],
    )?;
    let builds = kubectl.json(&["builds.orlop.dev"])?;
    let build = &builds["items"][0];
    ensure!(
        build["status"]["phase"] == "Failed" && build["status"]["failure"]["line"] == 3,
        "{builds}"
    );
    let name = build["metadata"]["name"].as_str().context("no name")?;
    let answer = project.orlop.run(&["why", &format!("build/{name}")])?;
    for text in [
        "line 3",
        "exit code: 3",
        "RUN echo",
        "with secrets is not stored",
    ] {
        ensure!(answer.stdout.contains(text), "no {text:?} in {answer:?}");
    }

    project.dockerfile("FROM @base\nRUN true\n")?;
    kubectl.ok(&["create", "quota", "builds", "--hard=limits.memory=256Mi"])?;
    kubectl.until(
        "resourcequota/builds",
        r"{.status.hard.limits\.memory}",
        "256Mi",
    )?;
    project.build_fails(BUILD_NODE, &[], &["failed quota", "--memory"])?;
    project.build_fails(BUILD_NODE, &["--memory=1Gi"], &["exceeded quota"])?;
    kubectl.fails(&["get", "images.orlop.dev/app"])?;
    project.build(BUILD_NODE, &["--memory=128Mi"]).map(drop)
}

/// `@host` is a directory of the host, with the file `private` and the directory `empty`.
const HOSTILE_LINKS: &str = "FROM @base AS links
COPY . /context/
RUN mkdir -p @host && ln -s @host /to-host && ln -s / /to-root
";

/// The first `RUN` redirects the removal of a mount point, as in CVE-2024-23652.
const HOSTILE_STEPS: &str = r"FROM links
COPY file /to-host/first
COPY file /to-root@host/second
COPY file /context/up@host/third
COPY file ../../../../../../../../../../../..@host/fourth
WORKDIR /to-host/work
RUN --mount=type=tmpfs,target=/swapped/empty mv /swapped /moved && ln -s @host /swapped
RUN --mount=type=cache,target=/to-host/cache \
    --mount=type=tmpfs,target=/context/up@host/tmpfs \
    --mount=type=secret,id=token,target=/to-root@host/secret \
    --mount=type=bind,source=file,target=/context/root@host/bound \
    --mount=type=bind,source=root,target=/mnt/root \
    --mount=type=bind,source=up,target=/mnt/up,rw \
    --mount=type=bind,from=links,source=/to-host,target=/mnt/stage \
    --mount=type=cache,from=links,source=/to-host,target=/mnt/seeded \
    for path in @host/* /mnt/root/file /mnt/up/file /mnt/*@host/private /mnt/*/private \
        /proc/*/root@host/private /var/run/secrets/* /run/secrets/*; \
    do if [ -e $path ]; then echo visible=$path; fi; done
";

fn hostile(ctx: &TestContext) -> Result<()> {
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    // Everybody may write to it, so that the user namespace of the build hides no mistake.
    let host_dir = tempfile::tempdir()?;
    fs::set_permissions(&host_dir, Permissions::from_mode(0o777))?;
    let host = host_dir.path().to_string_lossy();
    fs::write(host_dir.path().join("private"), "private")?;
    fs::create_dir(host_dir.path().join("empty"))?;
    project.write("file", "from the context")?;
    symlink("/", project.path("context/root"))?;
    symlink([".."; 16].join("/"), project.path("context/up"))?;
    ensure!(Path::new(&project.path(&format!("context/up{host}/private"))).exists());
    let dockerfile =
        |steps: &str| project.dockerfile(&[HOSTILE_LINKS, steps].concat().replace("@host", &host));

    dockerfile(HOSTILE_STEPS)?;
    let log = project.build(BUILD_NODE, &[])?.log;
    let visible: Vec<&str> = log
        .lines()
        .filter_map(|line| Some(line.split_once(" visible=/")?.1))
        .collect();
    let inside = [
        "bound", "cache", "first", "fourth", "second", "secret", "third", "tmpfs", "work",
    ];
    let inside = inside.map(|name| format!("{}/{name}", host.trim_start_matches('/')));
    ensure!(
        visible
            == [
                &inside[..],
                &["mnt/root/file".to_owned(), "mnt/up/file".to_owned()]
            ]
            .concat(),
        "{log}"
    );

    for source in [
        "root@host/private",
        "up@host/private",
        "--from=links /to-host/private",
    ] {
        dockerfile(&format!("FROM scratch\nCOPY {source} /stolen\n"))?;
        project.build_fails(BUILD_NODE, &[], &["Dockerfile:5: ", "not found"])?;
    }
    let names = names_in(host_dir.path());
    ensure!(
        names == ["empty", "private"],
        "the directory of the host has {names:?}"
    );
    Ok(())
}

fn cancelled(ctx: &TestContext) -> Result<()> {
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    let mut build = project.start_endless_build(OTHER_NODE)?;
    project.check_secret_is_on_no_disk()?;
    build.kill_client()?;
    build.expect_end("Cancelled").map(drop)
}
