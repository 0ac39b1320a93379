//! Informers of a simulation: decode stored objects once, for controllers, scheduler and nodes.
//!
//! The caller must be allowed to list each kind that is decoded, and each kind that admission reads. Of the other
//! resources, the controllers get the metadata only if the caller may list them.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::registry::ResourceVerb;
use api_typed::json::FromJson as _;
use apiserver_core::{json_scan, storage_keys};
use client_core::compact_meta::CompactMeta;
use client_core::object::RestMapping;
use client_core::reflector::{AnyObject, CacheChange};
use client_core::transform;
use controller_core::framework::api_resources::ApiResources;
use controller_core::framework::cache::CachedKind;
use controller_core::framework::manager::{CacheUpdate, ControllerManager};
use controller_core::framework::watches::ChangeKind;
use explain_types::Permission;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity};

use crate::view::View;

/// Resources that only controllers which do not run in a simulation watch.
const UNUSED: [&str; 4] = [
    "certificatesigningrequests",
    "cronjobs",
    "horizontalpodautoscalers",
    "podcertificaterequests",
];

/// Resources that admission reads, and that no informer of a simulation decodes.
const ADMISSION_INPUTS: [(&str, &str); 10] = [
    ("", "limitranges"),
    ("", "serviceaccounts"),
    ("admissionregistration.k8s.io", "mutatingadmissionpolicies"),
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicybindings",
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingwebhookconfigurations",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingadmissionpolicies",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingadmissionpolicybindings",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingwebhookconfigurations",
    ),
    ("node.k8s.io", "runtimeclasses"),
    ("scheduling.k8s.io", "priorityclasses"),
];

/// Starts of the keys that are loaded last: Services, and what refers to them. Otherwise the controllers would match each
/// pod against all Services of its namespace.
const AFTER_PODS: [&str; 4] = [
    "/core/services/",
    "/discovery.k8s.io/",
    "/gateway.networking.k8s.io/",
    "/networking.k8s.io/",
];

/// Decoded object of any type.
pub(super) type Decoded = AnyObject;

/// Informers by the prefixes of their keys.
#[derive(Default)]
pub(super) struct Informers {
    typed: BTreeMap<String, CachedKind>,
    metadata: BTreeMap<String, RestMapping>,
    /// Whether there is a resource whose metadata the caller may not list.
    pub is_incomplete: bool,
}

// === impl Informers ===

impl Informers {
    /// Returns the informers of the controllers and of the scheduler.
    pub fn new(manager: &ControllerManager) -> Self {
        let mut informers = Self::default();
        // Only ConfigMaps and Secrets have selectors, for controllers that do not run.
        for watched in manager
            .watched_kinds()
            .iter()
            .filter(|watched| watched.selector().is_none())
        {
            informers.start(watched.kind());
        }
        informers.start(CachedKind::decoded::<CSINode>());
        informers.start(CachedKind::decoded::<CSIStorageCapacity>());
        informers
    }

    fn start(&mut self, kind: CachedKind) {
        let resource = kind.resource();
        if !UNUSED.contains(&resource.plural.as_ref()) {
            self.typed.insert(
                storage_keys::prefix(&resource.group, &resource.plural),
                kind,
            );
        }
    }

    /// Returns the permissions without which there is no simulation.
    pub fn required_permissions(&self, view: &View<'_>) -> Vec<Permission> {
        let resources = self.typed.values().map(CachedKind::resource);
        let served =
            resources.filter(|resource| view.resource(&resource.group, &resource.kind).is_some());
        let mut all: Vec<_> = served
            .map(|resource| Permission::new("list", &resource.group, &resource.plural, ""))
            .collect();
        all.extend(
            ADMISSION_INPUTS.map(|(group, plural)| Permission::new("list", group, plural, "")),
        );
        all
    }

    /// Returns the resources that `current` serves, and follows the metadata of those that `caller` may list.
    pub fn discover(&mut self, current: &View<'_>, caller: &View<'_>) -> ApiResources {
        let mut served = ApiResources::default();
        let mut seen = BTreeSet::new();
        let verbs = ["delete", "list", "watch"].map(str::to_owned);
        for resource in current.resources() {
            let group: &str = &resource.group;
            let plural: &str = &resource.plural;
            let version: &str = &resource.version;
            let kind: &str = &resource.kind;
            let mapping = RestMapping::new(group, version, kind, plural, resource.namespaced());
            let is_deletable = resource.verbs.contains(&ResourceVerb::Delete);
            served
                .preferred_versions
                .entry(group.to_owned())
                .or_insert_with(|| version.to_owned());
            served.add(
                mapping,
                &verbs,
                is_deletable && seen.insert((group, plural)),
            );
        }
        for resource in &served.watchable {
            let prefix = storage_keys::prefix(&resource.group, &resource.plural);
            if self.typed.contains_key(&prefix) {
                continue;
            }
            if caller.may_list(&resource.group, &resource.plural, "") {
                self.metadata.insert(prefix, resource.clone());
            } else {
                self.is_incomplete = true;
            }
        }
        served
    }

    /// Returns the prefixes of the keys to load. Pods are late, so that their owners and nodes are known.
    pub fn prefixes(&self) -> Vec<String> {
        let mut prefixes: Vec<String> = self
            .typed
            .keys()
            .chain(self.metadata.keys())
            .cloned()
            .collect();
        prefixes.sort_by_key(|prefix| {
            (
                AFTER_PODS.iter().any(|start| prefix.starts_with(start)),
                prefix.as_bytes() == storage_keys::PODS,
            )
        });
        prefixes
    }

    /// Passes a change to the controllers. Returns the object if it is decoded. As in production, an object that does
    /// not fit its type is skipped. `known` is the result of an earlier call with the same value; with it,
    /// `value` is not called.
    pub fn apply<V: AsRef<[u8]>>(
        &self,
        cache: &mut CacheUpdate<'_>,
        key: &[u8],
        value: impl FnOnce() -> V,
        kind: ChangeKind,
        known: Option<Decoded>,
    ) -> Option<Decoded> {
        let key = std::str::from_utf8(key).ok()?;
        let (end, _) = key.match_indices('/').nth(2)?;
        let prefix = key.get(..=end)?;
        if let Some(cached_kind) = self.typed.get(prefix) {
            let object = known.or_else(|| {
                let value = value();
                let json =
                    transform::without_managed_fields(std::str::from_utf8(value.as_ref()).ok()?);
                decode(cached_kind, &json)
            })?;
            let change = if kind == ChangeKind::Deleted {
                CacheChange::Deleted {
                    last: Arc::clone(&object),
                }
            } else {
                CacheChange::Applied {
                    new: Arc::clone(&object),
                    old: None,
                }
            };
            cache.apply_any(cached_kind, change);
            return Some(object);
        }
        let resource = self.metadata.get(prefix)?;
        let unpacked = value();
        let value: &[u8] = unpacked.as_ref();
        let metadata =
            std::str::from_utf8(value.get(json_scan::locate(value, &["metadata"])?)?).ok()?;
        // Error ignored: the real controllers skip such an object too.
        let object =
            Arc::new(CompactMeta::from_json(&format!("{{\"metadata\":{metadata}}}")).ok()?);
        let change = match kind {
            ChangeKind::Created => CacheChange::Applied {
                new: object,
                old: None,
            },
            ChangeKind::Updated => CacheChange::Applied {
                old: Some(Arc::clone(&object)),
                new: object,
            },
            ChangeKind::Deleted => CacheChange::Deleted { last: object },
        };
        cache.apply_metadata(resource, change);
        None
    }
}

/// Returns the object if it has the type `K`.
pub(super) fn downcast<K: Any + Send + Sync>(object: &Decoded) -> Option<Arc<K>> {
    Arc::clone(object).downcast()
}

fn decode(kind: &CachedKind, json: &str) -> Option<Decoded> {
    // Error ignored: the real controllers skip such an object too.
    let mut object = kind.object_type().decode(json).ok()?;
    if let Some(pod) = Arc::get_mut(&mut object)?.downcast_mut::<Pod>() {
        (transform::POD.object)(pod);
    }
    Some(object)
}
