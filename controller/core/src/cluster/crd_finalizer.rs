//! CRD finalizer: deletes the custom objects of a terminating CustomResourceDefinition, then
//! removes its finalizer.
//!
//! The API server rejects new objects of such a CRD, so an empty list stays empty.

use std::collections::BTreeMap;

use api::rbac::Rule;
use api_typed::finalizer;
use jiff::Timestamp;
use serde_json::Value;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, Plan, delete_listed, merge_patch_any,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::{ChangeKind, MetadataChange, Watches};
use crate::framework::write::{ObjectRef, RestMapping};

/// Finalizer that this controller removes.
const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Interval of checks for remaining objects.
const RETRY_SECONDS: i64 = 5;

const GROUP: &str = "apiextensions.k8s.io";
const PLURAL: &str = "customresourcedefinitions";

/// CRD finalizer.
#[derive(Default)]
pub struct CrdFinalizer {
    /// CRDs that wait for the deletion of their objects. Their complete documents are too large to
    /// cache.
    waiting: ControllerState<BTreeMap<Key, TerminatingDefinition>>,
}

/// Terminating CRD with this controller's finalizer.
#[derive(Clone, Debug, PartialEq)]
struct TerminatingDefinition {
    key: Key,
    uid: String,
    revision: u64,
    finalizers: Vec<String>,
}

impl Controller for CrdFinalizer {
    const NAME: &'static str = "custom-resource-definition-controller";
    const RULES: &'static [Rule] = &[
        rule(
            GROUP,
            &[PLURAL],
            &["get", "list", "patch", "update", "watch"],
        ),
        rule("*", &["*"], &["delete", "get", "list"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.all_metadata(Self::object_changed);
    }

    fn reconcile(&self, _: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let definition = self.waiting.lock().get(key).cloned();
        match definition {
            Some(definition) => reconcile(&definition, cx.live_reads, cx.now),
            None => Plan::default(),
        }
    }
}

impl CrdFinalizer {
    /// Reconciles a terminating CRD when it has changed, and when one of its objects was deleted.
    fn object_changed(&self, change: &MetadataChange) -> Vec<Key> {
        let resource = change.resource;
        let object = change.object;
        let mut waiting = self.waiting.lock();
        if resource.group == GROUP && resource.plural == PLURAL {
            let key = Key::cluster(object.name);
            let is_waiting =
                object.is_terminating && object.finalizers.iter().any(|name| name == FINALIZER);
            if change.kind == ChangeKind::Deleted || !is_waiting {
                waiting.remove(&key);
                return Vec::new();
            }

            let definition = TerminatingDefinition {
                key: key.clone(),
                uid: object.uid.to_string(),
                revision: object.revision,
                finalizers: object.finalizers.to_vec(),
            };
            waiting.insert(key.clone(), definition);
            return vec![key];
        }

        if change.kind != ChangeKind::Deleted || waiting.is_empty() {
            return Vec::new();
        }
        let defined_by = Key::cluster(format!("{}.{}", resource.plural, resource.group));
        if waiting.contains_key(&defined_by) {
            vec![defined_by]
        } else {
            Vec::new()
        }
    }
}

/// Reconciles a CRD. Reads the complete CRD with a live read, then lists its objects.
fn reconcile(
    definition: &TerminatingDefinition,
    live_read_results: &LiveReadResults,
    now: Timestamp,
) -> Plan {
    let retry_at = add_seconds(now, RETRY_SECONDS);
    let crd_read = LiveRead::GetObject(target(definition));
    let document = match live_read_results.get(&crd_read) {
        None => return Plan::with_live_reads(vec![crd_read]),
        Some(LiveReadResult::Document(document)) => document,
        Some(LiveReadResult::Failed(_)) => return Plan::with_requeue(retry_at),
        Some(_) => return Plan::default(),
    };

    // A CRD that was never established has no objects.
    let Some(served_resource) = served_resource(document) else {
        return remove_finalizer(definition);
    };

    let objects = LiveRead::List(served_resource.clone(), String::new());
    match live_read_results.get(&objects) {
        None => Plan::with_live_reads(vec![objects]),
        Some(LiveReadResult::Listed(remaining)) if remaining.is_empty() => {
            remove_finalizer(definition)
        }
        Some(LiveReadResult::Listed(remaining)) => {
            let mut plan = Plan::with_requeue(retry_at);
            plan.push_parallel(delete_listed(&served_resource, remaining));
            plan
        }
        Some(LiveReadResult::Failed(_)) => Plan::with_requeue(retry_at),
        Some(_) => Plan::default(),
    }
}

fn target(definition: &TerminatingDefinition) -> ObjectRef {
    let resource = RestMapping::new(GROUP, "v1", "CustomResourceDefinition", PLURAL, false);
    ObjectRef {
        resource,
        key: definition.key.clone(),
    }
}

/// Returns the resource for a served version, or `None` if the CRD is not established.
fn served_resource(definition: &Value) -> Option<RestMapping> {
    let spec = &definition["spec"];
    let status = &definition["status"];
    let is_established = status["conditions"]
        .as_array()?
        .iter()
        .any(|condition| condition["type"] == "Established" && condition["status"] == "True");
    if !is_established {
        return None;
    }

    let version = spec["versions"]
        .as_array()?
        .iter()
        .find(|version| version["served"] == true)?;
    let text = |value: &Value| value.as_str().map(str::to_owned);
    Some(RestMapping::new(
        text(&spec["group"])?,
        text(&version["name"])?,
        text(&status["acceptedNames"]["kind"])?,
        text(&status["acceptedNames"]["plural"])?,
        spec["scope"] == "Namespaced",
    ))
}

fn remove_finalizer(definition: &TerminatingDefinition) -> Plan {
    let body = finalizer::merge_patch(&definition.finalizers, FINALIZER, false);
    Plan::with_write(merge_patch_any(
        target(definition),
        &definition.uid,
        definition.revision,
        body,
    ))
}

#[cfg(test)]
mod tests {
    use api_typed::time::to_api_time;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::json;

    use super::*;
    use crate::framework::write::ApiWrite;

    fn definition() -> TerminatingDefinition {
        TerminatingDefinition {
            key: Key::cluster("widgets.example.com"),
            uid: "u".into(),
            revision: 7,
            finalizers: vec![FINALIZER.into(), "other".into()],
        }
    }

    /// `left` has the names of the remaining objects; the suffix `!` marks a terminating one.
    fn check(established: &str, left: &[&str], expected: &[&str]) {
        let definition = definition();
        let now = Timestamp::UNIX_EPOCH;
        let document = json!({
            "spec": {"group": "example.com", "scope": "Namespaced",
                "versions": [{"name": "v1beta1", "served": false}, {"name": "v1", "served": true}]},
            "status": {"acceptedNames": {"plural": "widgets", "kind": "Widget"},
                "conditions": [{"type": "Established", "status": established}]}});
        let objects = left.iter().map(|text| ObjectMeta {
            name: Some(text.trim_end_matches('!').into()),
            namespace: Some("default".into()),
            deletion_timestamp: text.ends_with('!').then(|| to_api_time(now)),
            ..ObjectMeta::default()
        });
        let widgets = RestMapping::new("example.com", "v1", "Widget", "widgets", true);
        let live_read_results = LiveReadResults::from([
            (
                LiveRead::GetObject(target(&definition)),
                LiveReadResult::Document(Box::new(document)),
            ),
            (
                LiveRead::List(widgets, String::new()),
                LiveReadResult::Listed(objects.collect()),
            ),
        ]);
        let plan = reconcile(&definition, &live_read_results, now);
        let shown: Vec<String> = plan
            .actions()
            .map(|action| match &action.write {
                ApiWrite::Delete { target, .. } => format!("delete {}", target.key.name),
                ApiWrite::Patch { body, .. } => body["metadata"]["finalizers"].to_string(),
                other => panic!("unexpected {other:?}"),
            })
            .collect();
        assert_eq!(shown, expected);
    }

    #[test]
    fn objects_are_deleted_before_the_finalizer_is_removed() {
        check("True", &["a", "b!"], &["delete a"]);
        check("True", &["b!"], &[]);
        check("True", &[], &[r#"["other"]"#]);
    }

    #[test]
    fn crd_that_was_never_established_is_released_immediately() {
        check("False", &[], &[r#"["other"]"#]);
    }
}
