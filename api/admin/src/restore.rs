//! Annotations by which a restore keeps other clients from creating objects in its namespace, and creates objects with
//! their status: `docs/adr/037-restores.md`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Start of every recovery file of the backups, by which the file is recognized under any name.
pub const RECOVERY_FILE_TITLE: &str = "# Recovery file of an Orlop cluster.";

/// Annotation of a Namespace whose restore has not finished. The value is a [`RestoreLock`] as JSON.
pub const RESTORING: &str = "backup.orlop.dev/restoring";
/// Annotation of an object in a create request: the object is exempt from the [`RestoreLock`], and keeps its status.
/// The server removes the annotation.
pub const RESTORE: &str = "backup.orlop.dev/restore";

/// Objects that only a restore may create in a namespace, and what a repeated command needs to continue that restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreLock {
    /// ID of the backup; empty for `orlop volume recover`.
    pub backup: String,
    /// Claims that do not have their data yet. Neither they nor pods that use them can be created.
    pub claims: BTreeSet<String>,
    /// Whether objects without a controller cannot be created either, because the backup may have them.
    pub all_objects: bool,
    /// Arguments of `orlop` for a restore that replaces data, without those that select the backup. Empty for a
    /// `restore-namespace` without `--overwrite`.
    #[serde(default)]
    pub command: Vec<String>,
    /// Number of the files in which this restore keeps the previous data.
    #[serde(default)]
    pub number: u64,
    /// Claims that had no file to keep. If they have one now, it is from this restore.
    #[serde(default)]
    pub without_file: BTreeSet<String>,
    /// Whether all claims have their data, so that pods may have written to it.
    #[serde(default)]
    pub has_data: bool,
}

impl RestoreLock {
    /// Returns the lock of a Namespace. An invalid annotation locks all objects.
    pub fn of(namespace: &Value) -> Option<Self> {
        let text = namespace["metadata"]["annotations"][RESTORING].as_str()?;
        let invalid = || Self {
            backup: "ID".to_owned(),
            all_objects: true,
            ..Self::default()
        };
        // Error ignored: the fallback locks everything.
        Some(serde_json::from_str(text).unwrap_or_else(|_| invalid()))
    }

    /// Returns the value of the annotation.
    pub fn encode(&self) -> Value {
        json!(self).to_string().into()
    }

    /// Returns the arguments of `orlop` that continue the restore, without those that select the repository.
    pub fn arguments<'a>(&'a self, namespace: &'a str) -> Vec<&'a str> {
        let mut arguments: Vec<&str> = self.command.iter().map(String::as_str).collect();
        if arguments.is_empty() {
            arguments.extend(["backup", "restore-namespace", namespace]);
        }
        if !self.backup.is_empty() {
            arguments.extend(["--backup", self.backup.as_str()]);
        }
        arguments
    }

    /// Returns the commands that end the lock of a namespace.
    pub fn advice(&self, namespace: &str) -> String {
        format!(
            "if the restore was interrupted, repeat `orlop {}`, or give it up with `orlop annotate namespace \
             {namespace} {RESTORING}-`",
            self.arguments(namespace).join(" ")
        )
    }
}
