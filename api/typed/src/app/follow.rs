//! Tags that an App follows, and the revisions for their newer images
//! (docs/adr/080-following-a-tag.md).

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::ControllerRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{App, AppSpec, CHANGED_BY, Phase, tasks};
use crate::object::Object as _;

/// Label that admission gives to an App while it follows a tag.
pub const LABEL: &str = "app.orlop.dev/follows-tags";
/// Annotation of an App with the [`TagState`] of each followed tag, as JSON.
pub const STATES: &str = "app.orlop.dev/tags";
/// User who writes the revisions for newer images.
const AUTHOR: &str = "system:orlop:registry";
/// Default of [`FollowedTag::interval_seconds`].
pub const DEFAULT_INTERVAL: u32 = 3600;
/// Minimum of [`FollowedTag::interval_seconds`].
pub const MIN_INTERVAL: u32 = 5;
/// Number of failed checks in a row that users are told about.
pub const MAX_FAILURES: u32 = 3;
/// Maximum length of [`TagState::tried`].
const MAX_TRIED: usize = 20;

/// Tag that is checked periodically.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FollowedTag {
    /// Whether a newer image becomes a revision. Otherwise it is a notice.
    pub deploy: bool,
    /// Time between two checks, at least 5. Defaults to 3600.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = i32::MAX))]
    pub interval_seconds: Option<u32>,
}

/// Result of the checks of a tag. Images are references with digests, as in `spec.images`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct TagState {
    /// Image that the App had at the last successful check.
    pub pinned: String,
    /// Image that the tag had then.
    pub latest: String,
    /// Images that the App has had, the oldest first. None of them is deployed automatically again.
    pub tried: Vec<String>,
    /// Number of checks that have failed in a row, up to [`MAX_FAILURES`].
    pub failures: u32,
    /// Why the last check has failed.
    pub error: String,
}

/// States by the keys of `spec.follow`.
pub type TagStates = BTreeMap<String, TagState>;

// === impl TagState ===

impl TagState {
    /// Adds an image that the App has had.
    pub fn add_tried(&mut self, image: &str) {
        if !self.has_tried(image) {
            self.tried.push(image.to_owned());
        }
        self.tried
            .drain(..self.tried.len().saturating_sub(MAX_TRIED));
    }

    /// Returns whether the App has had an image.
    pub fn has_tried(&self, image: &str) -> bool {
        self.tried.iter().any(|tried| tried == image)
    }
}

// === impl App ===

impl App {
    /// Returns the results of the checks of the tags that it follows.
    pub fn tag_states(&self) -> TagStates {
        let text = self.annotation(STATES).unwrap_or("{}");
        // Error ignored: the next check replaces an invalid annotation.
        let mut states: TagStates = serde_json::from_str(text).unwrap_or_default();
        states.retain(|reference, _| self.spec.follow.contains_key(reference));
        states
    }

    /// Returns the phase of the revision that `spec` describes, unless the controller has not seen
    /// it yet.
    fn current_phase(&self) -> Option<Phase> {
        let generation = self.metadata.generation.unwrap_or(0);
        let status = self
            .status
            .as_ref()
            .filter(|status| status.observed_generation >= generation)?;
        Some(status.revisions.last()?.phase)
    }

    /// Returns whether no rollout, rollback or deletion is going on.
    pub fn is_settled(&self) -> bool {
        matches!(
            self.current_phase(),
            Some(Phase::Succeeded | Phase::RolledBack | Phase::Failed)
        ) && !self.is_terminating()
    }

    /// Returns whether `spec` has a newer image that no user has asked for, and that was rolled
    /// back completely.
    pub fn has_rejected_image(&self) -> bool {
        let is_complete = self
            .status
            .as_ref()
            .is_some_and(|status| status.kept.is_empty());
        let is_automatic = self.annotation(CHANGED_BY) == Some(AUTHOR);
        self.current_phase() == Some(Phase::RolledBack) && is_complete && is_automatic
    }

    /// Returns whether a newer image may become a revision now. That would replace the failed
    /// revision of a user, and nothing could be observed while a service is stopped.
    pub fn accepts_newer_image(&self) -> bool {
        let mut conditions = self.status.iter().flat_map(|status| &status.conditions);
        let is_ready = conditions
            .any(|condition| condition.type_ == super::READY && condition.status == "True");
        let has_succeeded = self.current_phase() == Some(Phase::Succeeded) && is_ready;
        (has_succeeded || self.has_rejected_image()) && self.spec.stopped_server().is_none()
    }

    /// Returns the revision that runs, with `image` for the tag `reference`. `None` if it may not
    /// be deployed automatically. `stored` are the ControllerRevisions of the App.
    pub fn with_newer_image(
        &self,
        reference: &str,
        image: &str,
        stored: &[ControllerRevision],
    ) -> Option<AppSpec> {
        if !self.accepts_newer_image() {
            return None;
        }

        let status = self.status.as_ref()?;
        let named = |name: &str| stored.iter().find(|revision| revision.name() == name);
        // Error ignored: without the content of what runs, nothing is deployed, and the notice
        // stays.
        let running = self.target_spec(status, &named).ok()?;

        let mut spec = AppSpec {
            rollback_to: None,
            stop_jobs: false,
            ..running
        };
        let earlier = spec.images.insert(reference.to_owned(), image.to_owned())?;
        if earlier == image {
            return None;
        }

        for entry in &mut spec.objects {
            if replace_image(entry, &earlier, image) {
                tasks::unskip(entry);
            } else {
                tasks::skip_after_rollback(self, entry);
            }
        }
        spec.repeat_tasks(self, &|_| true);
        Some(spec)
    }
}

/// Replaces the image of containers and of image volumes, and returns whether there was one.
fn replace_image(value: &mut Value, earlier: &str, image: &str) -> bool {
    let mut is_replaced = false;
    match value {
        Value::Array(items) => {
            for item in items {
                is_replaced |= replace_image(item, earlier, image);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if ["image", "reference"].contains(&name.as_str())
                    && field.as_str() == Some(earlier)
                {
                    *field = image.into();
                    is_replaced = true;
                }
                is_replaced |= replace_image(field, earlier, image);
            }
        }
        _ => {}
    }
    is_replaced
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn app(phase: &str, author: &str) -> App {
        let pod = json!({"containers": [{"image": "a:1@old", "args": ["a:1@old"]}, {"image": "b:1@old"}]});
        let entry = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"template": {"spec": pod}}});
        let spec = AppSpec {
            objects: vec![entry],
            images: [("a:1".into(), "a:1@old".into())].into(),
            ..AppSpec::default()
        };
        let revision = json!({"number": 1, "digest": spec.digest(), "phase": phase});
        let ready = json!({"type": "Ready", "status": "True", "reason": "", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"targetRevision": 1, "revisions": [revision], "conditions": [ready]});
        let metadata = json!({"name": "shop", "annotations": {CHANGED_BY: author}});
        let app = json!({"metadata": metadata, "spec": spec, "status": status});
        serde_json::from_value(app).unwrap()
    }

    #[test]
    fn only_the_image_is_replaced() {
        let spec = app("Succeeded", "")
            .with_newer_image("a:1", "a:1@new", &[])
            .unwrap();
        let expected = json!([{"image": "a:1@new", "args": ["a:1@old"]}, {"image": "b:1@old"}]);
        assert_eq!(
            spec.objects[0]["spec"]["template"]["spec"]["containers"],
            expected
        );
        assert_eq!(spec.images["a:1"], "a:1@new");
    }

    #[test]
    fn newer_image_replaces_neither_a_rollout_nor_the_failure_of_a_user() {
        for phase in ["Progressing", "Observing", "RollingBack", "Failed"] {
            assert!(!app(phase, AUTHOR).accepts_newer_image(), "{phase}");
        }
        assert!(!app("RolledBack", "alice").accepts_newer_image());
        assert!(app("RolledBack", AUTHOR).accepts_newer_image());

        let mut changed = app("Succeeded", "");
        changed.metadata.generation = Some(2);
        assert!(!changed.accepts_newer_image());
    }
}
