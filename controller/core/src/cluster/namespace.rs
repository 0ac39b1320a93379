//! Namespace controller: deletes the contents of a terminating namespace, then removes its
//! finalizer.

use std::collections::{BTreeMap, BTreeSet};

use api::rbac::Rule;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, Plan, PlannedWrite, delete_listed, target_of,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::{ChangeKind, MetadataChange, Watches};
use crate::framework::write::{ApiWrite, RestMapping};

/// Finalizer that this controller removes.
const FINALIZER: &str = "kubernetes";
/// Interval of checks for remaining objects.
const RETRY_SECONDS: i64 = 5;

/// Namespace controller.
pub struct NamespaceController;

/// Remaining objects of one resource.
struct RemainingObjects<'a> {
    resource: &'a RestMapping,
    objects: &'a [ObjectMeta],
}

impl Controller for NamespaceController {
    const NAME: &'static str = "namespace-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["namespaces"], &["delete", "get", "list", "watch"]),
        rule(
            "",
            &["namespaces/finalize", "namespaces/status"],
            &["patch", "update"],
        ),
        rule(
            "*",
            &["*"],
            &["delete", "deletecollection", "get", "list", "watch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Namespace>().when(|change| {
            change
                .new
                .is_some_and(|namespace| namespace.is_terminating())
        });
        w.all_metadata(Self::object_changed);
        w.api_resources(Self::resources_changed);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        match cache.get::<Namespace>(key) {
            Some(namespace) => reconcile(namespace, cache.resources(), cx.live_reads, cx.now),
            None => Plan::default(),
        }
    }
}

impl NamespaceController {
    /// Checks a terminating namespace again when an object in it was deleted.
    fn object_changed(&self, change: &MetadataChange) -> Vec<Key> {
        if change.kind != ChangeKind::Deleted || change.object.namespace.is_empty() {
            return Vec::new();
        }
        let key = Key::cluster(change.object.namespace);
        match change.cache.get::<Namespace>(&key) {
            Some(namespace) if namespace.is_terminating() => vec![key],
            _ => Vec::new(),
        }
    }

    /// Checks all terminating namespaces again when API discovery succeeds after a failure.
    fn resources_changed(&self, cache: &Cache, previous: &ApiResources) -> Vec<Key> {
        if previous.failure.is_none() {
            return Vec::new();
        }
        let terminating = cache
            .all::<Namespace>()
            .filter(|namespace| namespace.is_terminating());
        terminating
            .map(|namespace| Key::of_meta(&namespace.metadata))
            .collect()
    }
}

/// Reconciles a namespace. Lists its contents with live reads first.
fn reconcile(
    namespace: &Namespace,
    discovery: &ApiResources,
    live_read_results: &LiveReadResults,
    now: Timestamp,
) -> Plan {
    let finalizers = namespace
        .spec
        .as_ref()
        .and_then(|spec| spec.finalizers.as_deref())
        .unwrap_or_default();
    if !namespace.is_terminating() || !finalizers.iter().any(|name| name == FINALIZER) {
        return Plan::default();
    }

    let live_read =
        |resource: &RestMapping| LiveRead::List(resource.clone(), namespace.name().to_owned());
    let missing: Vec<LiveRead> = discovery
        .namespaced()
        .map(live_read)
        .filter(|live_read| !live_read_results.contains_key(live_read))
        .collect();
    if !missing.is_empty() {
        return Plan::with_live_reads(missing);
    }

    let mut failures: Vec<String> = Vec::new();
    let mut remaining = Vec::new();
    for resource in discovery.namespaced() {
        match live_read_results.get(&live_read(resource)) {
            Some(LiveReadResult::Listed(objects)) if !objects.is_empty() => {
                remaining.push(RemainingObjects { resource, objects })
            }
            Some(LiveReadResult::Failed(error)) => failures.push(format!("{resource}: {error}")),
            _ => {}
        }
    }

    let mut plan = Plan::default();
    if remaining.is_empty() && failures.is_empty() && discovery.failure.is_none() {
        return Plan::with_write(finalize(namespace, finalizers));
    }

    // Delete pods first: they may need other objects while they stop.
    let pods_left = remaining
        .iter()
        .any(|remaining| remaining.resource.is::<Pod>());
    let to_delete = remaining
        .iter()
        .filter(|remaining| !pods_left || remaining.resource.is::<Pod>());
    plan.push_parallel(
        to_delete
            .flat_map(|remaining| delete_listed(remaining.resource, remaining.objects))
            .collect(),
    );

    let conditions = conditions(namespace, discovery, &failures, &remaining, now);
    let mut status = namespace.status.clone().unwrap_or_default();
    status.conditions = Some(conditions);
    plan.push_status(namespace, &namespace.status, &Some(status));
    plan.requeue_at(add_seconds(now, RETRY_SECONDS));
    plan
}

fn finalize(namespace: &Namespace, finalizers: &[String]) -> PlannedWrite {
    let other_finalizers: Vec<&String> = finalizers
        .iter()
        .filter(|name| *name != FINALIZER)
        .collect();
    let object = json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {
            "name": namespace.name(),
            "uid": namespace.metadata.uid,
            "resourceVersion": namespace.metadata.resource_version,
        },
        "spec": {"finalizers": to_json(&other_finalizers)},
    });
    let target = target_of::<Namespace>(&namespace.metadata);
    PlannedWrite::from(ApiWrite::ReplaceSubresource {
        target,
        subresource: "finalize",
        object,
    })
    .ignore_missing_or_existing()
}

/// Returns the conditions of a namespace, with the current reasons why its deletion is not
/// finished.
fn conditions(
    namespace: &Namespace,
    discovery: &ApiResources,
    failures: &[String],
    remaining: &[RemainingObjects],
    now: Timestamp,
) -> Vec<NamespaceCondition> {
    let computed = [
        discovery_failure(discovery),
        new_condition(
            "NamespaceDeletionGroupVersionParsingFailure",
            "False",
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed",
        ),
        content_failure(failures),
        content_remaining(remaining),
        finalizers_remaining(remaining),
    ];

    let mut conditions = namespace.conditions().to_vec();
    conditions.retain(|stored| computed.iter().all(|new| new.type_ != stored.type_));
    for condition in computed {
        let previous = namespace.condition(&condition.type_);
        conditions.push(condition.replacing(previous, now));
    }
    conditions
}

fn discovery_failure(discovery: &ApiResources) -> NamespaceCondition {
    const KIND: &str = "NamespaceDeletionDiscoveryFailure";
    let Some(failure) = &discovery.failure else {
        let message = "All resources successfully discovered";
        return new_condition(KIND, "False", "ResourcesDiscovered", message);
    };

    let message = format!("Discovery failed for some groups, {failure}");
    new_condition(KIND, "True", "DiscoveryFailed", &message)
}

fn content_failure(failures: &[String]) -> NamespaceCondition {
    const KIND: &str = "NamespaceDeletionContentFailure";
    if failures.is_empty() {
        let message = "All content successfully deleted, may be waiting on finalization";
        return new_condition(KIND, "False", "ContentDeleted", message);
    }

    let message = format!(
        "Failed to delete all resource types, {} remaining: {}",
        failures.len(),
        failures.join(", ")
    );
    new_condition(KIND, "True", "ContentDeletionFailed", &message)
}

fn content_remaining(remaining: &[RemainingObjects]) -> NamespaceCondition {
    const KIND: &str = "NamespaceContentRemaining";
    if remaining.is_empty() {
        let message = "All content successfully removed";
        return new_condition(KIND, "False", "ContentRemoved", message);
    }

    let mut entries = BTreeSet::new();
    for RemainingObjects { resource, objects } in remaining {
        let name = qualified_name(resource);
        entries.insert(format!("{name} has {} resource instances", objects.len()));
    }
    let list = entries.into_iter().collect::<Vec<_>>().join(", ");
    let message = format!("Some resources are remaining: {list}");
    new_condition(KIND, "True", "SomeResourcesRemain", &message)
}

fn finalizers_remaining(remaining: &[RemainingObjects]) -> NamespaceCondition {
    const KIND: &str = "NamespaceFinalizersRemaining";
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for object in remaining.iter().flat_map(|remaining| remaining.objects) {
        for finalizer in object.finalizers.iter().flatten() {
            *counts.entry(finalizer.as_str()).or_default() += 1;
        }
    }
    if counts.is_empty() {
        let message = "All content-preserving finalizers finished";
        return new_condition(KIND, "False", "ContentHasNoFinalizers", message);
    }

    let list = counts
        .iter()
        .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
        .collect::<Vec<_>>()
        .join(", ");
    let message = format!("Some content in the namespace has finalizers remaining: {list}");
    new_condition(KIND, "True", "SomeFinalizersRemain", &message)
}

fn new_condition(kind: &str, status: &str, reason: &str, message: &str) -> NamespaceCondition {
    NamespaceCondition {
        type_: kind.into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        ..NamespaceCondition::default()
    }
}

fn qualified_name(resource: &RestMapping) -> String {
    format!("{}.{}", resource.plural, resource.group)
}

#[cfg(test)]
mod tests {
    use api_typed::time::to_api_time;

    use super::*;

    fn terminating() -> Namespace {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some("gone".into());
        namespace.metadata.uid = Some("u".into());
        namespace.metadata.deletion_timestamp = Some(to_api_time(Timestamp::UNIX_EPOCH));
        namespace.spec.get_or_insert_default().finalizers =
            Some(vec!["kubernetes".into(), "other".into()]);
        namespace
    }

    /// `content`: objects by resource, as `name` or `name!finalizer`.
    fn check(content: &[(&str, &[&str])], expected: &[&str]) {
        let namespace = terminating();
        let resources = content
            .iter()
            .map(|(plural, _)| RestMapping::new("", "v1", *plural, *plural, true));
        let discovery = ApiResources {
            deletable: resources.collect(),
            ..ApiResources::default()
        };
        let now = Timestamp::UNIX_EPOCH;
        let listing = reconcile(&namespace, &discovery, &LiveReadResults::new(), now);
        assert_eq!(listing.live_reads.len(), content.len());
        let mut live_read_results = LiveReadResults::new();
        for (resource, (_, objects)) in discovery.deletable.iter().zip(content) {
            let objects = objects.iter().map(|text| {
                let (object, finalizer) = text
                    .split_once('!')
                    .map_or((*text, None), |(object, rest)| (object, Some(rest)));
                ObjectMeta {
                    name: Some(object.into()),
                    finalizers: finalizer.map(|finalizer| vec![finalizer.to_owned()]),
                    deletion_timestamp: finalizer.map(|_| to_api_time(now)),
                    ..ObjectMeta::default()
                }
            });
            live_read_results.insert(
                LiveRead::List(resource.clone(), "gone".into()),
                LiveReadResult::Listed(objects.collect()),
            );
        }
        let plan = reconcile(&namespace, &discovery, &live_read_results, now);
        let shown: Vec<String> = plan
            .actions()
            .map(|action| match &action.write {
                ApiWrite::Delete { target, .. } => format!("delete {}", target.key.name),
                ApiWrite::ReplaceSubresource { object, .. } => {
                    format!("finalize {}", object["spec"]["finalizers"])
                }
                ApiWrite::Patch { body, .. } => {
                    let conditions = body["status"]["conditions"].as_array().unwrap();
                    let bad = conditions.iter().filter(|each| each["status"] == "True");
                    format!(
                        "status {}",
                        bad.map(|each| each["message"].as_str().unwrap())
                            .collect::<Vec<_>>()
                            .join("; ")
                    )
                }
                other => format!("{other:?}"),
            })
            .collect();
        assert_eq!(shown, expected);
    }

    #[test]
    fn pods_are_deleted_first_and_the_finalizer_last() {
        check(
            &[("configmaps", &["a"]), ("pods", &["p"])],
            &[
                "delete p",
                "status Some resources are remaining: configmaps. has 1 resource instances, \
                 pods. has 1 resource instances",
            ],
        );
        check(
            &[("configmaps", &["a", "b!keep"]), ("pods", &[])],
            &[
                "delete a",
                "status Some resources are remaining: configmaps. has 2 resource instances; Some \
                 content in the namespace has finalizers remaining: keep in 1 resource instances",
            ],
        );
        check(
            &[("configmaps", &[]), ("pods", &[])],
            &["finalize [\"other\"]"],
        );
    }
}
