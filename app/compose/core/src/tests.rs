//! Runs the cases in `tests/*.txt`, and checks what holds for all projects.
//!
//! A case is `=== TITLE`, a Compose file, `---`, and lines with inputs and expectations:
//!
//! - `image REFERENCE CONFIG`, `path PATH missing|file|directory [DIGEST]`, `file PATH [CONTENT]`,
//!   `host OPTION`, `plain`, `restricted`
//! - `claim JSON`, `service JSON`, `node JSON`, `previous JSON`: objects of the cluster; `previous`
//!   is one of the App
//! - `hostname SERVICE NAME`: the host name of a running pod
//! - `local CLAIM NODE`: a claim with a local volume on this node
//! - `refusal TEXT`, `warning TEXT`: the start of each diagnostic after the name of the file. No
//!   other may occur.
//! - `KIND/NAME POINTER JSON`: `pod` and `container` stand for the template's spec and its first
//!   container. `App/shop` is the App's spec, and `Data/PREFIX` the data of a Secret. `#` in a
//!   string matches the rest of it.

mod commands;
mod keys;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::component::storage::PROVISIONED_BY;
use api_typed::app::AppSpec;
use api_typed::local_volume::DRIVER;
use compose_model::{Diagnostic, Project};
use serde_json::{Value, json};

use crate::translate::{Outcome, run};
use crate::{
    HostOption, Image, Inputs, LocalPath, Options, PullPolicy, object_name, requirements, translate,
};

const DIRECTORY: &str = "/home/ann/shop";

fn try_load(directory: &str, text: &str) -> Result<Project, Diagnostic> {
    let files = BTreeMap::from([(Path::new(directory).join("compose.yaml"), text.to_owned())]);
    let environment = BTreeMap::from([("TOKEN".to_owned(), "t0ken".to_owned())]);
    let options = compose_model::Options {
        current_directory: directory.into(),
        environment,
        ..Default::default()
    };
    compose_model::load(&options, &files)
}

fn load(text: &str) -> Project {
    try_load(DIRECTORY, text).unwrap()
}

fn options() -> Options {
    Options {
        name: "shop".into(),
        namespace: "shop".into(),
        ..Options::default()
    }
}

/// Adds a line to the inputs. Returns `false` if it is an expectation.
fn add_input(line: &str, options: &mut Options, inputs: &mut Inputs) -> bool {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    let (name, value) = rest.split_once(' ').unwrap_or((rest, ""));
    let path = Path::new(DIRECTORY).join(name);
    let cluster = &mut inputs.cluster;
    match word {
        "image" => {
            let image = Image {
                reference: format!("{name}@sha256:1"),
                config: serde_json::from_str(value).unwrap(),
            };
            inputs.images.insert(name.to_owned(), image);
        }
        "path" => {
            let image = value
                .split_once(' ')
                .map(|(_, digest)| format!("packed@{digest}"));
            let local = match value.split(' ').next() {
                Some("file") => LocalPath::File(image),
                Some("directory") => LocalPath::Directory(image),
                Some("claim") => LocalPath::Claim {
                    version: "v2".to_owned(),
                    is_file: false,
                },
                Some("secret") => LocalPath::Secret {
                    data: Default::default(),
                    is_file: true,
                },
                _ => LocalPath::Missing,
            };
            inputs.paths.insert(path, local);
        }
        "file" => {
            inputs.files.insert(
                path,
                if value.is_empty() {
                    Err("not found".into())
                } else {
                    Ok(value.into())
                },
            );
        }
        "host" => options.hosts.push(rest.parse().unwrap()),
        "hostname" => {
            cluster.host_names.insert(name.to_owned(), value.to_owned());
        }
        "restricted" => cluster.is_restricted = true,
        "plain" => options.plain = true,
        "claim" => cluster
            .claims
            .get_or_insert_default()
            .push(serde_json::from_str(rest).unwrap()),
        "service" => cluster.services.push(serde_json::from_str(rest).unwrap()),
        "node" => cluster.nodes.push(serde_json::from_str(rest).unwrap()),
        "local" => {
            let claim = json!({"metadata": {"name": name}, "spec": {"volumeName": name}});
            let source = json!({"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"node": value}});
            let metadata = json!({"name": name, "annotations": {PROVISIONED_BY: DRIVER}});
            let volume = json!({"metadata": metadata, "spec": {"csi": source}});
            cluster
                .claims
                .get_or_insert_default()
                .push(serde_json::from_value(claim).unwrap());
            cluster
                .volumes
                .push(serde_json::from_value(volume).unwrap());
        }
        "previous" => cluster
            .previous
            .get_or_insert_default()
            .objects
            .push(rest.parse().unwrap()),
        _ => return false,
    }
    true
}

fn find(outcome: &Outcome, kind: &str, name: &str) -> Value {
    let translation = &outcome.translation;
    let found = match kind {
        "App" => Some(json!(translation.spec)),
        "Data" => translation
            .secrets
            .iter()
            .find(|secret| secret.name.starts_with(name))
            .map(|secret| {
                secret
                    .data
                    .iter()
                    .map(|(key, value)| (key.clone(), json!(String::from_utf8_lossy(value))))
                    .collect()
            }),
        _ => translation
            .spec
            .objects
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
            .cloned(),
    };
    found.unwrap_or_default()
}

fn matches(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::String(found), Value::String(expected)) => expected
            .strip_suffix('#')
            .map_or(found == expected, |start| found.starts_with(start)),
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| matches(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.iter().all(|(key, a)| matches(a, &b[key]))
        }
        _ => found == expected,
    }
}

/// Returns what is not as expected.
fn check_case(text: &str, lines: &str) -> Vec<String> {
    let mut options = options();
    let mut inputs = Inputs::default();
    let lines = lines
        .lines()
        .filter(|line| !line.is_empty() && !add_input(line, &mut options, &mut inputs));
    let lines: Vec<&str> = lines.collect();
    let outcome = match try_load(DIRECTORY, text) {
        Ok(project) => run(&project, &options, &inputs),
        Err(error) => return vec![error.to_string()],
    };
    let refusals = outcome.refusals.iter().map(|refusal| ("refusal", refusal));
    let diagnostics = refusals.chain(
        outcome
            .translation
            .warnings
            .iter()
            .map(|warning| ("warning", warning)),
    );
    let mut unexpected: Vec<String> = diagnostics
        .map(|(word, diagnostic)| {
            format!(
                "{word} {}: {}",
                diagnostic.location.line, diagnostic.message
            )
        })
        .collect();
    // The spec of a refused project is never used.
    let mut problems: Vec<String> = Vec::new();
    if outcome.refusals.is_empty()
        && let Err(error) = outcome.translation.spec.validate()
    {
        problems.push(error.to_string());
    }
    for line in lines {
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        if let Some((kind, name)) = words[0].split_once('/') {
            let pointer = match words[1].split_once('/').unwrap_or((words[1], "")) {
                ("pod", rest) => format!("/spec/template/spec/{rest}"),
                ("container", rest) => format!("/spec/template/spec/containers/0/{rest}"),
                _ => words[1].to_owned(),
            };
            let found = find(&outcome, kind, name)
                .pointer(pointer.trim_end_matches('/'))
                .cloned()
                .unwrap_or_default();
            if !matches(&found, &words[2].parse().unwrap()) {
                problems.push(format!("{} {} is {found}", words[0], words[1]));
            }
        } else if let Some(index) = unexpected.iter().position(|found| found.starts_with(line)) {
            unexpected.remove(index);
        } else {
            problems.push(format!("no {line}"));
        }
    }
    [problems, unexpected].concat()
}

fn check(cases: &str) {
    let mut problems = Vec::new();
    for case in cases.split("=== ").skip(1) {
        let (title, rest) = case.split_once('\n').unwrap();
        let (text, lines) = rest.split_once("---\n").unwrap();
        problems.extend(
            check_case(text, lines)
                .iter()
                .map(|problem| format!("{title}: {problem}")),
        );
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn containers() {
    check(include_str!("tests/containers.txt"));
}

#[test]
fn workloads() {
    check(include_str!("tests/workloads.txt"));
}

#[test]
fn networking() {
    check(include_str!("tests/networking.txt"));
}

#[test]
fn storage() {
    check(include_str!("tests/storage.txt"));
}

const SHOP: &str = "
services:
  db: {image: postgres, restart: always, volumes: [data:/data, ./init:/init:ro, ./logs:/logs], environment: {A: hunter2}}
  web: {build: ., ports: ['8080:80'], depends_on: [db], environment: {B: one}, volumes: [data:/data:ro]}
volumes: {data: }
";

#[test]
fn change_of_one_service_leaves_the_others() {
    let changed = |text: &str| -> Vec<String> {
        let [before, after] = [SHOP, text]
            .map(|text| translate(&load(text), &options(), &Inputs::default()).unwrap());
        let changed = before
            .spec
            .objects
            .into_iter()
            .filter(|object| !after.spec.objects.contains(object));
        changed
            .map(|object| {
                format!("{} {}", object["kind"], object["metadata"]["name"]).replace('"', "")
            })
            .collect()
    };
    assert_eq!(
        changed(&SHOP.replace("B: one", "B: two")),
        ["Deployment web"]
    );
    assert_eq!(
        changed(&SHOP.replace("hunter2", "other")),
        ["Deployment db"]
    );
    assert_eq!(
        changed(&SHOP.replace("8080", "8081")),
        ["Service web-public"]
    );
    assert!(
        changed(&SHOP.replace("  web:", "  api: {build: ., volumes: [data:/d]}\n  web:"))
            .is_empty()
    );
}

/// Returns the content that a project gives to an App with the content `previous`.
fn deploy(text: &str, previous: Option<&AppSpec>) -> AppSpec {
    let mut inputs = Inputs::default();
    inputs.cluster.previous = previous.cloned();
    let node = json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    inputs
        .cluster
        .nodes
        .push(serde_json::from_value(node).unwrap());
    translate(&load(text), &options(), &inputs).unwrap().spec
}

fn workload<'a>(spec: &'a AppSpec, name: &str) -> &'a Value {
    let mut workloads = spec
        .objects
        .iter()
        .filter(|object| object["spec"]["template"].is_object());
    workloads
        .find(|object| object["metadata"]["name"] == name)
        .unwrap()
}

#[test]
fn service_that_comes_or_goes_replaces_no_other() {
    let site = "
volumes: {aa: , pgdata: , uploads: }
services:
  db: {image: db, restart: always, expose: [5432], volumes: [pgdata:/data]}
  web: {image: web, restart: always, volumes: [uploads:/data], depends_on: {cache: {condition: service_started, restart: true}}}
  cache: {image: cache, restart: always, expose: [6379], volumes: ['pgdata:/data:ro']}
";
    for other in [
        "{image: backup, volumes: ['aa:/a', 'pgdata:/b:ro', 'uploads:/c:ro']}",
        "{image: backup, volumes: ['/srv:/a', 'uploads:/b:ro']}",
        "{image: tool, links: ['db:database'], depends_on: [db, web], networks: [default, other]}\nnetworks: {other: }",
    ] {
        let larger = format!("{site}  other: {other}\n");
        for [first, second] in [[site, larger.as_str()], [larger.as_str(), site]] {
            let before = deploy(first, None);
            let after = deploy(second, Some(&before));
            for name in ["cache", "db", "web"] {
                assert_eq!(workload(&before, name), workload(&after, name), "{other}");
            }
        }
    }
}

#[test]
fn plan_says_that_replicas_do_not_share_anonymous_volumes() {
    let warnings = |replicas: u32| {
        let project =
            format!("services: {{web: {{image: web, volumes: [/data], scale: {replicas}}}}}");
        let change = crate::change::Change::Revision(deploy(&project, None));
        let plan = crate::plan::plan("shop", "shop", None, &Default::default(), &change);
        plan.unwrap().warnings.join("\n")
    };

    assert!(warnings(2).contains("anonymous volumes are per pod: /data"));
    assert!(!warnings(1).contains("per pod"));
}

#[test]
fn running_pod_gets_a_claim_only_when_it_is_replaced_anyway() {
    let project = |more: &str| {
        format!("services: {{db: {{image: db, restart: always, volumes: [/data], {more}}}}}")
    };
    let before = deploy(&project("x-orlop: {renewAnonVolumes: true}"), None);
    let unchanged = deploy(&project("x-orlop: {}"), Some(&before));
    assert_eq!(
        workload(&unchanged, "db")["spec"],
        workload(&before, "db")["spec"]
    );

    let changed = deploy(&project("command: serve"), Some(&before));
    assert_eq!(
        workload(&changed, "db")["spec"]["template"]["spec"]["volumes"][0]["name"],
        "anonymous"
    );
    assert_eq!(deploy(&project("command: serve"), Some(&changed)), changed);
}

#[test]
fn objects_depend_on_the_hash_key_but_not_on_the_directory() {
    let spec = |directory: &str, key: &str| {
        let inputs = Inputs {
            hash_key: key.into(),
            ..Inputs::default()
        };
        translate(&try_load(directory, SHOP).unwrap(), &options(), &inputs)
            .unwrap()
            .spec
    };
    assert_eq!(spec("/a/shop", "k"), spec("/b/c/shop", "k"));
    assert_ne!(
        spec("/a/shop", "k").secrets,
        spec("/a/shop", "other").secrets
    );
    assert!(!json!(spec("/a/shop", "k")).to_string().contains("hunter2"));
}

#[test]
fn equal_builds_are_shared_and_come_after_their_bases() {
    let text = "
services:
  a: {build: {context: app, additional_contexts: {base: 'service:z'}}, image: shop}
  b: {build: {context: app, additional_contexts: {base: 'service:z'}}}
  c: {image: 'shop:latest'}
  d: {image: redis, pull_policy: every_1d12h, secrets: [key]}
  e: {image: redis}
  z: {build: {context: 'git@example.com:base.git#v1', additional_contexts: {lib: ./lib}}}
secrets: {key: {file: key.txt}}
";
    let found = requirements(&load(text), &options()).unwrap();
    let builds: Vec<String> = found
        .builds
        .iter()
        .map(|build| build.tags.join(" ").replace("cluster.local/shop/", ""))
        .collect();
    assert_eq!(builds, ["z:latest", "a:latest b:latest"]);
    assert_eq!(
        found.builds[1].named_contexts["base"],
        found.builds[0].tags[0]
    );
    assert_eq!(
        found.builds[0].dockerfile,
        PathBuf::from("git@example.com:base.git#v1/Dockerfile")
    );
    assert_eq!(
        found.builds[0].directories["lib"],
        PathBuf::from(DIRECTORY).join("lib")
    );
    let after = PullPolicy::After(std::time::Duration::from_secs(36 * 3600));
    assert_eq!(found.images, BTreeMap::from([("redis".to_owned(), after)]));
    assert_eq!(
        Vec::from_iter(found.files),
        [PathBuf::from(DIRECTORY).join("key.txt")]
    );
}

#[test]
fn names_become_dns_labels() {
    for (name, expected) in [
        ("redis_cache", "redis-cache"),
        ("_Web.1_", "web-1"),
        ("3d", "x3d"),
        ("__", "x"),
    ] {
        assert_eq!(object_name(name), expected);
    }
    let [a, b] = ["a", "b"].map(|end| object_name(&format!("{}{end}", "long_".repeat(20))));
    assert!(
        a != b && a.len() <= 48 && api::names::is_dns1035_label(&a),
        "{a}"
    );
}

#[test]
fn host_options_are_parsed() {
    let expected = HostOption {
        service: Some("web".into()),
        port: Some(81),
        host: "a.example.com".into(),
    };
    assert_eq!("web:81=A.example.com".parse(), Ok(expected));
    for invalid in ["", "https://a.com", "a.com:80", "web:0=a.com", "192.0.2.1"] {
        assert!(invalid.parse::<HostOption>().is_err(), "{invalid}");
    }
}
