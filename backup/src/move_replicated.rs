//! Moves replicated volumes. These commands only make the checks, write [`MoveRequest`]s and wait.
//! The controller does the work, so a move goes on when its command is interrupted.
//!
//! The *primary* is the node whose file the pods use, and a *replica* is a copy on another node. A
//! *switchover* makes a replica the primary after it received all writes. A *failover* does not
//! wait for those writes: it *abandons* the previous primary, and loses what was not yet
//! replicated.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::local_volume::{encode, node_of};
use api_typed::node::scheduling_obstacle;
use api_typed::object::Object as _;
use api_typed::protection::{Hold, SKIP_CHECK};
use api_typed::replicated_volume::{NO_ANSWER, Progress, Replicated};
use api_typed::replication::{
    Assignment, LEAVING, MOVE_REQUEST, MoveRequest, REPLICATE, Record, Verification,
};
use api_typed::storage;
use api_typed::volume_integrity::CHECK_REQUEST;
use backup_core::move_steps::{self, Start};
use command_plan::{Impact, Object, Plan};
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use crate::cluster::{Cluster, STOP_TIMEOUT, claim_name, retry, volume_id};
use crate::switch;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which the controller and the nodes normally answer.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Time limit for a move that makes no progress. The controller refuses most such moves earlier.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// Time that the controller has to choose another node for a replica.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Seconds of writes that the replicas lack, by `NAMESPACE/NAME` of their claims, as far as that is
/// known.
pub type Lags = BTreeMap<String, u64>;

/// Moves of replicated volumes that have passed their checks, and have changed nothing yet.
#[derive(Default)]
pub struct ReplicaMoves {
    /// Effects of the moves, for the user to confirm.
    pub plan: Plan,
    /// Whether switchovers begin without a check of the replicas.
    pub skips_check: bool,
    moves: Vec<(PersistentVolume, MoveRequest)>,
    /// Message about the volumes of a lost node that cannot fail over. It becomes the error of
    /// [`Self::execute`], after the other volumes have moved.
    stranded_error: Option<String>,
    /// Whether all volumes come from a lost node, including volumes that an earlier command moved.
    is_failover: bool,
}

/// Checks the move of claims to the node `to`. Returns `None` if [`crate::check_move`] applies
/// instead: no claim is replicated, or a file on that node is adopted.
///
/// # Errors
/// When only some of the claims are replicated, or a claim cannot be moved.
pub fn check_replica_moves(
    cluster: &Cluster,
    namespace: &str,
    claims: &[String],
    to: &str,
    adopt: bool,
    lags: &Lags,
) -> Result<Option<ReplicaMoves>> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let nodes = cluster.list::<Node>(None)?;
    let keys: Vec<_> = claims
        .iter()
        .map(|name| format!("{namespace}/{name}"))
        .collect();
    let mut replicated = Replicated::all(&volumes, &nodes);
    replicated.retain(|state| keys.contains(&state.claim()));
    let Some(first) = replicated.first() else {
        return Ok(None);
    };

    // The controller knows only the files of the nodes in the record. A file on any other node is
    // adopted by an ordinary move, which the controller then follows.
    let is_target_unknown = |state: &Replicated| {
        state.record.takeover.is_none() && state.record.nodes().all(|node| node != to)
    };
    if adopt && replicated.iter().all(is_target_unknown) && cluster.has_file(to, first.volume)? {
        return Ok(None);
    }

    if let Some(unreplicated) = keys
        .iter()
        .find(|key| replicated.iter().all(|state| state.claim() != **key))
    {
        bail!(
            "{} is replicated, but {unreplicated} is not, or is not bound to a local volume; move \
             them with two commands, or give both the same annotation {REPLICATE} if a pod uses \
             both",
            first.claim()
        );
    }

    let node = cluster.node(to)?;
    let mut staying_volumes = volumes.clone();
    staying_volumes
        .retain(|volume| node_of(volume).is_some() && !keys.contains(&claim_name(volume)));
    let mut moves = ReplicaMoves::default();
    for state in &replicated {
        let mut abandon = None;
        if state.record.source() != to {
            let context = || format!("cannot move {}", state.claim());
            cluster
                .require_movable(state.volume, &node, &staying_volumes)
                .with_context(context)?;
            abandon = abandoned_node(cluster, state, &nodes, to, adopt).with_context(context)?;
            if abandon.is_none()
                && let Some(why) = scheduling_obstacle(&node)
            {
                bail!(
                    "cannot move {}, because its pods could not run on node {to}: {why}",
                    state.claim()
                );
            }
        }
        moves.add(
            state,
            MoveRequest {
                to: to.to_owned(),
                abandon,
            },
            lags,
        );
    }
    Ok(Some(moves))
}

/// Checks that the volumes of the node `lost` can fail over to their replicas. The result includes
/// the volumes that an earlier failover moved away from that node.
///
/// # Errors
/// When the node is ready and has its files, or none of its volumes has a replica.
pub fn check_failover(cluster: &Cluster, lost: &str, lags: &Lags) -> Result<ReplicaMoves> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let nodes = cluster.list::<Node>(None)?;
    let mut moves = ReplicaMoves {
        is_failover: true,
        ..ReplicaMoves::default()
    };

    let mut stranded = Vec::new();
    let mut problems = Vec::new();
    for volume in &volumes {
        if storage::volume_phase(volume) != "Bound" {
            continue;
        }
        let state = Replicated::of(volume, &nodes);
        let source = match &state {
            Some(state) => Some(state.record.source()),
            None => node_of(volume),
        };
        if source != Some(lost) {
            if let Some(state) = &state {
                moves.add_earlier_failover(state, lost, lags);
            }
            continue;
        }
        let is_unusable = state
            .as_ref()
            .is_some_and(|state| state.copies().unusable().is_some());
        if !is_unusable && cluster.has_file(lost, volume)? {
            continue;
        }

        // The volume has lost its file, so it needs a complete replica.
        let Some(state) = &state else {
            stranded.push(claim_name(volume));
            continue;
        };
        let Some(to) = state
            .usable_replica()
            .or_else(|| previous_replica(state, &nodes))
        else {
            stranded.push(claim_name(volume));
            continue;
        };
        if let Some(other) = &state.record.unreplicated_claim
            && let Some(claim) = storage::claim_key(volume)
        {
            problems.push(format!(
                "{claim} stays, because its pod also needs the claim {other}, which has no \
                 replica; bring back node {lost}, or run `orlop backup restore-volumes --from-node \
                 {lost} --to-node {to} --skip-data {claim}` and then `orlop volume move {} -n {} \
                 --to-node {to} --adopt`",
                claim.name, claim.namespace
            ));
            continue;
        }

        let request = MoveRequest {
            to: to.to_owned(),
            abandon: Some(lost.to_owned()),
        };
        moves.add(state, request, lags);
        let pods_restart = cluster
            .require_controllers(volume)
            .and_then(|()| cluster.require_job_retries(volume));
        if let Err(error) = pods_restart {
            let warning = format!("{error:#}, and create it again");
            moves.plan.warnings.push(warning);
        }
    }

    let is_lost = cluster.is_lost(lost)?;
    if !stranded.is_empty() {
        let flag = if is_lost {
            format!(" --from-node {lost}")
        } else {
            String::new()
        };
        problems.push(format!(
            "no node that is ready has a complete replica of {}; bring back node {lost} and its \
             disk, or use a backup with `orlop backup restore-volumes{flag}`",
            stranded.join(", ")
        ));
    }

    if !problems.is_empty() {
        let problem = problems.join(". ");
        ensure!(!moves.moves.is_empty(), "{problem}");
        moves.plan.warnings.push(problem.clone());
        moves.stranded_error = Some(problem);
    } else if !is_lost && !moves.abandons_a_node() {
        bail!(
            "node {lost} is ready, and has its files; `orlop drain {lost} --ignore-daemonsets` and \
             `orlop volume move` move volumes without losing writes"
        );
    }
    ensure!(
        !moves.moves.is_empty(),
        "node {lost} has no local volumes; see `orlop get nodes`"
    );
    Ok(moves)
}

/// Switches over the volumes of a cordoned node that have a current replica, and waits until its
/// replicas are on other nodes. Warns of each volume that is left with one copy.
///
/// # Errors
/// When a switchover fails, or the copies take longer than `timeout`. Zero is no limit.
pub fn move_replicas_off(
    cluster: &Cluster,
    node: &str,
    timeout: Duration,
    skips_check: bool,
) -> Result<()> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let nodes = cluster.list::<Node>(None)?;
    let mut affected = Replicated::all(&volumes, &nodes);
    affected.retain(|state| {
        state.record.target() == Some(node) || (state.record.source() == node && state.is_current())
    });

    // A cordon alone moves no replica.
    cluster.annotate::<Node>(None, node, LEAVING, Some("true".into()))?;

    let mut moves = ReplicaMoves {
        skips_check,
        ..ReplicaMoves::default()
    };
    for state in affected
        .iter()
        .filter(|state| state.record.source() == node)
    {
        if let Some(to) = state.switchover_target() {
            moves.add(
                state,
                MoveRequest {
                    to: to.to_owned(),
                    abandon: None,
                },
                &Lags::new(),
            );
        }
    }
    moves.execute(cluster)?;

    // With two nodes, the controller has nothing to choose from.
    let started = Instant::now();
    let deadline = if nodes.len() > 2 {
        started + PLACEMENT_TIMEOUT
    } else {
        started
    };
    let copy_deadline = if timeout.is_zero() {
        None
    } else {
        started.checked_add(timeout)
    };

    for state in &affected {
        let claim = state.claim();
        (cluster.report)(&format!(
            "waiting until {claim} has a replica on another node"
        ));
        if !wait_for_replica(cluster, state.volume, node, deadline, copy_deadline)? {
            (cluster.report)(&format!(
                "warning: no other node takes the replica of {claim}, so it has one copy"
            ));
        }
    }
    Ok(())
}

/// Waits until a volume has a current replica on a node other than `leaving`.
///
/// Returns `false` if no node is copying the volume at `deadline`. A copy in progress may take
/// until `copy_deadline`, and is an error after that.
fn wait_for_replica(
    cluster: &Cluster,
    volume: &PersistentVolume,
    leaving: &str,
    mut deadline: Instant,
    copy_deadline: Option<Instant>,
) -> Result<bool> {
    // A volume that was deleted, or is no longer replicated, needs no replica.
    loop {
        let Some(volume) = cluster.get::<PersistentVolume>(None, volume.name())? else {
            return Ok(true);
        };
        let nodes = cluster.list::<Node>(None)?;
        let Some(state) = Replicated::of(&volume, &nodes) else {
            return Ok(true);
        };
        let replica = state.record.target();
        ensure!(
            replica != Some(leaving) || !state.depends_on_replica(),
            "node {leaving} may have the only intact copy of {}; `orlop status` says what to do",
            state.claim()
        );

        let next_replica = state.record.successor.as_deref().or(replica);
        match next_replica.filter(|node| *node != leaving) {
            Some(_) if replica != Some(leaving) && state.is_current() => return Ok(true),
            Some(node) if state.progress(node) == Progress::Copying => {
                ensure!(
                    copy_deadline.is_none_or(|limit| Instant::now() < limit),
                    "the replica of {} on node {node} is not current after --timeout; its copy \
                     goes on, see `orlop status`",
                    state.claim()
                );
                // After the copy, the nodes need time to change their roles.
                deadline = Instant::now() + PLACEMENT_TIMEOUT;
            }
            _ if Instant::now() >= deadline => return Ok(false),
            _ => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a ready node that still has the complete replica which a new replica is replacing.
fn previous_replica<'a>(state: &Replicated, nodes: &'a [Node]) -> Option<&'a str> {
    let name = state.volume.name();
    nodes
        .iter()
        .filter(|node| state.record.former.contains(node.name()))
        .find(|node| {
            Assignment::of(node, name)
                .is_some_and(|assignment| assignment.record.has_usable_replica(node, name))
        })
        .map(|node| node.name())
}

/// Returns the node whose last writes are lost by a move to the node `to`, or `None` if the move
/// loses nothing. Fails if the user has not accepted the loss with `--adopt`.
fn abandoned_node(
    cluster: &Cluster,
    state: &Replicated,
    nodes: &[Node],
    to: &str,
    adopt: bool,
) -> Result<Option<String>> {
    let from = state.record.source();
    ensure!(
        !cluster.has_file(to, state.volume)?,
        "node {to} has another file of it; use or delete that with `orlop volume recover`"
    );

    // While the present node has the file, a switchover transfers all writes, even with `--adopt`.
    // That flag gives up writes only if the replication to the new node is stuck, or the present
    // file may be damaged.
    let replica = state.usable_replica();
    let is_adopted = adopt && replica == Some(to);
    let is_stuck = !state.is_current() && matches!(state.progress(to), Progress::Waiting(_));
    let gives_up_replication = is_adopted && (is_stuck || state.copies().is_primary_suspect());
    if !gives_up_replication && cluster.has_file(from, state.volume)? {
        return Ok(None);
    }

    let previous = previous_replica(state, nodes);
    if is_adopted || (adopt && previous == Some(to)) {
        return Ok(Some(from.to_owned()));
    }

    let advice = match replica.or(previous) {
        Some(node) => {
            format!("its replica with --to-node {node} --adopt, which loses the last writes")
        }
        None => "`orlop backup restore-volumes`".to_owned(),
    };
    bail!("node {from} is lost or does not have its data; use {advice}")
}

/// Returns the events that say why moves of a volume were refused.
fn refusal_events(cluster: &Cluster, volume: &PersistentVolume) -> Result<Vec<Event>> {
    let Some(claim) = storage::claim_key(volume) else {
        return Ok(Vec::new());
    };
    let mut events = cluster.list::<Event>(Some(&claim.namespace))?;
    events.retain(|event| {
        event.reason.as_deref() == Some("MoveFailed")
            && event.involved_object.name.as_deref() == Some(&*claim.name)
    });
    Ok(events)
}

/// Returns why the move request of a volume was removed. This has to wait, because the controller
/// creates its event after it removes the request.
fn wait_for_refusal(
    cluster: &Cluster,
    volume: &PersistentVolume,
    earlier_refusals: &[Event],
) -> Result<String> {
    let deadline = Instant::now() + ANSWER_TIME;
    while Instant::now() < deadline {
        let events = retry(&|| refusal_events(cluster, volume))?;
        if let Some(message) = events
            .into_iter()
            .filter(|event| !earlier_refusals.contains(event))
            .find_map(|event| event.message)
        {
            return Ok(message);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(
        "the move was cancelled or replaced by another; see the events in `orlop describe pvc`"
            .to_owned(),
    )
}

/// Waits until a volume is on the requested node. `earlier_refusals` are the events from before the
/// request.
fn wait_for_move(
    cluster: &Cluster,
    volume: &PersistentVolume,
    request: &MoveRequest,
    skips_check: bool,
    earlier_refusals: &[Event],
) -> Result<()> {
    let claim = claim_name(volume);
    let to = &request.to;
    let mut shown_text = String::new();
    let mut last_progress = Instant::now();
    loop {
        let read = retry(&|| {
            Ok((
                cluster.get::<PersistentVolume>(None, volume.name())?,
                cluster.list::<Node>(None)?,
            ))
        });
        let (volume, nodes) =
            read.context("the move goes on, see `orlop status`; this command cannot follow it")?;
        let volume = volume.context("it was deleted")?;

        // Stop if the request was refused, cancelled or replaced.
        let is_there = node_of(&volume) == Some(to.as_str());
        let requested = MoveRequest::of(&volume).map(|request| request.to);
        if !is_there && requested.as_ref() != Some(to) {
            let reason = match requested {
                Some(node) => format!("another command has requested node {node} for it"),
                None => wait_for_refusal(cluster, &volume, earlier_refusals)?,
            };
            bail!("{reason}");
        }
        let Some(state) = Replicated::of(&volume, &nodes) else {
            ensure!(
                is_there,
                "it is no longer replicated; run the command again"
            );
            break;
        };

        let copies = state.copies();
        let is_checked = request.abandon.is_none()
            && state.record.target() == Some(to.as_str())
            && matches!(copies.hold(), Some(Hold::Checking(_)));
        let (text, time_limit) = match state.progress(to) {
            Progress::Done => break,
            _ if is_checked && !skips_check => {
                (Hold::Checking(copies.check_percent()).to_string(), None)
            }
            Progress::Copying => (
                format!("copying it to node {to}; its pods keep running"),
                None,
            ),
            Progress::TakingOver => (
                format!("node {to} takes over when no pod or backup uses it"),
                Some(STOP_TIMEOUT),
            ),
            Progress::Waiting(reason) => (reason, Some(STALL_TIMEOUT)),
        };

        // Show each new state once. A missing answer is not worth a line at first.
        let is_early = text == NO_ANSWER && last_progress.elapsed() < ANSWER_TIME;
        if text != shown_text && !is_early {
            (cluster.report)(&format!("{claim}: {text}"));
            shown_text = text;
            last_progress = Instant::now();
        } else if time_limit.is_none() {
            // A running copy counts as progress, however long it takes.
            last_progress = Instant::now();
        }
        ensure!(
            time_limit.is_none_or(|limit| last_progress.elapsed() < limit),
            "{shown_text}. The move goes on when it can; `orlop volume move` with --to-node {} \
             cancels it",
            state.record.source()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    (cluster.report)(&format!("{claim} is on node {to}"));
    Ok(())
}

/// Says which writes the last failover of a volume has lost, and where they are.
fn report_failover(cluster: &Cluster, volume: &PersistentVolume) -> Result<()> {
    let current = cluster.get::<PersistentVolume>(None, volume.name())?;
    let failover = current.and_then(|volume| Record::of(&volume)?.last_failover);
    if let Some(failover) = failover
        && let Some(claim) = storage::claim_key(volume)
    {
        let since = match failover.lost_since {
            Some(time) => format!("{time:.0}"),
            None => "its last copy".to_owned(),
        };
        (cluster.report)(&format!(
            "{claim} may lack the writes since {since}; node {} keeps its previous file, which \
             `orlop volume recover {} -n {}` lists when that node is ready",
            failover.from, claim.name, claim.namespace
        ));
    }
    Ok(())
}

// === impl ReplicaMoves ===

impl ReplicaMoves {
    fn abandons_a_node(&self) -> bool {
        self.moves
            .iter()
            .any(|(_, request)| request.abandon.is_some())
    }

    /// Adds a volume if it already failed over from the node `lost`, so that a repeated command
    /// waits for it too.
    fn add_earlier_failover(&mut self, state: &Replicated, lost: &str, lags: &Lags) {
        let record = &state.record;
        if record
            .last_failover
            .as_ref()
            .is_none_or(|failover| failover.from != lost)
        {
            return;
        }
        // A later move must not be cancelled.
        if MoveRequest::of(state.volume).is_some_and(|request| request.to != record.primary) {
            return;
        }

        let request = MoveRequest {
            to: record.primary.clone(),
            abandon: None,
        };
        self.add(state, request, lags);
    }

    /// Adds the move of a volume, and its effects to the plan.
    fn add(&mut self, state: &Replicated, request: MoveRequest, lags: &Lags) {
        let claim = state.claim();
        let is_there = state.record.primary == request.to && state.record.takeover.is_none();
        let start = if is_there { None } else { Some(Start::Copy) };
        move_steps::add_to_plan(&mut self.plan, &claim, &request.to, start);

        if request.to != state.record.source() {
            let copies = state.copies();
            if (state.record.is_tied || state.record.target() == Some(request.to.as_str()))
                && let Some(why) = copies.failover_warning()
            {
                self.plan
                    .warnings
                    .push(format!("{claim} is not protected: {why}"));
            }
            if let Some(warning) = copies.earlier_state_warning() {
                self.plan.warnings.push(format!("{claim}: {warning}"));
            }
        }

        if request.abandon.is_some() {
            let writes = match lags.get(&claim) {
                Some(seconds) => format!("at most the writes of the last {seconds} seconds"),
                None => "the writes of an unknown time".to_owned(),
            };
            let reason = format!(
                "it gets the replica on node {}; {writes} are lost",
                request.to
            );
            let object = Object::with_key(PersistentVolumeClaim::KIND, &claim);
            self.plan.data_loss.push(Impact::new(&object, &reason));
        }
        self.moves.push((state.volume.clone(), request));
    }

    /// Writes the requests. A request for the present primary cancels an earlier request, by
    /// replacing it.
    fn write_requests(&self, cluster: &Cluster) -> Result<()> {
        let nodes = cluster.list::<Node>(None)?;
        for (volume, request) in &self.moves {
            let mut annotations = json!({MOVE_REQUEST: encode(request), SKIP_CHECK: null});
            if self.skips_check {
                annotations[SKIP_CHECK] = json!("true");
            } else if let Some(state) = Replicated::of(volume, &nodes)
                && state.record.verification == Some(Verification::Ended)
            {
                // That result is as old as the cordon of the primary.
                let number = state.copies().next_check(Timestamp::now());
                annotations[CHECK_REQUEST] = json!(number.to_string());
            }

            let body = json!({"metadata": {"annotations": annotations}});
            cluster.patch::<PersistentVolume>(None, volume.name(), body)?;
        }
        Ok(())
    }

    /// Requests the moves, and waits until the volumes have moved and their pods are ready.
    ///
    /// # Errors
    /// When a move does not finish, pods do not become ready, or volumes were left out. The command
    /// can be repeated.
    pub fn execute(&self, cluster: &Cluster) -> Result<()> {
        for loss in &self.plan.data_loss {
            (cluster.report)(&loss.line("data loss"));
        }
        for warning in &self.plan.warnings {
            (cluster.report)(&format!("warning: {warning}"));
        }

        // Record the running Jobs and the existing events before the requests change them.
        let mut jobs = Vec::new();
        let mut earlier_refusals = Vec::new();
        for (volume, _) in &self.moves {
            jobs.extend(cluster.jobs_using(volume)?);
            earlier_refusals.extend(refusal_events(cluster, volume)?);
        }

        self.write_requests(cluster)?;

        let mut claims = BTreeMap::<String, Vec<String>>::new();
        for (volume, request) in &self.moves {
            wait_for_move(
                cluster,
                volume,
                request,
                self.skips_check,
                &earlier_refusals,
            )
            .with_context(|| format!("cannot move {}", claim_name(volume)))?;
            if request.abandon.is_some() || self.is_failover {
                retry(&|| report_failover(cluster, volume))?;
            }
            if let Some(key) = storage::claim_key(volume) {
                claims
                    .entry(key.namespace.to_string())
                    .or_default()
                    .push(key.name.to_string());
            }
        }
        if let Some(problem) = &self.stranded_error {
            bail!("the other volumes have moved, but {problem}");
        }

        for (namespace, names) in &claims {
            let names: Vec<_> = names.iter().map(String::as_str).collect();
            switch::wait_until_ready(cluster, namespace, &names, None)?;
        }
        for job in &jobs {
            switch::wait_for_job(cluster, job)?;
        }
        Ok(())
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns whether a node is ready, and has a file of a volume that pods can mount.
    fn has_file(&self, node: &str, volume: &PersistentVolume) -> Result<bool> {
        Ok(!self.is_lost(node)? && self.connect(node)?.exists(&volume_id(volume))?)
    }
}
