//! Moves local volumes to another node.
//!
//! 1. All checks are made, including a listing of the files.
//! 2. The PersistentVolume is assigned to the new node, and records the previous node. New pods
//!    wait there for the file.
//! 3. The steps of [`backup_core::move_steps`] follow. If the first copy fails, the move is
//!    cancelled.

use std::io::ErrorKind;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_typed::local_volume::node_of;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use api_typed::shared_volume::{Export, has_nfs};
use api_typed::storage;
use backup_core::move_steps::{self, MoveState, SourceFile, Start, Step};
use backup_core::volume_file::{Choice, FoundFile};
use command_plan::Plan;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use tracing::debug;
use transfer::Client;

use crate::cluster::{Cluster, MOVING_FROM, STOP_TIMEOUT, claim_name, volume_id};
use crate::node_files::{
    existing_file_id, moving_file_id, require_can_keep_file, summarize, summary_if_listed,
};

/// Moves volumes to one node, and holds the connection to that node.
struct Mover<'a> {
    cluster: &'a Cluster,
    node: Node,
    destination: Client,
}

/// Move that has passed its checks, and has changed nothing yet.
pub struct CheckedMove<'a> {
    mover: Mover<'a>,
    volumes: Vec<PersistentVolume>,
    /// First action of each move that has not begun yet, with its index in `volumes`.
    starts: Vec<(usize, Start)>,
}

/// Checks the move of the volumes of claims to the node `to`. `choice` decides what happens to a
/// file that this node already has, for example from before it was lost.
///
/// # Errors
/// When a claim cannot be moved or does not fit.
pub fn check_move<'a>(
    cluster: &'a Cluster,
    namespace: &str,
    claims: &[String],
    to: &str,
    choice: Choice,
) -> Result<CheckedMove<'a>> {
    let mut mover = Mover {
        cluster,
        node: cluster.node(to)?,
        destination: cluster.connect(to)?,
    };

    let mut local = cluster.list::<PersistentVolume>(None)?;
    local.retain(|volume| node_of(volume).is_some() && storage::volume_phase(volume) == "Bound");
    let (volumes, staying_volumes): (Vec<_>, Vec<_>) = local.into_iter().partition(|volume| {
        storage::claim_key(volume).is_some_and(|key| {
            *key.namespace == *namespace && claims.iter().any(|claim| **claim == *key.name)
        })
    });

    for claim in claims.iter().map(|name| format!("{namespace}/{name}")) {
        ensure!(
            volumes.iter().any(|volume| claim_name(volume) == claim),
            "claim {claim} does not exist, or is not bound to a local volume"
        );
    }

    let mut starts = Vec::new();
    let mut bytes = 0;
    for (index, volume) in volumes.iter().enumerate() {
        let claim = claim_name(volume);
        let assigned = node_of(volume).unwrap_or_default();
        match volume.annotation(MOVING_FROM) {
            None if assigned != to => {
                let (start, needed) = mover
                    .check(volume, &staying_volumes, choice)
                    .with_context(|| format!("cannot move {claim}"))?;
                if choice.adopt && start != Start::Adopt {
                    (cluster.report)(&format!(
                        "warning: node {to} has no file of {claim} to adopt; its data is copied"
                    ));
                }
                starts.push((index, start));
                bytes += needed;
            }
            Some(from) if from != to && assigned != to => {
                bail!(
                    "{claim} is being moved; finish that with --to-node {assigned}, or cancel it \
                     with --to-node {from}"
                )
            }
            // The volume is already there, or this command continues or cancels its move.
            _ => {}
        }
    }

    mover
        .destination
        .check_space(bytes)
        .with_context(|| format!("cannot move to node {to}"))?;
    Ok(CheckedMove {
        mover,
        volumes,
        starts,
    })
}

/// Assigns a volume to its previous node again. Fails if the copy is complete, because pods may
/// have written to the copy.
fn cancel(cluster: &Cluster, volume: &PersistentVolume, from: &str) -> Result<()> {
    let id = volume_id(volume);
    let claim = claim_name(volume);
    let to = node_of(volume).unwrap_or_default();
    if cluster.get::<Node>(None, to)?.is_some() {
        let mut destination = cluster
            .connect(to)
            .map_err(|error| anyhow!("{error:#}; if the node is lost, delete it first"))?;
        ensure!(
            !destination.exists(&id)?,
            "{claim} is already on node {to}; finish the move with --to-node {to}"
        );
    }

    let mut source = cluster.connect(from)?;
    if !source.exists(&id)? {
        source.rename(&moving_file_id(&id), &id.name)?;
    }

    cluster.assign(&reread(cluster, volume)?, &cluster.node(from)?, None)?;
    cluster.delete_pods_elsewhere(volume, from)?;
    (cluster.report)(&format!("{claim} stays on node {from}"));
    Ok(())
}

fn reread(cluster: &Cluster, volume: &PersistentVolume) -> Result<PersistentVolume> {
    cluster
        .get(None, volume.name())?
        .context("the PersistentVolume was deleted")
}

// === impl CheckedMove ===

impl CheckedMove<'_> {
    /// Returns what the move would do.
    pub fn plan(&self) -> Plan {
        let to = self.mover.node.name();
        let mut plan = Plan::default();
        for (index, volume) in self.volumes.iter().enumerate() {
            let start = self
                .starts
                .iter()
                .find(|(start_index, _)| *start_index == index)
                .map(|(_, start)| *start);
            // The pods of an interrupted move also wait until it is finished or cancelled.
            let interrupted = volume.annotation(MOVING_FROM).map(|_| Start::Copy);
            move_steps::add_to_plan(&mut plan, &claim_name(volume), to, start.or(interrupted));
        }
        plan
    }

    /// Moves the volumes. Their pods are deleted, and their replacements wait until the data is
    /// there.
    ///
    /// # Errors
    /// After an error, the data is still on the previous node. Unless the message says that the
    /// move was cancelled, another move continues it, or cancels it if it names that node.
    pub fn execute(self) -> Result<()> {
        let Self {
            mut mover,
            mut volumes,
            starts,
        } = self;
        let cluster = mover.cluster;
        let to = mover.node.name().to_owned();

        // Assign all volumes first: a pod that uses several of them can be scheduled only if they
        // are on one node.
        for (index, start) in starts {
            volumes[index] = mover.begin(&volumes[index], start)?;
        }
        for volume in &volumes {
            match volume.annotation(MOVING_FROM) {
                None => {
                    let claim = claim_name(volume);
                    ensure!(
                        mover.destination.exists(&volume_id(volume))?,
                        "{claim} is assigned to node {to}, which does not have its file; name a \
                         node that has it, or use `orlop backup restore-volumes`"
                    );
                    cluster.delete_pods_elsewhere(volume, &to)?;
                    (cluster.report)(&format!("{claim} is already on node {to}"));
                }
                // Naming the previous node cancels an interrupted move.
                Some(from) if from == to => cancel(cluster, volume, &to)?,
                Some(from) => {
                    if let Err(error) = mover.finish(volume, from) {
                        let advice = match mover.roll_back(&volumes) {
                            Ok(()) => "The move was cancelled".to_owned(),
                            Err(error) => {
                                debug!(%error, "cannot cancel the move; leaving it unfinished");
                                format!("Run the command again, or cancel it with --to-node {from}")
                            }
                        };
                        bail!("cannot move {}: {error:#}. {advice}", claim_name(volume));
                    }
                }
            }
        }
        Ok(())
    }
}

// === impl Cluster ===

impl Cluster {
    /// Fails unless the pods of a volume will run again on a node. `staying_volumes` are the local
    /// volumes that stay.
    pub(crate) fn require_movable(
        &self,
        volume: &PersistentVolume,
        node: &Node,
        staying_volumes: &[PersistentVolume],
    ) -> Result<()> {
        let to = node.name();
        let is_cordoned = node
            .spec
            .as_ref()
            .is_some_and(|spec| spec.unschedulable == Some(true));
        ensure!(
            !is_cordoned,
            "node {to} is cordoned, so no pod could use the volume there"
        );
        ensure!(is_node_ready(node), "node {to} is not ready");
        self.require_controllers(volume)?;
        self.require_job_retries(volume)?;

        // A pod need not be on the node of a volume that it mounts through NFS.
        let mounts_through_nfs = |uid: &str, volume: &PersistentVolume| {
            Export::of(volume).is_some_and(|export| export.pods.contains(uid))
        };
        for pod in &self.pods_using(volume)? {
            if is_terminal(pod) || (has_nfs(node) && mounts_through_nfs(pod.uid(), volume)) {
                continue;
            }

            let mut selector = pod
                .spec
                .iter()
                .flat_map(|spec| spec.node_selector.iter().flatten());
            let is_selected = selector.all(|(key, value)| node.label(key) == Some(value.as_str()));
            ensure!(
                is_selected,
                "the nodeSelector of pod {} does not select node {to}",
                pod.name()
            );

            for staying in staying_volumes.iter().filter(|staying| {
                node_of(staying) != Some(to) && !mounts_through_nfs(pod.uid(), staying)
            }) {
                let is_used = storage::pod_claim_keys(pod)
                    .any(|key| Some(key) == storage::claim_key(staying));
                ensure!(
                    !is_used,
                    "pod {} also uses {}; move both in one command",
                    pod.name(),
                    claim_name(staying)
                );
            }
        }
        Ok(())
    }
}

// === impl Mover ===

impl Mover<'_> {
    /// Checks that a volume can be copied, and that its pods will run again. `staying_volumes` are
    /// the local volumes that stay. Returns how the move begins, and the space that it needs.
    fn check(
        &mut self,
        volume: &PersistentVolume,
        staying_volumes: &[PersistentVolume],
        choice: Choice,
    ) -> Result<(Start, u64)> {
        let cluster = self.cluster;
        let id = volume_id(volume);
        let from = node_of(volume).unwrap_or_default();
        let to = self.node.name();
        cluster.require_movable(volume, &self.node, staying_volumes)?;

        let mut source = None;
        let mut destination = None;
        let mut listing_error = None;
        if !cluster.is_lost(from)? && cluster.connect(from)?.exists(&id)? {
            let mut summary = None;
            match summarize(cluster, from, &id)? {
                Ok(listed) => summary = Some(listed),
                // A block volume cannot be listed while it is in use, but can always be copied.
                Err(error) if storage::is_block(volume) => {
                    debug!(%error, volume = %id.name, "cannot list files; using the capacity");
                }
                Err(error) => listing_error = Some(error),
            }
            source = Some(FoundFile {
                node: from.to_owned(),
                summary,
            });
        }
        if let Some(name) = existing_file_id(&mut self.destination, &id)? {
            destination = Some(FoundFile {
                node: to.to_owned(),
                summary: summary_if_listed(cluster, to, &name)?,
            });
        }

        // The node whose file is given up must be able to keep that file for a while.
        let start = move_steps::start(source.as_ref(), destination.as_ref(), choice)?;
        match (start, &source) {
            (Start::Adopt, None) => return Ok((start, 0)),
            (Start::Adopt, Some(_)) => {
                require_can_keep_file(cluster, from, &id)?;
                return Ok((start, 0));
            }
            (Start::Replace, _) => require_can_keep_file(cluster, to, &id)?,
            (Start::Copy, _) => {}
        }
        if let Some(error) = listing_error {
            bail!("its files cannot be copied: {error}");
        }

        let capacity = storage::capacity_bytes(volume).unsigned_abs();
        let needed_bytes = match source.and_then(|file| file.summary) {
            Some(summary) => summary.bytes.min(capacity),
            None => capacity,
        };
        Ok((start, needed_bytes))
    }

    /// Prepares the files on both nodes, and assigns a volume to the new node.
    fn begin(&mut self, volume: &PersistentVolume, start: Start) -> Result<PersistentVolume> {
        let cluster = self.cluster;
        let id = volume_id(volume);
        let from = node_of(volume).unwrap_or_default();
        match start {
            Start::Copy => {}
            Start::Replace => {
                self.destination.set_aside(&moving_file_id(&id), &id.name)?;
                self.destination.set_aside(&id, &id.name)?;
            }
            Start::Adopt if self.destination.exists(&id)? => {}
            Start::Adopt => self.destination.rename(&moving_file_id(&id), &id.name)?,
        }

        if !cluster.is_lost(from)? {
            let mut source = cluster.connect(from)?;
            // A file that an earlier move left behind would block the renaming of the present file.
            if source.exists(&moving_file_id(&id))? {
                source.set_aside(&moving_file_id(&id), &id.name)?;
            }
        }

        let claim = claim_name(volume);
        let to = self.node.name();
        let message = if start == Start::Adopt {
            format!(
                "adopting the file of {claim} on node {to}; if this is interrupted, run the \
                 command again"
            )
        } else {
            format!(
                "moving {claim}; if this is interrupted, its pods wait until you run the command \
                 again, or cancel it with --to-node {from}"
            )
        };
        (cluster.report)(&message);
        cluster.assign(volume, &self.node, Some(from))
    }

    /// Runs the remaining steps for a volume that is already assigned to the new node.
    fn finish(&mut self, volume: &PersistentVolume, from: &str) -> Result<()> {
        let cluster = self.cluster;
        let id = volume_id(volume);
        let deadline = Instant::now() + STOP_TIMEOUT;

        // If the previous node is lost and the new node has a file, no step is left. The file on
        // the lost node cannot be deleted, and stays there.
        let is_abandoned = cluster.is_lost(from)? && self.destination.exists(&id)?;
        if !is_abandoned {
            let mut source = cluster.connect(from)?;
            let mut is_copied = false;
            loop {
                let file = match existing_file_id(&mut source, &id)? {
                    Some(name) if name == id => SourceFile::Usable,
                    Some(_) => SourceFile::Renamed,
                    None => SourceFile::Missing,
                };
                // Delete the pods before every step, because a scheduler with a stale cache may
                // have sent another pod to the previous node.
                cluster.delete_pods(volume, |node| node == Some(from), None)?;

                let is_at_destination = self.destination.exists(&id)?;
                let state = MoveState {
                    source: file,
                    is_at_destination,
                    is_copied,
                };
                match move_steps::next_step(state)? {
                    Step::Stop => match source.rename(&id, &moving_file_id(&id).name) {
                        // The pods have not stopped yet, so the next iteration tries again.
                        Err(error)
                            if error.kind() == ErrorKind::ResourceBusy
                                && Instant::now() < deadline => {}
                        result => result?,
                    },
                    Step::Copy => {
                        source.copy(&moving_file_id(&id), &mut self.destination, &id)?;
                        is_copied = true;
                    }
                    Step::DeleteSource => source.delete(&moving_file_id(&id))?,
                    Step::SetSourceAside => source.set_aside(&moving_file_id(&id), &id.name)?,
                    Step::Finish => break,
                }
            }
        }

        cluster.delete_pods_elsewhere(volume, self.node.name())?;
        cluster.assign(&reread(cluster, volume)?, &self.node, None)?;
        (cluster.report)(&format!(
            "moved {} from node {from} to node {}",
            claim_name(volume),
            self.node.name()
        ));
        Ok(())
    }

    /// Cancels the move of all volumes, unless the new node has one of them: a pod may need them on
    /// one node.
    fn roll_back(&mut self, volumes: &[PersistentVolume]) -> Result<()> {
        for volume in volumes {
            // Ask on the connection that carried the copy. The response then proves that the node
            // is not about to complete that copy.
            ensure!(
                !self.destination.exists(&volume_id(volume))?,
                "the new node has a volume"
            );
        }
        for volume in volumes {
            let from = volume
                .annotation(MOVING_FROM)
                .context("it is not being moved")?;
            cancel(self.cluster, volume, from)?;
        }
        Ok(())
    }
}
