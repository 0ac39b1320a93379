//! Orders the certificates of Ingresses and Gateways from ACME issuers, as `acme-core` decides.
//!
//! It runs with the controllers, so on one server at a time. Each change of the watched objects
//! causes a new plan, and each attempt of a plan runs in a task of its own.

mod account;
mod attempt;
mod challenges;
mod dns;
mod failure;
mod transport;
mod watches;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use acme_core::plan::{Plan, Snapshot, plan};
use api::rbac::{ComponentRole, Rule};
use api_typed::object::ObjectKey;
use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory};
use futures::future::BoxFuture;
use jiff::Timestamp;
use tokio::task::{self, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug, error_span, warn};

use crate::attempt::Shared;
use crate::watches::Watches;

/// ServiceAccount and permissions. It needs no `list` or `watch`, because the shared informers use
/// a different identity.
pub const ROLE: ComponentRole = ComponentRole {
    service_account: "acme-controller",
    rules: &[
        Rule {
            group: "",
            resources: &["secrets"],
            verbs: &["create", "delete", "get", "patch", "update"],
        },
        Rule {
            group: "networking.k8s.io",
            resources: &["ingresses"],
            verbs: &["patch"],
        },
        Rule {
            group: "gateway.networking.k8s.io",
            resources: &["gateways/status"],
            verbs: &["patch"],
        },
    ],
};

/// Minimum time between two plans, so that changes are combined.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Time until the next plan after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time until a requested plan, because timers do not follow the wall clock.
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// Orders certificates until `shutdown`. `client` has the identity of [`ROLE`]. The caller must
/// hold the leader election lease.
pub fn run(
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        shutdown
            .run_until_cancelled(reconcile_forever(client, informers))
            .await;
    })
}

async fn reconcile_forever(client: Client, informers: InformerFactory) {
    let recorder = EventRecorder::new(&client, ROLE.service_account, None);
    let shared = Arc::new(Shared {
        client,
        recorder,
        account_lock: tokio::sync::Mutex::default(),
    });
    let mut watches = Watches::start(informers).await;
    let mut attempts = JoinSet::new();
    let mut running: HashMap<task::Id, ObjectKey> = HashMap::new();

    loop {
        let plan = next_plan(&mut watches, running.values().cloned().collect()).await;

        for request in plan.attempts {
            let secret = request.secret.clone();
            let span = error_span!("reconcile", controller = "acme", key = %secret);
            let task = attempts.spawn(attempt::run(shared.clone(), request).instrument(span));
            running.insert(task.id(), secret);
        }

        // Time until the next plan. With `None`, only a change or the end of an attempt causes it.
        let mut timeout = plan
            .requeue_at
            .map(|time| time_until(time).min(MAX_INTERVAL));
        for (write, event) in plan.writes {
            let object = write.key();
            match shared.client.write(write, &shared.recorder).await {
                Ok(_) => {
                    if let Some(event) = event {
                        shared.recorder.record(event);
                    }
                }
                // The cache is stale, and its update causes the next plan.
                Err(error) if error.is_conflict() || error.is_not_found() => {
                    debug!(%object, %error, "the object has changed; waiting for the next plan");
                }
                Err(error) => {
                    warn!(%object, %error, "cannot update the state of a certificate, will retry");
                    if timeout.is_none_or(|timeout| timeout > RETRY_INTERVAL) {
                        timeout = Some(RETRY_INTERVAL);
                    }
                }
            }
        }

        // Wait for a reason to plan again.
        tokio::select! {
            () = watches.changed() => {}
            () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
            Some(ended) = attempts.join_next_with_id() => match ended {
                Ok((id, ())) => {
                    running.remove(&id);
                }
                Err(error) => {
                    let secret = running.remove(&error.id());
                    warn!(%error, ?secret, "an ACME attempt was aborted, will retry");
                }
            },
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

/// Computes a plan from the informers' caches. `running` lists the TLS Secrets with a running
/// attempt.
async fn next_plan(watches: &mut Watches, running: BTreeSet<ObjectKey>) -> Plan {
    let (sources, is_complete) = watches.sources().await;
    let [tls_secrets, fragments] = &watches.secrets(&sources).await;
    let snapshot = Snapshot {
        sources: &sources,
        is_complete,
        tls_secrets,
        storage: &watches.storage(),
        fragments,
        running: &running,
    };
    plan(&snapshot, Timestamp::now())
}

/// Returns the time that is left; zero if `time` has passed.
fn time_until(time: Timestamp) -> Duration {
    Timestamp::now()
        .duration_until(time)
        .try_into()
        .unwrap_or_default()
}
