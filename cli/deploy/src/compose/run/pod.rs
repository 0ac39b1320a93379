//! The pod of `compose run`.

use api_typed::annotations::{CONTAINER_OPTIONS, OWN_NAMES};
use api_typed::anonymous_volume::ANONYMOUS_LABEL;
use api_typed::app::{App, AppObjects, AppSpec, MAY_COMPLETE, PodOwner, SERVICE_LABEL};
use api_typed::container_options::PodOptions;
use api_typed::object::{Object as _, controller_reference};
use compose_core::{NO_ENTRYPOINT, escaped, object_name};
use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, EnvVar, PodSpec, Volume};
use kubectl::error::{Error, Result, message};
use serde_json::Value;

use super::RunArgs;
use super::objects::RUN_LABEL;
use crate::compose::deployed::{
    ONE_OFF_LABEL, belongs_to, find_service, parse_objects, service_and_command, variables,
};

/// Returns a pod with only the container of the service. It gets no requests, and is deleted with
/// the App.
pub fn one_off(
    app: Option<&App>,
    spec: &AppSpec,
    arguments: &RunArgs,
    tty: bool,
    id: &str,
) -> Result<Value> {
    let service = service_and_command(&arguments.words).0;
    let owner = find_service(spec, service)?;
    let Some(main) = owner.pod_label(SERVICE_LABEL) else {
        return message(format!(
            "{service} is not from a Compose file; use `orlop debug POD --copy-to NAME`"
        ));
    };
    let name = object_name(main);
    let mut containers = owner.main_containers().iter();
    let mut container = match containers.find(|container| belongs_to(&container.name, service)) {
        Some(container) if container.name == name => container.clone(),
        _ => {
            return message(format!(
                "{service} uses the network of {main}, which a new pod cannot join; use \
                 `orlop compose exec {service}`"
            ));
        }
    };

    // The container runs the command once, and serves nothing.
    container.restart_policy = None;
    container.ports = None;
    container.startup_probe = None;
    container.readiness_probe = None;
    container.liveness_probe = None;
    let has_entrypoint = owner.pod_annotation(NO_ENTRYPOINT).is_none();
    set_process(&mut container, arguments, has_entrypoint)?;
    let stdin = arguments.terminal.interactive && !arguments.detach;
    container.stdin = Some(stdin);
    container.stdin_once = Some(stdin);
    container.tty = Some(tty);

    let mut pod = owner.to_pod();
    let pod_spec = pod.spec.get_or_insert_default();
    run_alone(pod_spec, container);
    pod_spec.volumes = Some(volumes(&parse_objects(spec)?, &owner));

    let metadata = &mut pod.metadata;
    match &arguments.name {
        Some(given) => metadata.name = Some(given.clone()),
        None => metadata.generate_name = Some(format!("{name}-run-")),
    }
    metadata.owner_references = app.map(|app| vec![controller_reference(app)]);

    let annotations = metadata.annotations.get_or_insert_default();
    let options = container_options(&owner, &name, arguments)?;
    annotations.insert(CONTAINER_OPTIONS.to_owned(), options.to_string());
    annotations.remove(MAY_COMPLETE);
    // In `compose run db psql -h db`, the name of the service must lead to the running service.
    annotations.remove(OWN_NAMES);
    if pod_spec.hostname.as_ref() == Some(&name) {
        pod_spec.hostname = None;
    }

    let labels = metadata.labels.get_or_insert_default();
    labels.insert(ONE_OFF_LABEL.to_owned(), main.to_owned());
    labels.insert(RUN_LABEL.to_owned(), id.to_owned());
    // Services and workloads select their pods by this label.
    labels.remove(SERVICE_LABEL);

    api_typed::json::to_value(&pod)
        .map_err(|error| Error::Message(format!("cannot encode the pod: {error}")))
}

/// Makes a pod run one container with its `pre_start` steps, once.
fn run_alone(pod: &mut PodSpec, container: Container) {
    if let Some(steps) = &mut pod.init_containers {
        steps.retain(|step| belongs_to(&step.name, &container.name));
    }
    pod.containers = vec![container];
    pod.restart_policy = Some("Never".to_owned());

    // These settings keep replicas apart. The pod must fit beside the replicas.
    pod.topology_spread_constraints = None;
    if let Some(affinity) = &mut pod.affinity {
        affinity.pod_anti_affinity = None;
    }
}

/// Returns the volumes of the pod. As in Docker, anonymous volumes are new, and are deleted
/// with the pod.
fn volumes(objects: &AppObjects<'_>, owner: &PodOwner<'_>) -> Vec<Volume> {
    let empty = |name: &str| Volume {
        name: name.to_owned(),
        empty_dir: Some(EmptyDirVolumeSource::default()),
        ..Volume::default()
    };

    let mut volumes = Vec::new();
    for volume in owner.volumes() {
        if let Some(source) = &volume.persistent_volume_claim
            && let Some(claim) = objects.claim(&source.claim_name)
            && claim.label(ANONYMOUS_LABEL).is_some()
        {
            volumes.push(empty(&volume.name));
        } else {
            volumes.push(volume.clone());
        }
    }

    // As in a StatefulSet, a claim template replaces the volume with its name.
    for claim in &owner.claim_templates {
        volumes.retain(|volume| volume.name != claim.name());
        volumes.push(empty(claim.name()));
    }
    volumes
}

/// Sets the command line, the directory and the variables.
fn set_process(container: &mut Container, arguments: &RunArgs, has_entrypoint: bool) -> Result<()> {
    let command = service_and_command(&arguments.words).1;
    let entrypoint = match &arguments.entrypoint {
        Some(text) => Some(compose_model::split_words(text).ok_or_else(|| {
            Error::Message("--entrypoint has a quote that is not closed".to_owned())
        })?),
        None if !has_entrypoint && !command.is_empty() => Some(Vec::new()),
        None => None,
    };
    match entrypoint.map(|entrypoint| [entrypoint.as_slice(), command].concat()) {
        Some(words) if words.is_empty() => return message("an empty --entrypoint needs a command"),
        Some(words) => {
            container.command = Some(escaped(&words));
            container.args = None;
        }
        None if command.is_empty() => {}
        None => container.args = Some(escaped(command)),
    }

    if let Some(directory) = &arguments.workdir {
        container.working_dir = Some(directory.clone());
    }
    // The user of `--user` is in the container options, because it can be a name.
    if arguments.user.is_some()
        && let Some(context) = &mut container.security_context
    {
        context.run_as_user = None;
        context.run_as_group = None;
    }

    for (name, value) in variables(&arguments.env, |name| std::env::var(name).ok())? {
        let env = container.env.get_or_insert_default();
        env.retain(|other| other.name != name);
        env.push(EnvVar {
            name: name.to_owned(),
            value: Some(escaped(&[value]).concat()),
            value_from: None,
        });
    }
    Ok(())
}

/// Returns the options of the containers that the pod has, with the options that the flags set.
fn container_options(
    owner: &PodOwner<'_>,
    container: &str,
    arguments: &RunArgs,
) -> Result<PodOptions> {
    let text = owner.pod_annotation(CONTAINER_OPTIONS).unwrap_or("{}");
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
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
