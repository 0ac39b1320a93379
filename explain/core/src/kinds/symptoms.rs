//! Symptoms that are looked for only in a question about one object, because sound objects have them too.
//!
//! The list of problems leaves them out, so it reads no logs of healthy pods, and they send no alert.

use std::collections::BTreeSet;

use api::json::fields::items;
use api_typed::app::{APP_LABEL, App};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use apiserver_core::cluster_state::orlop_registry::{APPS, GROUP};
use explain_types::apps::workload_id;
use explain_types::{Finding, ObjectId, Permission, Verdict};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;

use super::{backend, connection, overlay_network, pod};
use crate::context::Context;

/// Maximum number of pods whose logs are read.
const MAX_PODS: usize = 16;

/// Adds the requests that a route has refused, and the errors in the logs of the pods of an object.
pub fn add(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    if is_route(id) && matches!(cx.get_json(id), Ok(Some(_))) {
        overlay_network::add(findings, Vec::from_iter(backend::refusals(cx, id)));
    }

    let pod_name = if id.is::<Pod>() { id.name.as_str() } else { "" };
    if cx.may(
        &Permission::new("get", "", "pods/log", &id.namespace),
        pod_name,
    ) {
        let sources = sources(cx, id, Verdict::of(findings));
        // The answer says why if a pod cannot be read.
        for pod in sources
            .iter()
            .take(MAX_PODS)
            .flat_map(|source| connection::client(cx, source))
            .flatten()
        {
            pod::logged_errors::add(cx, &pod, findings);
        }
    }
}

/// Whether an object is an Ingress or a route.
pub fn is_route(id: &ObjectId) -> bool {
    id.is::<Ingress>() || (id.group == api_typed::gateway_api::GROUP && id.kind.ends_with("Route"))
}

/// Returns the pods, workloads and Services whose newest pods stand for an object.
fn sources(cx: &Context<'_>, id: &ObjectId, verdict: Verdict) -> Vec<ObjectId> {
    if id.is::<Pod>() || id.is::<Service>() || id.is::<Job>() || id.group == "apps" {
        return vec![id.clone()];
    }
    if id.is::<App>() {
        return workloads(cx, &id.namespace, &id.name);
    }
    if id.is::<CronJob>() {
        let Ok(Some(cron_job)) = cx.get::<CronJob>(&id.namespace, &id.name) else {
            return Vec::new();
        };
        let jobs = cx.controlled_by::<Job>(&*cron_job).into_iter().flatten();
        let last = jobs
            .filter(|job| job.true_condition("Complete").is_some())
            .max_by_key(|job| job.creation_timestamp());
        return Vec::from_iter(last.map(|job| ObjectId::of::<Job>(&job)));
    }

    let Some(Ok(Some(route))) = is_route(id).then(|| cx.get_json(id)) else {
        return Vec::new();
    };
    // The backend of a site that fails is often a proxy, and the error is in the log of another service.
    let app = route["metadata"]["labels"][APP_LABEL].as_str();
    if let Some(app) =
        app.filter(|app| verdict >= Verdict::Notice && cx.may_get(GROUP, APPS, &id.namespace, app))
    {
        return workloads(cx, &id.namespace, app);
    }

    let rules = items(&route["spec"]["rules"]);
    let of_paths = rules
        .iter()
        .flat_map(|rule| items(&rule["http"]["paths"]))
        .map(|path| &path["backend"]["service"]);
    let backends = of_paths.chain(rules.iter().flat_map(|rule| items(&rule["backendRefs"])));
    let names = backends
        .filter(|backend| backend["namespace"].is_null())
        .filter_map(|backend| backend["name"].as_str());
    let names: BTreeSet<&str> = names.collect();
    names
        .into_iter()
        .map(|name| ObjectId::named::<Service>(&id.namespace, name))
        .collect()
}

fn workloads(cx: &Context<'_>, namespace: &str, name: &str) -> Vec<ObjectId> {
    let Ok(Some(app)) = cx.get::<App>(namespace, name) else {
        return Vec::new();
    };
    let all = app.status.iter().flat_map(|status| &status.workloads);
    all.map(|workload| workload_id(&app, &workload.kind, &workload.name))
        .collect()
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/symptoms.txt")
    ));
}
