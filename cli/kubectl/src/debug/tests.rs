//! Tests of the flags of `debug`, and of the containers and pods that they result in.

use clap::Parser;

use super::*;

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    arguments: DebugArgs,
}

fn parse(line: &str) -> DebugArgs {
    TestCli::parse_from(["debug", "web"].into_iter().chain(line.split(' '))).arguments
}

fn pod() -> Value {
    json!({
        "metadata": {"name": "web", "uid": "1", "labels": {"app": "web"}, "annotations": {"a": "b"}},
        "spec": {
            "nodeName": "node-1",
            "initContainers": [{"name": "init", "image": "init"}],
            "ephemeralContainers": [{"name": "earlier"}],
            "containers": [
                {"name": "app", "image": "app", "args": ["serve"], "livenessProbe": {}, "startupProbe": {}},
                {"name": "proxy", "image": "proxy"},
            ],
        },
    })
}

#[test]
fn contradicting_flags_are_rejected() {
    for (line, expected) in [
        ("-i", "you must specify --image when not using --copy-to."),
        (
            "--image=i --replace",
            "--replace may only be used with --copy-to.",
        ),
        (
            "--image=i -t",
            "-i/--stdin is required for containers with -t/--tty=true",
        ),
        (
            "--copy-to=c",
            "you must specify --image, --set-image or command arguments.",
        ),
        (
            "--copy-to=c -- sh",
            "you must specify an existing container or a new image when specifying args.",
        ),
    ] {
        assert_eq!(parse(line).validate().unwrap_err().to_string(), expected);
    }
    parse("--copy-to=c -c app -it -- sh").validate().unwrap();
}

#[test]
fn ephemeral_container_has_the_flags_and_the_profile() {
    let arguments = parse(
        "--image=i -i --target=app --env=A=1=2,B=3 --profile=netadmin --arguments-only -- -v",
    );
    let expected = json!({"name": "d", "image": "i", "args": ["-v"], "stdin": true, "stdinOnce": true, "tty": false,
        "env": [{"name": "A", "value": "1=2"}, {"name": "B", "value": "3"}], "targetContainerName": "app",
        "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}});
    assert_eq!(
        spec::ephemeral_container(&arguments, "d").unwrap(),
        expected
    );
}

#[test]
fn custom_profile_is_merged_and_cannot_change_the_image() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(
        path,
        "env: [{name: B, value: b}]\nsecurityContext: {runAsUser: 0}",
    )
    .unwrap();
    let container =
        spec::ephemeral_container(&parse(&format!("--env=A=a --custom={path}")), "d").unwrap();
    assert_eq!(container["env"].as_array().unwrap().len(), 2);
    assert_eq!(
        container["securityContext"],
        json!({"runAsUser": 0, "capabilities": {"add": ["SYS_PTRACE"]}})
    );
    std::fs::write(path, "image: other").unwrap();
    assert_eq!(
        read_custom_profile(path).unwrap_err().to_string(),
        "image is not modifiable via custom profile"
    );
}

#[test]
fn copy_keeps_only_what_is_requested() {
    let arguments = parse(
        "--keep-annotations --keep-startup --set-image=*=all,proxy=p --profile=baseline -- sh",
    );
    let (copy, container) = spec::pod_copy(&arguments, &pod(), "c", Some("app")).unwrap();
    let app = json!({"name": "app", "image": "all", "command": ["sh"], "startupProbe": {}, "stdin": false, "tty": false});
    assert_eq!(container.as_ref(), Some(&app));
    assert_eq!(
        copy["metadata"],
        json!({"name": "c", "annotations": {"a": "b"}})
    );
    let expected = json!({"shareProcessNamespace": true, "initContainers": [{"name": "init", "image": "init"}],
        "containers": [app, {"name": "proxy", "image": "p"}]});
    assert_eq!(copy["spec"], expected);
}

#[test]
fn copy_gets_a_new_container_only_with_an_image() {
    let arguments =
        parse("--image=i --same-node --share-processes=false --keep-init-containers=false");
    let spec = &spec::pod_copy(&arguments, &pod(), "c", Some("d"))
        .unwrap()
        .0["spec"];
    let fields = json!([
        spec["containers"][2]["image"],
        spec["nodeName"],
        spec["shareProcessNamespace"],
        spec["initContainers"]
    ]);
    assert_eq!(fields, json!(["i", "node-1", false, null]));
    assert!(spec::pod_copy(&parse("-- sh"), &pod(), "c", Some("d")).is_err());
}

#[test]
fn profile_decides_what_a_pod_gets_of_its_node() {
    for (profile, expected) in [
        ("general", json!([true, "/", null])),
        ("baseline", json!([null, null, null])),
        ("restricted", json!([null, null, null])),
        ("netadmin", json!([true, null, null])),
        ("sysadmin", json!([true, "/", true])),
    ] {
        let spec = &spec::node_pod(&parse(&format!("--profile={profile}")), "n", "p", "d").unwrap()
            ["spec"];
        let privileged = &spec["containers"][0]["securityContext"]["privileged"];
        assert_eq!(
            json!([
                spec["hostPID"],
                spec["volumes"][0]["hostPath"]["path"],
                privileged
            ]),
            expected,
            "{profile}"
        );
    }
}
