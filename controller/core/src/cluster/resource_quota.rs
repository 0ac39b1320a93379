//! ResourceQuota controller: updates hard limits and usage in the status.
//!
//! The API server adds the usage of new objects to the quota in the transaction of each write, but
//! never subtracts anything. This controller recalculates the usage after objects were deleted,
//! have finished or were resized. A cache that misses a new object would reduce the usage wrongly.
//! So the usage is reduced only if a live list confirms the cache, and the patch requires the
//! quota's resourceVersion.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::quota::{self, Quota, QuotaResource, ResourceList, counted_until};
use api::rbac::Rule;
use api_typed::devices::extended_claim_name;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::{container_statuses, is_terminal};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, ResourceQuota, ResourceRequirements, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::{diff, to_json};
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults, Plan, status_patch};
use crate::framework::time::add_seconds;
use crate::framework::watches::{Change, ChangeKind, MetadataChange, Watches};
use crate::framework::write::RestMapping;

/// Delay before the next attempt if the cache is stale.
const STALE_CACHE_RETRY_SECONDS: i64 = 1;

/// ResourceQuota controller.
pub struct ResourceQuotaController;

/// JSON and revision of a cached object.
struct CachedObject {
    document: Value,
    revision: u64,
}

impl Controller for ResourceQuotaController {
    const NAME: &'static str = "resourcequota-controller";
    const RULES: &'static [Rule] = &[
        rule("*", &["*"], &["list", "watch"]),
        rule("", &["resourcequotas/status"], &["patch", "update"]),
    ];
    // A reconcile converts and lists the pods of a whole namespace. Admission counts new objects
    // without waiting for it.
    const MAX_COOLDOWN: Duration = Duration::from_secs(1);

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ResourceQuota>()
            .when(|change| !change.is_deleted())
            .maps::<Pod>(|_, change| quotas_of(change))
            .when(|change| match (change.old, change.new) {
                (Some(old), Some(new)) => is_usage_changed(old, new),
                _ => false,
            })
            .maps::<Service>(|_, change| quotas_of(change))
            .when(|change| !change.is_created() && !change.is_deleted())
            .maps::<PersistentVolumeClaim>(|_, change| quotas_of(change))
            .when(|change| !change.is_created() && !change.is_deleted())
            .maps::<DeviceClass>(|_, change| {
                change
                    .cache
                    .all::<ResourceQuota>()
                    .map(|quota| quota.key())
                    .collect()
            })
            .reads::<ResourceClaim>();
        // Created and deleted objects, of any resource.
        w.all_metadata(|_, change: &MetadataChange| {
            if change.kind == ChangeKind::Updated {
                return Vec::new();
            }
            limiting_quotas(&change.cache, change.resource, change.object.namespace)
        });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        match cache.get::<ResourceQuota>(key) {
            Some(quota) if !quota.is_terminating() => {
                reconcile(cache, quota, cx.live_reads, cx.now)
            }
            _ => Plan::default(),
        }
    }
}

/// Returns the quotas that limit the kind of a changed object.
fn quotas_of<K: TypedObject>(change: &Change<K>) -> Vec<Key> {
    limiting_quotas(
        &change.cache,
        &RestMapping::of::<K>(),
        change.object.namespace(),
    )
}

/// Returns the quotas of a namespace that limit a resource.
fn limiting_quotas(cache: &Cache, resource: &RestMapping, namespace: &str) -> Vec<Key> {
    if namespace.is_empty() {
        return Vec::new();
    }

    let limits = |quota: &ResourceQuota| {
        let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
        hard.into_iter()
            .flatten()
            .any(|(name, _)| quota_resource(resource).counts_as(name))
    };
    let quotas = cache
        .in_namespace::<ResourceQuota>(namespace)
        .filter(|quota| limits(quota));
    quotas.map(|quota| Key::of_meta(&quota.metadata)).collect()
}

/// Returns whether a change affects the quota usage of a pod.
fn is_usage_changed(old: &Pod, new: &Pod) -> bool {
    is_terminal(old) != is_terminal(new)
        || old.is_terminating() != new.is_terminating()
        || old.metadata.deletion_grace_period_seconds != new.metadata.deletion_grace_period_seconds
        || old.metadata.generation != new.metadata.generation
        || extended_claim_name(old) != extended_claim_name(new)
        || actuated_resources(old) != actuated_resources(new)
}

/// Returns the actual resources of all containers, and of the whole pod.
fn actuated_resources(pod: &Pod) -> Vec<Option<&ResourceRequirements>> {
    let total = pod
        .status
        .as_ref()
        .and_then(|status| status.resources.as_ref());
    container_statuses(pod)
        .map(|status| status.resources.as_ref())
        .chain([total])
        .collect()
}

/// Converts a resource to the form that quotas use.
fn quota_resource(resource: &RestMapping) -> QuotaResource<'_> {
    QuotaResource {
        group: &resource.group,
        plural: &resource.plural,
    }
}

/// Reconciles a quota.
fn reconcile(
    cache: &Cache,
    quota: &ResourceQuota,
    live_read_results: &LiveReadResults,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    let namespace = quota.namespace();
    let document = to_json(quota);
    let hard = quota::amounts(&document["spec"]["hard"]);
    // `stored` is the quota as last written to status; `wanted` uses the current spec.hard.
    let stored = Quota::of(&document);
    let wanted = Quota {
        hard: hard.clone(),
        ..stored.clone()
    };

    let resources = limited_resources(cache, &hard);
    let caches = CachedUsage::new(cache, namespace, &resources);
    let used = caches.used(&wanted, &resources, now);

    // Before any usage is reduced, confirm with a live list that the cache misses no object.
    let is_reduced = |name: &String| {
        stored
            .used
            .get(name)
            .is_none_or(|before| used[name] < *before)
    };
    let reduced: BTreeSet<&String> = used.keys().filter(|name| is_reduced(name)).collect();
    let to_verify = resources
        .iter()
        .filter(|(_, names)| names.iter().any(|name| reduced.contains(name)));
    let live_reads: Vec<LiveRead> = to_verify
        .map(|(resource, _)| LiveRead::List((*resource).clone(), namespace.to_owned()))
        .collect();
    let missing: Vec<LiveRead> = live_reads
        .iter()
        .filter(|read| !live_read_results.contains_key(read))
        .cloned()
        .collect();
    if !missing.is_empty() {
        return Plan::with_live_reads(missing);
    }
    if !live_reads
        .iter()
        .all(|live_read| caches.is_confirmed(live_read, live_read_results))
    {
        return Plan::with_requeue(add_seconds(now, STALE_CACHE_RETRY_SECONDS));
    }

    if let Some(next) = caches.next_expiry(&wanted, now) {
        plan.requeue_at(next);
    }
    let old_status =
        json!({"hard": document["status"]["hard"], "used": document["status"]["used"]});
    let new_status = json!({"hard": quota::document(&hard), "used": quota::document(&used)});
    if (&stored.hard, &stored.used) != (&hard, &used)
        && let Some(change) = diff(&old_status, &new_status)
    {
        let body = json!({"status": change});
        plan.push_sequential(status_patch::<ResourceQuota>(&quota.metadata, body));
    }
    plan
}

/// Returns the resources that the quota limits, each with the names of its limits.
fn limited_resources<'a>(
    cache: &Cache<'a>,
    hard: &ResourceList,
) -> Vec<(&'a RestMapping, Vec<String>)> {
    let mut limited: Vec<(&RestMapping, Vec<String>)> = Vec::new();
    for resource in cache.resources().by_kind.values() {
        let names: Vec<String> = hard
            .keys()
            .filter(|name| quota_resource(resource).counts_as(name))
            .cloned()
            .collect();
        if !resource.namespaced || names.is_empty() {
            continue;
        }

        // A resource that is served in several versions counts once.
        if !limited
            .iter()
            .any(|(known, _)| quota_resource(known) == quota_resource(resource))
        {
            limited.push((resource, names));
        }
    }
    limited
}

/// Cached objects of the quota's namespace.
struct CachedUsage<'a> {
    /// Objects by group and plural name, and by uid; only of resources whose usage depends on the
    /// content.
    objects: BTreeMap<(&'a str, &'a str), BTreeMap<String, CachedObject>>,
    cache: &'a Cache<'a>,
    namespace: &'a str,
}

// === impl CachedUsage ===

impl<'a> CachedUsage<'a> {
    fn new(
        cache: &'a Cache<'a>,
        namespace: &'a str,
        resources: &[(&'a RestMapping, Vec<String>)],
    ) -> Self {
        let mut objects = BTreeMap::new();
        for &(resource, _) in resources {
            let QuotaResource { group, plural } = quota_resource(resource);
            let cached = match (group, plural) {
                ("", Pod::URL_PATH_SEGMENT) => cached_objects::<Pod>(cache, namespace),
                ("", Service::URL_PATH_SEGMENT) => cached_objects::<Service>(cache, namespace),
                ("", PersistentVolumeClaim::URL_PATH_SEGMENT) => {
                    cached_objects::<PersistentVolumeClaim>(cache, namespace)
                }
                (ResourceClaim::GROUP, ResourceClaim::URL_PATH_SEGMENT) => {
                    cached_objects::<ResourceClaim>(cache, namespace)
                }
                _ => continue,
            };
            objects.insert((group, plural), cached);
        }
        Self {
            objects,
            cache,
            namespace,
        }
    }

    fn objects(&self, resource: &RestMapping) -> Option<&BTreeMap<String, CachedObject>> {
        let mut entries = self.objects.iter();
        entries
            .find(|((group, plural), _)| resource.group == *group && resource.plural == *plural)
            .map(|(_, objects)| objects)
    }

    fn pod(&self, name: &str) -> Option<&Value> {
        let mut pods = self
            .objects
            .get(&("", "pods"))?
            .values()
            .map(|cached| &cached.document);
        pods.find(|pod| pod["metadata"]["name"] == name)
    }

    /// Returns the usage for each limit. Limits that no resource counts towards are omitted.
    fn used(
        &self,
        quota: &Quota,
        resources: &[(&RestMapping, Vec<String>)],
        now: Timestamp,
    ) -> ResourceList {
        let mut used = ResourceList::new();
        for (resource, names) in resources {
            // Both pods and claims count towards extended resources.
            for name in names {
                used.entry(name.clone()).or_default();
            }

            let kind = quota_resource(resource);
            let Some(objects) = self.objects(resource) else {
                if quota.scopes.is_empty() {
                    let count = i64::try_from(self.cache.count(resource, self.namespace))
                        .unwrap_or(i64::MAX);
                    let count = api::quantity::Quantity::from_value(count, Default::default());
                    used.extend(names.iter().map(|name| (name.clone(), count)));
                }
                continue;
            };

            for object in objects
                .values()
                .filter(|object| quota.covers(kind, &object.document))
            {
                let mut usage = kind.usage(&object.document, now);
                if (kind.group, kind.plural) == ("resource.k8s.io", "resourceclaims") {
                    let pod = |name: &str| self.pod(name).cloned().unwrap_or_default();
                    let class = |name: &str| to_json(&self.cache.named::<DeviceClass>("", name));
                    quota::add_extended_resources(&object.document, &class, &pod, now, &mut usage);
                }
                let usage = usage
                    .into_iter()
                    .filter(|(name, _)| names.contains(name))
                    .collect();
                quota::add(&mut used, &usage);
            }
        }
        used
    }

    /// Returns whether the cache contains every object that the live list has, at the same or a
    /// newer revision.
    fn is_confirmed(&self, live_read: &LiveRead, live_read_results: &LiveReadResults) -> bool {
        let (LiveRead::List(resource, _), Some(LiveReadResult::Listed(live))) =
            (live_read, live_read_results.get(live_read))
        else {
            return false;
        };

        match self.objects(resource) {
            Some(objects) => live.iter().all(|meta| {
                let cached = objects.get(meta.uid());
                cached.is_some_and(|cached| cached.revision >= meta.revision().unwrap_or(0))
            }),
            None => live.len() <= self.cache.count(resource, self.namespace),
        }
    }

    /// Returns when the next terminating pod stops counting because its grace period ends.
    fn next_expiry(&self, quota: &Quota, now: Timestamp) -> Option<Timestamp> {
        let pods = self
            .objects
            .get(&("", "pods"))?
            .values()
            .map(|cached| &cached.document);
        let pods = pods.filter(|pod| {
            quota.covers(
                QuotaResource {
                    group: "",
                    plural: "pods",
                },
                pod,
            )
        });
        let expiries = pods
            .filter_map(counted_until)
            .filter(|expiry| *expiry >= now);
        expiries
            .min()?
            .checked_add(SignedDuration::from_secs(1))
            .ok()
    }
}

fn cached_objects<K: TypedObject>(
    cache: &Cache,
    namespace: &str,
) -> BTreeMap<String, CachedObject> {
    let to_entry = |object: &Arc<K>| {
        let meta: &ObjectMeta = object.metadata();
        let cached = CachedObject {
            document: to_json(object.as_ref()),
            revision: meta.revision().unwrap_or(0),
        };
        (meta.uid().to_owned(), cached)
    };
    cache.in_namespace::<K>(namespace).map(to_entry).collect()
}

#[cfg(test)]
mod tests;
