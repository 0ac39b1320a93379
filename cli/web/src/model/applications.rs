//! Applications: each workload with its routes, Services, pods and claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_commands::status::fields::{self, text_at};
use admin_commands::status::observation::{Cause, Observation, Source};
use admin_commands::status::report::Health;
use api::component::idle::{SCALED_TO_ZERO, ScaledToZero};
use api::component::revision::POD_TEMPLATE_HASH;
use api::json::fields::{items, number_at};
use api_typed::app::pod_template;
use explain_types::ObjectId;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::CronJob;
use serde::Serialize;
use serde_json::Value;

use super::pod_index::{PodIndex, has_labels};
use super::pods::{Pod, images};
use super::shortlist::{HasHealth, Shortlist};
use super::sources::{
    CLAIMS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, GRPC_ROUTES, HTTP_ROUTES, INGRESSES, JOBS, PODS,
    SERVICES, STATEFUL_SETS,
};
use super::{Item, Marks, id_of, readable, routes};

/// Maximum number of pods of a revision that are drawn.
const MAX_PODS: usize = 30;

/// Sources of the workloads.
pub(super) const WORKLOADS: [Source; 5] =
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS];

/// Row of the diagram.
#[derive(Default, Serialize)]
pub struct Application {
    services: Shortlist<Arc<Service>>,
    /// `None` for a Service that selects no workload.
    pub(super) workload: Option<Item>,
    /// Pods by revision, the oldest first.
    revisions: Vec<Revision>,
    claims: Shortlist<Item>,
}

#[derive(Serialize)]
struct Service {
    #[serde(flatten)]
    item: Item,
    routes: Shortlist<Item>,
}

#[derive(Default, Serialize)]
struct Revision {
    images: String,
    /// At most [`MAX_PODS`] pods, those with a problem first.
    pods: Vec<Arc<Pod>>,
    count: usize,
}

/// Workload with its pods. It has no object if its kind is not watched.
#[derive(Default)]
struct Workload<'a> {
    object: Option<&'a Value>,
    pods: Vec<(&'a Arc<Pod>, &'a Value)>,
    services: Shortlist<Arc<Service>>,
}

impl HasHealth for Arc<Service> {
    fn health(&self) -> Health {
        self.routes
            .shown
            .iter()
            .map(Item::health)
            .fold(self.item.health, Health::max)
    }
}

impl Application {
    /// Returns the pods that are drawn.
    pub(super) fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.revisions.iter().flat_map(|revision| &revision.pods)
    }

    /// Returns its objects without the pods, the workload first.
    pub fn items(&self) -> impl Iterator<Item = &Item> {
        let services = self
            .services
            .shown
            .iter()
            .flat_map(|service| std::iter::once(&service.item).chain(&service.routes.shown));
        self.workload
            .iter()
            .chain(services)
            .chain(&self.claims.shown)
    }
}

/// Returns why sources of the diagram could not be read. A cluster need not have Gateway API.
pub(super) fn gaps(observation: &Observation) -> Vec<String> {
    let sources = [
        &WORKLOADS[..],
        &[PODS, SERVICES, INGRESSES, CLAIMS, HTTP_ROUTES, GRPC_ROUTES],
    ]
    .concat();
    let failures = sources
        .into_iter()
        .filter_map(|source| observation.objects(source).err());
    Vec::from_iter(BTreeSet::from_iter(
        failures
            .filter(|failure| failure.cause != Cause::NotFound)
            .map(|failure| failure.message),
    ))
}

/// Returns all applications, those with a problem first.
pub(super) fn all(
    observation: &Observation,
    marks: &Marks<'_>,
    pods: &[Arc<Pod>],
) -> Vec<Application> {
    let mut workloads: BTreeMap<ObjectId, Workload<'_>> = BTreeMap::new();
    for source in WORKLOADS {
        for object in readable(observation, source)
            .filter(|object| fields::controller_kind(object) != CronJob::KIND)
        {
            workloads.entry(id_of(source, object)).or_default().object = Some(object);
        }
    }
    for pod in pods {
        if let Ok(Some(object)) = observation.get(PODS, &pod.item.id.namespace, &pod.item.id.name) {
            workloads
                .entry(pod.workload().clone())
                .or_default()
                .pods
                .push((pod, object));
        }
    }
    let unattached = attach_services(observation, marks, pods, &mut workloads).into_iter();
    let mut all: Vec<_> = unattached
        .map(|service| Application {
            services: Shortlist::from_iter([service]),
            ..Application::default()
        })
        .collect();
    all.extend(workloads.into_iter().map(|(id, workload)| Application {
        revisions: workload.revisions(),
        claims: workload.claims(observation, marks, &id.namespace),
        workload: Some(workload.item(marks, id)),
        services: workload.services,
    }));
    all.sort_by_cached_key(|application| {
        let name = application
            .items()
            .next()
            .map(|item| (item.id.namespace.clone(), item.id.name.clone()));
        (
            application
                .items()
                .all(|item| item.health != Health::Problem),
            name,
        )
    });
    all
}

/// Adds each Service to the workloads that it selects. Returns the others, unless they have neither selector nor route.
fn attach_services(
    observation: &Observation,
    marks: &Marks<'_>,
    pods: &[Arc<Pod>],
    workloads: &mut BTreeMap<ObjectId, Workload<'_>>,
) -> Vec<Arc<Service>> {
    let index = observation
        .objects(PODS)
        .map(PodIndex::new)
        .unwrap_or_default();
    let workload_of: BTreeMap<_, _> = pods
        .iter()
        .map(|pod| {
            (
                (&*pod.item.id.namespace, &*pod.item.id.name),
                pod.workload(),
            )
        })
        .collect();
    let without_pods = workloads
        .iter()
        .filter(|(_, workload)| workload.pods.is_empty());
    let templates: Vec<_> = without_pods
        .filter_map(|(id, workload)| Some((id.clone(), workload.template()?)))
        .collect();
    let mut routes = routes::by_service(observation, marks);
    let mut unattached = Vec::new();
    for object in readable(observation, SERVICES) {
        let id = id_of(SERVICES, object);
        let namespace = fields::namespace(object);
        let selector = &object["spec"]["selector"];
        let ports: Vec<String> = items(&object["spec"]["ports"])
            .iter()
            .map(|port| format!(":{}", port["port"]))
            .collect();
        let detail = format!("{} {}", text_at(object, "/spec/type"), ports.join(" "));
        let service = Service {
            routes: routes.remove(&id).unwrap_or_default(),
            item: marks.item(id, detail),
        };
        let service = Arc::new(service);
        let has_selector = selector
            .as_object()
            .is_some_and(|labels| !labels.is_empty());
        let mut selected: BTreeSet<&ObjectId> = BTreeSet::new();
        if has_selector {
            let pods = index.select(namespace, selector);
            selected.extend(
                pods.into_iter()
                    .filter_map(|pod| workload_of.get(&(namespace, fields::name(pod))).copied()),
            );
            let matching = templates.iter().filter(|(id, template)| {
                id.namespace == namespace && has_labels(template, selector)
            });
            selected.extend(matching.map(|(id, _)| id));
        }
        for id in &selected {
            workloads
                .entry((*id).clone())
                .or_default()
                .services
                .push(Arc::clone(&service));
        }
        if selected.is_empty() && (has_selector || !service.routes.shown.is_empty()) {
            unattached.push(service);
        }
    }
    unattached.extend(routes.into_iter().map(|(id, routes)| {
        Arc::new(Service {
            item: absent(observation, SERVICES, id),
            routes,
        })
    }));
    unattached
}

/// Returns the item of an object that is referred to, but is not in the observation.
fn absent(observation: &Observation, source: Source, id: ObjectId) -> Item {
    let is_selected = observation
        .namespace
        .as_ref()
        .is_none_or(|selected| *selected == id.namespace);
    let (health, message) = if is_selected && observation.objects(source).is_ok() {
        (Health::Problem, "does not exist")
    } else {
        (Health::Unknown, "was not read")
    };
    Item {
        id,
        health,
        message: message.to_owned(),
        detail: message.to_owned(),
    }
}

fn is_idle(workload: &Value) -> bool {
    let record = workload["metadata"]["annotations"][SCALED_TO_ZERO].as_str();
    ScaledToZero::of(workload["spec"]["replicas"].as_i64(), record).is_some()
}

// === impl Workload ===

impl<'a> Workload<'a> {
    fn template(&self) -> Option<&'a Value> {
        pod_template(self.object?)
    }

    fn item(&self, marks: &Marks<'_>, id: ObjectId) -> Item {
        let pods = || self.pods.iter().map(|(pod, _)| pod);
        let ready = pods().filter(|pod| pod.is_ready).count();
        let Some(object) = self.object else {
            let worst = pods()
                .map(|pod| (pod.item.health, pod.item.message.clone()))
                .max();
            let (health, message) = worst.unwrap_or((Health::Unknown, String::new()));
            return Item {
                id,
                health,
                message,
                detail: format!("{ready} running"),
            };
        };
        let desired = object
            .pointer("/spec/replicas")
            .or(object.pointer("/status/desiredNumberScheduled"));
        let mut item = marks.item(id, String::new());
        item.detail = match (desired, object["spec"]["schedule"].as_str()) {
            (_, Some(schedule)) => schedule.to_owned(),
            _ if item.health == Health::Unknown => "state unknown".to_owned(),
            _ if is_idle(object) => "idle".to_owned(),
            (Some(desired), _) => format!("{ready} of {desired} ready"),
            (None, None) => format!("{} succeeded", number_at(object, "/status/succeeded")),
        };
        item
    }

    fn revisions(&self) -> Vec<Revision> {
        let mut by_hash: BTreeMap<Option<&str>, Revision> = BTreeMap::new();
        for (pod, object) in &self.pods {
            let labels = &object["metadata"]["labels"];
            let hash = labels[POD_TEMPLATE_HASH]
                .as_str()
                .or(labels["controller-revision-hash"].as_str());
            let new = || Revision {
                images: images(object).join(", "),
                ..Revision::default()
            };
            by_hash
                .entry(hash)
                .or_insert_with(new)
                .pods
                .push(Arc::clone(pod));
        }
        let mut revisions: Vec<Revision> = by_hash.into_values().collect();
        revisions.sort_by_cached_key(|revision| {
            revision.pods.iter().map(|pod| &pod.created).min().cloned()
        });
        for revision in &mut revisions {
            revision.count = revision.pods.len();
            if revision.count > MAX_PODS {
                revision
                    .pods
                    .sort_by_key(|pod| std::cmp::Reverse(pod.item.health));
                revision.pods.truncate(MAX_PODS);
            }
        }
        revisions
    }

    fn claims(
        &self,
        observation: &Observation,
        marks: &Marks<'_>,
        namespace: &str,
    ) -> Shortlist<Item> {
        let running = self
            .pods
            .iter()
            .filter(|(pod, _)| !pod.is_terminal)
            .map(|(_, object)| *object);
        let volumes = running
            .chain(self.template())
            .flat_map(|pod| items(&pod["spec"]["volumes"]));
        let names: BTreeSet<&str> = volumes
            .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
            .collect();
        let item = |name| {
            let id = ObjectId::new("", "PersistentVolumeClaim", namespace, name);
            let Ok(Some(claim)) = observation.get(CLAIMS, namespace, name) else {
                return absent(observation, CLAIMS, id);
            };
            let size = claim["status"]["capacity"]["storage"]
                .as_str()
                .unwrap_or(text_at(claim, "/status/phase"));
            marks.item(id, size.to_owned())
        };
        names.into_iter().map(item).collect()
    }
}
