//! Tests of whole Dockerfiles, and what they have in common.

mod cache_keys;
mod configs;
mod refusals;
mod steps;

use std::collections::BTreeMap;

use oci::Digest;
use serde_json::{Value, json};

use crate::{BuildOptions, Plan, PlanError, Planned, plan};

/// Parses options that are separated by spaces: `NAME=VALUE`, `target:STAGE`, `secret:ID`, `label:NAME=VALUE` and
/// `context:NAME=IMAGE`.
fn options(text: &str) -> BuildOptions {
    let mut options = BuildOptions::default();
    for word in text.split_whitespace() {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        let (map, name) = match key.split_once(':') {
            Some(("target", stage)) => {
                options.target = Some(stage.to_owned());
                continue;
            }
            Some(("secret", id)) => {
                options.secret_ids.insert(id.to_owned());
                continue;
            }
            Some(("label", name)) => (&mut options.labels, name),
            Some(("context", name)) => (&mut options.named_contexts, name),
            _ => (&mut options.build_args, key),
        };
        map.insert(name.to_owned(), value.to_owned());
    }
    options
}

/// Returns the configuration of an image in the tests' registry.
fn image(name: &str) -> Value {
    let config = match name {
        "app" => {
            json!({"Env": ["PATH=/bin", "SIGNAL=SIGHUP", "HOME=/home"], "WorkingDir": "/srv", "User": "www",
            "Cmd": ["serve"], "Entrypoint": null, "Labels": {"a": "1"}, "Image": "sha256:0", "Extension": 1})
        }
        "triggers" => json!({"OnBuild": ["COPY --from=tools /a /a", "ENV A=1"]}),
        "bad-trigger" => json!({"OnBuild": ["RUN --network=host true"]}),
        "bad-config" => json!({"Env": 1}),
        _ => json!({}),
    };
    json!({
        "architecture": if name == "arm" { "arm64" } else { "amd64" }, "os": "linux", "created": "2020-01-01T00:00:00Z",
        "config": config, "container_config": {}, "os.version": "1",
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(b"base")]},
        "history": [{"created": "2020-01-01T00:00:00Z", "created_by": "base"}],
    })
}

/// Plans a build as a node does.
fn try_plan(dockerfile: &str, options: &BuildOptions) -> Result<Plan, PlanError> {
    let mut images = BTreeMap::new();
    loop {
        match plan(dockerfile, options, &images)? {
            Planned::Ready(plan) => return Ok(*plan),
            Planned::NeedsImages(needed) => {
                for needed in needed {
                    let config = image(&needed.name).to_string().into_bytes();
                    assert_eq!(images.insert(needed.name, config), None);
                }
            }
        }
    }
}

/// Plans a build that must also pass the client's check.
#[track_caller]
fn planned(dockerfile: &str, option_text: &str) -> Plan {
    let options = options(option_text);
    crate::check(dockerfile, &options).unwrap();
    try_plan(dockerfile, &options).unwrap()
}
