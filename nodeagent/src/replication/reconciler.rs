//! Applies the assignments of the Node: saves them, starts the copies and the steps, and produces
//! the reports.
//!
//! An *assignment* gives this node a role for one volume. A *step* changes the volume's files to
//! suit that role. [`nodeagent_core::replication`] defines *cuts*, *leases* and *promises*.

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

use super::probes::{self, Probes};
use super::reports::Reports;
use super::sender::Sender;
use super::transport::{self, Listener};
use super::{Replication, problem, receiver};
use crate::volume_manager::replicated;

/// Interval of reconciles while a volume is copied or taken over. The kernel's list of writes must
/// be read that often.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval of reconciles while volumes are only assigned.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which no promise is made after a failure to save or enforce one. Each attempt costs an
/// epoch.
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

/// State that one reconcile leaves for the next.
#[derive(Default)]
struct Memory {
    senders: BTreeMap<Group, Sender>,
    listener: Option<Listener>,
    probes: Probes,
    /// Last known number of servers.
    servers: Option<u64>,
    /// Last failure to save or to enforce the assignments.
    failure: Option<(Instant, String)>,
    mount_conditions: MountConditions,
    /// Whether the last reconcile has found no volume, and has left nothing behind.
    is_idle: bool,
}

/// Everything that decides whether pods may mount replicated volumes. When it changes, the pods
/// that wait for a volume try again.
#[derive(Default, PartialEq)]
struct MountConditions {
    are_assignments_unknown: bool,
    volumes: Vec<MountCondition>,
}

#[derive(PartialEq)]
struct MountCondition {
    may_mount: bool,
    fence: Fence,
    file: Option<File>,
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

    /// Reconciles after each change of the Node, of the mounts and of the copies. Blocks between
    /// its waits.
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

        // Give each sender the time for a last cut.
        let timeout = if node.stop_reason().is_some() {
            SHUTDOWN_TIMEOUT
        } else {
            EXIT_TIMEOUT
        };
        let deadline = Instant::now() + timeout;
        while !self.memory.senders.is_empty() && Instant::now() < deadline {
            self.memory.senders.retain(|_, sender| !sender.finish());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.memory.senders.clear();

        // Save the written blocks, so that the next agent needs no full copy.
        let sources = std::mem::take(&mut *node.volumes.sources.lock());
        for (volume, source) in &sources {
            if let Err(error) = source.save() {
                tracing::warn!(
                    %error,
                    volume,
                    "cannot save the changed blocks of a volume; it is compared with its replica"
                );
            }
        }

        self.replication.histories.save();

        // A volume whose replica has ended may still have a trace instance, which would outlive the
        // process.
        self.replication.volumes.lock().clear();
    }

    /// Applies the current assignments once, and returns the time until the next call.
    fn reconcile(&mut self) -> Duration {
        let node = self.replication.node.clone();
        let cached_node = node.own_node();
        let has_no_volumes = node.volumes.with_assignments(|assignments, mounts, now| {
            if let Some(own_node) = &cached_node {
                assignments.handle_node(&node.config.node_name, own_node, mounts, now);
            }
            assignments.volumes.is_empty()
        });
        if has_no_volumes && self.memory.is_idle {
            // The Node may have a report that an earlier agent has left.
            self.reports.send_replace(Reports::new());
            return QUIET_INTERVAL;
        }

        // A promise is enforced and saved before it is reported. If that fails, it is released
        // instead.
        let mut fence_obstacles = self.update_promises();
        let enforced = node.volumes.enforce_access();
        let saved = self.save();
        if let Some(error) = saved.as_ref().err().or(enforced.as_ref().err()) {
            let previous = self
                .memory
                .failure
                .replace((Instant::now(), error.to_string()));
            if previous.is_none() && !has_no_volumes {
                tracing::warn!(%error, "cannot apply the roles of replicated volumes, will retry");
                // If the disk has failed, the controller must learn that before it ends a standby.
                probes::probe_all(&node);
            }
            fence_obstacles = self.update_promises();
        }

        let assignments = node
            .volumes
            .with_assignments(|assignments, _, _| assignments.clone());
        self.replication
            .volumes
            .lock()
            .retain(|name, _| assignments.volumes.contains_key(name));
        self.replication.histories.follow(&assignments);
        self.memory.probes.poll(&node, &assignments);
        let listening = self.update_listener(&assignments);

        let mut reports = Reports::new();
        for (name, state) in &assignments.volumes {
            let Some(mut report) = self.advance(name, state) else {
                continue;
            };
            let forgotten = self.forget_if_lost(name, report.file);
            report.has_returned_lease &= enforced.is_ok() && node.volumes.can_isolate_pods(name);
            self.replication.update_integrity(name, state, &mut report);
            probes::add_problem(&mut report);

            // A report has room for one problem, and a problem of the volume itself comes first.
            if report.problem.is_none() {
                report.problem = match (&saved, &listening, &forgotten) {
                    (Err(error), _, _) => Some(problem(error)),
                    (_, Err(error), _) if state.is_target() => Some(problem(error)),
                    (_, _, Err(error)) => Some(problem(error)),
                    _ => fence_obstacles.remove(name).map(|message| Problem {
                        reason: Reason::Unfenced,
                        message,
                    }),
                };
            }
            reports.insert(name.clone(), report);
        }
        self.update_successors(&assignments);
        self.update_senders(&assignments, &reports);

        self.wake_waiting_pods(&assignments, &reports);
        self.replication.histories.save();
        self.reports.send_replace(reports);
        self.images.send_if_modified(|images| {
            let previous_images = std::mem::replace(images, assignments.images());
            previous_images != *images
        });

        self.memory.is_idle = has_no_volumes && saved.is_ok() && !assignments.is_unknown;
        let mut records = assignments.volumes.values().map(ReplicatedVolume::record);
        let is_busy = records.any(|record| record.replica.is_some() || record.takeover.is_some());
        let is_traced = !node.volumes.sources.lock().is_empty();
        if is_busy || is_traced {
            BUSY_INTERVAL
        } else {
            QUIET_INTERVAL
        }
    }

    /// Lets the pods that wait for a volume try again, if the [`MountConditions`] changed.
    fn wake_waiting_pods(&mut self, assignments: &Assignments, reports: &Reports) {
        let manager = &self.replication.node.volumes;
        let now = manager.started.elapsed();
        let mut conditions = MountConditions {
            are_assignments_unknown: assignments.is_unknown,
            volumes: Vec::new(),
        };
        for (name, state) in &assignments.volumes {
            conditions.volumes.push(MountCondition {
                may_mount: state.may_mount(now),
                fence: state.saved().fence,
                file: reports.get(name).map(|report| report.file),
            });
        }

        if conditions != self.memory.mount_conditions {
            self.memory.mount_conditions = conditions;
            manager.became_available.notify_one();
        }
    }

    /// Makes and releases promises. Returns why each primary that should make one cannot.
    fn update_promises(&mut self) -> BTreeMap<String, String> {
        let node = &self.replication.node;
        let Memory {
            servers, failure, ..
        } = &mut self.memory;
        *servers = node.acks.borrow().cluster_size().or(*servers);
        failure.take_if(|(since, _)| since.elapsed() >= PROMISE_BACKOFF);

        let wants_fence = node.volumes.with_assignments(|assignments, _, _| {
            assignments
                .volumes
                .values()
                .any(|state| state.wants_fence())
        });
        let obstacle = match (failure, &node.config.pod_fence) {
            (Some((_, message)), _) => Some(message.clone()),
            (None, Some(fence)) if wants_fence => {
                fence.check().err().map(|error| error.to_string())
            }
            (None, Some(_)) => None,
            (None, None) => Some("this node cannot isolate pods".to_owned()),
        };
        node.volumes.with_assignments(|assignments, mounts, now| {
            assignments.handle_tick(mounts, *servers, obstacle, now)
        })
    }

    /// Writes the assignments if they have changed.
    fn save(&self) -> io::Result<()> {
        let Replication { node, on_disk, .. } = self.replication.as_ref();
        let saved = node
            .volumes
            .with_assignments(|assignments, _, _| assignments.saved());
        if let Some(changed) = saved
            && on_disk.lock().as_ref() != Some(&changed)
        {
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

    /// Starts the next step of a volume, and returns its report. During a step, the last report
    /// stays.
    fn advance(&self, name: &str, state: &ReplicatedVolume) -> Option<Report> {
        let replication = &self.replication;
        let advanced = match replication.volume(name, None) {
            Ok(Some(volume)) => {
                let may_step = replication.is_saved(name, state.record());
                volume.advance(&replication.node, state, may_step)
            }
            Ok(None) => return Some(state.report(Files::default())),
            Err(error) => Err(error),
        };

        match advanced {
            Ok(Some(report)) => Some(report),
            Ok(None) => self.reports.borrow().get(name).cloned(),
            Err(error) => {
                // Files that cannot be read are neither usable nor gone, so report them as partial.
                let files = Files {
                    replica: File::Partial,
                    ..Files::default()
                };
                Some(Report {
                    problem: Some(problem(&error)),
                    ..state.report(files)
                })
            }
        }
    }

    /// Forgets the cuts of a volume whose file is lost. A restored backup would otherwise overwrite
    /// the replica.
    fn forget_if_lost(&self, name: &str, file: File) -> io::Result<()> {
        let node = &self.replication.node;
        let is_lost = node.volumes.with_assignments(|assignments, _, now| {
            assignments
                .volumes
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

    /// Records the writes of each volume a second time, for as long as its replica has a successor.
    fn update_successors(&self, assignments: &Assignments) {
        let volumes = self.replication.volumes.lock().clone();
        for (name, state) in &assignments.volumes {
            if let Some(volume) = volumes.get(name)
                && let Err(error) = volume
                    .source
                    .set_successor(state.successor(), state.sends_to())
            {
                tracing::warn!(%error, name, "cannot start the next replica, will retry");
            }
        }
    }

    /// Keeps one thread for each group, and reads the kernel's lists of writes.
    fn update_senders(&mut self, assignments: &Assignments, reports: &Reports) {
        let node = &self.replication.node;

        // Mounts are traced for every volume that this node should send, even before it has a file.
        // The verification of a promoted replica needs the trace too.
        let mut outgoing_volumes = self.replication.volumes.lock().clone();
        outgoing_volumes.retain(|name, volume| {
            let Some(state) = assignments.volumes.get(name) else {
                return false;
            };
            let is_promoted = state.record().source() == node.config.node_name
                && (state.record().takeover.is_some() || volume.source.needs_promoted_check());
            state.sends_to().is_some() || is_promoted
        });
        *node.volumes.sources.lock() = outgoing_volumes
            .iter()
            .map(|(name, volume)| (name.clone(), volume.source.clone()))
            .collect();

        // Only volumes whose files exist can be sent.
        outgoing_volumes.retain(|name, _| {
            reports
                .get(name)
                .is_some_and(|report| report.file == File::Volume)
        });
        for (name, volume) in &outgoing_volumes {
            if let Err(error) = volume.source.drain() {
                tracing::debug!(%error, name, "cannot read write events; left to the next cut");
            }
        }

        // The senders that remain in `previous` are dropped, which cancels them.
        let mut previous = std::mem::take(&mut self.memory.senders);
        for group in assignments.groups(&|name| outgoing_volumes.contains_key(name)) {
            let volumes = group
                .volumes
                .iter()
                .filter_map(|name| outgoing_volumes.get(name).cloned())
                .collect();
            let sender = match previous.remove(&group) {
                Some(sender) => Ok(sender),
                None => Sender::start(node.clone(), group.clone(), volumes),
            };
            match sender {
                Ok(sender) => {
                    sender.wake_for_check();
                    self.memory.senders.insert(group, sender);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot start a thread for replicas, will retry")
                }
            }
        }
    }

    /// Keeps the port open for as long as the node receives a volume.
    fn update_listener(&mut self, assignments: &Assignments) -> io::Result<()> {
        if !assignments
            .volumes
            .values()
            .any(ReplicatedVolume::is_target)
        {
            self.memory.listener = None;
        } else if self.memory.listener.is_none() {
            let replication = self.replication.clone();
            let handler: transport::Handler =
                Box::new(move |peer, stream| receiver::run(&replication, peer, stream));
            self.memory.listener = Some(transport::listen(&self.replication.node.config, handler)?);
        }
        Ok(())
    }
}
