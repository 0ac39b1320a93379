//! A cluster in one thread and in simulated time, which jumps to the next timer when all components
//! are idle.

mod controllers;
mod gateway;
mod kubelet;
mod scheduling;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_typed::app::{App, SERVICE_LABEL};
use api_typed::json::FromJson;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::is_terminal;
use client_core::packed_pod::PackedPod;
use client_core::reflector::CacheChange;
use client_core::writes::ApiWrite;
use k8s_openapi::api::apps::v1::{ControllerRevision, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, Secret, Service};
use k8s_openapi::serde::Deserialize as _;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use scheduler_core::state_machine::{DEFAULT_SCHEDULER_NAME, Scheduler, SchedulerEvent};
use scheduler_core::{StorageChange, StorageObject};
use serde_json::{Value, json};

use self::controllers::Controllers;
pub use self::gateway::Failure;
use self::gateway::Gateway;
use self::kubelet::Kubelet;
use self::store::{Event, Store};
use crate::image::Role;
use crate::programs::{Moment, Program, Programs};

/// Name of the App and of its namespace.
pub const NAMESPACE: &str = "shop";
/// Maximum number of steps of the components at one time.
const MAX_STEPS: usize = 10_000;

/// Maximum number of seconds by which a timer of the controllers is late.
const MAX_TIMER_DELAY: u64 = 30;

/// The cluster, with the programs in its pods.
pub struct Cluster {
    pub store: Store,
    pub programs: Programs,
    pub gateway: Gateway,
    pub app: Option<Arc<App>>,
    /// ControllerRevisions of the App.
    pub revisions: Vec<ControllerRevision>,
    /// Services of which a pod was created, or deleted before its end.
    pub replaced: Vec<(Moment, String)>,
    /// When Deployments were created, were deleted, or got another pod template.
    pub updates: Vec<Moment>,
    /// When each revision failed first.
    pub failures: BTreeMap<i64, Moment>,
    deployments: BTreeMap<String, Arc<Deployment>>,
    controllers: Controllers,
    scheduler: Scheduler,
    kubelet: Kubelet,
    /// UIDs of the pods whose deletion has been seen.
    terminating: BTreeSet<String>,
    /// Seconds for which the timers of the controllers do not fire. The delay grows while they only
    /// poll, because polls would take most of the time of a run.
    timer_delay: u64,
    rng: ChaCha8Rng,
}

impl Cluster {
    /// Starts an empty cluster. `mutation` changes each write of the controllers.
    pub fn new(mutation: fn(&mut ApiWrite)) -> Result<Self> {
        let mut store = Store::default();
        scheduling::add_objects(&mut store)?;
        let mut cluster = Self {
            controllers: Controllers::new(&store, mutation)?,
            store,
            programs: Programs::default(),
            app: None,
            revisions: Vec::new(),
            gateway: Gateway::default(),
            replaced: Vec::new(),
            updates: Vec::new(),
            failures: BTreeMap::new(),
            deployments: BTreeMap::new(),
            scheduler: Scheduler::new(DEFAULT_SCHEDULER_NAME, usize::MAX),
            kubelet: Kubelet::default(),
            terminating: BTreeSet::new(),
            timer_delay: 0,
            // A script alone determines a run.
            rng: ChaCha8Rng::seed_from_u64(0),
        };

        cluster.deliver()?;
        cluster
            .scheduler
            .handle_event(SchedulerEvent::Synced, Duration::ZERO);
        Ok(cluster)
    }

    /// Creates the Secrets that are missing, and gives the App this content.
    pub fn write_app(&mut self, spec: Value, secrets: Vec<Value>) -> Result<()> {
        for mut secret in secrets {
            if self.store.get("secrets", store::name(&secret)?).is_none() {
                secret["metadata"]["namespace"] = NAMESPACE.into();
                self.store.put::<Secret>(secret)?;
            }
        }

        let mut app = match self.store.get("apps", NAMESPACE) {
            Some(app) => Value::clone(app),
            None => json!({"metadata": {"name": NAMESPACE, "namespace": NAMESPACE}}),
        };
        app["spec"] = spec;
        store::increment_generation(&mut app);
        self.store.put::<App>(app)
    }

    /// Evicts the pods of a role, also pods that have ended. Returns whether there was a pod.
    pub fn evict(&mut self, role: Role) -> Result<bool> {
        let mut pods: Vec<Pod> = self.list()?;
        pods.retain(|pod| Role::from_name(pod.name()) == Some(role) && !pod.is_terminating());
        for pod in &pods {
            self.store.evict(pod.name())?;
        }
        Ok(!pods.is_empty())
    }

    /// Returns the programs of the pods that have not ended.
    pub fn pods(&self) -> Vec<&Program> {
        self.kubelet.programs()
    }

    /// Returns all objects of a kind.
    pub fn list<K: TypedObject>(&self) -> Result<Vec<K>> {
        self.store.list(&K::plural(&())).map(decode).collect()
    }

    /// Runs all components until they are idle. Returns the time of the next timer.
    pub fn run_until_idle(&mut self) -> Result<Option<u64>> {
        let revision = self.store.revision;
        self.programs.advance(self.store.now);
        for _ in 0..MAX_STEPS {
            self.deliver()?;
            self.kubelet.step(&mut self.store, &mut self.programs)?;

            let counts = || self.gateway.counts(&self.programs);
            let has_worked = !self.store.events.is_empty()
                || scheduling::step(&mut self.scheduler, &mut self.store, &mut self.rng)?
                || self
                    .controllers
                    .step(&mut self.store, &counts, &mut self.rng)?;
            if !has_worked {
                self.programs.connect_migrations();
                self.timer_delay = if self.store.revision == revision {
                    MAX_TIMER_DELAY.min(2 * self.timer_delay + 8)
                } else {
                    0
                };

                let earliest = self.store.now + self.timer_delay;
                let scheduler = self.scheduler.poll_timeout().map(whole_seconds);
                let timers = [
                    self.controllers.timer.map(|timer| timer.max(earliest)),
                    scheduler,
                    self.kubelet.timer(),
                    self.programs.timer(),
                ];
                return Ok(timers.into_iter().flatten().min());
            }
        }
        bail!("the components do not become idle")
    }

    /// Passes the changes of objects to the components that watch them.
    fn deliver(&mut self) -> Result<()> {
        while let Some(event) = self.store.events.pop_front() {
            let object = event.object.as_ref();
            let now = self.store.clock().moment;
            let storage = |object| {
                SchedulerEvent::Storage(StorageChange {
                    object,
                    is_deleted: false,
                })
            };
            match event.resource.kind.as_ref() {
                "App" => self.deliver_app(&event)?,
                "ControllerRevision" => {
                    let revision = self.cache::<ControllerRevision>(&event)?;
                    self.revisions
                        .retain(|other| other.name() != revision.name());
                    self.revisions
                        .extend((!event.is_deleted).then(|| ControllerRevision::clone(&revision)));
                }
                "Deployment" => self.deliver_deployment(&event)?,
                "Job" => drop(self.cache::<Job>(&event)?),
                "ReplicaSet" => drop(self.cache::<ReplicaSet>(&event)?),
                "Pod" => self.deliver_pod(&event)?,
                "Namespace" => self
                    .scheduler
                    .handle_event(SchedulerEvent::Namespace(change(&event)?.1), now),
                "Node" => self
                    .scheduler
                    .handle_event(SchedulerEvent::Node(change(&event)?.1), now),
                "StorageClass" => {
                    self.scheduler.handle_event(
                        storage(StorageObject::Class(Arc::new(decode(object)?))),
                        now,
                    );
                }
                "PersistentVolume" => {
                    self.scheduler.handle_event(
                        storage(StorageObject::Volume(Arc::new(decode(object)?))),
                        now,
                    );
                }
                "PersistentVolumeClaim" => {
                    self.scheduler.handle_event(
                        storage(StorageObject::Claim(Arc::new(decode(object)?))),
                        now,
                    );
                    self.cache_metadata(&event)?;
                    scheduling::provision(&mut self.store, store::name(object)?)?;
                }
                "Service" => self.deliver_service(&event)?,
                "Ingress" => {
                    self.gateway
                        .observe_ingress(&decode(object)?, event.is_deleted);
                    self.cache_metadata(&event)?;
                }
                _ => self.cache_metadata(&event)?,
            }
        }
        Ok(())
    }

    fn deliver_app(&mut self, event: &Event) -> Result<()> {
        // The App is the largest object and changes most often, so it is not converted to text first.
        let app =
            Arc::new(App::deserialize(event.object.as_ref()).context("cannot decode the App")?);
        let change = change_of(event, Arc::clone(&app));
        self.controllers
            .manager
            .update(self.store.clock().wall, |cache| cache.apply(change));

        if let Some(status) = &app.status
            && let Some(last) = status.revisions.last()
        {
            let earlier_phase = self
                .app
                .as_ref()
                .and_then(|earlier| earlier.status.as_ref()?.phase);
            let now = &mut self.programs.now;
            let has_changed = now.revision != last.number || earlier_phase != Some(last.phase);
            now.revision = last.number;
            now.rollback_to =
                (status.target_revision != last.number).then_some(status.target_revision);

            if has_changed {
                let message = last.message.as_deref().unwrap_or_default();
                let moment = self.programs.log(&format!(
                    "revision {}: {:?} {message}",
                    last.number, last.phase
                ));
                if last.phase.has_failed() {
                    self.failures.entry(last.number).or_insert(moment);
                }
            }
        }
        self.app = Some(app);
        Ok(())
    }

    fn deliver_deployment(&mut self, event: &Event) -> Result<()> {
        let deployment = self.cache::<Deployment>(event)?;
        let name = deployment.name();
        let is_updated = match self
            .deployments
            .insert(name.to_owned(), Arc::clone(&deployment))
        {
            Some(old) => {
                old.is_terminating() != deployment.is_terminating()
                    || old.spec.template != deployment.spec.template
            }
            None => true,
        };
        if is_updated {
            self.updates
                .push(self.programs.log(&format!("  Deployment/{name} changes")));
        }
        Ok(())
    }

    fn deliver_service(&mut self, event: &Event) -> Result<()> {
        let service: Service = decode(&event.object)?;
        self.gateway.observe_service(&service, event.is_deleted);

        let selected = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref()?.get(SERVICE_LABEL));
        self.programs.selectors.remove(service.name());
        if let Some(selected) = selected
            && !event.is_deleted
        {
            self.programs
                .selectors
                .insert(service.name().to_owned(), selected.clone());
        }
        self.cache_metadata(event)
    }

    fn deliver_pod(&mut self, event: &Event) -> Result<()> {
        // As in production, controllers do not get all fields.
        let pod = Arc::new(decode::<Pod>(&event.object)?);
        let cached = change_of(event, Arc::new(PackedPod::from(Pod::clone(&pod)).unpack()));
        self.controllers
            .manager
            .update(self.store.clock().wall, |cache| cache.apply(cached));

        let is_stopped = pod.is_terminating() && self.terminating.insert(pod.uid().to_owned());
        if event.is_created || is_stopped && !is_terminal(&pod) {
            let service = pod.label(SERVICE_LABEL).context("a pod has no service")?;
            self.replaced
                .push((self.programs.tick(), service.to_owned()));
        }

        let now = self.store.clock().moment;
        if event.is_deleted {
            self.scheduler
                .handle_event(SchedulerEvent::PodDeleted(&pod.key()), now);
            return Ok(());
        }
        self.scheduler
            .handle_event(SchedulerEvent::PodApplied(&pod), now);
        self.kubelet
            .observe(&pod, &self.store, self.programs.tick())
    }

    fn cache<K: TypedObject>(&self, event: &Event) -> Result<Arc<K>> {
        let (object, change) = change::<K>(event)?;
        self.controllers
            .manager
            .update(self.store.clock().wall, |cache| cache.apply(change));
        Ok(object)
    }

    fn cache_metadata(&self, event: &Event) -> Result<()> {
        let (_, change) = change(event)?;
        let now = self.store.clock().wall;
        self.controllers
            .manager
            .update(now, |cache| cache.apply_metadata(&event.resource, change));
        Ok(())
    }
}

/// Returns the object of an event, and the change that an informer reports. Consumers only ask
/// whether `old` is set.
fn change<K: FromJson>(event: &Event) -> Result<(Arc<K>, CacheChange<K>)> {
    let object = Arc::new(decode(&event.object)?);
    Ok((Arc::clone(&object), change_of(event, object)))
}

fn change_of<K>(event: &Event, object: Arc<K>) -> CacheChange<K> {
    if event.is_deleted {
        CacheChange::Deleted { last: object }
    } else {
        CacheChange::Applied {
            old: (!event.is_created).then(|| Arc::clone(&object)),
            new: object,
        }
    }
}

fn decode<K: FromJson>(object: &Value) -> Result<K> {
    K::from_json(&serde_json::to_string(object)?).with_context(|| format!("cannot decode {object}"))
}

/// Rounds a time up.
fn whole_seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}
