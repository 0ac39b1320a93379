//! Fixes: the writes that remove a finding, how sure that is, and what they put at risk.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object_id::ObjectId;

/// Field of a template that `rollout restart` sets to the current time.
pub const RESTARTED_AT: &str = "metadata.annotations[kubectl.kubernetes.io/restartedAt]";

/// Parts of the paths of fields that allow or forbid something, apart from `securityContext`.
pub const SECURITY_FIELDS: [&str; 10] = [
    "allowedRoutes",
    "automountServiceAccountToken",
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostPath",
    "hostUsers",
    "pod-security.kubernetes.io",
    "runtimeClassName",
    "serviceAccountName",
];

/// Kinds whose deletion can delete data.
const DATA_KINDS: [&str; 8] = [
    "ConfigMap",
    "CustomResourceDefinition",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Secret",
    "VolumeSnapshot",
    "VolumeSnapshotContent",
];
/// API groups whose objects allow or forbid something.
const SECURITY_GROUPS: [&str; 2] = ["admissionregistration.k8s.io", "rbac.authorization.k8s.io"];

/// Proposed fix. One without writes is advice, which `--fix` cannot apply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Fix {
    /// What to do, as an imperative without a full stop: `send the traffic to port 8080`.
    pub summary: String,
    /// How sure it is that the fix works.
    pub confidence: Confidence,
    /// Changes, in order.
    pub writes: Vec<Write>,
    /// Changes for a reader, in a few short lines: `FIELD: OLD -> NEW`, or a diff of a Compose file. If an explanation
    /// sets neither these nor a command, they are derived from the writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// Shell command that makes the changes; may be empty. If an explanation sets none, it is derived from the writes.
    pub command: String,
    /// Harm that the fix can do.
    pub risks: Vec<Risk>,
    /// Requests that make the writes. Explanations leave it empty.
    pub requests: Vec<WriteRequest>,
    /// Why the fix was not simulated, or cannot be applied by the caller. Explanations leave it empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub caveat: String,
}

/// How sure it is that a fix works. A smaller value is surer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Confidence {
    /// On a copy of the state, the finding is gone after the fix, and no new one appears.
    Simulated,
    /// The fix matches an observation, such as the port on which a program listens.
    Observed,
    /// Only running the program shows whether the fix works.
    #[default]
    Guess,
}

/// Harm that a fix can do. A greater value is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Risk {
    /// Pods are replaced or stopped.
    RestartsPods,
    /// Objects of other applications or namespaces are affected.
    AffectsOthers,
    /// The cleanup that a finalizer stands for does not happen.
    SkipsCleanup,
    /// More is allowed than before: by a policy, a role or a security setting.
    WeakensSecurity,
    /// Data is deleted, or can be.
    DeletesData,
}

/// Change of one object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Write {
    /// Object that is changed.
    pub object: ObjectId,
    /// What happens to it.
    pub change: Change,
}

/// What a [`Write`] does. Fields are paths as in `spec.containers[0].image` and `metadata.labels[example.com/team]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// Replaces the value of a field, and creates missing parents. A path that ends with `[-]` appends to a list.
    Set {
        /// Path of the field.
        field: String,
        /// New value.
        value: Value,
    },
    /// Removes a field or an item of a list.
    Remove {
        /// Path of the field.
        field: String,
    },
    /// Creates the object from this manifest. Its `apiVersion`, `kind`, name and namespace may be missing.
    Create(Value),
    /// Deletes the object. Later writes wait until it is gone.
    Delete,
}

/// API request that changes an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WriteRequest {
    /// Object that is changed.
    pub object: ObjectId,
    /// `POST`, `PATCH` or `DELETE`.
    pub method: String,
    /// Path of the URL, with its query.
    pub path: String,
    /// Media type of the body.
    pub content_type: String,
    /// Body.
    pub body: Value,
    /// Changes for a reader, one line each: `spec.replicas: 4 -> 3`.
    pub changes: Vec<String>,
}

// === impl Fix ===

impl Fix {
    /// Returns a fix that a simulation can check: scheduling, quotas, selectors, references, policies.
    ///
    /// Before it is shown, it is tried on a copy of the state. It is dropped if it does not work there, and becomes a
    /// guess if it cannot be tried.
    pub fn simulated(summary: impl Into<String>) -> Self {
        Self {
            confidence: Confidence::Simulated,
            ..Self::guess(summary)
        }
    }

    /// Returns a fix that matches an observation.
    pub fn observed(summary: impl Into<String>) -> Self {
        Self {
            confidence: Confidence::Observed,
            ..Self::guess(summary)
        }
    }

    /// Returns a fix that depends on what a program does: memory limits, probes, images.
    pub fn guess(summary: impl Into<String>) -> Self {
        Self {
            summary: summary.into(),
            ..Self::default()
        }
    }

    /// Returns the requests as a text without the time of a restart. Equal texts of two answers mean equal changes.
    pub fn requests_without_time(&self) -> String {
        let times = self.writes.iter().filter_map(|write| match &write.change {
            Change::Set { field, value } if field.ends_with(RESTARTED_AT) => value.as_str(),
            _ => None,
        });
        times.fold(
            serde_json::json!(self.requests).to_string(),
            |text, time| text.replace(time, ""),
        )
    }

    /// Adds a write.
    #[must_use]
    pub fn write(mut self, write: Write) -> Self {
        self.writes.push(write);
        self
    }

    /// Adds a write that sets a field.
    #[must_use]
    pub fn set(self, object: ObjectId, field: impl Into<String>, value: impl Into<Value>) -> Self {
        self.write(Write::set(object, field, value))
    }

    /// Sets the command, if there is a better one than `orlop why --fix`. It must name the namespace.
    #[must_use]
    pub fn command(mut self, command: impl Into<String>) -> Self {
        self.command = command.into();
        self
    }

    /// Adds a risk.
    #[must_use]
    pub fn risk(mut self, risk: Risk) -> Self {
        if let Err(position) = self.risks.binary_search(&risk) {
            self.risks.insert(position, risk);
        }
        self
    }
}

// === impl WriteRequest ===

impl WriteRequest {
    /// Returns a request without a description of its changes.
    pub fn new(
        object: ObjectId,
        method: &str,
        path: String,
        content_type: &str,
        body: Value,
    ) -> Self {
        let method = method.to_owned();
        Self {
            object,
            method,
            path,
            content_type: content_type.to_owned(),
            body,
            changes: Vec::new(),
        }
    }

    /// Whether the request may fail, or undo something, if it is sent after `earlier`.
    pub(crate) fn conflicts_with(&self, earlier: &WriteRequest) -> bool {
        if self.object != earlier.object {
            return false;
        }
        // Only the body of a JSON patch is a list.
        let (Some(own), Some(others)) = (self.body.as_array(), earlier.body.as_array()) else {
            return true;
        };

        let path =
            |operation: &Value| format!("{}/", operation["path"].as_str().unwrap_or_default());
        let mut changed: Vec<String> = others
            .iter()
            .filter(|operation| operation["op"] != "test")
            .map(path)
            .collect();
        changed.extend(["/metadata/generation/", "/metadata/resourceVersion/"].map(str::to_owned));

        let overlap = |a: &str, b: &str| a.starts_with(b) || b.starts_with(a);
        own.iter()
            .map(path)
            .any(|used| changed.iter().any(|other| overlap(&used, other)))
    }
}

// === impl Write ===

impl Write {
    /// Returns a [`Change::Set`].
    pub fn set(object: ObjectId, field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self {
            object,
            change: Change::Set {
                field: field.into(),
                value: value.into(),
            },
        }
    }

    /// Returns a [`Change::Remove`].
    pub fn remove(object: ObjectId, field: impl Into<String>) -> Self {
        Self {
            object,
            change: Change::Remove {
                field: field.into(),
            },
        }
    }

    /// Returns a [`Change::Create`].
    pub fn create(object: ObjectId, manifest: Value) -> Self {
        Self {
            object,
            change: Change::Create(manifest),
        }
    }

    /// Returns a [`Change::Delete`].
    pub fn delete(object: ObjectId) -> Self {
        Self {
            object,
            change: Change::Delete,
        }
    }
}

/// Returns the worst risk that a write has whatever the explanation says.
pub fn evident_risk(write: &Write) -> Option<Risk> {
    let id = &write.object;
    let field = match &write.change {
        Change::Set { field, .. } | Change::Remove { field } => field.as_str(),
        Change::Create(_) | Change::Delete => "",
    };
    let is_deletion = write.change == Change::Delete;
    // At another port, a webhook must still have the certificate of its Service.
    let protects = (SECURITY_GROUPS.contains(&id.group.as_str()) && !field.ends_with(".service.port"))
        || ["NetworkPolicy", "ReferenceGrant"].contains(&id.kind.as_str())
        || SECURITY_FIELDS.iter().any(|part| field.contains(part))
        // A user ID other than root's is more restrictive.
        || (field.contains("securityContext") && !matches!(&write.change, Change::Set { value, .. }
            if field.ends_with(".runAsUser") && value.as_u64().is_some_and(|user| user > 0)));
    if is_deletion && DATA_KINDS.contains(&id.kind.as_str()) {
        Some(Risk::DeletesData)
    } else if protects {
        Some(Risk::WeakensSecurity)
    } else if field.contains("finalizers") {
        Some(Risk::SkipsCleanup)
    } else if field.starts_with("spec.template")
        || (is_deletion && ["Pod", "Job"].contains(&id.kind.as_str()))
    {
        Some(Risk::RestartsPods)
    } else {
        None
    }
}

#[test]
fn a_later_restart_is_the_same_change() {
    let text = |field: &str, time: &str| {
        let fix = Fix::guess("restart").write(Write::set(ObjectId::default(), field, time));
        let request = WriteRequest {
            body: time.into(),
            ..WriteRequest::default()
        };
        Fix {
            requests: vec![request],
            ..fix
        }
        .requests_without_time()
    };
    let first = "2026-01-01T00:00:00Z";
    let second = "2026-01-01T00:00:09Z";
    assert_eq!(text(RESTARTED_AT, first), text(RESTARTED_AT, second));
    assert_ne!(text("data.since", first), text("data.since", second));
}

#[test]
fn patches_of_one_object_conflict_only_where_they_overlap() {
    let patch = |op: &str, path: &str| WriteRequest {
        body: serde_json::json!([{"op": op, "path": path}]),
        ..WriteRequest::default()
    };
    let earlier = patch("replace", "/spec/ports/1/port");

    assert!(!patch("replace", "/spec/ports/10/port").conflicts_with(&earlier));
    assert!(patch("test", "/spec/ports/1").conflicts_with(&earlier));
    assert!(patch("test", "/metadata/generation").conflicts_with(&earlier));
}
