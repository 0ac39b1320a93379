//! The objects that the pod of `compose run` needs besides those that are deployed.

use api::json::fields::entries;
use api_typed::app::{AppSpec, ObjectId, PodOwner, pod_inputs};
use client::core::object::RestMapping;
use compose_core::HashedSecret;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kubectl::client_config::text_at;
use serde_json::{Value, json};

/// Label of a pod of `compose run` with a random value, by which its NetworkPolicies select it.
pub const RUN_LABEL: &str = "app.orlop.dev/run";

/// Returns the claims of a pod that are not deployed. An empty claim must not replace a deployed
/// one that is gone.
pub fn new_claims<'a>(
    pod: &Value,
    spec: &'a AppSpec,
    deployed: Option<&AppSpec>,
) -> Vec<&'a Value> {
    let mut claims = Vec::new();
    for id in pod_inputs(pod) {
        let is_deployed = deployed.is_some_and(|deployed| deployed.entry(&id).is_some());
        if id.is_claim() && !is_deployed {
            claims.extend(spec.entry(&id));
        }
    }
    claims
}

/// Returns what is deleted with a pod: its Secrets, and a copy of each NetworkPolicy that selects
/// its template.
///
/// The policies themselves may not be deployed, and would then also change what reaches the pods
/// that run.
pub fn dependents(
    pod: &Value,
    owner: &PodOwner<'_>,
    spec: &AppSpec,
    secrets: &[HashedSecret],
) -> Vec<(RestMapping, Value)> {
    let inputs = pod_inputs(pod);
    let used = secrets
        .iter()
        .filter(|secret| inputs.contains(&ObjectId::new("", Secret::KIND, &secret.name)));
    let mut objects: Vec<_> = used
        .map(|secret| (RestMapping::of::<Secret>(), secret.to_object()))
        .collect();

    let id = pod["metadata"]["labels"][RUN_LABEL]
        .as_str()
        .unwrap_or_default();
    let resource = RestMapping::new(
        "networking.k8s.io",
        "v1",
        "NetworkPolicy",
        "networkpolicies",
        true,
    );
    for policy in spec
        .objects
        .iter()
        .filter(|entry| entry["kind"] == NetworkPolicy::KIND)
    {
        let mut labels = entries(&policy["spec"]["podSelector"]["matchLabels"]);
        if labels.all(|(name, value)| owner.pod_label(name) == value.as_str()) {
            let mut copy = policy.clone();
            copy["metadata"]["name"] = json!(format!("{}-{id}", text_at(policy, "/metadata/name")));
            copy["spec"]["podSelector"] = json!({"matchLabels": {RUN_LABEL: id}});
            objects.push((resource.clone(), copy));
        }
    }
    objects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_gets_its_secrets_and_policies_that_select_no_other_pod() {
        let policy = |name: &str| {
            let spec =
                json!({"podSelector": {"matchLabels": {name: "true"}}, "policyTypes": ["Egress"]});
            json!({"kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
        };
        let spec = AppSpec {
            objects: vec![policy("back"), policy("front")],
            ..AppSpec::default()
        };
        let secrets =
            ["web", "db"].map(|name| HashedSecret::new("shop", name, b"key", Default::default()));
        let entry = json!({"kind": "Pod", "metadata": {"labels": {"back": "true"}}});
        let volumes = json!([{"secret": {"secretName": secrets[0].name}}]);
        let metadata = json!({"labels": {RUN_LABEL: "1f"}});
        let pod = json!({"kind": "Pod", "metadata": metadata, "spec": {"volumes": volumes}});

        let owner = PodOwner::parse(&entry).unwrap().unwrap();
        let found = dependents(&pod, &owner, &spec, &secrets);
        let names = found
            .iter()
            .map(|(_, object)| text_at(object, "/metadata/name"));
        assert_eq!(Vec::from_iter(names), [secrets[0].name.as_str(), "back-1f"]);
        let selector = json!({"matchLabels": {RUN_LABEL: "1f"}});
        assert_eq!(
            found[1].1["spec"],
            json!({"podSelector": selector, "policyTypes": ["Egress"]})
        );
    }

    #[test]
    fn only_claims_that_were_never_deployed_are_created() {
        let claim = |name: &str| {
            let metadata = json!({"name": name});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata})
        };
        let spec = |names: &[&str]| AppSpec {
            objects: names.iter().map(|name| claim(name)).collect(),
            ..AppSpec::default()
        };
        let volumes = ["data", "dumps", "external"]
            .map(|name| json!({"persistentVolumeClaim": {"claimName": name}}));
        let pod = json!({"kind": "Pod", "spec": {"volumes": volumes}});
        assert_eq!(
            new_claims(
                &pod,
                &spec(&["data", "dumps", "other"]),
                Some(&spec(&["data"]))
            ),
            [&claim("dumps")]
        );
    }
}
