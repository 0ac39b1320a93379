//! Revisions that only change the variables of an App. Those variables are *settings*: the failure
//! of a later release does not undo them (docs/adr/090-the-way-back.md).

use super::{AppStatus, Phase, Revision};

/// Start of the change cause with which `orlop env` and the web page declare such a revision.
pub const SETTINGS_CAUSE: &str = "orlop env ";

impl Revision {
    fn changes_settings(&self) -> bool {
        let cause = self.change_cause.as_deref();
        cause.is_some_and(|cause| cause.starts_with(SETTINGS_CAUSE))
    }
}

impl AppStatus {
    /// Returns whether a change of settings counts as successful, because it was ready when a later
    /// revision ended its observation. It does not count if it contains an unobserved release.
    pub(super) fn has_accepted_settings(&self, revision: &Revision) -> bool {
        if revision.phase != Phase::Superseded || revision.ready_at.is_none() {
            return false;
        }

        self.revisions
            .iter()
            .rev()
            .skip_while(|other| other.number > revision.number)
            .take_while(|other| other.phase == Phase::Superseded)
            .all(Revision::changes_settings)
    }

    /// Returns the last change of settings that has not failed, but that the rollback of a later
    /// revision has taken from the services.
    pub fn unapplied_settings(&self) -> Option<&Revision> {
        self.revisions.iter().rfind(|revision| {
            revision.number > self.target_revision
                && revision.phase == Phase::Superseded
                && revision.changes_settings()
        })
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::time::to_api_time;

    /// Returns the fallback and the unapplied settings after a success and these revisions. Each
    /// revision has a change cause, a phase, and whether it was ready.
    fn check(revisions: &[(&str, Phase, bool)]) -> (i64, Option<i64>) {
        let mut status = AppStatus::default();
        let first = [("orlop deploy", Phase::Succeeded, true)];
        for (number, (cause, phase, was_ready)) in (1..).zip(first.iter().chain(revisions)) {
            status.revisions.push(Revision {
                number,
                phase: *phase,
                change_cause: Some((*cause).to_owned()),
                ready_at: was_ready.then(|| to_api_time(Timestamp::UNIX_EPOCH)),
                ..Revision::default()
            });
        }

        status.target_revision = status.fallback(i64::MAX).unwrap().number;
        let unapplied = status.unapplied_settings().map(|revision| revision.number);
        (status.target_revision, unapplied)
    }

    #[test]
    fn only_its_own_failure_undoes_a_setting() {
        let set = "orlop env set KEY";
        assert_eq!(check(&[(set, Phase::Superseded, true)]), (2, None));
        assert_eq!(check(&[(set, Phase::Superseded, false)]), (1, Some(2)));
        assert_eq!(check(&[(set, Phase::RolledBack, true)]), (1, None));

        let unobserved = ("orlop deploy", Phase::Superseded, true);
        assert_eq!(
            check(&[unobserved, (set, Phase::Superseded, true)]),
            (1, Some(3))
        );
    }
}
