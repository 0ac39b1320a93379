//! The service of a Compose file that an object was made from, and fixes that edit that file.

use api_typed::app::{APP_LABEL, SERVICE_LABEL};
use api_typed::object::Object as _;
use explain_types::Fix;
use explain_types::shell::quote;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

/// Service of the Compose file of an App.
#[derive(Clone)]
pub(crate) struct Origin {
    pub namespace: String,
    pub app: String,
    pub service: String,
}

// === impl Origin ===

impl Origin {
    /// Returns the origin of an object; `None` if it is not from a Compose file.
    pub fn of_json(object: &Value) -> Option<Self> {
        let metadata = &object["metadata"];
        Some(Self {
            namespace: metadata["namespace"].as_str()?.to_owned(),
            app: metadata["labels"][APP_LABEL].as_str()?.to_owned(),
            service: metadata["labels"][SERVICE_LABEL].as_str()?.to_owned(),
        })
    }

    /// Like [`Origin::of_json`], for a pod.
    pub fn of_pod(pod: &Pod) -> Option<Self> {
        Some(Self {
            namespace: pod.namespace().to_owned(),
            app: pod.label(APP_LABEL)?.to_owned(),
            service: pod.label(SERVICE_LABEL)?.to_owned(),
        })
    }

    /// Returns the origin of a container of the pod. Those after the first are services that use its network.
    pub fn of_container(&self, index: usize, name: &str) -> Self {
        let service = if index == 0 {
            self.service.clone()
        } else {
            name.to_owned()
        };
        Self {
            service,
            ..self.clone()
        }
    }

    /// Returns the path of a key of the service, such as `services.web.ports`. `key` may be empty.
    pub fn key(&self, key: &str) -> String {
        let separator = if key.is_empty() { "" } else { "." };
        format!("services.{}{separator}{key}", self.service)
    }

    /// Returns the diff of some lines below a key of the service.
    pub fn diff(&self, key: &str, old: &[String], new: &[String]) -> Vec<String> {
        let removed = old
            .iter()
            .filter(|line| !new.contains(line))
            .map(|line| format!("- {line}"));
        let added = new
            .iter()
            .filter(|line| !old.contains(line))
            .map(|line| format!("+ {line}"));
        std::iter::once(format!("{}:", self.key(key)))
            .chain(removed)
            .chain(added)
            .collect()
    }

    /// Makes a fix an edit of the Compose file. A patch of an object would last only until the next revision.
    pub fn edit(&self, fix: Fix, diff: Vec<String>) -> Fix {
        let mut command = format!("orlop deploy -p {}", quote(&self.app));
        if self.namespace != self.app {
            command = format!("{command} -n {}", quote(&self.namespace));
        }

        let summary = format!("in the Compose file, {}", fix.summary);
        Fix {
            summary,
            changes: diff,
            command,
            writes: Vec::new(),
            ..fix
        }
    }
}
