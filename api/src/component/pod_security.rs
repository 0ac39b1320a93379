//! The Pod Security Standards: the levels that a namespace selects, and what a pod violates.

use serde_json::Value;

use self::checks::PodView;
pub use self::checks::Violation;
use self::policy::LevelVersion;

mod baseline;
mod checks;
pub mod policy;
mod restricted;

/// Returns the violations of a pod or pod template.
pub fn violations(standard: LevelVersion, pod: &Value) -> Vec<Violation> {
    checks::violations(
        standard,
        &PodView { annotations: &pod["metadata"]["annotations"], spec: &pod["spec"] },
    )
}

/// Describes violations as the messages of Kubernetes do.
pub fn details(violations: &[Violation]) -> String {
    let words = violations.iter().map(|violation| match violation.detail.as_str() {
        "" => violation.reason.to_owned(),
        detail => format!("{} ({detail})", violation.reason),
    });
    words.collect::<Vec<_>>().join(", ")
}
