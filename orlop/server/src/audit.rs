//! Flags for the audit log, with the names and defaults of kube-apiserver.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use apiserver::{AuditOptions, AuditPolicy, LogRotation};
use clap::Args;
use serde::{Deserialize, Serialize};

/// Flags for the audit log.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[command(next_help_heading = "Audit log")]
pub struct AuditArgs {
    /// Policy file (audit.k8s.io/v1) that selects which requests are logged, and in how much detail
    #[arg(long, value_name = "FILE", requires = "audit_log_path")]
    audit_policy_file: Option<PathBuf>,
    /// File that audit events are appended to, or - for standard output
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_log_path: Option<PathBuf>,
    /// Size at which the audit log is rotated; 0 disables rotation
    #[arg(long, value_name = "MEGABYTES", default_value_t = 100)]
    audit_log_maxsize: u32,
    /// Number of rotated audit logs to keep; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// Age at which rotated audit logs are removed; 0 for no limit
    #[arg(long, value_name = "DAYS", default_value_t = 366)]
    audit_log_maxage: u32,
}

// === impl AuditArgs ===

impl AuditArgs {
    /// Returns the configuration of the audit log; `None` if there is no audit log.
    ///
    /// # Errors
    ///
    /// Fails if the policy file cannot be read or is invalid.
    pub fn options(&self) -> Result<Option<AuditOptions>> {
        let (Some(file), Some(path)) = (&self.audit_policy_file, &self.audit_log_path) else {
            return Ok(None);
        };
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("cannot read the audit policy {}", file.display()))?;
        let policy = AuditPolicy::parse(&text)
            .with_context(|| format!("invalid audit policy {}", file.display()))?;
        let rotation = LogRotation {
            max_bytes: u64::from(self.audit_log_maxsize) << 20,
            max_backups: self.audit_log_maxbackup,
            max_age_days: self.audit_log_maxage,
        };
        Ok(Some(AuditOptions {
            policy,
            path: path.clone(),
            rotation,
        }))
    }

    /// Whether events are written to standard output.
    pub fn uses_stdout(&self) -> bool {
        self.audit_log_path.as_deref() == Some(Path::new("-"))
    }

    /// Returns the flags for one of several servers on this host. Each has its own file: `SERVER-audit.log`.
    pub fn for_server(&self, server: &str) -> AuditArgs {
        let own_path = |path: &PathBuf| {
            let mut name = OsString::from(format!("{server}-"));
            name.push(path.file_name().unwrap_or_default());
            path.with_file_name(name)
        };
        AuditArgs {
            audit_log_path: self.audit_log_path.as_ref().map(own_path),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        audit: AuditArgs,
    }

    #[test]
    fn server_gets_policy_rotation_and_its_own_file() {
        let policy = tempfile::NamedTempFile::new().expect("file");
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n";
        std::fs::write(policy.path(), text).expect("write");
        let given = Line::parse_from([
            "up",
            "--audit-policy-file",
            policy.path().to_str().expect("path"),
            "--audit-log-path=/logs/audit.log",
            "--audit-log-maxsize=2",
            "--audit-log-maxbackup=3",
            "--audit-log-maxage=4",
        ]);
        let audit = given.audit.for_server("a");
        let options = audit.options().expect("options").expect("an audit log");
        assert_eq!(options.path, Path::new("/logs/a-audit.log"));
        let LogRotation {
            max_bytes,
            max_backups,
            max_age_days,
        } = options.rotation;
        assert_eq!((max_bytes, max_backups, max_age_days), (2 << 20, 3, 4));

        std::fs::write(policy.path(), "kind: Pod").expect("write");
        assert!(audit.options().is_err());
    }
}
