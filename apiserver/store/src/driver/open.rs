//! Opens a data directory, recovers the state, and starts the store thread.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustix::process::setpriority_process;
use store_core::disk::{Disk, DiskError};
use store_core::history::EventHistory;
use store_core::membership::Membership;
use store_core::raft_node::RaftSettings;
use store_core::recovery::{self, RecoveryError};
use store_core::replica::{
    Replica, ReplicaFailure, ReplicaOpenError, ReplicaOutput, ReplicaSettings,
};
use store_core::wal::WalError;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;

use super::{StoreThread, now_ms};
use crate::cluster_log::ClusterLog;
use crate::cluster_status::LeaderStatus;
use crate::completions::CompletionSender;
use crate::driver::StoreHandles;
use crate::options::{FatalHandler, InitialCluster};
use crate::peer_addresses::PeerAddresses;
use crate::peer_client::{PeerClients, StoreRuntimes};
use crate::peer_service::PeerService;
use crate::real_disk::{DirLock, RealDisk};
use crate::recovery_threads::RecoveryThreads;
use crate::shared_state::SharedState;
use crate::store_request::{StoreRequest, respond};
use crate::{FatalError, OpenError, Options};

/// Nice value of the store thread in a multi-member cluster. The thread does little work, but all
/// clients wait for it, and heartbeats must be sent in time even if workloads use the whole CPU. In
/// a single-member cluster it has normal priority: if it runs later, more writes share a sync.
const NICE: i32 = -10;

/// Locks the data directory, and recovers the replica from it.
fn open_replica(options: &Options) -> Result<(Replica, DirLock), OpenError> {
    let (mut disk, lock) = RealDisk::open(&options.dir)?;
    if options.spare_bytes > 0 {
        disk.keep_spare_space(options.spare_bytes)?;
    }
    let mut disk: Arc<dyn Disk> = Arc::new(disk);
    if let Some(wrap) = &options.disk_layer {
        disk = wrap(disk);
    }

    let now = now_ms();
    let settings = replica_settings(options, now);
    let opened = Replica::open_with(
        disk,
        options.keys(),
        &settings,
        now,
        &RecoveryThreads::for_host(),
    );
    let (replica, notes) = opened.map_err(|error| open_error(options, error))?;
    for note in notes {
        tracing::warn!(dir = %options.dir.display(), "{note}");
    }
    Ok((replica, lock))
}

/// Opens the data directory, recovers the state, and starts the store thread.
pub(crate) fn start(options: Options) -> Result<StoreHandles, OpenError> {
    // Only a store with peers needs the runtime of its caller.
    let client_runtime = Handle::try_current().ok();
    if options.peers.is_some() && client_runtime.is_none() {
        return Err(OpenError::NoRuntime);
    }
    let (mut replica, lock) = open_replica(&options)?;

    // The history starts before the first replayed event, so that watches can resume.
    let outputs = replica.take_outputs();
    let revision_before_events = outputs.iter().find_map(|output| match output {
        ReplicaOutput::Publish(batch) => Some(batch.events.first()?.revision - 1),
        _ => None,
    });
    let start_revision = revision_before_events.unwrap_or(replica.snapshot().revision());
    let history = EventHistory::new(start_revision, options.history);
    let shared_state = Arc::new(SharedState::new(replica.snapshot().clone(), history));

    let (requests, inbox) = unbounded_channel();
    let member = options.member;
    let address = options.start.member().address;
    let addresses = Arc::new(PeerAddresses::default());
    let members = Arc::new(ArcSwap::from_pointee(Membership::default()));
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| OpenError::Thread {
        reason: error.to_string(),
    })?;

    let service = PeerService::new(
        member,
        requests.clone(),
        members.clone(),
        addresses.clone(),
        runtime.handle().clone(),
    );
    let mut peers = None;
    if let (Some(connector), Some(shared)) = (options.peers, &client_runtime) {
        let runtimes = StoreRuntimes {
            store_thread: runtime.handle().clone(),
            shared: shared.clone(),
        };
        peers = Some(PeerClients::new(
            member,
            address,
            connector,
            addresses.clone(),
            requests.clone(),
            runtimes,
        ));
    }

    let (leadership, leadership_receiver) = watch::channel(LeaderStatus {
        member,
        ..LeaderStatus::default()
    });
    let driver = StoreThread {
        member,
        dir: options.dir,
        replica,
        peers,
        members,
        addresses: addresses.clone(),
        leadership,
        cluster_log: ClusterLog::default(),
        conf_changes: HashMap::new(),
        closing: None,
        shared_state: shared_state.clone(),
        requests: requests.clone(),
        writers: HashMap::new(),
        readers: HashMap::new(),
        completions: CompletionSender::new(client_runtime.as_ref()),
        next_request_id: 1,
        jobs: Vec::new(),
        pack_at: None,
    };
    spawn(driver, outputs, inbox, lock, runtime, options.on_fatal)?;
    Ok(StoreHandles {
        shared_state,
        requests,
        leadership: leadership_receiver,
        service,
        addresses,
    })
}

fn replica_settings(options: &Options, now_ms: i64) -> ReplicaSettings {
    let mut node = RaftSettings::new(options.member);
    node.checkpoint_log_bytes = options.checkpoint_log_bytes;
    let start = match &options.start {
        InitialCluster::New { .. } => recovery::Bootstrap::NewCluster(options.start.member()),
        InitialCluster::Join { .. } => recovery::Bootstrap::Join(options.start.member()),
    };
    ReplicaSettings {
        node,
        start,
        segment_bytes: options.segment_bytes,
        incarnation: now_ms.max(1).cast_unsigned(),
        seed: rand::random(),
    }
}

fn spawn(
    mut driver: StoreThread,
    outputs: Vec<ReplicaOutput>,
    inbox: UnboundedReceiver<StoreRequest>,
    lock: DirLock,
    runtime: Runtime,
    on_fatal: FatalHandler,
) -> Result<(), OpenError> {
    driver.run_outputs(outputs, now_ms());

    // Send the runtime through a channel instead of moving it into the closure. If the thread
    // cannot be spawned, the closure is dropped, and with it the runtime: that would block on its
    // tasks and panic.
    let (runtime_sender, runtime_receiver) = std::sync::mpsc::channel::<Runtime>();
    let body = move || {
        if let Ok(runtime) = runtime_receiver.recv() {
            run_thread(driver, inbox, lock, runtime, &on_fatal);
        }
    };

    match std::thread::Builder::new().name("store".into()).spawn(body) {
        Ok(_) => {
            // The send cannot fail, because the thread waits for the runtime.
            let _ = runtime_sender.send(runtime);
            Ok(())
        }
        Err(error) => {
            runtime.shutdown_background();
            Err(OpenError::Thread {
                reason: error.to_string(),
            })
        }
    }
}

/// Runs the store on the current thread until it is closed or fails.
fn run_thread(
    mut driver: StoreThread,
    mut inbox: UnboundedReceiver<StoreRequest>,
    lock: DirLock,
    runtime: Runtime,
    on_fatal: &FatalHandler,
) {
    // Raising the priority needs CAP_SYS_NICE.
    if driver.peers.is_some()
        && let Err(error) = setpriority_process(None, NICE)
    {
        tracing::debug!(%error, "cannot raise the priority of the store thread; keeping it");
    }

    let shared_state = driver.shared_state.clone();
    // Spawn a task instead of blocking on the future directly: waking the `block_on` future from
    // this thread costs a system call each time.
    let work = runtime.spawn(async move {
        let ended = driver.run(&mut inbox).await;
        (driver, inbox, ended)
    });
    let ended = runtime.block_on(work);

    // The published state may be outdated from now on.
    shared_state.set_up_to_date(false);
    let (mut driver, mut inbox, closing) = match ended {
        Ok((driver, inbox, Ok(closing))) => (driver, inbox, closing),
        Ok((_, _, Err(stopped))) => {
            on_fatal(&FatalError {
                reason: stopped.to_string(),
            });
            return;
        }
        // Treat a panic as a fatal error, so that no store is left that looks alive.
        Err(panicked) => {
            on_fatal(&FatalError {
                reason: panicked.to_string(),
            });
            return;
        }
    };

    // Unlock the directory before responding, so that the callers can open it again.
    driver.finish(&mut inbox);
    drop((driver, inbox, runtime, lock));
    for done in closing {
        respond(done, ());
    }
}

fn open_error(options: &Options, error: ReplicaOpenError) -> OpenError {
    match error {
        ReplicaOpenError::Recovery(RecoveryError::Disk(error)) => OpenError::Disk(error),
        ReplicaOpenError::Stopped(ReplicaFailure::Log(WalError::Disk(error @ DiskError::Full))) => {
            OpenError::Disk(error)
        }
        other => OpenError::Recovery {
            dir: options.dir.clone(),
            reason: other.to_string(),
        },
    }
}
