//! Tests of what a cache key depends on.

use oci::Digest;

use super::planned;

/// Returns the key of the last step, for instructions that are followed by ` | ` and options.
fn key(build: &str) -> Digest {
    let (instructions, options) = build.split_once(" | ").unwrap_or((build, ""));
    let plan = planned(
        &format!("FROM scratch AS a\nFROM scratch AS b\nFROM scratch\n{instructions}"),
        options,
    );
    plan.stages
        .last()
        .unwrap()
        .steps
        .iter()
        .fold(plan.base_key(&[]), |parent, step| {
            step.cache_key(&parent, &[])
        })
}

#[test]
fn what_affects_the_result_changes_the_key() {
    let builds = [
        "RUN a",
        "RUN b",
        "RUN b\nRUN a",
        "RUN a | SOURCE_DATE_EPOCH=1",
        "ENV A=1\nRUN a",
        "ARG A\nRUN a | A=2",
        "ARG HTTP_PROXY\nRUN a | HTTP_PROXY=p",
        "USER u\nRUN a",
        "RUN --network=none a",
        "RUN --mount=target=/m a",
        "RUN --mount=type=secret,id=s,env=S a",
        "RUN <<E\n#!/a\nE",
        "RUN <<E\n#!/b\nE",
        "COPY a b",
        "COPY --from=a a b",
        "COPY --chmod=700 a b",
        "COPY --chown=1 a b",
        "ADD a b",
    ];
    assert_eq!(
        builds
            .map(key)
            .into_iter()
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        builds.len()
    );

    let plan = planned("FROM scratch\nCOPY a b", "");
    let other = [Digest::of(b"")];
    let step = &plan.stages[0].steps[0];
    let base = plan.base_key(&[]);
    assert_ne!(base, plan.base_key(&other));
    assert_ne!(step.cache_key(&base, &[]), step.cache_key(&base, &other));
}

#[test]
fn the_rest_does_not() {
    for (one, other) in [
        (
            "RUN a",
            "\n# comment\nLABEL a=b\nrun a | HTTP_PROXY=p UNDECLARED=1",
        ),
        ("COPY a b", "ARG A=1\nENV B=2\nCOPY a b"),
        ("COPY --from=a a b", "COPY --from=tools a b"),
        (
            "RUN --mount=type=secret,id=s a",
            "RUN --mount=type=secret,id=s a | secret:s",
        ),
        (
            "RUN --mount=type=cache,target=/c a",
            "RUN --mount=type=cache,target=/c,id=x,sharing=locked a",
        ),
    ] {
        assert_eq!(key(one), key(other), "{other}");
    }
}
