//! Replicas of local volumes: how far they are behind, what keeps them from protecting their claims, and failovers.
//!
//! What a node cannot do affects all its volumes, so that root cause is about the node, and sends one alert.

use std::sync::Arc;

use api_typed::local_volume::RESTORED_FROM;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::observation::ReplicaProgress;
use api_typed::protection::{Copies, Exposure, claim_arguments};
use api_typed::reboot::is_cordoned;
use api_typed::replication::{
    Fence, File, LEASE, MAX_LAG, MOVE_REQUEST, MoveRequest, Obstacle, Problem, Reason, Record,
    Replicate, Report, Settings,
};
use api_typed::storage::{claim_class, claim_key, find_class, volume_phase};
use explain_types::fix::{Fix, Risk, Write};
use explain_types::render::printable;
use explain_types::replica::{
    BEHIND, BLOCKED, Replica, State, UNPLACED, UNPROTECTED, UNSUPPORTED, VOLUME_UNUSABLE,
};
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use super::damage::Diagnosis;
use super::{files, local_volume, shortage};
use crate::context::Context;
use crate::kinds::node::silence;
use crate::kinds::reboot::is_planned;
use crate::kinds::workload::counted;

/// Reasons of the findings that keep pods from using a replicated volume.
pub const UNUSABLE: [&str; 4] = [TAKING_OVER, TAKEOVER_STUCK, ISOLATED, VOLUME_UNUSABLE];
const TAKING_OVER: &str = "VolumeTakeover";
const TAKEOVER_STUCK: &str = "TakeoverStuck";
const ISOLATED: &str = "VolumeLeaseMissing";
/// Time for which a claim may be unprotected before that is a problem.
const UNPROTECTED_SECONDS: u64 = 300;
/// Maximum length of a node's message in the state of a replica.
const MAX_EXPOSURE_CHARS: usize = 300;
/// Time for which a restart or a change of roles may interrupt the copy.
const GRACE_SECONDS: u64 = 60;
/// Lag at which a replica that makes progress is not expected to catch up.
const MAX_LAG_SECONDS: u64 = 300;
/// Time in which a takeover is expected to end. It waits for pods to stop, or for a lease.
const TAKEOVER_SECONDS: u64 = 180;

/// Volume with its record.
pub struct Replicated {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) record: Record,
    /// Nodes of the primary and the replica. `None` if the caller may not read them.
    holders: Option<Vec<Arc<Node>>>,
}

/// Returns the state of the replica of a claim, if it has one or lacks one.
pub fn state(cx: &Context<'_>, id: &ObjectId) -> Option<Replica> {
    // The answer names a permission that is missing.
    let Ok(Some(claim)) = cx.get::<PersistentVolumeClaim>(&id.namespace, &id.name) else {
        return None;
    };
    let replicated = Replicated::of(cx, &claim)?;
    let state = replicated.state(cx)?;
    if replicated.record.obstacle == Some(Obstacle::SingleNode) {
        return None;
    }
    Some(state)
}

/// Adds to the finding about a lost node which volumes have failed over, and how the others do.
pub fn with_failover(cx: &Context<'_>, mut finding: Finding) -> Finding {
    let lost = finding.object.name.clone();
    let mut fix = Fix::guess("if the host is lost, move its volumes to their replicas")
        .command(format!("orlop volume failover {}", quote(&lost)));
    let mut automatic = 0;
    let mut lost_since = Vec::new();

    for volume in cx.list_visible::<PersistentVolume>().items {
        if volume_phase(&volume) != "Bound" {
            continue;
        }
        let Some(record) = Record::of(&volume) else {
            continue;
        };
        let replicated = Replicated::new(cx, volume, record);
        lost_since.extend(replicated.unnoticed_failover(cx, &lost));
        if let Some(Obstacle::Immovable(why)) = &replicated.record.obstacle {
            let stays = replicated
                .state(cx)
                .filter(|replica| replica.primary == lost);
            finding.evidence.extend(stays.map(|replica| {
                format!(
                    "{}/{} cannot fail over: {why}",
                    replica.namespace, replica.name
                )
            }));
            continue;
        }
        let Some(request) = failover(cx, &replicated.volume, &lost) else {
            continue;
        };

        let field = format!("metadata.annotations[{MOVE_REQUEST}]");
        let id = ObjectId::of::<PersistentVolume>(&replicated.volume);
        fix.writes.push(Write::set(
            id,
            field,
            api_typed::local_volume::encode(&request),
        ));
        // The page identifies a fix by its summary, which therefore has no time.
        fix.changes
            .extend(replicated.state(cx).map(|replica| loss(cx, &replica)));

        let copies = replicated.copies();
        if let Some(why) = copies.failover_warning() {
            let claim = claim_key(&replicated.volume);
            fix.changes
                .extend(claim.map(|claim| format!("{claim} is not protected: {why}")));
        }
        automatic += usize::from(replicated.record.is_standby && !copies.is_replica_suspect());
    }

    // Alerts have the message, but not always the evidence.
    if let Some(time) = lost_since.into_iter().min() {
        finding.message +=
            &format!("; volumes have failed over, and writes since {time:.0} may be missing");
    }
    if automatic > 0 {
        finding.message += &format!(
            "; the failover of {} is automatic, and due",
            counted(automatic, "volume")
        );
    }
    if fix.writes.is_empty() {
        finding
    } else {
        finding.fix(fix.risk(Risk::DeletesData))
    }
}

/// Returns the request that moves a volume from a node to its replica, if the replica's node can take it now.
pub fn failover(cx: &Context<'_>, volume: &PersistentVolume, from: &str) -> Option<MoveRequest> {
    let record = Record::of(volume).filter(|record| record.source() == from)?;
    let replica = running(cx, record.target()?)?;
    MoveRequest::failover(volume, from, &replica)
}

/// Returns what a failover from a lost node does. The lag grows with the outage, so it also says from when writes are lost.
fn loss(cx: &Context<'_>, replica: &Replica) -> String {
    // The lag is rounded down.
    let since = replica.lag_seconds.and_then(|lag| {
        cx.now()
            .as_second()
            .checked_sub_unsigned(lag.saturating_add(1))
    });
    match since.map(Timestamp::from_second) {
        Some(Ok(time)) => format!("{}: those since {time}", replica.failover_line()),
        _ => replica.failover_line(),
    }
}

/// Returns a node that is ready and sends heartbeats. The answer names a permission that is missing.
pub(super) fn running(cx: &Context<'_>, name: &str) -> Option<Arc<Node>> {
    let Ok(node) = cx.get::<Node>("", name) else {
        return None;
    };
    node.filter(|node| is_node_ready(node) && silence(cx, name).is_none())
}

/// Returns the findings that a node is down.
pub fn outage(cx: &Context<'_>, node: &str) -> Vec<Finding> {
    cx.node_problems(node, &["Unreachable", "NotReady"])
}

/// Returns the root cause for the problem that a node reports.
fn cause(cx: &Context<'_>, node: &str, problem: &Problem) -> Finding {
    let id = ObjectId::named::<Node>("", node);
    let (reason, advice) = match problem.reason {
        Reason::Unsupported => (
            UNSUPPORTED,
            "use a kernel that has this, or turn the replicas off",
        ),
        Reason::Unfenced => (BLOCKED, "remove that cause, or choose the manual failover"),
        Reason::NoSpace => (
            BEHIND,
            "free space on the disk of the replica, or enlarge it",
        ),
        Reason::Unreachable => (
            BEHIND,
            "let the firewalls of both nodes pass TCP port 10251",
        ),
        Reason::Failed => (BEHIND, "read the logs of the agents of both nodes"),
    };

    let full_disk = cx
        .node_problems(node, &["DiskPressure"])
        .pop()
        .or_else(|| shortage::of_disk(cx, node));
    if problem.reason == Reason::NoSpace
        && let Some(finding) = full_disk
    {
        return finding;
    }

    let message = format!("cannot protect its volumes: {}", problem.message);
    Finding::broken(reason, id, message).fix(Fix::guess(advice))
}

fn broken_if(needs_person: bool) -> Verdict {
    if needs_person {
        Verdict::Broken
    } else {
        Verdict::Notice
    }
}

// === impl Replicated ===

impl Replicated {
    /// Returns the volume of a claim, if it is replicated.
    pub fn of(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Option<Self> {
        let volume = local_volume(cx, claim)?;
        let record = Record::of(&volume)?;
        Some(Self::new(cx, volume, record))
    }

    fn new(cx: &Context<'_>, volume: Arc<PersistentVolume>, record: Record) -> Self {
        let names = std::iter::once(record.source()).chain(record.target());
        let holders: Result<Vec<_>, _> = names
            .filter_map(|name| cx.get::<Node>("", name).transpose())
            .collect();
        Self {
            volume,
            record,
            // Error ignored: the answer names the missing permission.
            holders: holders.ok(),
        }
    }

    /// Returns what the nodes report about the two copies.
    pub(super) fn copies(&self) -> Copies<'_> {
        Copies::new(&self.volume, &self.record, |name| {
            let mut holders = self.holders.iter().flatten();
            holders.find(|node| node.name() == name).map(Arc::as_ref)
        })
    }

    /// Returns why the volume is not protected, if that is known.
    fn exposure(&self) -> Option<Exposure> {
        self.holders.as_ref()?;
        self.copies().exposure()
    }

    /// Returns the finding that pods cannot use the volume now.
    pub fn unusable(&self, cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Option<Finding> {
        let id = ObjectId::of(claim);
        let primary = &self.record.primary;
        let diagnosis = Diagnosis::new(cx, claim, self);
        if self.record.takeover.is_none() {
            if let Some(finding) = diagnosis.unusable() {
                return Some(finding);
            }

            self.report(cx, primary)
                .filter(|report| report.fence != Fence::Off)?;
            let lag = cx
                .storage(primary)?
                .replicas
                .get(self.volume.name())?
                .lag_seconds;
            let verdict = if lag.is_some() {
                Verdict::Broken
            } else {
                Verdict::Starting
            };
            let message = format!("has no lease from its replica, so {primary} isolates its pods");
            let fix =
                Fix::guess("check that the controllers run; they end the wait for a lost replica");
            let finding =
                Finding::new(verdict, ISOLATED, id, message).fix(fix.command("orlop status"));
            return lag
                .is_none_or(|lag| lag >= LEASE.as_secs())
                .then_some(finding);
        }

        if let Some(finding) = diagnosis.failed_promotion() {
            return Some(finding);
        }
        let causes = outage(cx, self.record.source());
        if causes.is_empty() && !self.is_unchanged_for(cx, TAKEOVER_SECONDS) {
            return Some(Finding::starting(
                TAKING_OVER,
                id,
                format!("is being taken over by {primary}"),
            ));
        }

        // No standby exists during a takeover, so only a user can end one whose source is lost.
        let source = self.record.source();
        let mut message = format!("is stuck in its move to {primary}");
        let fix = if causes.is_empty() {
            Fix::guess("stop the pods that still use it, and read the logs of both agents")
        } else if let Some(request) = failover(cx, &self.volume, source) {
            let command = format!("orlop volume failover {}", quote(source));
            message += &format!(
                "; if {source} is lost, `{command}` uses the replica on {}",
                request.to
            );
            Fix::guess("if the host is lost, use the replica")
                .command(command)
                .risk(Risk::DeletesData)
        } else {
            Fix::guess(format!("bring back {source}; no ready node has a replica"))
        };

        let finding =
            Finding::broken(TAKEOVER_STUCK, id, message).with_evidence(self.problem_lines(cx));
        Some(finding.because(causes).fix(fix))
    }

    /// Returns the finding that the replica does not protect the claim as it was asked to.
    pub fn unprotected(&self, cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Option<Finding> {
        // Error ignored: the answer names the missing permission, and the annotations of the claim still count.
        let classes = cx.list::<StorageClass>("").unwrap_or_default();
        let class =
            claim_class(claim).and_then(|name| find_class(name, classes.iter().map(AsRef::as_ref)));
        let id = ObjectId::of(claim);
        // Error ignored: the controller keeps the previous settings, and the record has that obstacle.
        let previous = Settings {
            replicate: Replicate::IfPossible,
            is_automatic: self.record.is_automatic,
        };
        let settings = Settings::of(claim, class).unwrap_or(previous);
        if settings.replicate == Replicate::No {
            return None;
        }

        // A specific problem is the only alert. An optional replica stays a warning if the kernel or
        // the definition of a pod rules a failover out.
        let specific = self.specific_finding(cx, id.clone(), settings);
        let is_final =
            |finding: &Finding| finding.verdict == Verdict::Broken || finding.reason == UNSUPPORTED;
        let is_ruled_out = self.record.is_tied && settings.replicate == Replicate::IfPossible;
        if is_ruled_out || specific.as_ref().is_some_and(is_final) {
            return specific;
        }
        self.long_exposure(cx, id).or(specific)
    }

    /// Returns the problem that the claim has not been protected for some minutes.
    fn long_exposure(&self, cx: &Context<'_>, id: ObjectId) -> Option<Finding> {
        let seconds = cx
            .age(self.record.unprotected_since?)
            .as_secs()
            .unsigned_abs();
        if seconds < UNPROTECTED_SECONDS {
            return None;
        }
        let exposure = self.exposure()?;
        let target = self.record.target()?;
        running(cx, self.record.source())?;

        let is_target_cordoned = running(cx, target).is_some_and(|node| is_cordoned(&node));
        let fix = match &exposure {
            Exposure::PodsCannotFollow(_) if is_target_cordoned => {
                Fix::guess("when its maintenance has ended, let the replica's node take pods again")
                    .command(format!("orlop uncordon {}", quote(target)))
            }
            Exposure::PodsCannotFollow(_) => Fix::guess(
                "remove what keeps its pods from running on a second node, or turn the replica off",
            ),
            Exposure::Incomplete | Exposure::Behind => Fix::guess(
                "wait if `orlop status` shows that the copy catches up; otherwise write less to the \
                 volume, or give its nodes a faster network",
            ),
            _ => Fix::guess("read the logs of the agents of both nodes"),
        };

        // An automatic reboot has its own time limit, and a failing node has its own alert.
        let is_rebooting = is_planned(cx, &ObjectId::named::<Node>("", target));
        let causes = cx.node_problems(target, &["Unreachable", "NotReady", "DiskPressure"]);
        let message = format!(
            "has not been protected for {} minutes: {exposure}",
            seconds / 60
        );
        let finding = Finding::new(broken_if(!is_rebooting), UNPROTECTED, id, message);
        Some(finding.because(causes).fix(fix))
    }

    /// Returns the finding about a lack of protection whose cause needs no time to show.
    fn specific_finding(
        &self,
        cx: &Context<'_>,
        id: ObjectId,
        settings: Settings,
    ) -> Option<Finding> {
        let is_required = settings.replicate == Replicate::Yes || settings.is_automatic;
        if let Some(finding) = self.failing_copy(cx, &id, broken_if(is_required)) {
            return Some(finding);
        }

        let why = match self.record.obstacle.as_ref()? {
            Obstacle::SingleNode if is_required => "the cluster has no other node",
            Obstacle::Unplaced(why) if self.record.replica.is_none() => why.as_str(),
            Obstacle::Immovable(why) | Obstacle::NotAutomatic(why) => {
                let how = if settings.is_automatic {
                    " automatically"
                } else {
                    ""
                };
                let message = format!("cannot fail over{how}: {why}");
                let finding = Finding::new(broken_if(settings.is_automatic), BLOCKED, id, message);
                return Some(finding.fix(Fix::guess(
                    "remove that cause, or change the claim's annotations",
                )));
            }
            Obstacle::InvalidSetting(why) => {
                let message = format!("keeps its previous settings, because {why}");
                return Some(Finding::notice("ReplicaSettingInvalid", id, message));
            }
            _ => return None,
        };
        let message = format!("has no replica: {why}");
        let finding = Finding::new(broken_if(is_required), UNPLACED, id, message);
        let fix = Fix::guess("add a node that has room for it, or turn the replica off");
        Some(
            finding
                .because(self.record.former.iter().flat_map(|node| outage(cx, node)))
                .fix(fix),
        )
    }

    /// Returns the finding about the file with a `number` that a node has kept, unless a restore has left it.
    pub fn diverged(
        &self,
        cx: &Context<'_>,
        id: ObjectId,
        node: &str,
        number: u64,
    ) -> Option<Finding> {
        let failover = self
            .record
            .last_failover
            .as_ref()
            .filter(|failover| failover.from == node);
        let since = failover
            .and_then(|failover| failover.lost_since)
            .filter(|time| time.as_second().unsigned_abs() <= number);
        // A node keeps its replica when a restore makes it the primary. Only a later write of the record changes that role.
        let age = cx.now().as_second().unsigned_abs().saturating_sub(number);
        let may_be_restore =
            self.volume.annotation(RESTORED_FROM).is_some() && !self.is_unchanged_for(cx, age);

        let message = if let Some(since) = since {
            format!("has failed over, and writes since {since:.0} may be only in a file on {node}")
        } else if self.record.target() == Some(node) && !may_be_restore {
            format!("may lack writes that are only in a file on {node}, the node of its replica")
        } else if self.record.last_failover.is_some() && !may_be_restore {
            format!(
                "may lack writes that are only in a file on {node}, from before an earlier failover"
            )
        } else {
            return None;
        };
        let fix = Fix::guess(
            "check whether the application misses these writes, and whether the present data is \
             damaged; if not, delete the file",
        )
        .command(format!(
            "orlop volume check {}",
            claim_arguments(&self.volume)
        ));
        Some(Finding::broken("ReplicaDiverged", id, message).fix(fix))
    }

    /// Returns the nodes, and how far the replica is behind.
    pub fn state(&self, cx: &Context<'_>) -> Option<Replica> {
        let progress = self.progress(cx);
        let lag_seconds = progress.iter().find_map(|progress| progress.lag_seconds);
        let file = self
            .record
            .target()
            .and_then(|node| self.report(cx, node))
            .map(|report| report.file);
        let copies = self.copies();
        let state = match lag_seconds {
            _ if self.record.takeover.is_some() => State::TakingOver,
            _ if self.record.replica.is_none() => State::Unplaced,
            _ if matches!(file, Some(File::Missing | File::Partial)) => State::Copying,
            _ if copies.is_replica_suspect() => State::Unknown,
            Some(lag) if lag < MAX_LAG.as_secs() => State::Current,
            Some(_) => State::Behind,
            None => State::Unknown,
        };

        let remaining_bytes = progress
            .first()
            .map_or(0, |progress| progress.remaining_bytes);
        Some(Replica {
            state,
            lag_seconds,
            remaining_bytes,
            exposure: self
                .exposure()
                .map(|exposure| printable(&exposure.to_string(), MAX_EXPOSURE_CHARS)),
            successor: self.record.successor.clone(),
            checked_at: copies.checked_at().map(|time| format!("{time:.0}")),
            ..Replica::of(&self.volume, &self.record)?
        })
    }

    /// Returns the finding that the nodes do not keep the replica current. One that they cannot keep has `verdict`.
    fn failing_copy(&self, cx: &Context<'_>, id: &ObjectId, verdict: Verdict) -> Option<Finding> {
        let target = self.record.target()?;
        let behind = |verdict, how: &str| {
            Finding::new(
                verdict,
                BEHIND,
                id.clone(),
                format!("has a replica on {target} that {how}"),
            )
        };
        // The lag grows while the primary is down, which has its own finding.
        running(cx, self.record.source())?;
        let causes = outage(cx, target);
        if !causes.is_empty() {
            return Some(behind(Verdict::Notice, "is not available").because(causes));
        }

        let problems = self.problems(cx);
        let with_reason = |reason| {
            problems
                .iter()
                .find(|(_, problem)| problem.reason == reason)
        };
        let unsupported =
            with_reason(Reason::Unsupported).map(|(node, problem)| cause(cx, node, problem));
        if let Some(root) = unsupported.or_else(|| self.silent_node(cx)) {
            let finding = Finding::new(verdict, UNSUPPORTED, id.clone(), "has no working replica");
            return Some(finding.because([Finding { verdict, ..root }]));
        }

        let stalled = self
            .progress(cx)
            .first()
            .map_or(0, |progress| progress.stalled_seconds);
        if stalled >= GRACE_SECONDS {
            let failures = problems
                .iter()
                .filter(|(_, problem)| problem.reason != Reason::Unfenced);
            let finding = behind(
                Verdict::Broken,
                &format!("has made no progress for {stalled} s"),
            );
            // The receiver knows best why it takes no blocks.
            let root = failures
                .map(|(node, problem)| cause(cx, node, problem))
                .next_back();
            return Some(
                finding
                    .because(root)
                    .fix(Fix::guess("read the logs of the agents of both nodes")),
            );
        }
        if let Some((node, problem)) = with_reason(Reason::Unfenced) {
            let finding = Finding::broken(BLOCKED, id.clone(), "cannot fail over automatically");
            return Some(finding.because([cause(cx, node, problem)]));
        }

        let lag = self
            .state(cx)?
            .lag_seconds
            .filter(|lag| *lag >= MAX_LAG.as_secs() + GRACE_SECONDS)?;
        let fix = Fix::guess("write less to the volume, or give its nodes a faster network");
        Some(
            behind(
                broken_if(lag >= MAX_LAG_SECONDS),
                &format!("is {lag} s behind"),
            )
            .fix(fix),
        )
    }

    /// Returns the finding that one of the two nodes runs, but has never reported the volume.
    fn silent_node(&self, cx: &Context<'_>) -> Option<Finding> {
        let mut nodes = self.nodes().filter_map(|name| running(cx, name));
        let node = nodes.find(|node| Report::of(node, self.volume.name()).is_none())?;
        let message = "does not report replicas, as if its agent were of an earlier release";
        let finding = Finding::broken(UNSUPPORTED, ObjectId::of::<Node>(&node), message);
        let fix = Fix::guess("upgrade the node, or read the log of its agent");
        self.is_unchanged_for(cx, GRACE_SECONDS)
            .then(|| finding.fix(fix))
    }

    /// Returns the time from which writes may be missing, if the volume has failed over from a node that has not noticed.
    fn unnoticed_failover(&self, cx: &Context<'_>, lost: &str) -> Option<Timestamp> {
        let failover = self
            .record
            .last_failover
            .as_ref()
            .filter(|failover| failover.from == lost)?;
        let Ok(Some(node)) = cx.get::<Node>("", lost) else {
            return None;
        };
        let has_volume = Report::of(&node, self.volume.name())?.file == File::Volume;
        if !has_volume || self.record.source() == lost {
            return None;
        }
        failover.lost_since
    }

    /// Returns the node that sends, and then the one that receives.
    fn nodes(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.record.source()).chain(self.record.target())
    }

    /// Returns what a running node reports for the present roles.
    fn report(&self, cx: &Context<'_>, node: &str) -> Option<Report> {
        let node = running(cx, node)?;
        Report::of(&node, self.volume.name()).filter(|report| report.epoch == self.record.epoch)
    }

    fn problems(&self, cx: &Context<'_>) -> Vec<(&str, Problem)> {
        self.nodes()
            .filter_map(|node| Some((node, self.report(cx, node)?.problem?)))
            .collect()
    }

    /// Returns the problems that the nodes report, as evidence.
    pub(super) fn problem_lines(&self, cx: &Context<'_>) -> Vec<String> {
        let problems = self.problems(cx).into_iter();
        problems
            .map(|(node, problem)| format!("{node}: {}", problem.message))
            .collect()
    }

    /// Returns the observations of those [`Self::nodes`] that answer.
    fn progress<'a>(&self, cx: &Context<'a>) -> Vec<&'a ReplicaProgress> {
        let asked = self
            .nodes()
            .filter(|name| running(cx, name).is_some_and(|node| files::has_storage(&node)));
        asked
            .filter_map(|name| cx.storage(name)?.replicas.get(self.volume.name()))
            .collect()
    }

    /// Whether the volume was last written at least this long ago. Its record has no time of its own.
    fn is_unchanged_for(&self, cx: &Context<'_>, seconds: u64) -> bool {
        let writes = self.volume.metadata.managed_fields.iter().flatten();
        let last = writes
            .filter_map(|entry| Some(entry.time.as_ref()?.0))
            .max();
        let age = cx.age(last.unwrap_or_else(|| self.volume.creation_timestamp()));
        age.as_secs().unsigned_abs() >= seconds
    }
}

#[test]
fn fixtures() {
    let claim = include_str!("../testdata/local_claim.txt");
    crate::fixture::check(&[claim, include_str!("../testdata/replicas.txt")].concat());
}
