//! Apps, each with its addresses, its services and its objects.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admin_commands::status::observation::{Cause, Observation, Reading};
use admin_commands::status::report::Health;
use api::json::fields::{items, text};
use api::names::is_dns1123_subdomain;
use api_typed::app::{self, SERVICE_LABEL, Url, WorkloadState, is_stopped, urls};
use explain_types::ObjectId;
use explain_types::apps::workload_id;
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::networking::v1::Ingress;
use oci::name::HOST;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use super::applications::{Application, WORKLOADS};
use super::nodes::amount;
use super::pods::images;
use super::sources::{APPS, INGRESSES};
use super::{Item, Marks, id_of};

/// App. The detail of its item is the phase of its last revision.
#[derive(Serialize)]
pub struct App {
    #[serde(flatten)]
    pub item: Item,
    /// Revision that its objects have.
    revision: Option<i64>,
    /// Number of the last revision, if that has failed.
    failed: Option<i64>,
    /// URLs that are safe as links.
    addresses: Vec<String>,
    services: Vec<Service>,
    objects: Vec<ObjectId>,
}

/// Workload of an App, as it is in the cluster.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Service {
    id: ObjectId,
    name: String,
    /// `None` if it is not meant to run now.
    health: Option<Health>,
    state: String,
    /// Desired replicas, if it can be scaled.
    replicas: Option<i64>,
    schedule: Option<String>,
    images: Vec<String>,
    /// Name of the first container, which selects its logs. Empty if the workload is gone, as a Job is after its end.
    container: String,
    /// Bytes that one pod may use.
    memory_limit: Option<f64>,
    pods: Vec<String>,
}

/// Rows of the diagram by their workloads.
type Rows<'a> = BTreeMap<&'a ObjectId, &'a Application>;

/// Returns all Apps, the least healthy first.
pub(super) fn all(
    observation: &Observation,
    marks: &Marks<'_>,
    rows: &[Application],
) -> Reading<Vec<App>> {
    let rows: Rows<'_> = rows
        .iter()
        .filter_map(|row| Some((&row.workload.as_ref()?.id, row)))
        .collect();
    let describe = |value: &Value| {
        // The server has a finding about one that cannot be decoded.
        let app = app::App::deserialize(value);
        let objects: Vec<ObjectId> = app.iter().flat_map(explain_types::apps::objects).collect();

        let phase = value["status"]["phase"].as_str().unwrap_or("Pending");
        let last = app
            .iter()
            .find_map(|app| app.status.as_ref()?.revisions.last());
        App {
            item: marks.item(id_of(APPS, value), phase.to_owned()),
            revision: value["status"]["targetRevision"]
                .as_i64()
                .filter(|number| *number > 0),
            failed: last
                .filter(|last| last.phase.has_failed())
                .map(|last| last.number),
            addresses: addresses(observation, &objects),
            services: app
                .iter()
                .flat_map(|app| services(observation, &rows, app, &objects))
                .collect(),
            objects,
        }
    };
    let mut apps: Vec<App> = match observation.objects(APPS) {
        // Other distributions do not serve the resource.
        Err(failure) if failure.cause == Cause::NotFound => Vec::new(),
        apps => apps?.values().map(describe).collect(),
    };
    apps.sort_by_key(|app| Reverse(app.item.health));
    Ok(apps)
}

/// Returns the URLs of the Ingresses that exist. After a rollback, the Ingresses in the `spec` do
/// not exist.
fn addresses(observation: &Observation, objects: &[ObjectId]) -> Vec<String> {
    let ids = objects.iter().filter(|id| id.is::<Ingress>());
    // Error ignored: the gaps of the applications name it.
    let stored = ids.filter_map(|id| observation.get(INGRESSES, &id.namespace, &id.name).ok()?);
    // Error ignored: the API server stores only Ingresses that can be decoded.
    let ingresses: Vec<Ingress> = stored
        .filter_map(|object| app::decode_entry(object).ok())
        .collect();

    let is_link = |url: &Url| {
        !url.is_pattern() && is_dns1123_subdomain(&url.host) && url.path.starts_with('/')
    };
    urls(&ingresses)
        .into_iter()
        .map(|(_, url)| url)
        .filter(is_link)
        .map(|url| url.to_string())
        .collect()
}

/// Returns the services in the order in which they start, and then those with a schedule.
fn services(
    observation: &Observation,
    rows: &Rows<'_>,
    app: &app::App,
    ids: &[ObjectId],
) -> Vec<Service> {
    let mut services = Vec::new();
    for workload in app.status.iter().flat_map(|status| &status.workloads) {
        let mut service = service(
            observation,
            rows,
            app,
            workload_id(app, &workload.kind, &workload.name),
        );
        service.name.clone_from(&workload.service);
        if matches!(
            workload.state,
            WorkloadState::Waiting | WorkloadState::Completed
        ) {
            service.health = None;
            service.state = format!("{:?}", workload.state);
        }
        if workload.is_exited() {
            "exited".clone_into(&mut service.state);
        }
        services.push(service);
    }

    let scheduled = ids.iter().filter(|id| id.is::<CronJob>());
    services.extend(scheduled.map(|id| service(observation, rows, app, id.clone())));
    services
}

fn service(observation: &Observation, rows: &Rows<'_>, app: &app::App, id: ObjectId) -> Service {
    let source = WORKLOADS.into_iter().find(|source| source.kind == id.kind);
    // Error ignored: the state is then unknown.
    let object = source.and_then(|source| observation.get(source, &id.namespace, &id.name).ok()?);
    let object = object.unwrap_or(&Value::Null);
    let row = rows.get(&id);
    let item = row.and_then(|row| row.workload.as_ref());

    let spec = &object["spec"];
    let template = app::pod_template(object).unwrap_or(&Value::Null);
    let containers = items(&template["spec"]["containers"]).iter();
    let runs = !is_stopped(object);
    Service {
        name: object["metadata"]["labels"][SERVICE_LABEL]
            .as_str()
            .unwrap_or(&id.name)
            .to_owned(),
        health: runs.then_some(item.map_or(Health::Unknown, |item| item.health)),
        state: if runs {
            item.map_or("not found", |item| item.detail.as_str())
        } else {
            "stopped"
        }
        .to_owned(),
        replicas: if runs {
            spec["replicas"].as_i64()
        } else {
            None
        },
        schedule: spec["schedule"].as_str().map(str::to_owned),
        images: images(template)
            .into_iter()
            .map(|image| image_name(app, &id.namespace, image))
            .collect(),
        container: text(&template["spec"]["containers"][0]["name"]).to_owned(),
        memory_limit: containers
            .map(|container| amount(&container["resources"]["limits"]["memory"]))
            .sum(),
        pods: row
            .iter()
            .flat_map(|row| row.pods())
            .map(|pod| pod.item.id.name.clone())
            .collect(),
        id,
    }
}

/// Returns an image as the project names it, without a digest.
fn image_name(app: &app::App, namespace: &str, image: &str) -> String {
    let written = app
        .spec
        .images
        .iter()
        .find(|(_, pinned)| pinned.as_str() == image);
    let reference = written.map_or(image, |(written, _)| written.as_str());
    let name = reference
        .split_once('@')
        .map_or(reference, |(name, _)| name);
    name.strip_prefix(&format!("{HOST}/{namespace}/"))
        .unwrap_or(name)
        .to_owned()
}
