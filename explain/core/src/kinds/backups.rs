//! Backups: the schedule, the claims that lack one, unfinished restores, and the command that restores lost data.

use std::rc::Rc;
use std::sync::Arc;

use admin_types::leader_records::{self, BackupChecks, BackupRecord};
use admin_types::restore::{RESTORING, RestoreLock};
use api::cron::Schedule;
use api::time::{self, human_duration};
use api_typed::anonymous_volume::ANONYMOUS_LABEL;
use api_typed::app::APP_LABEL;
use api_typed::backup::{self, BACKED_UP, EXCLUDE, FAILED, NOT_LOCAL};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::replication;
use explain_types::fix::{Fix, Risk};
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};

use super::overlay_network::add;
use super::volumes::{files, local_volume};
use crate::context::Context;
use crate::view::Unreadable;

/// Time in which a backup is expected to start.
const START_TIME: SignedDuration = SignedDuration::from_secs(60);
/// Time for which a backup may run before it makes the next one overdue.
const LONG_RUN_TIME: SignedDuration = SignedDuration::from_hours(1);
/// Age from which the last good backup of a claim is too old, unless a working schedule asks for no more.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Time after its interval in which a verification is expected to succeed.
const VERIFY_TIME: SignedDuration = SignedDuration::from_hours(48);
/// Maximum number of claims whose backups a finding about their node lists.
const MAX_LISTED_CLAIMS: usize = 5;
/// Command that turns the backups on.
const ENABLE: &str = "orlop backup enable --repository LOCATION";
/// Command that restores the volumes of a node.
pub(crate) const RESTORE_VOLUMES: &str = "orlop backup restore-volumes";

/// Record of the scheduled backups; `None` if there is no schedule.
struct Record(Result<Option<BackupRecord>, Unreadable>);

/// Finding about the schedule of the backups, if it has a problem.
struct ScheduleProblem(Option<Finding>);

/// Returns what is wrong with the scheduled backups and their verification.
pub fn check_schedule(cx: &Context<'_>) -> Vec<Finding> {
    let mut findings = check_creation(cx);
    let record = read_record(cx);

    // A repository that is gone fails both, and is one problem.
    if let Ok(Some(record)) = &record.0
        && Verdict::of(&findings) != Verdict::Broken
    {
        findings.extend(unverified(cx, record).or_else(|| warning(record)));
    }
    findings
}

/// Returns what keeps the scheduled backups from being created.
fn check_creation(cx: &Context<'_>) -> Vec<Finding> {
    let problem = cx.cached("", || {
        ScheduleProblem(match &read_record(cx).0 {
            Ok(Some(record)) => failure(cx, record)
                .or_else(|| failed_check(cx))
                .or_else(|| delay(cx, record)),
            Ok(None) => failed_check(cx),
            // The answer names a permission that is missing.
            Err(Unreadable::Forbidden(_)) => None,
            Err(error) => Some(Finding {
                reason: "BackupUnknown".to_owned(),
                ..error.finding(schedule_id())
            }),
        })
    });
    Vec::from_iter(problem.0.clone())
}

fn read_record(cx: &Context<'_>) -> Rc<Record> {
    cx.cached("", || Record(cx.record(leader_records::BACKUPS)))
}

fn schedule_id() -> ObjectId {
    ObjectId::new("orlop.dev", "Backup", "", "schedule")
}

/// Returns the finding that the last scheduled backup has failed.
fn failure(cx: &Context<'_>, record: &BackupRecord) -> Option<Finding> {
    let message = format!(
        "reports that the last backup has failed: {}",
        record.error.as_ref()?
    );
    let success = match record.last_success {
        Some(time) => format!(
            "the last one that succeeded was {} ago",
            human_duration(cx.age(time))
        ),
        None => "none has succeeded yet".to_owned(),
    };
    let finding = Finding::broken("BackupFailed", schedule_id(), message).evidence(success);

    let causes = unreadable_volumes(cx);
    if !causes.is_empty() {
        return Some(finding.because(causes));
    }

    let place = if record.is_from_secret() {
        ""
    } else {
        " on a server"
    };
    let summary =
        format!("remove the cause, and create a backup{place}; its success ends this problem");
    let command = format!(
        "orlop backup create --require-repository{}",
        repository_flags(cx)
    );
    Some(finding.fix(Fix::guess(summary).command(command)))
}

/// Returns the finding that the last verification has failed, or that none has succeeded for too long.
fn unverified(cx: &Context<'_>, record: &BackupRecord) -> Option<Finding> {
    let verification = &record.verification;
    let verify = format!("orlop backup verify --latest{}", repository_flags(cx));

    let Some(error) = &verification.error else {
        let age = cx.age(verification.last_success.or(verification.first_start)?);
        let interval =
            SignedDuration::from_secs(i64::try_from(verification.interval_seconds).ok()?);
        let message = format!("has not verified a backup for {}", human_duration(age));
        let repeat =
            Fix::guess("verify the newest backup; its success ends this problem").command(verify);
        let finding =
            Finding::broken("BackupVerificationOverdue", schedule_id(), message).fix(repeat);
        return (!interval.is_zero() && age - VERIFY_TIME > interval).then_some(finding);
    };

    let summary = format!("create a backup, which stores damaged data again; then run `{verify}`");
    let create =
        Fix::guess(summary).command(format!("orlop backup create{}", repository_flags(cx)));
    // This also works with the flags of the servers, because the settings take precedence.
    let replace =
        Fix::guess("if damage returns, change to a new repository; keep the old one and its key");
    let replace = replace.command(format!("{ENABLE} --recovery-file FILE"));
    let message = format!("could not verify a backup: {error}");
    let finding = Finding::broken("BackupVerificationFailed", schedule_id(), message);
    let effect = "older backups may have the only intact data, so the schedule deletes none";
    Some(finding.evidence(effect).fix(create).fix(replace))
}

/// Returns the finding that the last scheduled backup has warnings.
fn warning(record: &BackupRecord) -> Option<Finding> {
    let message = format!(
        "reports a warning of the last backup: {}",
        record.warning.as_ref()?
    );
    let fix = Fix::guess("remove the cause; the next scheduled backup then ends this warning");
    Some(Finding::notice("BackupWarning", schedule_id(), message).fix(fix))
}

/// Returns the finding that servers cannot use the repository.
fn failed_check(cx: &Context<'_>) -> Option<Finding> {
    // The answer names a record that cannot be read, and another check reports that the servers are unknown.
    let Ok(Some(checks)) = cx.record::<BackupChecks>(leader_records::BACKUP_CHECKS) else {
        return None;
    };
    let Ok(plane) = cx.control_plane() else {
        return None;
    };
    let failures = plane.members.reachable().filter_map(|member| {
        Some(format!(
            "on the server {}: {}",
            member.name,
            checks.failures.get(&member.id)?
        ))
    });
    let failures = Vec::from_iter(failures);

    let (first, others) = failures.split_first()?;
    let finding = Finding::broken(
        "BackupRepositoryUnusable",
        schedule_id(),
        format!("cannot work {first}"),
    )
    .with_evidence(others.to_vec());
    let finding = finding.advice("remove the cause; each server tries again within 5 minutes");
    let change =
        Fix::guess("to change the repository or its credentials, enable the backups again");
    Some(finding.fix(change.command(ENABLE)))
}

/// Returns why the claims that the last backup has not read have no data to read; nothing unless that is so for all.
fn unreadable_volumes(cx: &Context<'_>) -> Vec<Finding> {
    let mut causes = Vec::new();
    for claim in cx.list_visible::<PersistentVolumeClaim>().items {
        if backup::is_excluded(&claim) || last_result(&claim) != Some(FAILED) {
            continue;
        }

        let mut own = cx.causes(&ObjectId::of::<PersistentVolumeClaim>(&claim));
        own.retain(|cause| cause.verdict == Verdict::Broken && files::is_about_data(cause));
        if own.is_empty() {
            return Vec::new();
        }
        causes.extend(own);
    }
    causes
}

/// Returns the finding that a scheduled backup has not started, or never will.
fn delay(cx: &Context<'_>, record: &BackupRecord) -> Option<Finding> {
    let last = record
        .running_since
        .max(record.last_success)
        .map_or(record.since, |time| time.max(record.since));
    if last.duration_since(cx.now()) > START_TIME {
        let message = format!(
            "cannot be checked: its last time is in the future, {}",
            time::format(last)
        );
        return Some(Finding::unknown(
            "BackupTimeInFuture",
            schedule_id(),
            message,
        ));
    }

    let Some(due) = next_time(record, last) else {
        let message = match api::cron::check(&record.schedule) {
            Ok(()) => format!("is never due: no time matches {:?}", record.schedule),
            Err(error) => format!("is never due: {:?} is invalid: {error}", record.schedule),
        };
        let fix = Fix::guess("correct --backup-schedule on all servers, and restart them");
        return Some(Finding::broken("BackupNeverDue", schedule_id(), message).fix(fix));
    };
    let is_waiting = record
        .running_since
        .is_some_and(|start| cx.age(start) <= LONG_RUN_TIME);
    if cx.age(due) <= START_TIME || is_waiting {
        return None;
    }

    // A reboot at the wrong moment skips one backup, and the next one needs no help.
    let verdict = if was_due_twice(cx, record, last) {
        Verdict::Broken
    } else {
        Verdict::Notice
    };
    let message = format!(
        "is overdue: the backup of {} has not started",
        time::format(due)
    );
    let finding = Finding::new(verdict, "BackupOverdue", schedule_id(), message);
    if record.running_since.is_some() {
        let fix = Fix::guess(
            "check that the servers can reach the repository; a backup is stopped after 24 hours",
        );
        return Some(
            finding
                .evidence("the previous one is still in progress")
                .fix(fix),
        );
    }

    if record.is_from_secret() {
        return Some(finding.fix(
            Fix::guess("check all servers, and create a backup").command("orlop backup enable"),
        ));
    }

    let summary = "check that all servers have --backup-repository; if backups were turned off, delete their record";
    let command = format!(
        "orlop delete configmap {} -n {}",
        leader_records::BACKUPS,
        leader_records::NAMESPACE
    );
    Some(finding.fix(Fix::guess(summary).command(command)))
}

/// Returns the first time of the schedule after `after`. An invalid schedule has none.
fn next_time(record: &BackupRecord, after: Timestamp) -> Option<Timestamp> {
    let Ok(schedule) = Schedule::parse(&record.schedule) else {
        return None;
    };
    schedule.next(after, &TimeZone::UTC)
}

fn was_due_twice(cx: &Context<'_>, record: &BackupRecord, since: Timestamp) -> bool {
    let second = next_time(record, since).and_then(|first| next_time(record, first));
    second.is_some_and(|due| cx.age(due) > START_TIME)
}

/// Whether the caller can see that a namespace expires.
pub(crate) fn is_preview(cx: &Context<'_>, name: &str) -> bool {
    let is_visible = !name.is_empty() && cx.may_get("", "namespaces", "", name);
    is_visible
        && matches!(cx.get::<Namespace>("", name), Ok(Some(namespace)) if api_typed::preview::ttl(&namespace).is_some())
}

/// Returns the finding that a bound claim has no recent backup.
pub(super) fn of_claim(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    is_local: bool,
) -> Option<Finding> {
    let is_ephemeral = claim.controller().is_some_and(|owner| owner.kind == "Pod");
    if backup::is_excluded(claim) || is_ephemeral || is_preview(cx, claim.namespace()) {
        return None;
    }

    let id = ObjectId::of(claim);
    let last_good = last_good(claim);
    let has_failed = last_result(claim) == Some(FAILED);
    let why = claim
        .condition(BACKED_UP)
        .and_then(|condition| condition.message.as_deref())
        .unwrap_or("no reason is given");
    let left_out = Finding::notice(
        "NotInBackup",
        id.clone(),
        format!("is not in the last backup: {why}"),
    );
    let left_out = left_out.field("status.conditions");
    let roles = local_volume(cx, claim).and_then(|volume| replication::Record::of(&volume));
    let has_replica = roles.is_some_and(|roles| roles.replica.is_some());
    let mut finding = match last_good {
        _ if last_result(claim) == Some(NOT_LOCAL) => {
            return Some(left_out.fix(exclude(
                claim,
                "if it is backed up in another way, or needs no backup",
            )));
        }
        _ if has_failed => left_out.evidence(format!("it {}", describe(cx, claim))),
        None if has_replica => Finding::notice(
            "NoBackup",
            id,
            "has no backup, and a replica does not bring back deleted data",
        ),
        None if is_local => Finding::notice(
            "NoBackup",
            id,
            "has no backup, so its data is only on one disk",
        ),
        Some(time) if cx.age(time) > MAX_AGE => {
            Finding::notice("BackupTooOld", id, describe(cx, claim))
        }
        _ => return None,
    };

    // Whatever a schedule fails to do is reported as one problem of the schedule.
    let record = read_record(cx);
    if let Ok(Some(record)) = &record.0 {
        let causes = check_creation(cx);
        if Verdict::of(&causes) == Verdict::Broken {
            if was_due_twice(
                cx,
                record,
                last_good
                    .unwrap_or(claim.creation_timestamp())
                    .max(record.since),
            ) {
                finding.verdict = Verdict::Broken;
            }
            return Some(finding.because(causes));
        }
    }

    // A schedule that works reaches the claim by itself, unless a backup has tried and has never read it.
    let has_no_schedule = matches!(record.0, Ok(None));
    let is_reported = has_no_schedule || (has_failed && (last_good.is_none() || record.0.is_err()));
    let create = if has_failed {
        let command = format!("orlop backup create{}", repository_flags(cx));
        Fix::guess("remove the cause, and create a backup").command(command)
    } else {
        Fix::guess("turn scheduled backups on").command(ENABLE)
    };
    is_reported.then(|| {
        finding
            .fix(create)
            .fix(exclude(claim, "if its data needs no backup"))
    })
}

/// Returns the advice to exclude a claim. It has no writes: only its owner can decide that, so `--fix` must not.
fn exclude(claim: &PersistentVolumeClaim, condition: &str) -> Fix {
    let in_project = if claim.label(APP_LABEL).is_some() && claim.label(ANONYMOUS_LABEL).is_none() {
        ", or give its volume x-orlop: {backup: false} in the Compose file"
    } else {
        ""
    };
    let command = format!(
        "orlop annotate {} {EXCLUDE}=true --overwrite",
        ObjectId::of(claim).arguments()
    );
    Fix::guess(format!("{condition}, exclude it{in_project}")).command(command)
}

/// Returns the reason of the condition that the last backup has given a claim.
fn last_result(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.condition(BACKED_UP)?.reason.as_deref()
}

fn last_good(claim: &PersistentVolumeClaim) -> Option<Timestamp> {
    backup::state_of(claim)?.last_good
}

/// Returns the age of the last backup, as the rest of a sentence that starts with the claim.
fn describe(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> String {
    match last_good(claim) {
        Some(time) => format!("was last backed up {} ago", human_duration(cx.age(time))),
        None if backup::is_excluded(claim) => "is excluded from backups".to_owned(),
        None => "has no known backup".to_owned(),
    }
}

/// Returns the flags that select the repository, each after a space. Without a schedule, only the user knows their values.
pub(super) fn repository_flags(cx: &Context<'_>) -> String {
    let record = read_record(cx);
    match &record.0 {
        Ok(Some(record)) if record.is_from_secret() => String::new(),
        Ok(Some(record)) if !record.repository.is_empty() => {
            format!(
                " --repository {} --key-file {}",
                quote(&record.repository),
                quote(&record.key_file)
            )
        }
        _ => " --repository LOCATION --key-file FILE".to_owned(),
    }
}

/// Adds the backups of the claims whose data a node has lost, and the command that restores them.
///
/// `advice` leads to the restore: `if the host is lost`. `nodes` are the flags that name the nodes, each after a space.
pub(super) fn with_restore(
    cx: &Context<'_>,
    mut finding: Finding,
    claims: &[Arc<PersistentVolumeClaim>],
    advice: &str,
    nodes: &str,
) -> Finding {
    let listed = claims.iter().take(MAX_LISTED_CLAIMS);
    finding.evidence.extend(listed.map(|claim| {
        format!(
            "the claim {} has its data only there, and {}",
            claim.key(),
            describe(cx, claim)
        )
    }));
    if claims.len() > MAX_LISTED_CLAIMS {
        finding = finding.evidence(format!(
            "and {} more claims",
            claims.len() - MAX_LISTED_CLAIMS
        ));
    }

    // The command fails for a claim that is not in the backup. If none is known to be, the user may know better: the
    // objects in a backup are older than its result.
    let mut command = format!("{RESTORE_VOLUMES}{nodes}{}", repository_flags(cx));
    let unsaved: Vec<_> = claims
        .iter()
        .filter(|claim| last_good(claim).is_none() && !backup::is_excluded(claim))
        .collect();
    if unsaved.len() < claims.len() {
        command.extend(
            unsaved
                .iter()
                .map(|claim| format!(" --skip-data {}", claim.key())),
        );
    }

    let mut summary =
        format!("{advice}, restore the volumes from a backup, without the writes since then");
    if let Some(time) = claims.iter().filter_map(|claim| last_good(claim)).min() {
        summary.push_str(&format!(" (up to {})", human_duration(cx.age(time))));
    }
    if !unsaved.is_empty() {
        summary.push_str(
            "; for a claim without one, delete it and its pods to start with an empty volume",
        );
    }
    finding.fix(Fix::guess(summary).command(command).risk(Risk::DeletesData))
}

/// Adds to the findings about a namespace that its restore has not finished.
pub fn amend_namespace(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    if !id.is::<Namespace>() || cx.is_terminating(id) != Ok(false) {
        return;
    }
    let Ok(Some(namespace)) = cx.get_json(id) else {
        return;
    };
    let Some(lock) = RestoreLock::of(&namespace) else {
        return;
    };

    if files::is_any_node_transferring(cx) {
        return add(
            findings,
            vec![Finding::starting(
                "Restoring",
                id.clone(),
                "is being restored",
            )],
        );
    }

    let name = quote(&id.name);
    let words: Vec<String> = lock.arguments(&id.name).into_iter().map(quote).collect();
    let flags = if lock.backup.is_empty() {
        String::new()
    } else {
        repository_flags(cx)
    };
    let command = format!("orlop {}{flags}", words.join(" "));
    let repeat = Fix::guess("if the restore was interrupted, repeat it").command(command);
    let give_up = Fix::guess("give the restore up")
        .command(format!("orlop annotate namespace {name} {RESTORING}-"));
    let finding = Finding::broken(
        "RestoreUnfinished",
        id.clone(),
        "is locked, because its restore has not finished",
    );
    add(findings, vec![finding.fix(repeat).fix(give_up)]);
}

#[test]
fn fixtures() {
    let claim = include_str!("testdata/local_claim.txt");
    crate::fixture::check(&[claim, include_str!("testdata/backups.txt")].concat());
}
