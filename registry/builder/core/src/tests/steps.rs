//! Tests of stages and their steps.

use super::{options, planned};
use crate::*;

/// Returns the indices of the stages that `stage` is based on or reads, in ascending order.
fn dependencies(stage: &Stage) -> Vec<usize> {
    let read = stage.steps.iter().flat_map(Step::dependencies);
    let mut stages: Vec<usize> = read
        .filter_map(|source| {
            if let Source::Stage(index) = source {
                Some(*index)
            } else {
                None
            }
        })
        .collect();
    if let Source::Stage(index) = stage.base {
        stages.push(index);
    }
    stages.sort_unstable();
    stages.dedup();
    stages
}

/// Compares the names of the steps, and the stages that each stage needs.
#[track_caller]
fn check(dockerfile: &str, options: &str, expected: &[&str]) {
    let mut lines = Vec::new();
    for stage in planned(dockerfile, options).stages {
        lines.push(format!(
            "{} {:?} {:?}",
            stage.name,
            stage.base,
            dependencies(&stage)
        ));
        lines.extend(stage.steps.into_iter().map(|step| step.name));
    }
    assert_eq!(lines, expected);
}

#[track_caller]
fn last_action(instructions: &str, options: &str) -> Action {
    let mut plan = planned(
        &format!("FROM scratch AS files\nFROM app\n{instructions}"),
        options,
    );
    plan.stages.pop().unwrap().steps.pop().unwrap().action
}

#[track_caller]
fn run(instructions: &str, options: &str) -> Run {
    let Action::Run(run) = last_action(instructions, options) else {
        panic!("not a RUN")
    };
    run
}

#[track_caller]
fn copy(instructions: &str) -> CopyFiles {
    let Action::Copy(copy) = last_action(instructions, "") else {
        panic!("not a COPY")
    };
    copy
}

const SERVICES: &str = "ARG BASE=debian:12
FROM ${BASE} AS base
RUN apt-get update
FROM base AS proxy
RUN install nginx
FROM base AS unused
RUN --network=host false
FROM base
WORKDIR /app
copy --chown=app:app . .
ARG VERSION
run echo $VERSION '$VERSION' \\$VERSION ${VERSION} $OTHER
";

#[test]
fn only_needed_stages_are_planned() {
    let base = [
        r#"base Image("debian:12") []"#,
        "[base 2/2] RUN apt-get update",
    ];
    let last = [
        "stage-3 Stage(0) [0]",
        "[stage-3 1/3] WORKDIR /app",
        "[stage-3 2/3] COPY --chown=app:app . .",
        r"[stage-3 3/3] RUN echo 2 '$VERSION' \$VERSION 2 $OTHER",
    ];
    check(SERVICES, "VERSION=2", &[&base[..], &last].concat());
    check(
        SERVICES,
        "target:Proxy",
        &[
            base[0],
            base[1],
            "proxy Stage(0) [0]",
            "[proxy 1/1] RUN install nginx",
        ],
    );
    check(
        SERVICES,
        "target:base BASE=alpine",
        &[r#"base Image("alpine") []"#, base[1]],
    );
    assert_eq!(
        planned(SERVICES, "").stages[0].base_name,
        "[base 1/2] FROM debian:12"
    );
}

#[test]
fn stages_are_found_by_name_and_number() {
    let dockerfile = "FROM a\nFROM b\nFROM c AS Three\nFROM scratch\nCOPY --from=1 x y\nRUN --mount=from=THREE,target=/m z";
    let expected = [
        r#"stage-1 Image("b") []"#,
        r#"three Image("c") []"#,
        "stage-3 Scratch [0, 1]",
        "[stage-3 1/2] COPY --from=1 x y",
        "[stage-3 2/2] RUN --mount=from=THREE,target=/m z",
    ];
    check(dockerfile, "", &expected);
    check(
        "FROM node AS node\nFROM node",
        "",
        &[r#"node Image("node") []"#, "stage-1 Stage(0) [0]"],
    );
    check(
        "FROM a\nWORKDIR /\nRUN <<E\nb\nc\nE",
        "",
        &[r#"stage-0 Image("a") []"#, "[2/2] RUN <<E (b...)"],
    );
}

#[test]
fn an_image_from_scratch_takes_files_from_a_stage_and_a_heredoc() {
    let dockerfile = "FROM debian AS tools
RUN --mount=type=cache,target=/var/lib/apt/lists,sharing=locked <<SCRIPT
set -e
for applet in $(busybox --list); do ln -s busybox \"/out/$applet\"; done
SCRIPT
FROM tools AS unused
RUN false
FROM scratch AS server
COPY --link --from=tools /out/ /
COPY --chmod=755 <<\"SCRIPT\" /cgi-bin/put
#!/bin/sh
SCRIPT";
    let expected = [
        r#"tools Image("debian") []"#,
        "[tools 2/2] RUN --mount=type=cache,target=/var/lib/apt/lists,sharing=locked <<SCRIPT (set -e...)",
        "server Scratch [0]",
        "[server 1/2] COPY --link --from=tools /out/ /",
        r#"[server 2/2] COPY --chmod=755 <<"SCRIPT" /cgi-bin/put"#,
    ];
    check(dockerfile, "", &expected);
}

#[test]
fn named_contexts_replace_stages_and_images() {
    check(
        SERVICES,
        "target:base context:base=other:1",
        &[r#"base Image("other:1") []"#],
    );
    check(
        "FROM docker.io/library/a:latest",
        "context:a=b",
        &[r#"stage-0 Image("b") []"#],
    );
    let Action::Copy(copy) = last_action("COPY --from=a x y", "context:a=b") else {
        panic!("not a COPY")
    };
    assert_eq!(copy.from, Source::Image("b".into()));
}

#[test]
fn directories_replace_stages_and_images() {
    let expected = [
        "src Scratch []",
        "[src 1/1] COPY --from=directory://src / /",
    ];
    check(
        "FROM a AS src\nRUN x",
        "context:src=directory://src",
        &expected,
    );
    let Action::Copy(copy) = last_action("COPY --from=a x y", "context:a=directory://a") else {
        panic!("not a COPY")
    };
    assert_eq!(copy.from, Source::Directory("a".into()));
}

#[test]
fn step_that_reads_what_the_client_has_left_out_is_refused() {
    let dockerfile = "FROM app\nCOPY $HOME/./src /";
    for (sent, is_refused) in [("src", true), ("home/src", false), ("", false)] {
        let path = crate::ContextPath {
            context: String::new(),
            pattern: sent.into(),
        };
        let options = crate::BuildOptions {
            context_paths: Some([path].into()),
            ..options("")
        };
        let error = super::try_plan(dockerfile, &options)
            .err()
            .map(|error| error.message);
        assert_eq!(
            error.as_deref(),
            is_refused.then_some(crate::INCOMPLETE_CONTEXT),
            "{sent}"
        );
    }
}

#[test]
fn triggers_run_first_and_can_need_images_and_stages() {
    let steps = ["[2/3] ONBUILD COPY --from=tools /a /a", "[3/3] RUN echo 1"];
    check(
        "FROM triggers\nRUN echo $A",
        "",
        &[r#"stage-0 Image("triggers") []"#, steps[0], steps[1]],
    );
    let images = [(
        "triggers".to_owned(),
        super::image("triggers").to_string().into_bytes(),
    )]
    .into();
    let needed = vec![NeededImage {
        name: "tools".into(),
        line: 2,
    }];
    assert_eq!(
        plan("\nFROM triggers", &options(""), &images),
        Ok(Planned::NeedsImages(needed))
    );

    let dockerfile =
        "FROM scratch AS t\nFROM scratch AS a\nONBUILD COPY --from=t x y\nFROM a AS b\nFROM b AS c";
    let expected = [
        "t Scratch []",
        "a Scratch []",
        "b Stage(1) [0, 1]",
        "[b 1/1] ONBUILD COPY --from=t x y",
        "c Stage(2) [2]",
    ];
    check(dockerfile, "", &expected);
}

#[test]
fn variables_have_scopes() {
    for (dockerfile, options, expected) in [
        ("ARG A=1\nFROM scratch", "", ""),
        (
            "ARG A=1\nARG B=$A$TARGETARCH\nFROM scratch\nARG B",
            "",
            "B=1amd64",
        ),
        ("ARG A=1\nFROM scratch\nARG A=2 B C=$A", "", "A=2 C=2"),
        ("FROM scratch\nARG A=2", "A=3 B=4", "A=3"),
        ("FROM scratch\nARG A\nENV A=env", "A=arg", "A=env"),
        (
            "FROM scratch\nENV A=1\nENV A=2 B=$A\nENV C two words",
            "",
            "A=2 B=1 C=two words",
        ),
        ("FROM scratch AS a\nARG A=1\nFROM a", "", "A=1"),
        ("FROM scratch AS a\nARG A=1\nFROM scratch", "", ""),
        (
            "FROM --platform=$BUILDPLATFORM scratch AS a\nARG TARGETPLATFORM TARGETSTAGE",
            "",
            "TARGETPLATFORM=linux/amd64 TARGETSTAGE=a",
        ),
        (
            "FROM scratch\nENV no_proxy=own",
            "http_proxy=p NO_PROXY=n",
            "no_proxy=own HTTP_PROXY=p NO_PROXY=n http_proxy=p",
        ),
    ] {
        let plan = planned(&format!("{dockerfile}\nRUN env"), options);
        let Action::Run(run) = &plan.stages.last().unwrap().steps[0].action else {
            panic!("not a RUN")
        };
        let (path, env): (Vec<_>, Vec<_>) = run
            .env
            .iter()
            .chain(&run.proxy_env)
            .cloned()
            .partition(|(name, _)| name == "PATH");
        assert!(path[0].1.starts_with("/usr/local/sbin:"));
        let env: Vec<_> = env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(env.join(" "), expected, "{dockerfile}");
    }
}

#[test]
fn commands_get_the_shell_and_their_heredocs() {
    for (instructions, expected) in [
        ("RUN echo $HOME", &["/bin/sh", "-c", "echo $HOME"][..]),
        (r#"RUN ["echo", "$HOME"]"#, &["echo", "$HOME"]),
        ("SHELL [\"bash\", \"-ec\"]\nRUN a", &["bash", "-ec", "a"]),
        ("RUN <<-E\n\ta $HOME\n\tE", &["/bin/sh", "-c", "a $HOME\n"]),
        (
            "RUN cat <<A >a && cat <<'B'\n1\nA\n2\nB",
            &["/bin/sh", "-c", "cat <<A >a && cat <<'B'\n1\nA\n2\nB"],
        ),
        ("RUN <<E\n#!/bin/awk\nE", &["/bin/sh", "-c", "/dev/pipes/E"]),
    ] {
        assert_eq!(run(instructions, "").args, expected);
    }
    let script = MountKind::Script {
        name: "E".into(),
        content: "#!/bin/awk\n".into(),
    };
    assert_eq!(
        run("RUN <<E\n#!/bin/awk\nE", "").mounts,
        [Mount {
            target: "/dev/pipes".into(),
            kind: script
        }]
    );
    let run = run("WORKDIR ../a/./b\nRUN --network=none a", "");
    assert_eq!(
        (
            run.user.as_str(),
            run.working_dir.as_str(),
            run.without_network
        ),
        ("www", "/a/b", true)
    );
    assert_eq!(
        last_action("WORKDIR a", ""),
        Action::Mkdir(Mkdir {
            path: "/srv/a".into(),
            chown: Some("www".into())
        })
    );
}

#[test]
fn mounts_have_their_options() {
    let bind = |from, path: &str, read_only| MountKind::Bind {
        from,
        path: path.into(),
        read_only,
    };
    let secret = |id: &str, uid, mode| MountKind::Secret {
        id: id.into(),
        uid,
        gid: 0,
        mode,
    };
    let id = r#""/c" 0:0 755"#.to_owned();
    let cache = CacheMount {
        id,
        sharing: Sharing::Locked,
        read_only: false,
        uid: 0,
        gid: 0,
        mode: 0o755,
        seed: None,
    };
    let seeded = CacheMount {
        id: r#""x" 1:2 700 "files" "/s""#.into(),
        sharing: Sharing::Shared,
        read_only: true,
        uid: 1,
        gid: 2,
        mode: 0o700,
        seed: Some((Source::Stage(0), "/s".into())),
    };
    for (flag, target, kind) in [
        ("target=.", "/srv", bind(Source::Context, "/", true)),
        (
            "type=bind,from=files,src=../a,dst=$HOME/b,rw",
            "/home/b",
            bind(Source::Stage(0), "/a", false),
        ),
        (
            r#"'"target=/a,b",from=tools'"#,
            "/a,b",
            bind(Source::Image("tools".into()), "/", true),
        ),
        (
            "type=cache,target=/c/,sharing=locked",
            "/c",
            MountKind::Cache(cache),
        ),
        (
            "type=cache,target=/c,id=x,uid=1,gid=2,mode=0700,ro,from=files,source=s",
            "/c",
            MountKind::Cache(seeded),
        ),
        (
            "type=secret,id=key,required",
            "/run/secrets/key",
            secret("key", 0, 0o400),
        ),
        (
            "type=secret,target=/a/other,uid=5,mode=440",
            "/a/other",
            secret("other", 5, 0o440),
        ),
        (
            "type=tmpfs,target=/t,size=1.5MiB",
            "/t",
            MountKind::Tmpfs {
                size: Some(3 << 19),
            },
        ),
    ] {
        assert_eq!(
            run(&format!("RUN --mount={flag} a"), "secret:key").mounts,
            [Mount {
                target: target.into(),
                kind
            }]
        );
    }
    let nested = run(
        "RUN --mount=target=/a/b --mount=target=/a --mount=type=secret,id=key,env=KEY a",
        "",
    );
    assert_eq!(
        nested
            .mounts
            .iter()
            .map(|mount| &mount.target)
            .collect::<Vec<_>>(),
        ["/a", "/a/b"]
    );
    assert_eq!(
        nested.secret_env,
        [SecretVariable {
            name: "KEY".into(),
            id: "key".into()
        }]
    );
}

#[test]
fn copies_have_their_sources_and_flags() {
    for (written, destination) in [
        (".", "/srv/"),
        ("a", "/srv/a"),
        ("a/", "/srv/a/"),
        ("/a/.", "/a/"),
        ("../..", "/"),
    ] {
        assert_eq!(copy(&format!("COPY x {written}")).destination, destination);
    }
    let path = |pattern: &str, unpack| CopySource::Path {
        pattern: pattern.into(),
        unpack,
    };
    let inline = |content: &str| CopySource::Inline {
        name: "E".into(),
        content: content.into(),
    };
    let url = |url: &str, name: &str, checksum, unpack| CopySource::Url {
        url: url.into(),
        name: name.into(),
        checksum,
        unpack,
    };
    let digest = oci::Digest::of(b"");
    let verified = format!("ADD --unpack --checksum={digest} http://h /");
    for (instruction, sources) in [
        (
            r#"COPY ["a b", "$HOME/*", "/"]"#,
            vec![path("a b", false), path("/home/*", false)],
        ),
        ("ADD a.tar /", vec![path("a.tar", true)]),
        ("ADD --unpack=false a.tar /", vec![path("a.tar", false)]),
        ("COPY <<E /a\n'$HOME'\nE", vec![inline("'/home'\n")]),
        ("COPY <<\"E\" /a\n$HOME\nE", vec![inline("$HOME\n")]),
        (
            "ADD https://h/a/b%20c?d=/e /",
            vec![url("https://h/a/b%20c?d=/e", "b c", None, false)],
        ),
        (
            &verified,
            vec![url("http://h", "__unnamed__", Some(digest), true)],
        ),
    ] {
        assert_eq!(copy(instruction).sources, sources);
    }
    let expected = CopyFiles {
        from: Source::Stage(0),
        sources: vec![path("a/./b", false)],
        destination: "/".into(),
        chown: Some("1:2".into()),
        chmod: None,
        link: true,
        exclude: vec!["*.md".into(), "c".into()],
        parents: true,
    };
    assert_eq!(
        copy(
            "ARG U=1\nCOPY --from=files --chown=$U:2 --link --parents --exclude=*.md --exclude=c a/./b /"
        ),
        expected
    );
    assert_eq!(
        copy("COPY --chmod=a+x a b").chmod,
        Some("a+x".parse().unwrap())
    );
}
