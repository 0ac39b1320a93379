//! Damage to the copies of a replicated volume, and the commands that recover from it.
//! [`api_typed::volume_integrity`] defines the terms.
//!
//! The first fix of a finding never overwrites a copy: the file that it replaces is kept.

use api_typed::object::Object as _;
use api_typed::protection::{Copies, claim_arguments};
use api_typed::replication::Fault;
use api_typed::size::human_size;
use api_typed::volume_integrity::{Damage, Halt};
use explain_types::fix::{Fix, Risk};
use explain_types::replica::{DAMAGED, MISMATCH, REPAIRED, RESYNC_STOPPED, VOLUME_UNUSABLE};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::files;
use super::replicas::{self, Replicated};
use crate::context::Context;
use crate::kinds::backups::repository_flags;

/// Replicated claim whose damage is explained.
pub struct Diagnosis<'a, 'c> {
    cx: &'a Context<'c>,
    claim: &'a PersistentVolumeClaim,
    replicated: &'a Replicated,
    copies: Copies<'a>,
}

/// Returns the size and the time of damage, for the end of a sentence.
fn extent(damage: &Damage) -> String {
    if damage.bytes == 0 {
        format!("(found at {:.0})", damage.found_at)
    } else {
        format!(
            "({}, found at {:.0})",
            human_size(damage.bytes),
            damage.found_at
        )
    }
}

// === impl Diagnosis ===

impl<'a, 'c> Diagnosis<'a, 'c> {
    /// Reads the reports about the volume of a claim.
    pub fn new(
        cx: &'a Context<'c>,
        claim: &'a PersistentVolumeClaim,
        replicated: &'a Replicated,
    ) -> Self {
        Self {
            cx,
            claim,
            replicated,
            copies: replicated.copies(),
        }
    }

    /// Returns the finding that the primary runs, but cannot use the volume.
    pub fn unusable(&self) -> Option<Finding> {
        let primary = self.replicated.record.source();
        replicas::running(self.cx, primary)?;
        let unusable = self.copies.unusable()?;

        let message = format!("cannot be used on {primary}: {}", unusable.message);
        Some(self.broken(VOLUME_UNUSABLE, &message, self.recoveries(unusable.fault)))
    }

    /// Returns the finding that the replica has turned out to be unusable during a failover.
    pub fn failed_promotion(&self) -> Option<Finding> {
        let why = self.copies.promotion_failure()?;
        let fix = self.use_kept_file()?;
        let message = format!(
            "cannot be taken over by {}: {why}",
            self.replicated.record.primary
        );
        Some(self.broken(VOLUME_UNUSABLE, &message, vec![fix]))
    }

    /// Returns the finding about damage for which a user must choose the good copy.
    pub fn problem(&self) -> Option<Finding> {
        let primary = self.replicated.record.source();
        replicas::running(self.cx, primary)?;

        if let Some(damage) = self
            .copies
            .unrepaired_damage()
            .find(|damage| damage.is_inherited)
        {
            let message = format!(
                "has damage from before {primary} took it over {}",
                extent(damage)
            );
            let mut fixes = Vec::from_iter(self.use_kept_file());
            fixes.extend([self.restore_backup(), self.trust_primary()]);
            return Some(self.broken(DAMAGED, &message, fixes));
        }
        if let Some(halt) = self.copies.halt() {
            return Some(self.halted(halt));
        }

        let damage = self.copies.unrepaired_damage().next()?;
        let Some(node) = &damage.node else {
            let message = format!(
                "has copies that differ, and no checksum tells which is right {}",
                extent(damage)
            );
            let mut fixes = Vec::from_iter(self.use_replica());
            fixes.push(self.trust_primary());
            return Some(self.broken(DAMAGED, &message, fixes));
        };

        let message = format!("has a damaged copy on {node} {}", extent(damage));
        let fixes = if node == primary {
            self.recoveries(Fault::Disk)
        } else {
            let repair = Fix::guess("check the disk of that node, and repair the replica");
            vec![repair.command(self.check_command())]
        };
        Some(self.broken(DAMAGED, &message, fixes))
    }

    /// Returns the findings about repaired damage, and about damage that may be unnoticed.
    pub fn notices(&self) -> Vec<Finding> {
        let id = ObjectId::of(self.claim);
        let mut findings = Vec::new();

        if let Some(why) = self.copies.check_failure() {
            let message = format!("could not be checked for damage: {why}");
            let retry =
                Fix::guess("remove that cause, and check it again").command(self.check_command());
            findings.push(Finding::notice("ReplicaUnchecked", id.clone(), message).fix(retry));
        }

        let mut repairs = Vec::new();
        let mut advice = "check that disk, and replace it if this happens again".to_owned();
        let mut was_primary_damaged = false;
        for damage in self.copies.damage().filter(|damage| damage.is_repaired) {
            if let Some(node) = &damage.node {
                repairs.push(format!("on {node} {}", extent(damage)));
                was_primary_damaged |= node == self.replicated.record.source();
            }
        }
        if was_primary_damaged {
            advice += "; restart the pods, which may have read the damaged data";
        }
        if !repairs.is_empty() {
            let message = format!(
                "had damage {}, which was repaired from the other copy",
                repairs.join(" and ")
            );
            findings.push(Finding::notice(REPAIRED, id.clone(), message).advice(advice));
        }

        let fixes = self.use_earlier_states();
        if let (Some(state), Some(fix)) = (self.copies.earlier_states().last(), fixes.first()) {
            let message = format!(
                "differed from its replica, as is usual after a crash or a restore; if its data is \
                 damaged, `{}` returns to the state of {:.0}, which is kept until {:.0} at most",
                fix.command, state.time, state.expires
            );
            findings.push(Finding {
                fixes,
                ..Finding::notice(MISMATCH, id, message)
            });
        }
        findings
    }

    /// Returns the fix that uses the file which the previous primary has kept after a failover.
    fn use_kept_file(&self) -> Option<Fix> {
        let node = &self.replicated.record.last_failover.as_ref()?.from;
        let Some(number) = files::last_kept_file(self.cx, node, &self.replicated.volume) else {
            if replicas::running(self.cx, node).is_some() {
                return None;
            }
            return Some(Fix::guess(format!(
                "bring back {node}, which has the file from before the failover"
            )));
        };

        let command = self.recover_command(number, &|other| {
            files::last_kept_file(self.cx, node, &other.volume) == Some(number)
        });
        let summary = format!("use the file on {node} from before the failover");
        Some(Fix::guess(summary).command(command).risk(Risk::DeletesData))
    }

    fn halted(&self, halt: Halt) -> Finding {
        let primary = self.replicated.record.source();
        let why = match halt {
            Halt::TooManyDifferences => {
                "a resynchronisation would overwrite more of its replica than can be kept"
                    .to_owned()
            }
            Halt::PrimaryDamaged => format!("its copy on {primary} is damaged"),
            Halt::PrimarySuspect | Halt::Unknown => format!("its copy on {primary} may be damaged"),
        };
        let message = format!("is no longer replicated, because {why}");

        let finding = if halt == Halt::PrimaryDamaged {
            self.broken(DAMAGED, &message, self.recoveries(Fault::FileSystem))
        } else {
            let mut fixes = self.recoveries(Fault::Disk);
            let resume = self.trust_primary();
            let message = format!(
                "{message}; if the application finds its data intact, go on with `{}`",
                resume.command
            );
            fixes.push(resume);
            self.broken(RESYNC_STOPPED, &message, fixes)
        };
        finding.with_evidence(self.replicated.problem_lines(self.cx))
    }

    /// Returns a problem whose message ends with its first fix, because `orlop status` shows no
    /// commands of fixes.
    fn broken(&self, reason: &str, message: &str, fixes: Vec<Fix>) -> Finding {
        let message = match fixes.first() {
            Some(fix) if !fix.command.is_empty() => {
                format!("{message}; to recover, run `{}`", fix.command)
            }
            _ => message.to_owned(),
        };
        Finding {
            fixes,
            ..Finding::broken(reason, ObjectId::of(self.claim), message)
        }
    }

    /// Returns the ways to replace the data of the primary, the most promising first.
    fn recoveries(&self, fault: Fault) -> Vec<Fix> {
        // A resynchronisation may have copied the fault of a file system, and a promotion of the
        // replica would end the earlier states.
        let mut fixes = self.use_earlier_states();
        if let Some(fix) = self.use_replica() {
            match fault {
                Fault::Disk => fixes.insert(0, fix),
                Fault::FileSystem => fixes.push(fix),
            }
        }

        fixes.extend(self.use_kept_file());
        fixes.push(self.restore_backup());
        fixes
    }

    fn use_replica(&self) -> Option<Fix> {
        let Replicated { volume, record, .. } = self.replicated;
        let node = replicas::failover(self.cx, volume, record.source())?.to;
        let has_damage =
            |damage: &Damage| damage.is_inherited || damage.node.as_ref() == Some(&node);
        if self.copies.unrepaired_damage().any(has_damage) {
            return None;
        }

        let mut fix = Fix::guess(format!(
            "use the replica on {node}; the present file is kept"
        ))
        .command(files::move_command(self.claim, &node) + " --adopt")
        .risk(Risk::DeletesData);
        if let Some(replica) = self.replicated.state(self.cx) {
            fix.changes.push(replica.failover_line());
        }
        Some(fix)
    }

    /// Returns a fix for each earlier state, the newest first.
    fn use_earlier_states(&self) -> Vec<Fix> {
        let mut fixes = Vec::new();
        for state in self.copies.earlier_states().iter().rev() {
            let command = self.recover_command(state.number, &|other| {
                let copies = other.copies();
                copies
                    .earlier_states()
                    .iter()
                    .any(|kept| kept.number == state.number)
            });
            let summary = format!(
                "if the data is damaged, return to the state of {:.0}; the present file is kept",
                state.time
            );
            fixes.push(Fix::guess(summary).command(command).risk(Risk::DeletesData));
        }
        fixes
    }

    fn restore_backup(&self) -> Fix {
        let command = format!(
            "orlop backup restore-data pvc/{}{}",
            claim_arguments(&self.replicated.volume),
            repository_flags(self.cx)
        );
        Fix::guess("restore it from a backup")
            .command(command)
            .risk(Risk::DeletesData)
    }

    fn trust_primary(&self) -> Fix {
        Fix::guess("if the application finds its data intact, overwrite the replica with it")
            .command(self.check_command() + " --trust-primary")
            .risk(Risk::DeletesData)
    }

    fn check_command(&self) -> String {
        format!(
            "orlop volume check {}",
            claim_arguments(&self.replicated.volume)
        )
    }

    /// Returns the command that uses the file `number` for all claims of the group that have it, so
    /// that their data stays consistent.
    fn recover_command(&self, number: u64, has_file: &dyn Fn(&Replicated) -> bool) -> String {
        let namespace = self.claim.namespace();
        let mut names = vec![self.claim.name().to_owned()];
        // Error ignored: the answer names the missing permission, and the command still helps.
        let claims = self
            .cx
            .list::<PersistentVolumeClaim>(namespace)
            .unwrap_or_default();
        for claim in claims
            .iter()
            .filter(|claim| claim.name() != self.claim.name())
        {
            if let Some(other) = Replicated::of(self.cx, claim)
                && other.record.group == self.replicated.record.group
                && has_file(&other)
            {
                names.push(claim.name().to_owned());
            }
        }

        names.sort();
        format!(
            "orlop volume recover {} -n {namespace} --file {number}",
            names.join(" ")
        )
    }
}

#[test]
fn fixtures() {
    let claim = include_str!("../testdata/local_claim.txt");
    crate::fixture::check(&[claim, include_str!("../testdata/volume_damage.txt")].concat());
}
