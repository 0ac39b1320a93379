//! Tests of the configuration and the history of images.

use oci::Digest;
use serde_json::{Value, json};

use super::{image, planned};
use crate::{Planned, StepLayer, base_diff_ids, plan};

/// Returns the configuration of a build whose steps ran at second 10, 20, …. The second one has no layer.
fn build(dockerfile: &str, options: &str) -> Value {
    let plan = planned(dockerfile, options);
    let steps = plan.stages.iter().flat_map(|stage| &stage.steps).zip(1..);
    let layers: Vec<_> = steps
        .map(|(_, n)| StepLayer {
            diff_id: (n != 2).then(|| Digest::of(&[n])),
            created: i64::from(n) * 10,
        })
        .collect();
    serde_json::from_slice(&plan.image_config(&layers).unwrap()).unwrap()
}

/// Compares one field of `config`, and the last entry of the history.
#[track_caller]
fn check(instructions: &str, field: &str, expected: Value, created_by: &str) {
    let image = build(&format!("FROM app\n{instructions}"), "");
    assert_eq!(image["config"][field], expected);
    assert_eq!(
        image["history"].as_array().unwrap().last().unwrap()["created_by"],
        created_by
    );
}

#[test]
#[allow(clippy::too_many_lines, reason = "a list of cases")]
fn instructions_set_their_fields() {
    check(
        "ENV PATH=/a:$PATH B=\"c d\"",
        "Env",
        json!(["PATH=/a:/bin", "SIGNAL=SIGHUP", "HOME=/home", "B=c d"]),
        "ENV PATH=/a:/bin B=c d",
    );
    check(
        "ARG A=1 B",
        "Env",
        image("app")["config"]["Env"].clone(),
        "ARG A=1 B",
    );
    check(
        "LABEL \"b c\"=$HOME",
        "Labels",
        json!({"a": "1", "b c": "/home"}),
        "LABEL b c=/home",
    );
    check(
        "CMD a $B",
        "Cmd",
        json!(["/bin/sh", "-c", "a $B"]),
        r#"CMD ["/bin/sh" "-c" "a $B"]"#,
    );
    check("CMD []", "Cmd", Value::Null, "CMD []");
    check(
        "ENTRYPOINT [\"a\"]",
        "Entrypoint",
        json!(["a"]),
        r#"ENTRYPOINT ["a"]"#,
    );
    check(
        "ENTRYPOINT [\"a\"]",
        "Cmd",
        Value::Null,
        r#"ENTRYPOINT ["a"]"#,
    );
    check(
        "CMD [\"b\"]\nENTRYPOINT [\"a\"]",
        "Cmd",
        json!(["b"]),
        r#"ENTRYPOINT ["a"]"#,
    );
    check(
        "SHELL [\"a\", \"b\"]",
        "Shell",
        json!(["a", "b"]),
        "SHELL [a b]",
    );
    check("USER a:b", "User", json!("a:b"), "USER a:b");
    check("WORKDIR a", "WorkingDir", json!("/srv/a"), "WORKDIR /srv/a");
    check(
        "WORKDIR $EMPTY",
        "WorkingDir",
        json!("/srv"),
        "WORKDIR /srv",
    );
    check(
        "VOLUME /a $HOME",
        "Volumes",
        json!({"/a": {}, "/home": {}}),
        "VOLUME [/a /home]",
    );
    check(
        "STOPSIGNAL $SIGNAL",
        "StopSignal",
        json!("SIGHUP"),
        "STOPSIGNAL SIGHUP",
    );
    check(
        "ONBUILD RUN <<E\n$a\nE",
        "OnBuild",
        json!(["RUN <<E\n$a\nE"]),
        "base",
    );
    check(
        "EXPOSE 80 1-2/UDP",
        "ExposedPorts",
        json!({"1/udp": {}, "2/udp": {}, "80/tcp": {}}),
        "EXPOSE [1/udp 2/udp 80/tcp]",
    );
    check(
        "HEALTHCHECK --interval=1m30s --timeout=1.5s --start-period=1h --start-interval=5ms --retries=5 CMD a b",
        "Healthcheck",
        json!({"Test": ["CMD-SHELL", "a b"], "Interval": 90_000_000_000u64, "Timeout": 1_500_000_000,
            "StartPeriod": 3_600_000_000_000u64, "StartInterval": 5_000_000, "Retries": 5}),
        "HEALTHCHECK {Test:[CMD-SHELL a b] Interval:1m30s Timeout:1.5s StartPeriod:1h0m0s StartInterval:5ms Retries:5}",
    );
    let disabled = "HEALTHCHECK {Test:[NONE] Interval:0s Timeout:0s StartPeriod:0s StartInterval:0s Retries:0}";
    check(
        "HEALTHCHECK none",
        "Healthcheck",
        json!({"Test": ["NONE"]}),
        disabled,
    );
    check(
        "ARG A=1 B\nRUN a",
        "Cmd",
        json!(["serve"]),
        "RUN |2 A=1 B= /bin/sh -c a # buildkit",
    );
    check(
        "COPY --link --chown=a --chmod=644 b c d/",
        "Cmd",
        json!(["serve"]),
        "COPY --chown=a --chmod=644 b c d/ # buildkit",
    );
}

#[test]
fn the_image_extends_its_base() {
    let entry = |second: u8, created_by: &str, is_empty: bool| {
        let created = format!("1970-01-01T00:00:{second}Z");
        let mut entry = json!({"created": created, "created_by": created_by, "comment": "buildkit.dockerfile.v0"});
        if is_empty {
            entry["empty_layer"] = true.into();
        }
        entry
    };
    let expected = json!({
        "architecture": "amd64", "os": "linux", "os.version": "1", "author": "me", "created": "1970-01-01T00:00:20Z",
        "config": {"Env": image("app")["config"]["Env"], "WorkingDir": "/srv", "User": "u", "Cmd": ["serve"],
            "Labels": {"a": "2"}, "Extension": 1},
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(b"base"), Digest::of(&[1])]},
        "history": [image("app")["history"][0], entry(10, "MAINTAINER me", true), entry(10, "ADD a b # buildkit", false),
            entry(20, "RUN c # buildkit", true), entry(20, "USER u", true)],
    });
    assert_eq!(
        build(
            "FROM app AS a\nMAINTAINER me\nADD a b\nFROM a\nRUN [\"c\"]\nUSER u",
            "label:a=2"
        ),
        expected
    );
    assert_eq!(build("FROM triggers", "")["config"]["OnBuild"], Value::Null);
    assert_eq!(build("FROM scratch", "")["architecture"], "amd64");
    assert_eq!(build("FROM arm", "")["architecture"], "arm64");
    assert!(planned("FROM a\nRUN b", "").image_config(&[]).is_err());
}

#[test]
fn scratch_has_a_path_and_a_working_directory() {
    let path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    assert_eq!(
        build("FROM scratch", "")["config"],
        json!({"Env": [path], "WorkingDir": "/"})
    );
}

#[test]
fn source_date_epoch_is_the_time_of_new_entries() {
    for (head, options) in [
        ("", "SOURCE_DATE_EPOCH=60"),
        ("ARG SOURCE_DATE_EPOCH=60\n", ""),
    ] {
        let image = build(&format!("{head}FROM a\nRUN b\nUSER c"), options);
        let times: Vec<_> = image["history"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["created"].clone())
            .collect();
        assert_eq!(
            times,
            [
                "2020-01-01T00:00:00Z",
                "1970-01-01T00:01:00Z",
                "1970-01-01T00:01:00Z"
            ]
        );
        assert_eq!(image["created"], times[2]);
    }
}

#[test]
fn each_layer_of_the_base_gets_one_history_entry() {
    for history in [Value::Null, json!([{}, {}, {}])] {
        let mut base = image("a");
        base["history"] = history;
        let images = [("a".to_owned(), base.to_string().into_bytes())].into();
        let Ok(Planned::Ready(plan)) = plan("FROM a", &Default::default(), &images) else {
            panic!("not ready")
        };
        let config = plan.image_config(&[]).unwrap();
        assert_eq!(base_diff_ids(&config).unwrap(), [Digest::of(b"base")]);
        let image: Value = serde_json::from_slice(&config).unwrap();
        assert_eq!(
            image["history"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|entry| entry["empty_layer"] != true)
                .count(),
            1
        );
    }
}
