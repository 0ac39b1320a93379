//! Runs a leader election until shutdown.

use std::sync::LazyLock;

use client_core::leader_election::{
    ElectionAction, ElectionEvent, LeaderElectionConfig, LeaderElector, LeaderRole,
};
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{BoxStream, StreamExt as _};
use k8s_openapi::api::coordination::v1::Lease;
use metrics::{Gauges, Labels};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Client;

static MASTER_STATUS: LazyLock<Gauges> = LazyLock::new(|| {
    metrics::register(
        "leader_election_master_status",
        "1 if this process holds the Lease, otherwise 0",
    )
});

/// Starts a candidate and returns a channel with its role. On shutdown the candidate releases its Lease; the channel
/// closes when it has stopped. `raft_leader` tells whether this process is the Raft leader of the store; it is empty
/// outside a server.
pub fn run_for_leader(
    client: Client,
    config: LeaderElectionConfig,
    raft_leader: BoxStream<'static, bool>,
    shutdown: CancellationToken,
) -> watch::Receiver<LeaderRole> {
    let (role, receiver) = watch::channel(LeaderRole::Follower { leader: None });
    tokio::spawn(run(client, config, raft_leader, shutdown, role));
    receiver
}

async fn run(
    client: Client,
    config: LeaderElectionConfig,
    raft_leader: BoxStream<'static, bool>,
    shutdown: CancellationToken,
    role: watch::Sender<LeaderRole>,
) {
    let mut raft_leader = raft_leader.fuse();
    let mut rng = StdRng::from_os_rng();
    let lease = config.lease.clone();
    let status = MASTER_STATUS.get_or_create_owned(&Labels::new([("name", &lease.name)]));
    let mut elector = LeaderElector::new(config);
    let mut request: Option<BoxFuture<'static, ElectionEvent>> = None;
    let mut stopping = false;
    while !elector.is_stopped() {
        if request.is_none()
            && let Some(action) = elector.poll_action(crate::clock::now())
        {
            request = Some(Box::pin(execute(client.clone(), lease.clone(), action)));
        }
        let event = tokio::select! {
            Some(event) = OptionFuture::from(request.as_mut()) => {
                request = None;
                event
            }
            () = crate::clock::sleep_until(elector.poll_timeout()) => ElectionEvent::Timeout,
            Some(leads) = raft_leader.next() => ElectionEvent::RaftLeader(leads),
            () = shutdown.cancelled(), if !stopping => {
                stopping = true;
                ElectionEvent::Release
            }
        };
        elector.handle(event, crate::clock::now(), &mut rng);
        role.send_if_modified(|known| {
            let changed = known != elector.role();
            if changed {
                log_role(&lease, known, elector.role());
                known.clone_from(elector.role());
                status.set(matches!(known, LeaderRole::Leader { .. }).into());
            }
            changed
        });
    }
}

fn log_role(lease: &api_typed::object::ObjectKey, before: &LeaderRole, now: &LeaderRole) {
    match (before, now) {
        (_, LeaderRole::Leader { transitions }) => {
            tracing::info!(target: "orlop::leadership", %lease, transitions, "acquired the Lease");
        }
        (
            _,
            LeaderRole::Follower {
                leader: Some(holder),
            },
        ) => {
            tracing::info!(target: "orlop::leadership", %lease, holder, "another process holds the Lease");
        }
        (LeaderRole::Leader { .. }, LeaderRole::Follower { leader: None }) => {
            tracing::info!(target: "orlop::leadership", %lease, "no longer holds the Lease");
        }
        (LeaderRole::Follower { .. }, LeaderRole::Follower { leader: None }) => {}
    }
}

async fn execute(
    client: Client,
    key: api_typed::object::ObjectKey,
    action: ElectionAction,
) -> ElectionEvent {
    let written = match action {
        ElectionAction::Read => {
            return match client
                .get_opt::<Lease>(key.namespace_opt(), &key.name)
                .await
            {
                Ok(lease) => ElectionEvent::Read(lease.map(Box::new)),
                Err(error) => {
                    tracing::debug!(lease = %key, %error, "cannot read the Lease");
                    ElectionEvent::Failed
                }
            };
        }
        ElectionAction::Create(lease) => client.create(&*lease).await,
        ElectionAction::Update(lease) => client.replace(&*lease).await,
    };
    match written {
        Ok(lease) => ElectionEvent::Written(Box::new(lease)),
        Err(error) => {
            tracing::debug!(lease = %key, %error, "cannot update the Lease");
            ElectionEvent::Failed
        }
    }
}
