//! Moves replicated volumes. These commands only make the checks, write [`MoveRequest`]s and wait. The controller does
//! the work, so a move goes on when its command is interrupted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::local_volume::{encode, node_of};
use api_typed::object::Object as _;
use api_typed::replicated_volume::{NO_ANSWER, Progress, Replicated};
use api_typed::replication::{Assignment, MOVE_REQUEST, MoveRequest, Obstacle, REPLICATE, Record};
use api_typed::storage;
use backup_core::move_steps::{self, Start};
use command_plan::{Impact, Object, Plan};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim};

use crate::cluster::{Cluster, STOP_TIMEOUT, claim_of, id_of, retry};
use crate::switch;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which the controller and the nodes normally answer.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Time limit for a move in which nothing goes on. The controller refuses most of these earlier.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// Time that the controller has to choose another node for a replica.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Seconds of writes that the replicas lack, by `NAMESPACE/NAME` of their claims, as far as that is known.
pub type Lags = BTreeMap<String, u64>;

/// Moves of replicated volumes that have passed their checks, and have changed nothing yet.
#[derive(Default)]
pub struct ReplicaMoves {
    /// What they do.
    pub plan: Plan,
    moves: Vec<(PersistentVolume, MoveRequest)>,
    /// Why the pods of a lost node will not all run afterwards.
    left_out: Option<String>,
    /// Whether all volumes come from a lost node, also those that have moved before.
    is_failover: bool,
}

/// Checks the move of claims to the node `to`. Returns `None` if none is replicated, or a file of that node is adopted.
///
/// # Errors
/// When only some are replicated, or one cannot be moved.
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
    let keys = Vec::from_iter(claims.iter().map(|name| format!("{namespace}/{name}")));
    let mut named = Replicated::all(&volumes, &nodes);
    named.retain(|it| keys.contains(&it.claim()));
    let Some(first) = named.first() else {
        return Ok(None);
    };

    // The controller knows only the files of the nodes in the record, and follows a volume that is assigned to another.
    let is_outside =
        |it: &Replicated| it.record.takeover.is_none() && it.record.nodes().all(|node| node != to);
    if adopt && named.iter().all(is_outside) && cluster.has_file(to, first.volume)? {
        return Ok(None);
    }

    if let Some(other) = keys
        .iter()
        .find(|key| named.iter().all(|it| it.claim() != **key))
    {
        bail!(
            "{} is replicated, but {other} is not, or is not bound to a local volume; move them with two commands, or \
             give both the same annotation {REPLICATE} if a pod uses both",
            first.claim()
        );
    }

    let node = cluster.node(to)?;
    let mut others = volumes.clone();
    others.retain(|it| node_of(it).is_some() && !keys.contains(&claim_of(it)));
    let mut moves = ReplicaMoves::default();
    for state in &named {
        let mut abandon = None;
        if state.record.source() != to {
            let checked = cluster.require_movable(state.volume, &node, &others);
            let checked = checked.and_then(|()| abandoned_node(cluster, state, &nodes, to, adopt));
            abandon = checked.with_context(|| format!("cannot move {}", state.claim()))?;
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

/// Checks that the volumes of the node `lost` can use their replicas. Those of an earlier failover are included.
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
    for volume in volumes
        .iter()
        .filter(|it| storage::volume_phase(it) == "Bound")
    {
        let state = Replicated::of(volume, &nodes);
        if state
            .as_ref()
            .map_or(node_of(volume), |it| Some(it.record.source()))
            != Some(lost)
        {
            let has_left = |it: &Replicated| {
                it.record
                    .last_failover
                    .as_ref()
                    .is_some_and(|it| it.from == lost)
            };
            // A later move must not be cancelled.
            if let Some(state) = state.filter(has_left)
                && MoveRequest::of(volume).is_none_or(|request| request.to == state.record.primary)
            {
                moves.add(
                    &state,
                    MoveRequest {
                        to: state.record.primary.clone(),
                        abandon: None,
                    },
                    lags,
                );
            }
        } else if !cluster.has_file(lost, volume)? {
            let found = state.as_ref().and_then(|it| {
                Some((
                    it,
                    it.usable_replica()
                        .or_else(|| previous_replica(it, &nodes))?,
                ))
            });
            let Some((state, to)) = found else {
                stranded.push(claim_of(volume));
                continue;
            };
            if let Some((other, claim)) = state
                .record
                .unreplicated_claim
                .as_ref()
                .zip(storage::claim_key(volume))
            {
                problems.push(format!(
                    "{claim} stays, because its pod also needs the claim {other}, which has no replica; bring back node \
                     {lost}, or run `orlop backup restore-volumes --from-node {lost} --to-node {to} --skip-data {claim}` and \
                     then `orlop volume move {} -n {} --to-node {to} --adopt`",
                    claim.name, claim.namespace
                ));
                continue;
            }
            moves.add(
                state,
                MoveRequest {
                    to: to.to_owned(),
                    abandon: Some(lost.to_owned()),
                },
                lags,
            );
            if let Err(error) = cluster
                .require_controllers(volume)
                .and_then(|()| cluster.require_job_retries(volume))
            {
                moves
                    .plan
                    .warnings
                    .push(format!("{error:#}, and create it again"));
            }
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
            "no node that is ready has a complete replica of {}; bring back node {lost} and its disk, or use a backup \
             with `orlop backup restore-volumes{flag}`",
            stranded.join(", ")
        ));
    }
    if !problems.is_empty() {
        let problem = problems.join(". ");
        ensure!(!moves.moves.is_empty(), "{problem}");
        moves.plan.warnings.push(problem.clone());
        moves.left_out = Some(problem);
    } else if !is_lost
        && moves
            .moves
            .iter()
            .all(|(_, request)| request.abandon.is_none())
    {
        bail!(
            "node {lost} is ready, and has its files; `orlop drain {lost} --ignore-daemonsets` and `orlop volume move` \
             move volumes without losing writes"
        );
    }
    ensure!(
        !moves.moves.is_empty(),
        "node {lost} has no local volumes; see `orlop get nodes`"
    );
    Ok(moves)
}

/// Switches over the volumes of a cordoned node that have a current replica, and waits until its replicas are on other
/// nodes. Warns of each volume that is left with one copy.
///
/// # Errors
/// When a switchover fails, or the copies take longer than `timeout`. Zero is no limit.
pub fn move_replicas_off(cluster: &Cluster, node: &str, timeout: Duration) -> Result<()> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let nodes = cluster.list::<Node>(None)?;
    let mut own = Replicated::all(&volumes, &nodes);
    own.retain(|it| {
        it.record.target() == Some(node) || (it.record.source() == node && it.is_current())
    });

    let mut moves = ReplicaMoves::default();
    for state in own.iter().filter(|it| it.record.source() == node) {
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
    let deadline = started
        + if nodes.len() > 2 {
            PLACEMENT_TIMEOUT
        } else {
            Duration::ZERO
        };
    let copy_deadline = started.checked_add(timeout).filter(|_| !timeout.is_zero());
    for state in &own {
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

/// Returns whether a volume has got a current replica on another node than `leaving`. A copy has `copy_deadline` instead of
/// `deadline`, and is an error after that.
fn wait_for_replica(
    cluster: &Cluster,
    volume: &PersistentVolume,
    leaving: &str,
    deadline: Instant,
    copy_deadline: Option<Instant>,
) -> Result<bool> {
    loop {
        let Some(volume) = cluster.get::<PersistentVolume>(None, volume.name())? else {
            return Ok(true);
        };
        let nodes = cluster.list::<Node>(None)?;
        let Some(state) = Replicated::of(&volume, &nodes) else {
            return Ok(true);
        };
        match state.record.target().filter(|node| *node != leaving) {
            Some(_) if state.is_current() => return Ok(true),
            Some(node) if state.progress(node) == Progress::Copying => ensure!(
                copy_deadline.is_none_or(|it| Instant::now() < it),
                "the replica of {} on node {node} is not current after --timeout; its copy goes on, see `orlop status`",
                state.claim()
            ),
            _ if Instant::now() >= deadline => return Ok(false),
            _ => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the one of these nodes that is ready, and still has the complete replica that another one is replacing.
fn previous_replica<'a>(state: &Replicated, nodes: &'a [Node]) -> Option<&'a str> {
    let name = state.volume.name();
    let mut former = nodes
        .iter()
        .filter(|node| state.record.former.contains(node.name()));
    let found = former.find(|node| {
        Assignment::of(node, name).is_some_and(|it| it.record.has_usable_replica(node, name))
    });
    found.map(|node| node.name())
}

/// Returns the node whose last writes a move to the node `to` loses.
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

    // A switchover gives the node all writes, so `--adopt` has nothing to give up, unless the copy fails.
    let replica = state.usable_replica();
    let is_adopted = adopt && replica == Some(to);
    let is_failing = !state.is_current() && matches!(state.progress(to), Progress::Waiting(_));
    if !(is_adopted && is_failing) && cluster.has_file(from, state.volume)? {
        return Ok(None);
    }

    let previous = previous_replica(state, nodes);
    if is_adopted || adopt && previous == Some(to) {
        return Ok(Some(from.to_owned()));
    }
    let advice = replica
        .or(previous)
        .map_or("`orlop backup restore-volumes`".to_owned(), |node| {
            format!("its replica with --to-node {node} --adopt, which loses the last writes")
        });
    bail!("node {from} is lost or does not have its data; use {advice}")
}

/// Returns the events that say why moves of a volume were refused.
fn refusals(cluster: &Cluster, volume: &PersistentVolume) -> Result<Vec<Event>> {
    let Some(claim) = storage::claim_key(volume) else {
        return Ok(Vec::new());
    };
    let mut events = cluster.list::<Event>(Some(&claim.namespace))?;
    events.retain(|it| {
        it.reason.as_deref() == Some("MoveFailed")
            && it.involved_object.name.as_deref() == Some(&*claim.name)
    });
    Ok(events)
}

/// Returns why the request for a volume is gone. The event of the controller follows its write.
fn refusal(cluster: &Cluster, volume: &PersistentVolume, earlier: &[Event]) -> Result<String> {
    let deadline = Instant::now() + ANSWER_TIME;
    while Instant::now() < deadline {
        let events = retry(&|| refusals(cluster, volume))?;
        if let Some(message) = events
            .into_iter()
            .filter(|it| !earlier.contains(it))
            .find_map(|it| it.message)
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

/// Waits until a volume is on the requested node. `earlier` has the refusals from before the request.
fn wait_for_move(
    cluster: &Cluster,
    volume: &PersistentVolume,
    request: &MoveRequest,
    earlier: &[Event],
) -> Result<()> {
    let claim = claim_of(volume);
    let to = &request.to;
    let mut shown = String::new();
    let mut since = Instant::now();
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
        let is_there = node_of(&volume) == Some(to.as_str());
        let requested = MoveRequest::of(&volume).map(|it| it.to);
        if !is_there && requested.as_ref() != Some(to) {
            let competing =
                requested.map(|other| format!("another command has requested node {other} for it"));
            bail!(
                "{}",
                competing.map_or_else(|| refusal(cluster, &volume, earlier), Ok)?
            );
        }
        let Some(state) = Replicated::of(&volume, &nodes) else {
            ensure!(
                is_there,
                "it is no longer replicated; run the command again"
            );
            break;
        };

        let (text, limit) = match state.progress(to) {
            Progress::Done => break,
            Progress::Copying => (
                format!("copying it to node {to}; its pods keep running"),
                Duration::MAX,
            ),
            Progress::TakingOver => (
                format!("node {to} takes over when no pod or backup uses it"),
                STOP_TIMEOUT,
            ),
            Progress::Waiting(reason) => (reason, STALL_TIMEOUT),
        };
        let is_early = text == NO_ANSWER && since.elapsed() < ANSWER_TIME;
        if text != shown && !is_early {
            (cluster.report)(&format!("{claim}: {text}"));
            shown = text;
            since = Instant::now();
        } else if limit == Duration::MAX {
            since = Instant::now();
        }
        ensure!(
            since.elapsed() < limit,
            "{shown}. The move goes on when it can; `orlop volume move` with --to-node {} cancels it",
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
    let failover = current.and_then(|it| Record::of(&it)?.last_failover);
    if let Some((failover, claim)) = failover.zip(storage::claim_key(volume)) {
        let since = failover
            .lost_since
            .map_or("its last copy".to_owned(), |time| format!("{time:.0}"));
        (cluster.report)(&format!(
            "{claim} may lack the writes since {since}; node {} keeps its previous file, which `orlop volume recover {} \
             -n {}` lists when that node is ready",
            failover.from, claim.name, claim.namespace
        ));
    }
    Ok(())
}

// === impl ReplicaMoves ===

impl ReplicaMoves {
    fn add(&mut self, state: &Replicated, request: MoveRequest, lags: &Lags) {
        let claim = state.claim();
        let is_there = state.record.primary == request.to && state.record.takeover.is_none();
        move_steps::add_to_plan(
            &mut self.plan,
            &claim,
            &request.to,
            (!is_there).then_some(Start::Copy),
        );

        if let Some(Obstacle::Immovable(why)) = &state.record.obstacle
            && request.to != state.record.source()
        {
            self.plan
                .warnings
                .push(format!("{claim} moves although {why}"));
        }
        if request.abandon.is_some() {
            let writes = lags
                .get(&claim)
                .map_or("the writes of an unknown time".to_owned(), |it| {
                    format!("at most the writes of the last {it} seconds")
                });
            let reason = format!(
                "it gets the replica on node {}; {writes} are lost",
                request.to
            );
            let object = Object::with_key(PersistentVolumeClaim::KIND, &claim);
            self.plan.data_loss.push(Impact::new(&object, &reason));
        }
        self.moves.push((state.volume.clone(), request));
    }

    /// Requests the moves, and waits until the volumes have moved and their pods are ready.
    ///
    /// # Errors
    /// When a move does not finish, pods do not become ready, or volumes were left out. The command can be repeated.
    pub fn execute(&self, cluster: &Cluster) -> Result<()> {
        self.plan
            .data_loss
            .iter()
            .for_each(|loss| (cluster.report)(&loss.line("data loss")));
        self.plan
            .warnings
            .iter()
            .for_each(|warning| (cluster.report)(&format!("warning: {warning}")));

        let mut jobs = Vec::new();
        let mut earlier = Vec::new();
        for (volume, _) in &self.moves {
            jobs.extend(cluster.jobs_using(volume)?);
            earlier.extend(refusals(cluster, volume)?);
        }

        // A request for the present primary replaces an earlier one, and so cancels that.
        for (volume, request) in &self.moves {
            cluster.annotate::<PersistentVolume>(
                None,
                volume.name(),
                MOVE_REQUEST,
                Some(encode(request)),
            )?;
        }

        let mut claims = BTreeMap::<String, Vec<String>>::new();
        for (volume, request) in &self.moves {
            wait_for_move(cluster, volume, request, &earlier)
                .with_context(|| format!("cannot move {}", claim_of(volume)))?;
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
        if let Some(problem) = &self.left_out {
            bail!("the other volumes have moved, but {problem}");
        }

        for (namespace, names) in &claims {
            let names = Vec::from_iter(names.iter().map(String::as_str));
            switch::wait_until_ready(cluster, namespace, &names, None)?;
        }
        jobs.iter()
            .try_for_each(|job| switch::wait_for_job(cluster, job))
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns whether a node is ready, and has a file of a volume that pods can mount.
    fn has_file(&self, node: &str, volume: &PersistentVolume) -> Result<bool> {
        Ok(!self.is_lost(node)? && self.connect(node)?.exists(&id_of(volume))?)
    }
}
