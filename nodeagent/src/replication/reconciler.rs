//! Applies the assignments of the Node: saves them, starts the copies and the steps, and produces the reports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::replication::{Fence, File, Problem, Reason, Report};
use nodeagent_core::replication::assignments::{Assignments, Group};
use nodeagent_core::replication::{Files, ReplicatedVolume};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use volume_store::loop_volume::Content;
use volume_store::loop_volume::replication::{Source, VolumeId};

use super::reports::Reports;
use super::sender::Sender;
use super::transport::{self, Listener};
use super::{Replication, problem, receiver};
use crate::volume_manager::replicated;

/// Interval of reconciles while a volume is copied or taken over. The kernel's list of writes must be read that often.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval of reconciles while volumes are only assigned.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a promise after one could not be saved or enforced. Each attempt costs an epoch.
const PROMISE_BACKOFF: Duration = Duration::from_secs(60);
/// Time for the last cuts of an agent whose pods keep running.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the last cuts after the pods have stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// State of the task that applies the assignments.
pub(super) struct Reconciler {
    replication: Arc<Replication>,
    pub(super) reports: watch::Sender<Reports>,
    pub(super) images: watch::Sender<BTreeSet<String>>,
    memory: Memory,
}

#[derive(Default)]
struct Memory {
    senders: BTreeMap<Group, Sender>,
    listener: Option<Listener>,
    /// Last known number of servers.
    servers: Option<u64>,
    /// Last failure to save or to enforce the assignments.
    failure: Option<(Instant, String)>,
    /// What the mounts of pods depend on. When it changes, they are tried again.
    gate: (bool, Vec<(bool, Fence, Option<File>)>),
    /// Whether the last reconcile has found no volume, and has left nothing behind.
    is_idle: bool,
}

impl Reconciler {
    pub(super) fn new(replication: Arc<Replication>) -> Self {
        Self {
            replication,
            reports: Default::default(),
            images: Default::default(),
            memory: Memory::default(),
        }
    }

    /// Reconciles after each change of the Node, of the mounts and of the copies. Blocks between its waits.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let node = self.replication.node.clone();
        let mut changes = node.own_node_informer().subscribe();
        while !stop.is_cancelled() {
            let interval = self.reconcile();
            tokio::select! {
                Some(_) = changes.next() => {}
                () = node.volumes.replication_changed.notified() => {}
                () = tokio::time::sleep(interval), if !self.memory.is_idle => {}
                () = stop.cancelled() => {}
            }
        }

        let deadline = Instant::now()
            + node
                .stop_reason()
                .map_or(EXIT_TIMEOUT, |_| SHUTDOWN_TIMEOUT);
        while !self.memory.senders.is_empty() && Instant::now() < deadline {
            self.memory.senders.retain(|_, sender| !sender.finish());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.memory.senders.clear();
        let sources = std::mem::take(&mut *node.volumes.sources.lock());
        for error in sources.values().filter_map(|source| source.save().err()) {
            tracing::warn!(%error, "cannot save the changed blocks of a volume; it is compared with its replica");
        }
        // A volume whose replica has ended may still have a trace instance, which would outlive the process.
        self.replication.volumes.lock().clear();
    }

    /// Returns the time until the next call.
    fn reconcile(&mut self) -> Duration {
        let node = self.replication.node.clone();
        let listed = node.own_node();
        let is_empty = node.volumes.with_assignments(|all, mounts, now| {
            listed
                .iter()
                .for_each(|own| all.handle_node(&node.config.node_name, own, mounts, now));
            all.volumes.is_empty()
        });
        if is_empty && self.memory.is_idle {
            // The Node may have a report that an earlier agent has left.
            self.reports.send_replace(Reports::new());
            return QUIET_INTERVAL;
        }

        // A promise is enforced and saved before it is reported. If that fails, it is released instead.
        let mut unfenced = self.tick();
        let enforced = node.volumes.enforce_access();
        let saved = self.save();
        if let Some(error) = saved.as_ref().err().or(enforced.as_ref().err()) {
            let previous = self
                .memory
                .failure
                .replace((Instant::now(), error.to_string()));
            if previous.is_none() && !is_empty {
                tracing::warn!(%error, "cannot apply the roles of replicated volumes, will retry");
            }
            unfenced = self.tick();
        }

        let all = node.volumes.with_assignments(|all, _, _| all.clone());
        self.replication
            .volumes
            .lock()
            .retain(|name, _| all.volumes.contains_key(name));
        let listening = self.update_listener(&all);
        let mut reports = Reports::new();
        for (name, state) in &all.volumes {
            let Some(mut report) = self.advance(name, state) else {
                continue;
            };
            let error = saved
                .as_ref()
                .err()
                .or(listening.as_ref().err().filter(|_| state.is_target()));
            let cause = unfenced.remove(name).map(|message| Problem {
                reason: Reason::Unfenced,
                message,
            });
            let forgotten = self.forget_if_lost(name, report.file);
            report.problem = report
                .problem
                .or(error.or(forgotten.as_ref().err()).map(problem))
                .or(cause);
            reports.insert(name.clone(), report);
        }
        self.update_senders(&all, &reports);

        let now = node.volumes.started.elapsed();
        let gate = all.volumes.iter().map(|(name, state)| {
            (
                state.may_mount(now),
                state.saved().fence,
                reports.get(name).map(|report| report.file),
            )
        });
        if std::mem::replace(&mut self.memory.gate, (all.is_unknown, gate.collect()))
            != self.memory.gate
        {
            node.volumes.became_available.notify_one();
        }
        self.reports.send_replace(reports);
        self.images
            .send_if_modified(|images| std::mem::replace(images, all.images()) != *images);

        self.memory.is_idle = is_empty && saved.is_ok() && !all.is_unknown;
        let mut records = all.volumes.values().map(ReplicatedVolume::record);
        let is_busy = records.any(|it| it.replica.is_some() || it.takeover.is_some());
        if is_busy {
            BUSY_INTERVAL
        } else {
            QUIET_INTERVAL
        }
    }

    /// Makes and releases promises. Returns why each primary that should make one cannot.
    fn tick(&mut self) -> BTreeMap<String, String> {
        let node = &self.replication.node;
        let Memory {
            servers, failure, ..
        } = &mut self.memory;
        *servers = node.acks.borrow().cluster_size().or(*servers);
        failure.take_if(|(since, _)| since.elapsed() >= PROMISE_BACKOFF);

        let is_needed = node
            .volumes
            .with_assignments(|all, _, _| all.volumes.values().any(|it| it.wants_fence()));
        let obstacle = match (failure, &node.config.pod_fence) {
            (Some((_, message)), _) => Some(message.clone()),
            (None, Some(fence)) => is_needed
                .then(|| fence.check().err())
                .flatten()
                .map(|it| it.to_string()),
            (None, None) => Some("this node cannot isolate pods".to_owned()),
        };
        node.volumes
            .with_assignments(|all, mounts, now| all.handle_tick(mounts, *servers, obstacle, now))
    }

    /// Writes the assignments if they have changed.
    fn save(&self) -> io::Result<()> {
        let Replication { node, on_disk, .. } = self.replication.as_ref();
        let saved = node.volumes.with_assignments(|all, _, _| all.saved());
        if let Some(changed) = saved.filter(|saved| on_disk.lock().as_ref() != Some(saved)) {
            replicated::save(&node.config.data_dir, &changed).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("cannot save the roles of replicated volumes: {error}"),
                )
            })?;
            *on_disk.lock() = Some(changed);
        }
        Ok(())
    }

    /// Starts the next step of a volume, and returns its report. During a step, the last report stays.
    fn advance(&self, name: &str, state: &ReplicatedVolume) -> Option<Report> {
        let replication = &self.replication;
        let advanced = replication
            .volume(name, None)
            .and_then(|volume| match volume {
                Some(it) => it.advance(
                    &replication.node,
                    state,
                    replication.is_saved(name, state.record()),
                ),
                None => Ok(Some(state.report(Files::default()))),
            });
        // Files that cannot be read are neither usable nor gone.
        let unknown = state.report(Files {
            replica: File::Partial,
            ..Files::default()
        });
        let report = advanced.unwrap_or_else(|error| {
            Some(Report {
                problem: Some(problem(&error)),
                ..unknown
            })
        });
        report.or_else(|| self.reports.borrow().get(name).cloned())
    }

    /// Forgets the cuts of a volume whose file is lost. A restored backup would otherwise overwrite the replica.
    fn forget_if_lost(&self, name: &str, file: File) -> io::Result<()> {
        let node = &self.replication.node;
        let is_lost = node.volumes.with_assignments(|all, _, now| {
            all.volumes
                .get_mut(name)
                .is_some_and(|state| state.handle_file(file, now))
        });

        // The state of the replication has the same name for either content.
        let id = VolumeId {
            name: name.to_owned(),
            content: Content::Ext4,
        };
        if is_lost {
            Source::open(&node.config.data_dir, id)?.forget()
        } else {
            Ok(())
        }
    }

    /// Keeps one thread for each group, and reads the kernel's lists of writes.
    fn update_senders(&mut self, all: &Assignments, reports: &Reports) {
        let node = &self.replication.node;
        let mut sent = self.replication.volumes.lock().clone();
        sent.retain(|name, _| {
            all.volumes
                .get(name)
                .is_some_and(|state| state.sends_to().is_some())
        });
        *node.volumes.sources.lock() = sent
            .iter()
            .map(|(name, it)| (name.clone(), it.source.clone()))
            .collect();
        sent.retain(|name, _| {
            reports
                .get(name)
                .is_some_and(|report| report.file == File::Volume)
        });
        // The next cut deals with an error.
        sent.values().for_each(|volume| drop(volume.source.drain()));

        let mut previous = std::mem::take(&mut self.memory.senders);
        for group in all.groups(&|name| sent.contains_key(name)) {
            let volumes = group
                .volumes
                .iter()
                .filter_map(|name| sent.get(name).cloned())
                .collect();
            match previous
                .remove(&group)
                .map_or_else(|| Sender::start(node.clone(), group.clone(), volumes), Ok)
            {
                Ok(sender) => drop(self.memory.senders.insert(group, sender)),
                Err(error) => {
                    tracing::warn!(%error, "cannot start a thread for replicas, will retry")
                }
            }
        }
    }

    /// Keeps the port open for as long as the node receives a volume.
    fn update_listener(&mut self, all: &Assignments) -> io::Result<()> {
        if !all.volumes.values().any(ReplicatedVolume::is_target) {
            self.memory.listener = None;
        } else if self.memory.listener.is_none() {
            let replication = self.replication.clone();
            let handler: transport::Handler =
                Box::new(move |peer, it| receiver::run(&replication, peer, it));
            self.memory.listener = Some(transport::listen(&self.replication.node.config, handler)?);
        }
        Ok(())
    }
}
