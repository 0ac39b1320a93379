//! Tests of errors, warnings and limits.

use super::{options, planned, try_plan};

/// Expects the same error from the client's check and from planning.
#[track_caller]
fn check(dockerfile: &str, option_text: &str, expected: &str) {
    let options = options(option_text);
    let error = crate::check(dockerfile, &options).expect_err(expected);
    assert!(error.to_string().starts_with(expected), "{error}");
    assert_eq!(
        try_plan(dockerfile, &options).unwrap_err().message,
        error.message
    );
}

#[test]
fn malformed_instructions_are_refused_in_any_stage() {
    for (instruction, expected) in [
        ("FOO a", "unknown instruction FOO"),
        ("COPY --foo a b", "unknown flag --foo: COPY has --chmod,"),
        ("ADD --from=a a b", "unknown flag --from"),
        (
            "COPY --from=a --from=b a b",
            "--from is given more than once",
        ),
        ("COPY --chown a b", "--chown needs a value"),
        ("COPY --link=2 a b", "invalid --link=2"),
        (
            "COPY --from=$A a b",
            "variables are not expanded in from=$A",
        ),
        ("COPY --exclude=[ a b", "cannot use --exclude"),
        ("COPY a", "COPY needs at least one source"),
        ("COPY a <<E\nE", "a heredoc of COPY must be a source"),
        ("ENV A", "ENV needs a name and a value"),
        ("ENV =a", "ENV needs a name before ="),
        ("USER", "USER needs an argument"),
        ("SHELL bash", "SHELL needs a JSON array"),
        ("ONBUILD FROM a", "FROM cannot follow ONBUILD"),
        ("HEALTHCHECK CMD", "HEALTHCHECK needs either"),
        ("HEALTHCHECK --timeout=5 CMD a", "invalid --timeout=5"),
        (
            "HEALTHCHECK --timeout=5secs CMD a",
            "invalid --timeout=5secs",
        ),
        ("RUN --network=a b", "invalid --network=a"),
        ("RUN --mount=a=b c", "unknown option \"a\" of --mount"),
        ("FROM a AS 1", "invalid name \"1\" of a stage"),
        ("FROM a b", "FROM has the form"),
    ] {
        check(
            &format!("FROM a\n{instruction}\nFROM b"),
            "",
            &format!("line 2: {expected}"),
        );
    }
}

#[test]
fn unsupported_and_invalid_values_are_refused_in_needed_stages() {
    for (instruction, expected) in [
        (
            "RUN --network=host a",
            "RUN --network=host is not supported",
        ),
        (
            "RUN --security=insecure a",
            "RUN --security=insecure is not supported",
        ),
        ("RUN --device=gpu a", "RUN --device is not supported"),
        (
            "RUN --mount=target=$HOME/a --mount=type=ssh,required a",
            "RUN --mount=type=ssh is not supported",
        ),
        (
            "RUN --mount=type=secret,id=key,required,target=$HOME/a a",
            "the secret \"key\" is required",
        ),
        (
            "RUN --mount=type=cache a",
            "--mount needs the option target",
        ),
        (
            "RUN --mount=target=/ a",
            "the target \"/\" of --mount is the root",
        ),
        (
            "RUN --mount=target=/a,uid=1 a",
            "--mount=type=bind has no option uid",
        ),
        ("RUN []", "RUN needs a command"),
        (
            "ADD git@example.org:a/b /",
            "Git repositories are not supported",
        ),
        (
            "ADD https://example.org/a.git#v1 /",
            "Git repositories are not supported",
        ),
        ("ADD --checksum=md5:0 http://a/b /", "invalid --checksum"),
        (
            "ADD --checksum=sha256:0 a /",
            "ADD --checksum needs exactly one source",
        ),
        ("COPY http://a/b /", "COPY cannot download"),
        ("COPY --chmod=999 a b", "invalid --chmod"),
        ("COPY --from=0 a b", "the stage 0 cannot read from itself"),
        (
            "COPY --from=last a b",
            "the stage last must be defined before",
        ),
        ("COPY --from=7 a b", "there is no stage 7"),
        ("EXPOSE 2-1", "invalid port"),
        ("STOPSIGNAL SIGFOO", "invalid signal"),
        ("ENV A=\"", "cannot expand variables"),
    ] {
        let dockerfile = format!("FROM a AS first\n{instruction}\nFROM b AS last");
        check(&dockerfile, "target:first", &format!("line 2: {expected}"));
        planned(&dockerfile, "");
    }
}

#[test]
fn files_and_options_are_refused() {
    check(
        "# syntax=example.org/frontend\nFROM a",
        "",
        "line 1: the frontend example.org/frontend is not",
    );
    check("FROM a", "BUILDKIT_SYNTAX=b", "the frontend b is not");
    planned("# syntax=docker.io/docker/dockerfile:1.7-labs\nFROM a", "");
    planned(
        "# syntax=example.org:5000/hub/docker/dockerfile:1@sha256:0\nFROM a",
        "",
    );
    check(
        "# syntax=notdocker/dockerfile\nFROM a",
        "",
        "line 1: the frontend notdocker/dockerfile is not",
    );
    check("ARG A", "", "the Dockerfile has no FROM");
    check("RUN a", "", "line 1: RUN needs a FROM before it");
    check(
        "FROM a AS b",
        "target:c",
        "the Dockerfile has no stage \"c\"; choose one of b",
    );
    check("FROM $A", "A=b", "line 1: the image $A is empty");
    check("FROM a:$TAG", "", "line 1: \"a:\" is neither");
    check(
        "FROM --platform=linux/aarch64 a",
        "",
        "line 1: FROM --platform=linux/arm64 is not supported",
    );
    check(
        "FROM a",
        "SOURCE_DATE_EPOCH=-1",
        "invalid SOURCE_DATE_EPOCH",
    );
}

#[test]
fn what_depends_on_the_base_image_is_refused_only_by_planning() {
    for (dockerfile, expected) in [
        (
            "FROM a\nENV S=$SIGNAL\nSTOPSIGNAL $S",
            "line 3: invalid signal",
        ),
        ("FROM a\nRUN --mount=target=. a", "line 2: the target"),
        (
            "FROM bad-trigger",
            "line 1: ONBUILD RUN --network=host true: RUN --network=host is not",
        ),
        (
            "FROM bad-config",
            "line 1: cannot use bad-config: the configuration of the image is invalid",
        ),
    ] {
        crate::check(dockerfile, &options("")).unwrap();
        let error = try_plan(dockerfile, &options("")).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn probable_mistakes_are_warnings() {
    let dockerfile = "FROM arm\nCMD a\nCMD b\nARG D\nENV A=$B${C:-c}$D\nRUN --mount=target=/a,id=b c\n\
        RUN --mount=type=ssh,uid=1 d";
    let warnings: Vec<_> = planned(dockerfile, "E=1 http_proxy=p")
        .warnings
        .iter()
        .map(ToString::to_string)
        .collect();
    let expected = [
        "no ARG of the Dockerfile declares the build argument E",
        "line 1: arm is an image for arm64, but the build is for linux/amd64",
        "line 3: the stage has several CMD instructions; only the last one takes effect",
        "line 5: variable $B is not defined in this stage; declare it with ARG or ENV",
        "line 6: the option id has no effect on --mount=type=bind",
        "line 7: the command gets no SSH agent; if it needs one, mount the key with --mount=type=secret",
    ];
    assert_eq!(warnings, expected);
}

#[test]
fn unused_secrets_and_contexts_are_warnings() {
    let dockerfile = "FROM a AS s\nFROM b\nCOPY --from=s / /\nRUN --mount=type=secret,id=key c";
    let plan = planned(
        dockerfile,
        "secret:key secret:kye context:s=x context:b=x context:typo=x",
    );
    let expected = [
        "no FROM or --from of this build names the build context typo",
        "no RUN of this build mounts the secret kye",
    ];
    assert_eq!(
        plan.warnings
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn plans_are_bounded() {
    check(
        &"FROM scratch\n".repeat(501),
        "",
        "line 501: the Dockerfile has more than 500 stages",
    );
    check(
        &format!("FROM scratch\n{}", "WORKDIR /a\n".repeat(2001)),
        "",
        "line 2002: the build has more than 2000 steps",
    );
    let options = options(&format!("A={}", "a".repeat(1 << 20)));
    let error =
        crate::check(&format!("FROM scratch\nARG{}", " A".repeat(100)), &options).unwrap_err();
    assert!(
        error
            .message
            .starts_with("the plan of the build is larger than"),
        "{error}"
    );
}
