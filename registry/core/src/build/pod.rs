//! The pod of a build: its specification, its progress, and remedies if it is refused.

use std::time::Duration;

use serde_json::{Value, json};

use super::Build;
use super::placement::{ARCHITECTURE_LABEL, Placement};

/// Label of a pod with the name of its Build.
pub const LABEL: &str = "orlop.dev/build";
/// PriorityClass of the pods of builds.
pub const PRIORITY_CLASS: &str = "orlop-build";
/// Maximum duration of a build.
pub const DEADLINE: Duration = Duration::from_secs(6 * 3600);

/// The only container of the pod.
#[derive(Debug, Clone, Copy, Default)]
pub struct Container<'a> {
    /// An image that only waits.
    pub image: &'a str,
    /// CPU limit of all steps together, as a quantity.
    pub cpu: Option<&'a str>,
    /// Memory limit of all steps together, as a quantity.
    pub memory: Option<&'a str>,
}

/// Progress of the pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodState {
    /// It does not run yet. Contains the obstacle, if there is one.
    Pending(Option<String>),
    /// It runs on this node.
    Running(String),
    /// It will not run any more, for this reason.
    Ended(String),
}

/// Returns the name of the pod of a Build.
pub fn name(build: &Build) -> String {
    format!("build-{}", build.metadata.name)
}

/// Returns the pod of a stored Build.
///
/// Steps are further containers in its sandbox, which admission does not see. So its container declares what they get:
/// root, the default capabilities, and the default seccomp profile.
pub fn for_build(build: &Build, placement: &Placement, container: Container<'_>) -> Value {
    let limits = [("cpu", container.cpu), ("memory", container.memory)];
    let limits: Value = limits
        .into_iter()
        .filter_map(|(name, amount)| Some((name, amount?)))
        .collect();
    let is = |node: &String| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let tolerations = placement
        .tolerated
        .iter()
        .map(|key| json!({"key": key, "operator": "Exists"}));
    let mut spec = json!({
        "containers": [{
            "name": "build",
            "image": container.image,
            "resources": {"limits": limits},
            "securityContext": {"runAsUser": 0, "runAsGroup": 0},
        }],
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "hostUsers": !placement.has_user_namespace,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "restartPolicy": "Never",
        "priorityClassName": PRIORITY_CLASS,
        // Packages write the host name into their files, so it must be the same in each build. This is BuildKit's.
        "hostname": "buildkitsandbox",
        "terminationGracePeriodSeconds": 1,
        "activeDeadlineSeconds": DEADLINE.as_secs(),
        "nodeSelector": {ARCHITECTURE_LABEL: placement.architecture},
        "tolerations": Vec::from_iter(tolerations),
    });
    if !placement.nodes.is_empty() {
        spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": Vec::from_iter(placement.nodes.iter().map(is))});
    }
    if let Some(node) = &placement.preferred {
        spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
            json!([{"weight": 100, "preference": is(node)}]);
    }
    let owner = &build.metadata;
    let metadata = json!({
        "name": name(build),
        "namespace": owner.namespace,
        "labels": {LABEL: owner.name},
        "ownerReferences": [{"apiVersion": crate::API_VERSION, "kind": "Build", "name": owner.name, "uid": owner.uid,
            "controller": true}],
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

/// Returns the class that admission uses while no PriorityClass has the name [`PRIORITY_CLASS`]. Every other pod can
/// preempt a build, and a build preempts none.
pub fn priority_class() -> Value {
    json!({"metadata": {"name": PRIORITY_CLASS}, "value": i32::MIN, "preemptionPolicy": "Never"})
}

/// Returns whether a refusal of the pod is temporary: controllers have not yet prepared a new namespace or quota.
pub fn is_refused_for_now(message: &str) -> bool {
    [
        "error looking up service account",
        "status unknown for quota",
    ]
    .iter()
    .any(|part| message.contains(part))
}

/// Returns what the user can do about a refusal or an eviction of the pod.
pub fn remedy(message: &str, namespace: &str) -> Option<String> {
    let has = |part: &str| message.contains(part);
    if has("violates PodSecurity") {
        Some(format!(
            "RUN steps run as root, which needs the level baseline: build in another namespace, or run `orlop label \
             --overwrite namespace {namespace} pod-security.kubernetes.io/enforce=baseline`"
        ))
    } else if has("cannot create resource \"pods\"") {
        Some("--host-users and build.privileged need that permission, as does --node for a node with taints; the role edit has it".to_owned())
    } else if has("failed quota") {
        Some("set limits with --cpus and --memory".to_owned())
    } else if has("exceeded quota") {
        Some(format!(
            "wait for other builds, lower --cpus or --memory, or raise the quota: `orlop describe quota -n {namespace}`"
        ))
    } else if has("usage per ") || has("limit to request ratio") {
        Some(format!(
            "choose --cpus and --memory within `orlop describe limitrange -n {namespace}`"
        ))
    } else if has("was low on resource") || has("preempt") {
        Some(
            "a build gives way to all other pods; build again, or choose another node with --node"
                .to_owned(),
        )
    } else {
        None
    }
}

// === impl PodState ===

impl PodState {
    /// Returns the state of the pod with this UID. `pod` is the one that has its name now, or null.
    pub fn of(pod: &Value, uid: &str) -> Self {
        let status = &pod["status"];
        if pod["metadata"]["uid"] != uid {
            return Self::Ended("it was deleted".to_owned());
        }
        let all = |field: &str| status[field].as_array().into_iter().flatten();
        let condition = |kind: &str, value: &str| {
            all("conditions")
                .find(|condition| condition["type"] == kind && condition["status"] == value)
                .and_then(describe)
        };
        let container = |state: &str| {
            let states = all("initContainerStatuses").chain(all("containerStatuses"));
            states
                .filter_map(|container| describe(&container["state"][state]))
                .next_back()
        };
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            return Self::Ended(
                condition("DisruptionTarget", "True").unwrap_or("it was deleted".to_owned()),
            );
        }
        match (status["phase"].as_str(), pod["spec"]["nodeName"].as_str()) {
            (Some("Running"), Some(node)) => Self::Running(node.to_owned()),
            (Some("Succeeded" | "Failed"), _) => {
                let reason = describe(status).or_else(|| container("terminated"));
                Self::Ended(reason.unwrap_or("its container has exited".to_owned()))
            }
            _ => {
                let is_obstacle = |reason: &String| {
                    !matches!(reason.as_str(), "ContainerCreating" | "PodInitializing")
                };
                Self::Pending(
                    condition("PodScheduled", "False")
                        .or_else(|| container("waiting").filter(is_obstacle)),
                )
            }
        }
    }
}

/// Returns the message of the latest warning in a list of the events of a pod that has a node.
pub fn latest_warning(events: &Value) -> Option<String> {
    let events = events["items"].as_array()?.iter();
    let warnings =
        events.filter(|event| event["type"] == "Warning" && event["reason"] != "FailedScheduling");
    describe(warnings.max_by_key(|event| {
        event["lastTimestamp"]
            .as_str()
            .or(event["eventTime"].as_str())
    })?)
}

/// Returns the message of a status, condition or container state, or else its reason.
fn describe(state: &Value) -> Option<String> {
    ["message", "reason"]
        .iter()
        .find_map(|field| state[field].as_str().filter(|text| !text.is_empty()))
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_has_the_limits_and_nodes_that_were_chosen() {
        let mut build = Build::default();
        build.metadata.name = "shop-1".into();
        let plain = for_build(&build, &Placement::default(), Container::default());
        assert_eq!(
            plain["spec"]["containers"][0]["resources"]["limits"],
            json!({})
        );
        assert!(plain["spec"]["affinity"].is_null() && plain["spec"]["hostUsers"] == true);

        let nodes = vec!["a".into(), "b".into()];
        let preferred = Some("b".into());
        let placement = Placement {
            architecture: "arm64".into(),
            nodes,
            preferred,
            has_user_namespace: true,
            tolerated: vec!["dedicated".into()],
            ..Placement::default()
        };
        let pod = for_build(
            &build,
            &placement,
            Container {
                memory: Some("1Gi"),
                ..Container::default()
            },
        );
        let spec = &pod["spec"];
        assert_eq!(pod["metadata"]["labels"][LABEL], "shop-1");
        assert_eq!(
            spec["containers"][0]["resources"]["limits"],
            json!({"memory": "1Gi"})
        );
        assert!(spec["hostUsers"] == false && spec["nodeSelector"][ARCHITECTURE_LABEL] == "arm64");
        assert_eq!(
            spec["tolerations"],
            json!([{"key": "dedicated", "operator": "Exists"}])
        );
        let affinity = &spec["affinity"]["nodeAffinity"];
        let terms =
            &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
        assert_eq!(
            terms[1],
            affinity["preferredDuringSchedulingIgnoredDuringExecution"][0]["preference"]
        );
    }

    #[test]
    fn state_says_why_a_pod_does_not_run() {
        let pod = |status: Value| json!({"metadata": {"uid": "u"}, "spec": {"nodeName": "a"}, "status": status});
        let state = |status: Value| PodState::of(&pod(status), "u");
        let waiting = |reason: &str| json!({"containerStatuses": [{"state": {"waiting": {"reason": reason}}}]});
        assert_eq!(state(waiting("ContainerCreating")), PodState::Pending(None));
        assert_eq!(
            state(waiting("ErrImagePull")),
            PodState::Pending(Some("ErrImagePull".into()))
        );
        let unschedulable =
            json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": "full"}]});
        assert_eq!(state(unschedulable), PodState::Pending(Some("full".into())));
        assert_eq!(
            state(json!({"phase": "Running"})),
            PodState::Running("a".into())
        );
        assert_eq!(
            state(json!({"phase": "Failed", "reason": "Evicted"})),
            PodState::Ended("Evicted".into())
        );
        assert!(matches!(
            PodState::of(&pod(json!({"phase": "Running"})), "other"),
            PodState::Ended(_)
        ));
    }
}
