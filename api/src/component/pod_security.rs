//! The Pod Security Standards: the levels that a namespace selects, and what a pod violates.

use serde_json::Value;

use self::checks::PodView;
pub use self::checks::Violation;
use self::policy::{LevelVersion, SecurityVersion};

mod baseline;
mod checks;
pub mod policy;
mod restricted;

/// Returns the violations of a pod or pod template.
pub fn violations(standard: LevelVersion, pod: &Value) -> Vec<Violation> {
    let minor = match standard.version {
        SecurityVersion::Latest => u32::MAX,
        SecurityVersion::Minor(minor) => minor,
    };
    let pod = PodView {
        annotations: &pod["metadata"]["annotations"],
        spec: &pod["spec"],
        minor,
    };
    checks::violations(standard.level, &pod)
}

/// Describes violations as the messages of Kubernetes do.
pub fn details(violations: &[Violation]) -> String {
    let words = violations
        .iter()
        .map(|violation| match violation.detail.as_str() {
            "" => violation.reason.to_owned(),
            detail => format!("{} ({detail})", violation.reason),
        });
    words.collect::<Vec<_>>().join(", ")
}
