//! Section about Services: ready endpoints, and the addresses of load balancers.

use std::collections::BTreeSet;

use api::component::idle::{IDLE_AFTER, SCALED_TO_ZERO, ScaledToZero};
use api::component::json;
use api::json::fields::{items, number_at};
use api::selector::LabelSelector;
use api_typed::app::{SERVICE_LABEL, WorkloadState};
use api_typed::node::HOLLOW_RUNTIME;
use serde_json::Value;

use crate::status::fields::{self, text_at};
use crate::status::node_liveness;
use crate::status::observation::{
    DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, NODES, Observation, PODS, Reading, SERVICES, STATEFUL_SETS,
};
use crate::status::pod_health::{self, REACTION_TIME, START_DEADLINE};
use crate::status::pod_index::{PodIndex, has_labels};
use crate::status::report::{Finding, Health, Section};

/// Checks that each Service can be used.
pub fn check(observation: &Observation) -> Reading<Section> {
    let mut results = Vec::new();
    let ready = with_ready_endpoint(observation);
    let index = observation.objects(PODS).map(PodIndex::new);
    for service in observation.objects(SERVICES)?.values().filter(|it| needs_endpoints(observation, it)) {
        let key = (fields::namespace(service), fields::name(service));
        let is_served =
            service["spec"]["type"] == "ExternalName" || ready.as_ref().map_err(Clone::clone)?.contains(&key);
        let unserved = if is_served { None } else { missing_endpoints(observation, &index, service)? };
        let findings = unserved.into_iter().chain(check_address(observation, service));
        results.push(findings.max_by_key(|it| it.health).map(|it| it.about("Service", service)));
    }
    let mut section = Section::counting(results, "ready");
    section.findings.extend(pod_health::unknown_nodes(observation));
    Ok(section)
}

fn needs_endpoints(observation: &Observation, service: &Value) -> bool {
    let is_hollow = |node: &Value| node["status"]["nodeInfo"]["containerRuntimeVersion"] == HOLLOW_RUNTIME;
    // Hollow nodes start no container that could connect to the API.
    let is_unused = is_api(service)
        && observation.objects(NODES).is_ok_and(|nodes| !nodes.is_empty() && nodes.values().all(is_hollow));
    !is_unused && !is_cluster_dns(service)
}

fn is_api(service: &Value) -> bool {
    (fields::namespace(service), fields::name(service)) == ("default", "kubernetes")
}

/// Returns whether a Service only names the cluster DNS, which each node serves without endpoints.
fn is_cluster_dns(service: &Value) -> bool {
    (fields::namespace(service), fields::name(service)) == ("kube-system", "kube-dns")
        && service["spec"]["selector"].is_null()
}

fn check_address(observation: &Observation, service: &Value) -> Option<Finding> {
    let is_missing = service["spec"]["type"] == "LoadBalancer"
        && items(&service["status"]["loadBalancer"]["ingress"]).is_empty();
    let is_overdue = observation.age(fields::spec_changed(service)) > REACTION_TIME;
    is_missing
        .then(|| Health::problem_if(is_overdue).finding("NoAddress", "the load balancer has no address"))
}

/// Returns why a Service has no ready endpoint; `None` if it is idle, or its Job has completed.
fn missing_endpoints(
    observation: &Observation,
    index: &Reading<PodIndex<'_>>,
    service: &Value,
) -> Reading<Option<Finding>> {
    let finding = |health: Health, why: &str| {
        Ok(Some(health.finding("NoEndpoints", format!("no ready endpoint: {why}"))))
    };
    if is_api(service) {
        return finding(Health::Problem, "pods cannot reach the API");
    }
    let selector = &service["spec"]["selector"];
    if selector.as_object().is_none_or(|it| it.is_empty()) {
        return finding(Health::Warning, "it has no selector");
    }
    let index = index.as_ref().map_err(Clone::clone)?;
    let mut pods = index.select(fields::namespace(service), selector, &LabelSelector::everything());
    pods.retain(|pod| !json::is_terminal(pod));
    let of_pods = pods.iter().filter_map(|pod| pod_health::check(observation, pod, START_DEADLINE));
    if let Some(worst) = of_pods.max_by_key(|it| it.health) {
        return finding(worst.health, &worst.message);
    }
    let mut changed = fields::spec_changed(service);
    if !pods.is_empty() {
        changed = changed.max(pods.iter().filter_map(|pod| fields::transition_time(pod, "Ready")).max());
        let health = Health::problem_if(observation.age(changed) > REACTION_TIME);
        return finding(health, "its pods are ready, but are not in its EndpointSlices");
    }
    let mut desired = Vec::new();
    for source in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS] {
        let workloads = observation.in_namespace(source, fields::namespace(service))?;
        for workload in workloads.into_iter().filter(|it| has_labels(&it["spec"]["template"], selector)) {
            if is_idle(service, workload) {
                return Ok(None);
            }
            desired.push(
                number_at(workload, "/spec/replicas") + number_at(workload, "/status/desiredNumberScheduled"),
            );
            changed = changed.max(fields::spec_changed(workload));
        }
    }
    let status =
        super::apps::owner(observation, service).and_then(|app| app.status).filter(|_| desired.is_empty());
    match status.and_then(|it| it.state_without_pods(service["metadata"]["labels"][SERVICE_LABEL].as_str())) {
        Some(WorkloadState::Completed) => return Ok(None),
        Some(_) => return finding(Health::Progressing, "its App has not started its workload yet"),
        None => {}
    }
    if desired.iter().max() == Some(&0) {
        finding(Health::Warning, "its workload is scaled to zero")
    } else if service["spec"]["clusterIP"] == "None" {
        // Such Services often give names to the pods of Jobs.
        finding(Health::Warning, "it is headless, and its selector matches no pod")
    } else {
        finding(Health::problem_if(observation.age(changed) > REACTION_TIME), "its selector matches no pod")
    }
}

/// Whether a workload is scaled to zero until the gateway gets a request for the Service.
fn is_idle(service: &Value, workload: &Value) -> bool {
    let record = workload["metadata"]["annotations"][SCALED_TO_ZERO].as_str();
    let idle = ScaledToZero::of(workload["spec"]["replicas"].as_i64(), record);
    idle.is_some_and(|idle| idle.service == fields::name(service))
        && service["metadata"]["annotations"][IDLE_AFTER].is_string()
}

/// Returns the namespaces and names of the Services that have a ready endpoint.
fn with_ready_endpoint(observation: &Observation) -> Reading<BTreeSet<(&str, &str)>> {
    let is_on_working_node =
        |endpoint: &Value| match observation.get(NODES, "", text_at(endpoint, "/nodeName")) {
            Ok(Some(node)) => node_liveness::check(observation, node).is_none(),
            Ok(None) | Err(_) => true,
        };
    let is_ready =
        |endpoint: &Value| endpoint["conditions"]["ready"] != false && is_on_working_node(endpoint);
    let slices = observation.objects(ENDPOINT_SLICES)?.values();
    let ready = slices.filter(|slice| items(&slice["endpoints"]).iter().any(is_ready));
    let service = "/metadata/labels/kubernetes.io~1service-name";
    Ok(ready.map(|slice| (fields::namespace(slice), text_at(slice, service))).collect())
}
