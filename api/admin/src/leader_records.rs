//! Records in which the elected server publishes what it runs. `orlop status` and `orlop why` read them.
//!
//! Each one is JSON in a ConfigMap of the namespace `kube-system`, and exists only while its feature is used.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Namespace of the records and the Leases.
pub const NAMESPACE: &str = "kube-system";
/// Key of a record in the data of its ConfigMap.
pub const KEY: &str = "status";
/// Name of the ConfigMap with the [`BackupRecord`].
pub const BACKUPS: &str = "orlop-backups";
/// Name of the ConfigMap with the [`BackupChecks`]. Unlike the other records, all servers write it.
pub const BACKUP_CHECKS: &str = "orlop-backup-checks";
/// Name of the ConfigMap with the Lease names of the components that the elected server does not run.
pub const STANDALONE_COMPONENTS: &str = "orlop-standalone-components";

/// Maximum length of a message in a record. Its text can come from a storage or a volume.
pub const MAX_MESSAGE_CHARS: usize = 1000;

/// Lease for leader election among the servers. Its holder identity is `NAME_MEMBERID`.
pub const SERVER_LEASE: &str = "orlop-control-plane";
/// Lease for leader election of schedulers, as in Kubernetes.
pub const SCHEDULER_LEASE: &str = "kube-scheduler";
/// Lease for leader election of controller managers, as in Kubernetes.
pub const CONTROLLER_LEASE: &str = "kube-controller-manager";

/// State of the scheduled backups.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupRecord {
    /// Holder identity of the last elected server that had a schedule.
    pub server: String,
    /// Cron schedule, in UTC.
    pub schedule: String,
    /// Location of the repository. Earlier releases leave it empty.
    #[serde(default)]
    pub repository: String,
    /// Value of `--backup-key-file`: a path on the server. Empty after `orlop backup enable`, and in earlier releases.
    #[serde(default)]
    pub key_file: String,
    /// Time since which the schedule applies.
    pub since: Timestamp,
    /// Start of the backup that is in progress.
    pub running_since: Option<Timestamp>,
    /// End of the last successful backup.
    pub last_success: Option<Timestamp>,
    /// Error of the last backup, if it has failed.
    pub error: Option<String>,
    /// Warnings of the last scheduled backup, if it has succeeded with any.
    pub warning: Option<String>,
    /// Results of reading backups back. Earlier releases have none.
    #[serde(default)]
    pub verification: Verification,
}

/// State of the verifications of the newest backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Verification {
    /// Time between two scheduled ones; 0 if there are none.
    pub interval_seconds: u64,
    /// Start of the first scheduled one.
    pub first_start: Option<Timestamp>,
    /// End of the last one, whatever its result.
    pub last_end: Option<Timestamp>,
    /// End of the last successful one.
    pub last_success: Option<Timestamp>,
    /// Error of the last one, if it has failed.
    pub error: Option<String>,
}

/// Results of the servers' attempts to use a repository, by their member IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupChecks {
    /// Errors with the settings that are in use.
    pub failures: BTreeMap<u64, String>,
    /// Results with the settings that `orlop backup enable` proposes.
    pub candidates: BTreeMap<u64, CandidateResult>,
}

/// Result of one server with proposed settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateResult {
    /// ID of the settings.
    pub id: u64,
    /// Error, if it cannot use them.
    pub error: Option<String>,
}

// === impl BackupRecord ===

impl BackupRecord {
    /// Returns the record of a server with this schedule, with the results of the previous record. The caller sets the
    /// repository and the key file.
    pub fn resumed(previous: Option<Self>, server: &str, schedule: &str, now: Timestamp) -> Self {
        let unchanged = previous
            .as_ref()
            .filter(|previous| previous.schedule == schedule);
        let since = unchanged.map_or(now, |previous| previous.since.min(now));
        Self {
            server: server.to_owned(),
            schedule: schedule.to_owned(),
            repository: String::new(),
            key_file: String::new(),
            since,
            running_since: None,
            ..previous.unwrap_or_default()
        }
    }

    /// Returns whether the schedule comes from `orlop backup enable`, and not from a server's
    /// flags.
    pub fn is_from_secret(&self) -> bool {
        !self.repository.is_empty() && self.key_file.is_empty()
    }

    /// Returns the record after a successful backup by hand; `None` if that changes nothing. It ends a failure, or is the
    /// first success, only if it has used the repository and the key file of the schedule.
    pub fn after_manual_backup(
        self,
        repository: &str,
        key_file: &str,
        now: Timestamp,
    ) -> Option<Self> {
        let is_needed = self.error.is_some() || self.last_success.is_none();
        let is_resolved = is_needed && self.repository == repository && self.key_file == key_file;
        is_resolved.then_some(Self {
            error: None,
            last_success: Some(now),
            ..self
        })
    }

    /// Returns whether the newest backup is to be verified: after the first backup, after the interval, and after each
    /// backup that follows a failed verification.
    pub fn is_verification_due(&self, now: Timestamp) -> bool {
        let Verification {
            interval_seconds,
            last_end,
            error,
            ..
        } = &self.verification;
        // A time far in the future must not delay it.
        let has_expired =
            |end| now.duration_since(end).as_secs().unsigned_abs() >= *interval_seconds;
        let is_retried = error.is_some() && self.last_success > *last_end;
        *interval_seconds > 0
            && self.last_success.is_some()
            && (is_retried || last_end.is_none_or(has_expired))
    }

    /// Records the result of a verification, unless it has read a repository that the schedule does
    /// not use.
    pub fn set_verified(&mut self, repository: &str, error: Option<&str>, now: Timestamp) {
        if self.repository != repository {
            return;
        }

        if error.is_none() {
            self.verification.last_success = Some(now);
            // The backups since the failure have warned about it.
            if self.verification.error.is_some() {
                self.warning = None;
            }
        }
        self.verification.last_end = Some(now);
        self.verification.error =
            error.map(|error| error.chars().take(MAX_MESSAGE_CHARS).collect());
    }

    /// Returns the record after the election of a server without a schedule. The record of another server's flags stays,
    /// so that the backups are reported as overdue if only some servers have them.
    pub fn without_schedule(self, server: &str) -> Option<Self> {
        (self.server != server && !self.is_from_secret()).then_some(Self {
            running_since: None,
            ..self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_outlast_elections_until_the_same_server_drops_the_schedule() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let first = BackupRecord::resumed(None, "a_1", "@daily", at(10));
        let failed = BackupRecord {
            error: Some("full".to_owned()),
            running_since: Some(at(20)),
            ..first
        };
        let second = BackupRecord::resumed(Some(failed), "b_2", "@daily", at(30));
        assert_eq!(
            (second.since, second.running_since, second.error.as_deref()),
            (at(10), None, Some("full"))
        );
        assert_eq!(
            BackupRecord::resumed(Some(second.clone()), "b_2", "@hourly", at(40)).since,
            at(40)
        );
        assert_eq!(
            second.clone().without_schedule("c_3").as_ref(),
            Some(&second)
        );
        let from_secret = BackupRecord {
            repository: "/backups".to_owned(),
            ..second.clone()
        };
        assert_eq!(from_secret.without_schedule("c_3"), None);
        assert_eq!(second.without_schedule("b_2"), None);
    }

    #[test]
    fn verification_follows_the_first_backup_the_interval_and_a_failure() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut record = BackupRecord::resumed(None, "a_1", "@daily", at(0));
        record.verification.interval_seconds = 100;
        assert!(!record.is_verification_due(at(500)));
        record.last_success = Some(at(500));
        record.set_verified("/other", None, at(500));
        assert!(record.is_verification_due(at(500)));

        record.set_verified("", None, at(510));
        let mut record = BackupRecord::resumed(Some(record), "b_2", "@hourly", at(520));
        assert_eq!(
            [609, 610, 5].map(|now| record.is_verification_due(at(now))),
            [false, true, true]
        );

        record.set_verified("", Some("damaged"), at(610));
        assert_eq!(record.verification.last_success, Some(at(510)));
        assert!(!record.is_verification_due(at(620)));
        record.last_success = Some(at(630));
        assert!(record.is_verification_due(at(630)));
        record.verification.interval_seconds = 0;
        assert!(!record.is_verification_due(at(630)));
    }

    #[test]
    fn only_a_backup_like_the_scheduled_ones_ends_their_failure() {
        let now = Timestamp::UNIX_EPOCH;
        let failed = BackupRecord {
            repository: "/backups".to_owned(),
            key_file: "/etc/key".to_owned(),
            error: Some("full".to_owned()),
            ..BackupRecord::resumed(None, "a_1", "@daily", now)
        };
        assert_eq!(
            failed
                .clone()
                .after_manual_backup("/other", "/etc/key", now),
            None
        );
        assert_eq!(
            failed.clone().after_manual_backup("/backups", "key", now),
            None
        );

        let resolved = failed
            .after_manual_backup("/backups", "/etc/key", now)
            .unwrap();
        assert_eq!((resolved.error, resolved.last_success), (None, Some(now)));
    }
}
