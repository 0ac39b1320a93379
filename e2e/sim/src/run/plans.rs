//! Compares the prediction of `orlop plan` with what the simulated cluster then does.

use api::component::json::is_ready;
use apiserver_core::{ClusterState, User};
use client_core::writes::PatchType;
use explain_core::plan::{Input, plan};
use explain_types::fix::WriteRequest;
use explain_types::plan::{PlanSpec, Report, Voter};
use http::Method;
use serde_json::{Value, json};

use super::full_cluster;
use crate::api_client::ApiClient;
use crate::checkers::convergence::objects;
use crate::clock::Clock;
use crate::event_loop::{SECOND, Sim};
use crate::faults::FaultTargets;
use crate::network::HostId;

const JSON: &str = "application/json";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// Request of each pod. With one size, the numbers do not depend on the choice among equal nodes.
const POD_CPU_MILLIS: u64 = 1000;

/// Runs a scenario that the seed selects. Returns how its result differs from the plan.
pub fn compare(seed: u64) -> Option<String> {
    let sim = Sim::new(seed, false);
    let (targets, node_millis) = full_cluster::start(&sim, 3);
    let capacity = targets.agents.len() as u64 * (node_millis.unsigned_abs() / POD_CPU_MILLIS);
    let stateful = sim.between(1, 3);
    send(
        &targets,
        workloads(sim.between(1, capacity - stateful), stateful),
    );
    sim.run_until(sim.now() + 30 * SECOND, || false);

    let agent = &targets.agents[sim.index(targets.agents.len())];
    let patch = |spec: Value| {
        vec![write(
            "PATCH",
            format!("{DEPLOYMENTS}/web"),
            json!({"spec": spec}),
        )]
    };
    let mut spec = PlanSpec::default();
    match seed % 4 {
        0 => spec.writes = patch(json!({"replicas": sim.between(0, capacity + 2)})),
        1 => {
            spec.writes = patch(
                json!({"template": {"spec": {"containers": [{"name": "app", "image": "next"}]}}}),
            )
        }
        2 => spec.drain.clone_from(&agent.name),
        _ => spec.lose.clone_from(&agent.name),
    }
    let Some(report) = predict(&targets, &spec).filter(|report| report.incomplete.is_empty())
    else {
        return Some(format!("there is no complete plan for {spec:?}"));
    };
    let (mut ready, mut pending, mut endpoints) = counts(&targets);
    for effect in &report.workloads {
        ready = (ready + effect.ready_after).saturating_sub(effect.ready_before);
        pending += effect.pending;
    }
    if let Some(effect) = report.services.first() {
        endpoints = effect.after;
    }

    match seed % 4 {
        2 => send(&targets, drain(&targets, &agent.name)),
        3 => agent.cut_power(),
        _ => send(&targets, spec.writes.clone()),
    }
    sim.run_until(sim.now() + 120 * SECOND, || false);
    let actual = counts(&targets);
    // In a drain, it is open whether the Deployment or the StatefulSet gets the last free place.
    if seed % 4 == 2 && pending > 0 {
        endpoints = actual.2;
    }
    let predicted = (ready, pending, endpoints);
    let violation = sim.violation().map(|violation| format!("{violation:?}"));
    sim.shut_down();
    violation.or_else(|| {
        (predicted != actual).then(|| {
            format!(
                "{spec:?}: ready, pending, endpoints are {actual:?}, not {predicted:?}: {report:?}"
            )
        })
    })
}

fn admin() -> User {
    User::from_certificate("admin", &["system:masters".into()])
}

fn predict(targets: &FaultTargets, spec: &PlanSpec) -> Option<Report> {
    let cluster = &targets.cluster;
    let view = cluster.any()?.view()?;
    let state = ClusterState {
        snapshot: &view.snapshot,
        derived: &view.derived,
        config: cluster.config.as_ref()?,
    };
    let voters = [Voter {
        name: "server".into(),
        is_reachable: true,
    }];
    plan(
        Input {
            state,
            user: &admin(),
            now: Clock::new(&cluster.sim).wall(),
            voters: &voters,
        },
        spec,
    )
    .ok()
}

fn stored(targets: &FaultTargets, prefix: &'static str) -> Vec<Value> {
    let state = targets.cluster.checkers.replicas.event_log().newest();
    objects(&state, prefix).map(|(_, object)| object).collect()
}

/// Returns the numbers of ready pods, of pending pods, and of ready endpoints.
fn counts(targets: &FaultTargets) -> (usize, usize, usize) {
    let mut pods = stored(targets, "/core/pods/");
    pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    let slices = stored(targets, "/discovery.k8s.io/endpointslices/default/web");
    let endpoints = slices
        .iter()
        .filter_map(|slice| slice["endpoints"].as_array())
        .flatten();
    (
        pods.iter().filter(|pod| is_ready(pod)).count(),
        pods.iter()
            .filter(|pod| pod["status"]["phase"] == "Pending")
            .count(),
        endpoints
            .filter(|endpoint| endpoint["conditions"]["ready"] == true)
            .count(),
    )
}

fn write(method: &str, path: String, body: Value) -> WriteRequest {
    WriteRequest {
        content_type: content_type(method).into(),
        method: method.into(),
        path,
        body,
        ..WriteRequest::default()
    }
}

fn content_type(method: &str) -> &'static str {
    if method == "PATCH" {
        PatchType::Strategic.content_type()
    } else {
        JSON
    }
}

/// Sends the requests in order, each until it succeeds.
fn send(targets: &FaultTargets, writes: Vec<WriteRequest>) {
    let sim = &targets.cluster.sim;
    let client = ApiClient::new(&targets.cluster, HostId::Host(500), admin());
    sim.spawn(sim.new_process(), async move {
        for write in writes {
            let method = if write.method == "PATCH" {
                Method::PATCH
            } else {
                Method::POST
            };
            let content_type = content_type(&write.method);
            let body = write.body.to_string();
            while let Err(error) = client
                .send(
                    method.clone(),
                    &write.path,
                    content_type,
                    body.clone().into(),
                )
                .await
                && !error.is_already_exists()
            {
                // An eviction with an unknown outcome may have removed the pod.
                if error.is_not_found() && write.path.ends_with("/eviction") {
                    break;
                }
                client.cluster.sim.sleep(SECOND).await;
            }
        }
    });
}

fn drain(targets: &FaultTargets, node: &str) -> Vec<WriteRequest> {
    let mut writes = vec![write(
        "PATCH",
        format!("/api/v1/nodes/{node}"),
        json!({"spec": {"unschedulable": true}}),
    )];
    for pod in stored(targets, "/core/pods/")
        .iter()
        .filter(|pod| pod["spec"]["nodeName"] == node)
    {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        writes.push(write(
            "POST",
            format!("/api/v1/namespaces/default/pods/{name}/eviction"),
            eviction,
        ));
    }
    writes
}

fn workloads(stateless: u64, stateful: u64) -> Vec<WriteRequest> {
    let workload = |kind: &str, name: &str, replicas: u64| {
        let resources = json!({"requests": {"cpu": format!("{POD_CPU_MILLIS}m")}});
        let container = json!({"name": "app", "image": name, "resources": resources});
        let pod = json!({"terminationGracePeriodSeconds": 2, "containers": [container]});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    let mut database = workload("StatefulSet", "db", stateful);
    database["spec"]["podManagementPolicy"] = "Parallel".into();
    let service = json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    vec![
        write(
            "POST",
            "/apis/apps/v1/namespaces/default/statefulsets".into(),
            database,
        ),
        write(
            "POST",
            "/api/v1/namespaces/default/services".into(),
            service,
        ),
        write(
            "POST",
            DEPLOYMENTS.into(),
            workload("Deployment", "web", stateless),
        ),
    ]
}
