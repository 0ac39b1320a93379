//! The plan that a command prints with `--dry-run`, and its JSON form (docs/reference/plans.md).

use serde::{Deserialize, Serialize};

/// Version of the JSON form. It changes when a field is removed or gets another meaning.
pub const VERSION: u32 = 1;

/// What a command would do.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// Version of the format: [`VERSION`].
    pub version: u32,
    /// Cluster that a deployment changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    /// Real paths of the files and directories that a deployment takes from outside the project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outside_files: Vec<String>,
    /// Steps, in the order of the text form.
    pub steps: Vec<Step>,
    /// Workloads that stop, and claims whose pods are stopped.
    pub interruptions: Vec<Impact>,
    /// Claims whose present data the application will no longer have.
    pub data_loss: Vec<Impact>,
    /// Remarks on the plan as a whole.
    pub warnings: Vec<String>,
}

/// Cluster that a command is connected to.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Cluster {
    /// Context of the kubeconfig; empty if none is used.
    pub context: String,
    /// URL of the API server.
    pub server: String,
}

/// What a command does with one object.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Step {
    /// Verb of the step, such as `update`.
    pub action: Action,
    /// Object that the step is about.
    #[serde(flatten)]
    pub object: Object,
    /// Names of the fields that change, without their values.
    pub fields: Vec<String>,
    /// The step as a line for users.
    pub message: String,
}

/// Verb of a step.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Creates an object.
    Create,
    /// Changes an object.
    Update,
    /// Deletes an object, or removes a server.
    Delete,
    /// Runs a Job.
    Run,
    /// Leaves something in the cluster as it is.
    Keep,
    /// Rolls out the failed revision of an App again.
    Retry,
    /// Builds an image.
    Build,
    /// Copies an image from another registry, or to other nodes.
    Copy,
    /// Uploads the files of a mount.
    Upload,
    /// Restores something from a backup.
    Restore,
    /// Leaves out a part of a backup.
    Skip,
    /// Cannot restore a part of a backup.
    Fail,
    /// Marks a node unschedulable.
    Cordon,
    /// Evicts a pod.
    Evict,
    /// Uninstalls Orlop from the host of a node.
    Uninstall,
}

/// Object that a part of a plan is about.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, derive_more::Display)]
#[display("{kind}/{name}")]
pub struct Object {
    /// Kind, such as `Deployment`.
    pub kind: String,
    /// Namespace; empty if it has none.
    pub namespace: String,
    /// Name.
    pub name: String,
}

/// Harm that a command does to an object.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Impact {
    /// The workload or claim.
    #[serde(flatten)]
    pub object: Object,
    /// Cause, for users.
    pub reason: String,
}

// === impl Plan ===

impl Default for Plan {
    fn default() -> Self {
        Self {
            version: VERSION,
            cluster: None,
            outside_files: Vec::new(),
            steps: Vec::new(),
            interruptions: Vec::new(),
            data_loss: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

impl Plan {
    /// Returns the lines about the cluster and the files from outside, which precede the rest of the text form.
    pub fn header(&self) -> Vec<String> {
        let cluster =
            self.cluster
                .iter()
                .map(|Cluster { context, server }| match context.as_str() {
                    "" => format!("Cluster: {server}"),
                    _ => format!("Cluster: {context} ({server})"),
                });
        cluster
            .chain(
                self.outside_files
                    .iter()
                    .map(|path| format!("From outside the project: {path}")),
            )
            .collect()
    }

    /// Returns the text form for commands that have none of their own: one line for each entry.
    pub fn lines(&self) -> Vec<String> {
        let steps = self.steps.iter().map(|step| step.message.clone());
        let interruptions = self
            .interruptions
            .iter()
            .map(|impact| impact.line("interruption"));
        let data_loss = self.data_loss.iter().map(|impact| impact.line("data loss"));
        let warnings = self
            .warnings
            .iter()
            .map(|warning| format!("warning: {warning}"));
        steps
            .chain(interruptions)
            .chain(data_loss)
            .chain(warnings)
            .collect()
    }
}

// === impl Step ===

impl Step {
    /// Creates a step without fields.
    pub fn new(action: Action, object: Object, message: String) -> Self {
        Self {
            action,
            object,
            fields: Vec::new(),
            message,
        }
    }
}

// === impl Object ===

impl Object {
    /// Creates a reference to an object.
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Creates a reference to the object with the key `NAMESPACE/NAME`, or `NAME` if it has no namespace.
    pub fn with_key(kind: &str, key: &str) -> Self {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        Self::new(kind, namespace, name)
    }
}

// === impl Impact ===

impl Impact {
    /// Creates an entry of [`Plan::interruptions`] or [`Plan::data_loss`].
    pub fn new(object: &Object, reason: &str) -> Self {
        Self {
            object: object.clone(),
            reason: reason.to_owned(),
        }
    }

    /// Returns the entry as a line that begins with a label, such as `data loss`.
    pub fn line(&self, label: &str) -> String {
        let Self { object, reason } = self;
        match object.namespace.as_str() {
            "" => format!("{label}: {object}: {reason}"),
            namespace => format!("{label}: {object} in namespace {namespace}: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn empty_plan_has_all_fields() {
        let expected =
            json!({"version": 1, "steps": [], "interruptions": [], "dataLoss": [], "warnings": []});
        assert_eq!(json!(Plan::default()), expected);
    }

    #[test]
    fn cluster_and_outside_files_are_in_json_and_text() {
        let cluster = Cluster {
            context: "prod".into(),
            server: "https://a:6443".into(),
        };
        let plan = Plan {
            cluster: Some(cluster),
            outside_files: vec!["/etc/key".into()],
            ..Plan::default()
        };

        assert_eq!(
            plan.header(),
            [
                "Cluster: prod (https://a:6443)",
                "From outside the project: /etc/key"
            ]
        );
        assert_eq!(
            json!(plan)["cluster"],
            json!({"context": "prod", "server": "https://a:6443"})
        );
        assert_eq!(json!(plan)["outsideFiles"], json!(["/etc/key"]));
    }

    #[test]
    fn json_and_text_have_the_same_entries() {
        let web = Object::with_key("Deployment", "shop/web");
        let plan = Plan {
            steps: vec![Step::new(
                Action::Cordon,
                Object::with_key("Node", "a"),
                "cordon Node/a".into(),
            )],
            interruptions: vec![Impact::new(&web, "it stops")],
            data_loss: vec![Impact::new(
                &Object::new("PersistentVolumeClaim", "shop", "db"),
                "it is deleted",
            )],
            warnings: vec!["two servers remain".into()],
            ..Plan::default()
        };

        let expected = json!({
            "version": 1,
            "steps": [{
                "action": "cordon", "kind": "Node", "namespace": "", "name": "a", "fields": [],
                "message": "cordon Node/a",
            }],
            "interruptions": [{"kind": "Deployment", "namespace": "shop", "name": "web", "reason": "it stops"}],
            "dataLoss": [
                {"kind": "PersistentVolumeClaim", "namespace": "shop", "name": "db", "reason": "it is deleted"},
            ],
            "warnings": ["two servers remain"],
        });
        assert_eq!(json!(plan), expected);
        assert_eq!(serde_json::from_value::<Plan>(expected).unwrap(), plan);

        let lines = [
            "cordon Node/a",
            "interruption: Deployment/web in namespace shop: it stops",
            "data loss: PersistentVolumeClaim/db in namespace shop: it is deleted",
            "warning: two servers remain",
        ];
        assert_eq!(plan.lines(), lines);
    }
}
