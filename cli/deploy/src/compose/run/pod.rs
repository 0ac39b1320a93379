//! The pod of `compose run`.

use api::json::fields::items;
use api_typed::annotations::{CONTAINER_OPTIONS, OWN_NAMES};
use api_typed::anonymous_volume::ANONYMOUS_LABEL;
use api_typed::app::{App, AppSpec, MAY_COMPLETE, SERVICE_LABEL};
use api_typed::container_options::PodOptions;
use api_typed::object::controller_reference;
use compose_core::{NO_ENTRYPOINT, escaped, object_name};
use kubectl::client_config::text_at;
use kubectl::error::{Error, Result, message};
use kubectl::printers::remove_fields;
use serde_json::{Value, json};

use super::RunArgs;
use super::objects::{RUN_LABEL, claim_of};
use crate::compose::deployed::{
    ONE_OFF_LABEL, belongs_to, container_of, service_and_command, template_of, variables,
};

/// Returns a pod with only the container of the service. It gets no requests, and is deleted with the App.
pub fn one_off(
    app: Option<&App>,
    spec: &AppSpec,
    arguments: &RunArgs,
    tty: bool,
    id: &str,
) -> Result<Value> {
    let service = service_and_command(&arguments.words).0;
    let template = template_of(spec, service)?;
    let Some(main) = template["metadata"]["labels"][SERVICE_LABEL].as_str() else {
        return message(format!(
            "{service} is not from a Compose file; use `orlop debug POD --copy-to NAME`"
        ));
    };
    let mut container = container_of(template, service).cloned().unwrap_or_default();
    let name = text_at(&container, "/name").to_owned();
    if name != object_name(main) {
        return message(format!(
            "{service} uses the network of {main}, which a new pod cannot join; use `orlop compose exec {service}`"
        ));
    }
    remove_fields(
        &mut container,
        "",
        &[
            "restartPolicy",
            "ports",
            "startupProbe",
            "readinessProbe",
            "livenessProbe",
        ],
    );
    let has_entrypoint = template["metadata"]["annotations"][NO_ENTRYPOINT].is_null();
    set_process(&mut container, arguments, has_entrypoint)?;
    let stdin = arguments.terminal.interactive && !arguments.detach;
    (container["stdin"], container["stdinOnce"], container["tty"]) =
        (json!(stdin), json!(stdin), json!(tty));

    let mut pod = template.clone();
    let steps = items(&template["spec"]["initContainers"]).iter();
    pod["spec"]["initContainers"] = steps
        .filter(|it| belongs_to(text_at(it, "/name"), main))
        .cloned()
        .collect();
    pod["spec"]["containers"] = json!([container]);
    pod["spec"]["volumes"] = volumes(spec, template);
    pod["spec"]["restartPolicy"] = json!("Never");
    remove_fields(&mut pod, "/metadata/annotations", &[MAY_COMPLETE]);
    // These keep replicas apart. The pod must fit beside them.
    remove_fields(&mut pod["spec"], "", &["topologySpreadConstraints"]);
    if let Some(affinity) = pod.pointer_mut("/spec/affinity") {
        remove_fields(affinity, "", &["podAntiAffinity"]);
    }
    // In `compose run db psql -h db`, the name of the service must lead to the running service.
    if let Some(annotations) = pod.pointer_mut("/metadata/annotations") {
        remove_fields(annotations, "", &[OWN_NAMES]);
    }
    if pod["spec"]["hostname"] == name {
        remove_fields(&mut pod["spec"], "", &["hostname"]);
    }
    set_options(&mut pod, &name, arguments)?;

    (pod["apiVersion"], pod["kind"]) = (json!("v1"), json!("Pod"));
    let metadata = &mut pod["metadata"];
    match &arguments.name {
        Some(given) => metadata["name"] = json!(given),
        None => metadata["generateName"] = json!(format!("{name}-run-")),
    }
    metadata["ownerReferences"] = app
        .into_iter()
        .map(|app| json!(controller_reference(app)))
        .collect();
    metadata["labels"][ONE_OFF_LABEL] = json!(main);
    metadata["labels"][RUN_LABEL] = json!(id);
    // Services and workloads select their pods by this label.
    remove_fields(&mut metadata["labels"], "", &[SERVICE_LABEL]);
    Ok(pod)
}

/// Returns the volumes of a template. As in Docker, the anonymous ones are new, and are deleted with the pod.
fn volumes(spec: &AppSpec, template: &Value) -> Value {
    let empty = |name: &Value| json!({"name": name, "emptyDir": {}});
    let shared =
        items(&template["spec"]["volumes"])
            .iter()
            .map(|volume| match claim_of(spec, volume) {
                Some(claim) if claim["metadata"]["labels"][ANONYMOUS_LABEL].is_string() => {
                    empty(&volume["name"])
                }
                _ => volume.clone(),
            });

    let workloads = spec
        .objects
        .iter()
        .filter(|entry| entry["spec"]["template"] == *template);
    let of_replicas =
        workloads.flat_map(|workload| items(&workload["spec"]["volumeClaimTemplates"]));
    shared
        .chain(of_replicas.map(|claim| empty(&claim["metadata"]["name"])))
        .collect()
}

/// Sets the command line, the directory and the variables.
fn set_process(container: &mut Value, arguments: &RunArgs, has_entrypoint: bool) -> Result<()> {
    let command = service_and_command(&arguments.words).1;
    let entrypoint = match &arguments.entrypoint {
        Some(text) => Some(compose_model::split_words(text).ok_or_else(|| {
            Error::Message("--entrypoint has a quote that is not closed".to_owned())
        })?),
        None => (!has_entrypoint && !command.is_empty()).then(Vec::new),
    };
    match entrypoint.map(|entrypoint| [entrypoint.as_slice(), command].concat()) {
        Some(words) if words.is_empty() => return message("an empty --entrypoint needs a command"),
        Some(words) => {
            container["command"] = json!(escaped(&words));
            remove_fields(container, "", &["args"]);
        }
        None if command.is_empty() => {}
        None => container["args"] = json!(escaped(command)),
    }
    if let Some(directory) = &arguments.workdir {
        container["workingDir"] = json!(directory);
    }
    for (name, value) in variables(&arguments.env, |name| std::env::var(name).ok())? {
        let others = items(&container["env"])
            .iter()
            .filter(|other| other["name"] != name)
            .cloned();
        let all: Value = others
            .chain([json!({"name": name, "value": escaped(&[value]).concat()})])
            .collect();
        container["env"] = all;
    }
    Ok(())
}

/// Removes the options of containers that the pod lacks, and sets those of the flags.
fn set_options(pod: &mut Value, container: &str, arguments: &RunArgs) -> Result<()> {
    let text = pod["metadata"]["annotations"][CONTAINER_OPTIONS]
        .as_str()
        .unwrap_or("{}");
    let mut options = PodOptions::parse(text).map_err(|error| {
        Error::Message(format!(
            "cannot read the annotation {CONTAINER_OPTIONS}: {error}"
        ))
    })?;
    options.0.retain(|name, _| belongs_to(name, container));
    let own = options.0.entry(container.to_owned()).or_default();
    own.foreground = !arguments.detach;
    if let Some(user) = &arguments.user {
        own.user = Some(user.clone());
        if let Some(context) = pod.pointer_mut("/spec/containers/0/securityContext") {
            remove_fields(context, "", &["runAsUser", "runAsGroup"]);
        }
    }
    pod["metadata"]["annotations"][CONTAINER_OPTIONS] = json!(options.to_string());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    fn mounted(claim: &str) -> Value {
        json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}})
    }

    fn spec() -> AppSpec {
        let web = json!({
            "name": "web", "command": ["start"], "args": ["serve"], "ports": [{"hostPort": 80}], "startupProbe": {},
            "securityContext": {"runAsUser": 1}, "env": [{"name": "A", "value": "old"}],
        });
        let template = json!({
            "metadata": {
                "labels": {SERVICE_LABEL: "web", "network.app.orlop.dev/back": "true"},
                "annotations": {CONTAINER_OPTIONS: r#"{"vpn":{"init":true}}"#},
            },
            "spec": {
                "initContainers": [{"name": "web-pre-start-0"}, {"name": "vpn-pre-start-0"}],
                "containers": [web, {"name": "vpn"}],
                "affinity": {"podAffinity": {}, "podAntiAffinity": {}},
                "volumes": [mounted("named"), mounted("anonymous")],
            },
        });
        let offline = json!({
            "metadata": {"labels": {SERVICE_LABEL: "offline"}, "annotations": {NO_ENTRYPOINT: "true"}},
            "spec": {"containers": [{"name": "offline", "command": ["work"]}]},
        });
        let workload = |template: Value| {
            let spec = json!({"template": template, "volumeClaimTemplates": [{"metadata": {"name": "own"}}]});
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": spec})
        };
        let metadata = json!({"name": "anonymous", "labels": {ANONYMOUS_LABEL: "true"}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata});
        AppSpec {
            objects: vec![workload(template), workload(offline), claim],
            ..AppSpec::default()
        }
    }

    fn pod(line: &str) -> Result<Value> {
        one_off(
            Some(&App::new("shop", spec())),
            &spec(),
            &parse(line),
            false,
            "1f",
        )
    }

    #[test]
    fn pod_keeps_its_networks_but_gets_no_requests() {
        let web = pod("--rm --no-deps web").unwrap();
        let metadata = &web["metadata"];
        assert_eq!(
            metadata["labels"],
            json!({ONE_OFF_LABEL: "web", RUN_LABEL: "1f", "network.app.orlop.dev/back": "true"})
        );
        assert_eq!(metadata["generateName"], "web-run-");
        assert_eq!(
            metadata["annotations"],
            json!({CONTAINER_OPTIONS: r#"{"web":{"foreground":true}}"#})
        );
        assert_eq!(metadata["ownerReferences"][0]["name"], "shop");
        let container = json!({
            "name": "web", "command": ["start"], "args": ["serve"], "stdin": true, "stdinOnce": true, "tty": false,
            "securityContext": {"runAsUser": 1}, "env": [{"name": "A", "value": "old"}],
        });
        let expected = json!({
            "initContainers": [{"name": "web-pre-start-0"}], "containers": [container], "restartPolicy": "Never",
            "affinity": {"podAffinity": {}},
            "volumes": [mounted("named"), {"name": "anonymous", "emptyDir": {}}, {"name": "own", "emptyDir": {}}],
        });
        assert_eq!(web["spec"], expected);
        assert!(
            pod("vpn")
                .unwrap_err()
                .to_string()
                .contains("uses the network of web")
        );
    }

    #[test]
    fn command_and_entrypoint_combine_as_in_docker() {
        let check = |line: &str, expected: Value| {
            let container = &pod(line).unwrap()["spec"]["containers"][0];
            assert_eq!(
                json!([container["command"], container["args"]]),
                expected,
                "{line}"
            );
        };
        check(
            "web echo -e $(A)",
            json!([["start"], ["echo", "-e", "$$(A)"]]),
        );
        check("--entrypoint sh web", json!([["sh"], null]));
        check(
            "--entrypoint sh web -c id",
            json!([["sh", "-c", "id"], null]),
        );
        check("--entrypoint= web id", json!([["id"], null]));
        check("offline id", json!([["id"], null]));
        check("offline", json!([["work"], null]));
        assert!(pod("--entrypoint= web").is_err());
    }

    #[test]
    fn flags_replace_settings_of_the_service() {
        let pod = pod("--detach --name once --env A=$1 --workdir /tmp --user root web").unwrap();
        let container = &pod["spec"]["containers"][0];
        assert_eq!(pod["metadata"]["name"], "once");
        assert_eq!(
            pod["metadata"]["annotations"][CONTAINER_OPTIONS],
            r#"{"web":{"user":"root"}}"#
        );
        assert_eq!(container["env"], json!([{"name": "A", "value": "$$1"}]));
        let found = json!([
            container["workingDir"],
            container["securityContext"],
            container["stdin"]
        ]);
        assert_eq!(found, json!(["/tmp", {}, false]));
    }
}
