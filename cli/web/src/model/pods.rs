//! Pods with their health and their workloads.

use std::sync::Arc;

use admin_commands::status::observation::{Observation, Reading};
use admin_commands::status::report::Health;
use api::component::json;
use api::component::revision::POD_TEMPLATE_HASH;
use api::json::fields::items;
use explain_types::ObjectId;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Node;
use serde::Serialize;
use serde_json::Value;

use super::sources::{JOBS, NODES, PODS};
use super::{Item, Marks, id_of};

/// Pod. The detail of its item is its state in one word.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    #[serde(flatten)]
    pub item: Item,
    pub node: String,
    pub created: String,
    restarts: i64,
    /// Whether it has succeeded or failed.
    pub is_terminal: bool,
    /// Whether it reports to be ready, and nothing speaks against that.
    #[serde(skip)]
    pub is_ready: bool,
    /// The pod itself, its controller, and that one's controller.
    #[serde(skip)]
    owners: Vec<ObjectId>,
}

impl Pod {
    /// Whether the pod is this object, is controlled by it, or runs on it.
    pub fn belongs_to(&self, id: &ObjectId) -> bool {
        self.owners.contains(id) || (id.is::<Node>() && id.name == self.node)
    }

    /// Returns its topmost controller, or the pod itself.
    pub fn workload(&self) -> &ObjectId {
        self.owners.last().unwrap_or(&self.item.id)
    }
}

/// Returns all pods, those with a problem first.
pub(super) fn all(observation: &Observation, marks: &Marks<'_>) -> Reading<Vec<Arc<Pod>>> {
    let mut pods: Vec<_> = observation
        .objects(PODS)?
        .values()
        .map(|pod| Arc::new(describe(observation, marks, pod)))
        .collect();
    pods.sort_by_key(|pod| pod.item.health != Health::Problem);
    Ok(pods)
}

/// Returns a caveat if it is unknown whether the nodes of the pods work.
pub fn gaps(observation: &Observation) -> Vec<String> {
    let caveat =
        |why| format!("pods are shown as they last reported, without checking their nodes ({why})");
    observation
        .objects(NODES)
        .err()
        .map(|failure| caveat(failure.message))
        .into_iter()
        .collect()
}

/// Returns the images of a pod or a template.
pub fn images(pod: &Value) -> Vec<&str> {
    items(&pod["spec"]["containers"])
        .iter()
        .filter_map(|container| container["image"].as_str())
        .collect()
}

fn describe(observation: &Observation, marks: &Marks<'_>, pod: &Value) -> Pod {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let id = id_of(PODS, pod);
    let mut item = marks.item(id.clone(), status_column(observation, pod));
    let is_ready = json::is_ready(pod) && !admin_commands::status::fields::is_terminating(pod);
    // The server explains only some pods of a workload, and none that it has replaced.
    if item.health == Health::Healthy && !is_ready {
        item.health = match pod["status"]["phase"].as_str() {
            Some("Succeeded") => Health::Healthy,
            Some("Failed") => Health::Warning,
            _ => Health::Progressing,
        };
    }

    let statuses = ["initContainerStatuses", "containerStatuses"]
        .iter()
        .flat_map(|list| items(&pod["status"][list]));
    let controller = controller_of(&id.namespace, pod);
    let workload = controller
        .as_ref()
        .and_then(|controller| controller_above(observation, pod, controller));
    Pod {
        node: text(&pod["spec"]["nodeName"]),
        created: text(&pod["metadata"]["creationTimestamp"]),
        restarts: statuses
            .filter_map(|status| status["restartCount"].as_i64())
            .sum(),
        is_terminal: json::is_terminal(pod),
        owners: [Some(id), controller, workload]
            .into_iter()
            .flatten()
            .collect(),
        is_ready: is_ready && item.health <= Health::Warning,
        item,
    }
}

/// Returns the word that `get pods` shows, such as `CrashLoopBackOff`.
fn status_column(observation: &Observation, pod: &Value) -> String {
    let columns = (api::kinds::POD.columns)(pod, observation.server.now);
    let status = columns.iter().find(|column| column.name == "Status");
    status
        .and_then(|column| column.cell.as_str())
        .unwrap_or_default()
        .to_owned()
}

fn controller_of(namespace: &str, object: &Value) -> Option<ObjectId> {
    let owner = json::controller_of(object)?;
    let (group, _) = api::registry::split_api_version(owner["apiVersion"].as_str()?);
    Some(ObjectId::new(
        group,
        owner["kind"].as_str()?,
        namespace,
        owner["name"].as_str()?,
    ))
}

/// Returns the Deployment of a pod's ReplicaSet, or the CronJob of its Job.
fn controller_above(
    observation: &Observation,
    pod: &Value,
    controller: &ObjectId,
) -> Option<ObjectId> {
    let ObjectId {
        namespace, name, ..
    } = controller;
    if controller.is::<Job>() {
        let job = observation.get(JOBS, namespace, name).ok()??;
        return controller_of(namespace, job).filter(ObjectId::is::<CronJob>);
    }
    if !controller.is::<ReplicaSet>() {
        return None;
    }

    let hash = pod["metadata"]["labels"][POD_TEMPLATE_HASH].as_str()?;
    Some(ObjectId::named::<Deployment>(
        namespace,
        name.strip_suffix(hash)?.strip_suffix('-')?,
    ))
}
