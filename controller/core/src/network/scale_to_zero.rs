//! Scale to zero: stops the pods of a Service that no gateway has used for a while, and starts them
//! for the next request (docs/adr/058-scale-to-zero.md).
//!
//! The state is an annotation of the Service. Gateways report their usage for its current *round*,
//! so an outdated report never counts.
//!
//! 1. `Running`: when all gateways report that the Service is idle, a confirmation begins.
//! 2. `Confirming`: when all gateways hold new requests, the Deployment is scaled to zero.
//! 3. `Zero`: when any gateway needs a pod, the Deployment is scaled up, and a new round begins.

mod gateways;
#[cfg(test)]
mod races;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::rbac::{READ, Rule};
use api_typed::annotations::IDLE_AFTER;
use api_typed::condition::HasConditions as _;
use api_typed::idle::{SCALED_TO_ZERO, ScaledToZero, scaled_to_zero};
use api_typed::object::Object as _;
use client_core::clock::ClockStep;
use gateway_core::idle::{Phase, REPORTS_ANNOTATION, STATE_ANNOTATION, State, Usage};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;

use self::gateways::Gateways;
use self::target::{Target, is_available, selects};
use crate::framework::cache::{Cache, Key, keys_in_namespace};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, merge_patch_at_revision};
use crate::framework::time::{ClockSteps, add_seconds};
use crate::framework::watches::{Change, Watches};
use crate::network::endpoint_slice::SERVICE_NAME;

/// Age of a Service from which it should have a route, in seconds.
const ROUTE_GRACE_SECONDS: i64 = 60;

/// Controller of the Services with [`IDLE_AFTER`]. Each key names a Service.
#[derive(Default)]
pub struct ScaleToZeroController {
    /// Services with [`IDLE_AFTER`] or a state. Changes of other objects concern only these.
    services: ControllerState<BTreeSet<Key>>,
    clock_steps: ClockSteps,
}

/// Reconcile of a Service that exists.
struct Reconciler<'a> {
    cache: &'a Cache<'a>,
    service: &'a Service,
    state: Option<State>,
    clock_steps: &'a ClockSteps,
    now: Timestamp,
    plan: Plan,
}

// === impl ScaleToZeroController ===

impl Controller for ScaleToZeroController {
    const NAME: &'static str = "scale-to-zero-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["services"], &["get", "list", "patch", "watch"]),
        rule("apps", &["deployments"], &["get", "list", "patch", "watch"]),
        rule("", &["nodes", "pods"], READ),
        rule("discovery.k8s.io", &["endpointslices"], READ),
        rule("coordination.k8s.io", &["leases"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Service>(Self::service_changed)
            .maps::<Deployment>(Self::deployment_changed)
            .maps::<EndpointSlice>(|this, change| {
                let name = change.object.label(SERVICE_NAME);
                this.known(name.map(|name| Key::new(change.object.namespace(), name)))
            })
            .maps::<Lease>(|this, change| this.known(gateways::changed_services(change)))
            .when(|change| change.differs(|lease| lease.annotation(REPORTS_ANNOTATION)))
            .maps::<Node>(|this, _| this.services.lock().iter().cloned().collect())
            .when(|change| {
                change.differs(|node| node.condition("Ready").map(|ready| &ready.status))
            })
            .reads::<Pod>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let service = cache.get::<Service>(key);
        let target = match service {
            Some(service) => Target::find(cache, service),
            None => Ok(None),
        };
        let target_deployment = match &target {
            Ok(Some(target)) => Some(target.deployment),
            _ => None,
        };
        let mut plan = Plan::default();

        // Nothing else would scale up a Deployment that the Service no longer stands for.
        for deployment in cache.in_namespace::<Deployment>(&key.namespace) {
            let is_kept = target_deployment.is_some_and(|target| {
                target.name() == deployment.name() && scaled_to_zero(target).is_some()
            });
            if !is_kept && waking_service(deployment).as_ref() == Some(key) {
                plan.push_sequential(scale_up(
                    deployment,
                    "the Service no longer keeps it at zero",
                ));
            }
        }

        let Some(service) = service else { return plan };
        let state = State::parse(service.annotation(STATE_ANNOTATION));
        let mut reconciler = Reconciler {
            cache,
            service,
            state,
            clock_steps: &self.clock_steps,
            now: cx.now,
            plan,
        };
        match target {
            Ok(Some(target)) => reconciler.follow(&target),
            Ok(None) => reconciler.release(),
            Err(problem) => {
                reconciler.warn(&problem.to_string());
                reconciler.release();
            }
        }
        reconciler.plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

impl ScaleToZeroController {
    fn service_changed(&self, change: &Change<Service>) -> Vec<Key> {
        let is_managed = |service: &Service| {
            service
                .annotation(IDLE_AFTER)
                .or(service.annotation(STATE_ANNOTATION))
                .is_some()
        };
        let key = change.key();
        let mut services = self.services.lock();
        if change.new.is_some_and(|service| is_managed(service)) {
            services.insert(key.clone());
        } else if !services.remove(&key) {
            return Vec::new();
        }

        // Two Services can compete for a Deployment.
        let mut keys = Vec::new();
        if change.differs(|service| (service.annotation(IDLE_AFTER), &service.spec)) {
            keys.extend(keys_in_namespace(&services, &key.namespace).cloned());
        }
        keys.push(key);
        keys
    }

    fn deployment_changed(&self, change: &Change<Deployment>) -> Vec<Key> {
        let services = self.services.lock();
        let selecting = keys_in_namespace(&services, change.object.namespace()).filter(|key| {
            let mut versions = change.states();
            change
                .cache
                .get::<Service>(key)
                .is_some_and(|service| versions.any(|deployment| selects(service, deployment)))
        });
        selecting
            .cloned()
            .chain(waking_service(change.object))
            .collect()
    }

    fn known(&self, keys: impl IntoIterator<Item = Key>) -> Vec<Key> {
        let services = self.services.lock();
        keys.into_iter()
            .filter(|key| services.contains(key))
            .collect()
    }
}

/// Returns the Service that the record of a Deployment names, even if someone has scaled the
/// Deployment up since.
fn waking_service(deployment: &Deployment) -> Option<Key> {
    let record = ScaledToZero::of(Some(0), deployment.annotation(SCALED_TO_ZERO))?;
    Some(Key::new(deployment.namespace(), record.service))
}

/// Returns the write that removes the record of a Deployment, and gives it the recorded replicas
/// unless it has some.
fn scale_up(deployment: &Deployment, why: &str) -> PlannedWrite {
    let mut body = json!({"metadata": {"annotations": {SCALED_TO_ZERO: null}}});
    let Some(ScaledToZero { replicas, .. }) = scaled_to_zero(deployment) else {
        return merge_patch_at_revision::<Deployment>(&deployment.metadata, None, body);
    };

    body["spec"] = json!({"replicas": replicas});
    merge_patch_at_revision::<Deployment>(&deployment.metadata, None, body)
        .on_success(EventInfo::normal(
            deployment,
            "ScaledFromZero",
            format!("Scaled to {replicas}: {why}"),
        ))
        .on_failure(EventInfo::warning(
            deployment,
            "FailedScaleFromZero",
            "Cannot scale up: ",
        ))
}

// === impl Reconciler ===

impl Reconciler<'_> {
    /// Takes the next step for a Service that can scale its Deployment.
    fn follow(&mut self, target: &Target) {
        let deployment = target.deployment;
        let is_idle =
            scaled_to_zero(deployment).is_some_and(|record| record.service == self.service.name());
        if !is_idle && deployment.spec.replicas == Some(0) {
            return self.write_state(None);
        }

        let running = self.next_round(Phase::Running, target.idle_millis);
        let Some(state) = self
            .state
            .filter(|state| is_idle == (state.phase == Phase::Zero))
        else {
            // The Deployment was scaled by someone else, or only one of two writes was made.
            return if is_idle {
                self.wake(deployment, running, "its Service is not idle")
            } else {
                self.write_state(Some(running))
            };
        };

        let gateways = Gateways::read(
            self.cache,
            &self.service.key(),
            state.round,
            self.clock_steps,
            self.now,
        );
        if let Some(gone_at) = gateways.silent_until {
            self.plan.requeue_at(gone_at);
        }
        let is_current = state.idle_millis == target.idle_millis;
        let may_stop = is_current && is_available(deployment) && gateways.silent_until.is_none();

        match state.phase {
            Phase::Zero if gateways.is_needed => {
                self.wake(deployment, running, "a request has arrived")
            }
            Phase::Zero if gateways.all(Usage::Unrouted) => {
                self.wake(deployment, running, "no route uses its Service")
            }
            Phase::Confirming
                if gateways.is_needed || !may_stop || gateways.all(Usage::Unrouted) =>
            {
                self.write_state(Some(running));
            }
            Phase::Confirming if gateways.all(Usage::Holding) => self.scale_down(deployment, state),
            // After a restore or the deletion of a slice, nodes would wait for a revision that does
            // not exist.
            Phase::Running if !is_current || running.slice_revision < state.slice_revision => {
                self.write_state(Some(running));
            }
            Phase::Running if may_stop && gateways.all(Usage::Idle) => {
                self.write_state(Some(State {
                    phase: Phase::Confirming,
                    ..running
                }));
            }
            Phase::Running if gateways.all(Usage::Unrouted) => {
                if self.plan.is_due(
                    add_seconds(self.service.creation_timestamp(), ROUTE_GRACE_SECONDS),
                    self.now,
                ) {
                    self.warn(
                        "no Ingress or route has the Service as a backend, so no request could \
                         scale it up",
                    );
                }
            }
            Phase::Running | Phase::Confirming | Phase::Zero => {}
        }
    }

    /// Removes the state of a Service that no longer scales a Deployment. Gateways hold requests
    /// until it has a pod.
    fn release(&mut self) {
        let is_starting = |deployment: &Deployment| {
            let available = deployment
                .status
                .as_ref()
                .and_then(|status| status.available_replicas)
                .unwrap_or(0);
            scaled_to_zero(deployment).is_some()
                || (deployment.spec.replicas != Some(0) && available == 0)
        };

        let mut deployments = self
            .cache
            .in_namespace::<Deployment>(self.service.namespace());
        if let Some(state) = self.state
            && deployments
                .any(|deployment| selects(self.service, deployment) && is_starting(deployment))
        {
            if state.phase != Phase::Running {
                self.write_state(Some(self.next_round(Phase::Running, state.idle_millis)));
            }
        } else {
            self.write_state(None);
        }
    }

    fn scale_down(&mut self, deployment: &Deployment, state: State) {
        // First, because its precondition proves that the confirmed round is not over.
        self.write_state(Some(State {
            phase: Phase::Zero,
            ..state
        }));

        let service = self.service.name().to_owned();
        let message = format!(
            "Scaled to 0: the Service {service} had no request for {}s",
            state.idle_millis / 1000
        );
        let record = json!(ScaledToZero {
            replicas: deployment.spec.replicas.unwrap_or(1),
            service
        })
        .to_string();
        let body =
            json!({"metadata": {"annotations": {SCALED_TO_ZERO: record}}, "spec": {"replicas": 0}});

        self.plan.push_sequential(
            merge_patch_at_revision::<Deployment>(&deployment.metadata, None, body)
                .on_success(EventInfo::normal(deployment, "ScaledToZero", message))
                .on_failure(EventInfo::warning(
                    deployment,
                    "FailedScaleToZero",
                    "Cannot scale down: ",
                )),
        );
    }

    /// Scales up, once no EndpointSlice offers a pod that is being stopped: gateways would send the
    /// held requests to it.
    fn wake(&mut self, deployment: &Deployment, running: State, why: &str) {
        if self
            .slices()
            .any(|slice| target::offers_pod_of(self.cache, slice, deployment))
        {
            return;
        }

        self.plan.push_sequential(scale_up(deployment, why));
        self.write_state(Some(running));
    }

    fn slices(&self) -> impl Iterator<Item = &EndpointSlice> {
        let slices = self.cache.labeled::<EndpointSlice>(
            self.service.namespace(),
            SERVICE_NAME,
            self.service.name(),
        );
        slices.map(AsRef::as_ref)
    }

    /// Returns the state of a round that begins. No earlier round had its number, because each
    /// write changes the Service.
    fn next_round(&self, phase: Phase, idle_millis: u64) -> State {
        let slice_revision = self
            .slices()
            .filter_map(|slice| slice.revision())
            .max()
            .unwrap_or(0);
        State {
            phase,
            round: self.service.revision().unwrap_or(0),
            idle_millis,
            slice_revision,
        }
    }

    fn write_state(&mut self, state: Option<State>) {
        let value = state.map(|state| json!(state).to_string());
        if value.as_deref() != self.service.annotation(STATE_ANNOTATION) {
            let body = json!({"metadata": {"annotations": {STATE_ANNOTATION: value}}});
            self.plan
                .push_sequential(merge_patch_at_revision::<Service>(
                    &self.service.metadata,
                    None,
                    body,
                ));
        }
    }

    fn warn(&mut self, problem: &str) {
        let message = format!("Annotation {IDLE_AFTER} is ignored: {problem}");
        self.plan.events.push(EventInfo::warning(
            self.service,
            "CannotScaleToZero",
            message,
        ));
    }
}
