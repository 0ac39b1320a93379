//! Generates the pod of `run`, and its Service.

use serde_json::{Value, json};

use super::RunArgs;
use crate::error::{Result, message};
use crate::flag_values::pairs;

/// Returns the pod, without `--overrides`.
pub fn pod(arguments: &RunArgs) -> Result<Value> {
    let mut container = json!({"name": arguments.name, "image": arguments.image, "resources": {}});
    let env = arguments.env.iter().map(|text| match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok(json!({"name": name, "value": value})),
        _ => message(format!("invalid env: {text}")),
    });
    let env: Vec<Value> = env.collect::<Result<_>>()?;
    for (field, is_set, value) in [
        (
            if arguments.command { "command" } else { "args" },
            !arguments.words.is_empty(),
            json!(arguments.words),
        ),
        ("env", !env.is_empty(), json!(env)),
        (
            "imagePullPolicy",
            arguments.image_pull_policy.is_some(),
            json!(arguments.image_pull_policy),
        ),
        (
            "ports",
            arguments.port.is_some(),
            json!([{"containerPort": arguments.port}]),
        ),
        (
            "securityContext",
            arguments.privileged,
            json!({"privileged": true}),
        ),
        ("stdin", arguments.stdin, json!(true)),
        (
            "stdinOnce",
            arguments.stdin && !arguments.leave_stdin_open,
            json!(true),
        ),
        ("tty", arguments.tty, json!(true)),
    ] {
        if is_set {
            container[field] = value;
        }
    }
    let mut metadata = json!({"name": arguments.name, "labels": {"run": arguments.name}});
    if !arguments.labels.is_empty() {
        metadata["labels"] = pairs("label", &arguments.labels)?;
    }
    if !arguments.annotations.is_empty() {
        metadata["annotations"] = pairs("annotation", &arguments.annotations)?;
    }
    let spec = json!({"containers": [container], "dnsPolicy": "ClusterFirst", "restartPolicy": arguments.restart});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

/// Returns the Service of `--expose`.
pub fn service(arguments: &RunArgs, pod: &Value) -> Value {
    let labels = &pod["metadata"]["labels"];
    let mut metadata = json!({"name": arguments.name});
    if !arguments.labels.is_empty() {
        metadata["labels"] = labels.clone();
    }
    if let Some(namespace) = pod.pointer("/metadata/namespace") {
        metadata["namespace"] = namespace.clone();
    }
    let port = json!({"port": arguments.port, "protocol": "TCP", "targetPort": arguments.port});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"selector": labels, "ports": [port]}})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn flags_become_fields() {
        let arguments: RunArgs = parse(
            "a --image=i --image-pull-policy=Never --env=A=1,2 --port=80 --expose --privileged -it --leave-stdin-open \
             --labels=l=1 --annotations=n=1 --restart=Never --command -- sh -c x",
        );
        let found = pod(&arguments).unwrap();
        assert_eq!(
            found["metadata"],
            json!({"name": "a", "labels": {"l": "1"}, "annotations": {"n": "1"}})
        );
        let container = json!({"name": "a", "image": "i", "imagePullPolicy": "Never", "command": ["sh", "-c", "x"],
            "env": [{"name": "A", "value": "1,2"}], "ports": [{"containerPort": 80}], "resources": {},
            "securityContext": {"privileged": true}, "stdin": true, "tty": true});
        assert_eq!(
            found["spec"],
            json!({"containers": [container], "dnsPolicy": "ClusterFirst", "restartPolicy": "Never"})
        );
        assert_eq!(
            service(&arguments, &found)["spec"]["selector"],
            json!({"l": "1"})
        );
    }

    #[test]
    fn words_are_arguments_with_or_without_dashes() {
        for line in ["a --image=i -i -- sh", "a sh --image=i -i"] {
            let found = pod(&parse(line)).unwrap();
            assert_eq!(found["spec"]["containers"][0]["args"], json!(["sh"]));
            assert_eq!(found["spec"]["containers"][0]["stdinOnce"], true);
        }
    }
}
