//! The controllers of production that roll out an App, with their cache and work queues.

use anyhow::{Context as _, Result, bail};
use api_typed::app::{App, CONTROLLER};
use bytes::Bytes;
use client_core::error::ClientError;
use client_core::list_watch_codec::METADATA;
use client_core::object::RestMapping;
use client_core::writes::ApiWrite;
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::attempt::{ApiCall, Attempt};
use controller_core::framework::manager::{ControllerIndex, ControllerManager};
use controller_core::framework::settings::ControllerSettings;
use http::StatusCode;
use k8s_openapi::api::apps::v1::{ControllerRevision, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::Ingress;
use rand::RngCore;
use serde_json::{Value, json};

use super::store::{Refusal, Store};

/// Controllers that run, by priority. The App controller is the slowest, and has the fewest
/// reconciles if it is last.
const RUNNING: [&str; 5] = [
    "replicaset-controller",
    "job-controller",
    "deployment-controller",
    "generic-garbage-collector",
    CONTROLLER,
];

/// Running controllers.
pub struct Controllers {
    pub manager: ControllerManager,
    /// Time at which a delayed key is due, as of the last [`Controllers::step`] without work.
    pub timer: Option<u64>,
    running: Vec<ControllerIndex>,
    mutation: fn(&mut ApiWrite),
}

impl Controllers {
    /// Starts the controllers. `mutation` changes each of their writes.
    pub fn new(store: &Store, mutation: fn(&mut ApiWrite)) -> Result<Self> {
        let manager = controller_core::registry::manager(&ControllerSettings::default());
        let index = |name: &&str| {
            let position = manager
                .controllers()
                .iter()
                .position(|controller| controller.name == *name);
            position.with_context(|| format!("there is no {name}"))
        };
        let running = RUNNING.iter().map(index).collect::<Result<_>>()?;

        let verbs = ["delete", "list", "watch"].map(str::to_owned);
        let mut served = ApiResources::default();
        for resource in [
            RestMapping::of::<App>(),
            RestMapping::of::<ControllerRevision>(),
            RestMapping::of::<Deployment>(),
            RestMapping::of::<Ingress>(),
            RestMapping::of::<Job>(),
            RestMapping::of::<PersistentVolumeClaim>(),
            RestMapping::of::<Pod>(),
            RestMapping::of::<ReplicaSet>(),
            RestMapping::of::<Secret>(),
            RestMapping::of::<Service>(),
        ] {
            served.add(resource, &verbs, true);
        }
        manager.update(store.clock().wall, |cache| cache.set_api_resources(served));
        Ok(Self {
            manager,
            timer: None,
            running,
            mutation,
        })
    }

    /// Reconciles one key. Returns whether there was a key. The cache must get the events before
    /// the next call. `counts` returns the counts of requests at the gateway.
    pub fn step(
        &mut self,
        store: &mut Store,
        counts: &dyn Fn() -> Value,
        rng: &mut dyn RngCore,
    ) -> Result<bool> {
        let now = store.clock();
        self.timer = None;
        for &index in &self.running {
            let (key, timer) = self.manager.next_key(index, now.moment);
            let Some(key) = key else {
                self.timer = self
                    .timer
                    .into_iter()
                    .chain(timer.map(super::whole_seconds))
                    .min();
                continue;
            };

            let mut attempt = Attempt::new(&self.manager, index, key);
            while let Some(request) = attempt.next_request(now, rng) {
                let response = self
                    .call(store, counts, request.call)?
                    .map_err(client_error);
                // All queues are polled, so no controller has to be woken.
                drop(attempt.handle_response(request.id, response, now.wall));
            }
            attempt.finish(now);
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns the response to a request. For a write it is empty, because the watch does not lag.
    fn call(
        &self,
        store: &mut Store,
        counts: &dyn Fn() -> Value,
        call: ApiCall,
    ) -> Result<Result<Bytes, Refusal>> {
        let (path, accept) = match call {
            ApiCall::Get { path, accept } => (path, accept),
            ApiCall::Write(mut write) => {
                (self.mutation)(&mut write);
                return Ok(store.write(write)?.map(|()| Bytes::new()));
            }
        };

        if path.contains(api::history::GROUP) {
            return Ok(Ok(counts().to_string().into()));
        }

        let segments: Vec<&str> = path.split('/').collect();
        let [.., "namespaces", _, plural, name] = segments[..] else {
            bail!("cannot get {path}")
        };
        let Some(object) = store.get(plural, name) else {
            return Ok(Err(Refusal::NotFound));
        };
        let body = if accept == METADATA {
            format!(r#"{{"metadata":{}}}"#, object["metadata"])
        } else {
            object.to_string()
        };
        Ok(Ok(body.into()))
    }
}

pub fn client_error(refusal: Refusal) -> ClientError {
    let code = match refusal {
        Refusal::NotFound => StatusCode::NOT_FOUND,
        Refusal::AlreadyExists | Refusal::Conflict => StatusCode::CONFLICT,
    };
    let reason = format!("{refusal:?}");
    let status = json!({"code": code.as_u16(), "reason": reason, "message": reason});
    ClientError::from_response(code, status.to_string().as_bytes())
}
