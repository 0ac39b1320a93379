//! Objects through which alerts are configured, and their health is reported (docs/guides/alerts.md).

pub mod config;
pub mod silence;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Namespace of the objects below.
pub const NAMESPACE: &str = "kube-system";
/// Name of the Secret with the [`Config`](config::Config), and of the ConfigMap with the [`Record`].
pub const NAME: &str = "orlop-alerts";
/// Name of the Secret with the state of the alerts. It describes objects of all namespaces, so it is no ConfigMap.
pub const STATE_NAME: &str = "orlop-alerts-state";
/// Key of the record and of the state in their objects.
pub const KEY: &str = "status";
/// Annotation of the Secret [`NAME`]. Each new value requests one test message.
pub const TEST_ANNOTATION: &str = "orlop.dev/alert-test";

/// Health of alerting, for `orlop status`. It contains neither URLs nor texts of alerts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// Names of the receivers.
    pub receivers: Vec<String>,
    /// Number of firing alerts.
    pub firing: usize,
    /// Number of root causes that get no alert, because there are too many.
    pub omitted: usize,
    /// Number of silences that are in effect.
    pub silences: usize,
    /// Everything that keeps messages from being sent.
    pub errors: Vec<String>,
    /// Result of the last test.
    pub test: TestResult,
}

/// Result of a test message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TestResult {
    /// Value of [`TEST_ANNOTATION`].
    pub id: String,
    /// Errors by the name of the receiver. All others have accepted the message.
    pub errors: BTreeMap<String, String>,
}
