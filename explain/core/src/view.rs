//! The cluster as the caller may read it. Explanations have no other access to the state.
//!
//! Each read is authorized before the store is looked at, so an object that the caller may not read has no influence
//! on any result, not even by its existence.

mod cache;
mod changes;
mod index;
mod related;
#[cfg(test)]
mod tests;
mod unreadable;

use std::any::Any;
use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_types::leader_records;
use api::registry::{Resource, ResourceRegistry};
use api_typed::object::TypedObject;
use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::{ApiServerConfig, ClusterState, User, storage_keys};
use bytes::Bytes;
use client_core::reflector::AnyObject;
use explain_types::{ObjectId, Permission};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde::de::DeserializeOwned;
use serde_json::Value;
use store_core::StoredValue;

pub use self::cache::ObjectCache;
pub(crate) use self::changes::{Change, Listed};
pub use self::related::PodTemplate;
pub(crate) use self::related::last_seen;
pub use self::unreadable::Unreadable;

/// Keys of a Secret whose values are public.
const CERTIFICATE_KEYS: [&str; 2] = ["tls.crt", "ca.crt"];
/// Work of looking at one object of a list, as [`api::work::charge`] measures it.
const WORK_PER_OBJECT: usize = 256;
/// Maximum size of the JSON of the objects that one answer keeps decoded. Then it starts over.
const MAX_DECODED_BYTES: usize = 32 << 20;

type Decoded = Arc<dyn Any + Send + Sync>;

/// State of the cluster, restricted to what one user may read. It lives for one answer.
///
/// Secrets are returned with their keys, but with empty values, except for certificates.
pub struct View<'a> {
    state: ClusterState<'a>,
    user: &'a User,
    decoded: RefCell<BTreeMap<cache::Identity, Decoded>>,
    /// Size of the JSON of `decoded`.
    decoded_bytes: Cell<usize>,
    pub(crate) cache: Arc<ObjectCache>,
    indexes: index::Indexes,
    decisions: RefCell<BTreeMap<Permission, bool>>,
    missing: RefCell<BTreeSet<Permission>>,
    /// First read that has failed for another reason than a permission.
    failed_read: OnceCell<Unreadable>,
    /// Objects as simulations decode them. All simulations for one answer share them.
    pub(crate) simulation_cache: RefCell<BTreeMap<Bytes, AnyObject>>,
}

/// Objects of all namespaces in which the caller may list them.
pub struct Visible<T> {
    /// The objects, ordered by their keys.
    pub items: Vec<T>,
    /// Why there may be more. If it is set, the absence of an object proves nothing.
    pub incomplete: Option<Unreadable>,
}

/// Key and value in the store.
type Stored<'a> = (&'a Bytes, &'a StoredValue);

// === impl View ===

impl<'a> View<'a> {
    /// Returns the view of a user.
    pub fn new(state: ClusterState<'a>, user: &'a User) -> Self {
        Self::with_cache(state, user, Arc::default())
    }

    /// Like [`View::new`], with the objects that other views have decoded.
    pub fn with_cache(state: ClusterState<'a>, user: &'a User, cache: Arc<ObjectCache>) -> Self {
        Self {
            state,
            user,
            decoded: RefCell::default(),
            decoded_bytes: Cell::new(0),
            cache,
            indexes: index::Indexes::default(),
            decisions: RefCell::default(),
            missing: RefCell::default(),
            failed_read: OnceCell::new(),
            simulation_cache: RefCell::default(),
        }
    }

    /// Returns the caller.
    pub fn user(&self) -> &'a User {
        self.user
    }

    /// Returns the settings of the cluster, such as its DNS domain.
    pub fn config(&self) -> &'a ApiServerConfig {
        self.state.config
    }

    /// Returns an object; `None` if it does not exist. `namespace` is empty for cluster-scoped kinds.
    pub fn get<K: TypedObject>(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<K>>, Unreadable> {
        let stored = self.stored(&K::group(&()), &K::plural(&()), namespace, name)?;
        stored
            .map(|(key, value)| self.decode((&key, value)))
            .transpose()
    }

    /// Returns the objects of a namespace, ordered by name. An empty `namespace` stands for the whole cluster.
    pub fn list<K: TypedObject>(&self, namespace: &str) -> Result<Vec<Arc<K>>, Unreadable> {
        self.list_where(namespace, &|_| true)
    }

    /// Returns an object if it is of the kind `K`, exists and can be read. The answer says why if it cannot be read.
    pub fn find<K: TypedObject>(&self, id: &ObjectId) -> Option<Arc<K>> {
        if id.is::<K>() {
            self.get(&id.namespace, &id.name).ok()?
        } else {
            None
        }
    }

    /// Like [`View::get`], for an optional check: the answer names no missing permission.
    pub fn get_if_allowed<K: TypedObject>(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        let is_allowed = self.may_get(&K::group(&()), &K::plural(&()), namespace, name);
        if is_allowed {
            self.get(namespace, name).ok()?
        } else {
            None
        }
    }

    /// Like [`View::list`], for an optional check: the answer names no missing permission.
    pub fn list_if_allowed<K: TypedObject>(&self, namespace: &str) -> Vec<Arc<K>> {
        let is_allowed = self.may_list(&K::group(&()), &K::plural(&()), namespace);
        // Error ignored: the answer names a read that has failed.
        if is_allowed {
            self.list(namespace).unwrap_or_default()
        } else {
            Vec::new()
        }
    }

    /// Returns the objects of all namespaces in which the caller may list them.
    pub fn list_visible<K: TypedObject>(&self) -> Visible<Arc<K>> {
        let Visible {
            items: stored,
            mut incomplete,
        } = self.stored_visible(&K::group(&()), &K::plural(&()));
        let decoded = stored.into_iter().map(|stored| self.decode(stored));
        let items = decoded
            .filter_map(|object| object.map_err(|error| incomplete = Some(error)).ok())
            .collect();
        Visible { items, incomplete }
    }

    /// Returns the names of the objects of a namespace, without decoding them.
    pub fn names(
        &self,
        group: &str,
        kind: &str,
        namespace: &str,
    ) -> Result<Vec<String>, Unreadable> {
        let Some(resource) = self.resource(group, kind) else {
            return Ok(Vec::new());
        };
        let stored = self.stored_list(group, &resource.plural, namespace)?;
        Ok(stored
            .into_iter()
            .map(|(key, _)| split_key(key).1.to_owned())
            .collect())
    }

    /// Returns an object of any kind; `None` if it or its kind does not exist.
    pub fn get_json(&self, id: &ObjectId) -> Result<Option<Value>, Unreadable> {
        let Some(resource) = self.resource(&id.group, &id.kind) else {
            return Ok(None);
        };
        let namespace = if resource.namespaced() {
            id.namespace.as_str()
        } else {
            ""
        };
        let stored = self.stored(&id.group, &resource.plural, namespace, &id.name)?;
        stored
            .map(|(key, value)| self.parse(resource, (&key, value)))
            .transpose()
    }

    /// Like [`View::list`], for any kind.
    pub fn list_json(
        &self,
        group: &str,
        kind: &str,
        namespace: &str,
    ) -> Result<Vec<Value>, Unreadable> {
        let Some(resource) = self.resource(group, kind) else {
            return Ok(Vec::new());
        };
        let stored = self.stored_list(group, &resource.plural, namespace)?;
        stored
            .into_iter()
            .map(|stored| self.parse(resource, stored))
            .collect()
    }

    /// Returns a Secret with its values, for code that checks them. They must not become part of a finding.
    pub fn secret_with_values(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Secret>, Unreadable> {
        let stored = self.stored("", "secrets", namespace, name)?;
        api::work::charge(stored.as_ref().map_or(0, |(_, value)| value.len()));
        let secret = stored.map(|(key, json)| {
            api_typed::json::decode(&json.bytes()).map_err(|_| undecodable(&key))
        });
        secret.transpose().map_err(|error| self.fail(error))
    }

    /// Returns one of the [`leader_records`], or the record of the alerts; `None` if it does not exist.
    pub fn record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Unreadable> {
        let Some(object) = self.get::<ConfigMap>(leader_records::NAMESPACE, name)? else {
            return Ok(None);
        };
        let text = object
            .data
            .as_ref()
            .and_then(|data| data.get(leader_records::KEY));
        let undecodable = |_| self.fail(Unreadable::Undecodable(format!("the ConfigMap {name}")));
        serde_json::from_str(text.map_or("", String::as_str))
            .map(Some)
            .map_err(undecodable)
    }

    /// Returns the resource of a stored kind, as discovery shows it to everyone.
    pub fn resource(&self, group: &str, kind: &str) -> Option<&'a Resource> {
        self.resources()
            .find(|resource| resource.kind == kind && resource.group == group)
    }

    /// Iterates over all stored resources: built-in ones in their storage version, custom ones in each version.
    pub fn resources(&self) -> impl Iterator<Item = &'a Resource> + use<'a> {
        let registry: &'a ResourceRegistry = ResourceRegistry::builtin();
        let builtin = registry
            .resources()
            .filter(|resource| resource.is_stored() && resource.stored_as.is_none());
        let own = apiserver_core::cluster_state::orlop_registry::stored();
        builtin
            .chain(self.state.derived.crds().resources())
            .chain(own)
    }

    /// Whether the caller has a permission, for all objects or for the one with `name`.
    pub fn may(&self, permission: &Permission, name: &str) -> bool {
        let known = self.decisions.borrow().get(permission).copied();
        let for_all = known.unwrap_or_else(|| {
            let allowed = self.authorize(permission, "");
            self.decisions
                .borrow_mut()
                .insert(permission.clone(), allowed);
            allowed
        });
        for_all || (!name.is_empty() && self.authorize(permission, name))
    }

    /// Whether the caller may list a resource. An empty `namespace` stands for the whole cluster.
    pub fn may_list(&self, group: &str, resource: &str, namespace: &str) -> bool {
        self.may(&Permission::new("list", group, resource, namespace), "")
    }

    /// Whether the caller may read one object. As for all reads, the permission to list is enough: alerts have no other.
    pub fn may_get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        self.may_list(group, resource, namespace)
            || self.may(&Permission::new("get", group, resource, namespace), name)
    }

    /// Like [`View::may`], but the answer names the permission if it is missing.
    pub fn require(&self, permission: Permission, name: &str) -> Result<(), Unreadable> {
        if self.may(&permission, name) {
            return Ok(());
        }
        self.missing.borrow_mut().insert(permission.clone());
        Err(Unreadable::Forbidden(permission))
    }

    /// Returns the unrestricted state, for production code such as `plan_request` and `authorize`.
    ///
    /// `reads` must cover everything that influences the result of that code. The caller needs all of them.
    pub fn unrestricted(&self, reads: &[Permission]) -> Result<ClusterState<'a>, Unreadable> {
        reads
            .iter()
            .try_for_each(|permission| self.require(permission.clone(), ""))?;
        Ok(self.state)
    }

    /// Returns the permissions whose lack has prevented a read.
    pub fn missing_permissions(&self) -> Vec<Permission> {
        self.missing.borrow().iter().cloned().collect()
    }

    /// Remembers that a read has failed, and returns the error. The answer says so, even if an explanation drops it.
    pub(crate) fn fail(&self, error: Unreadable) -> Unreadable {
        self.failed_read.get_or_init(|| error.clone());
        error
    }

    /// Returns the first error that [`View::fail`] was given.
    pub(crate) fn failed_read(&self) -> Option<&Unreadable> {
        self.failed_read.get()
    }

    fn authorize(&self, permission: &Permission, name: &str) -> bool {
        let Permission {
            verb,
            group,
            resource,
            namespace,
        } = permission;
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource.as_str(), ""));
        // A request for a Namespace is authorized in that namespace.
        let namespace = if group.is_empty() && resource == "namespaces" {
            name
        } else {
            namespace.as_str()
        };
        let attributes = AuthzAttributes {
            verb,
            is_resource: true,
            group,
            resource,
            subresource,
            namespace,
            name,
            ..AuthzAttributes::default()
        };
        authz::authorize(&self.state, self.user, &attributes).allowed()
    }

    fn stored(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(Bytes, &'a StoredValue)>, Unreadable> {
        // With a slash, the key could refer to an object in a namespace that was not authorized.
        if name.contains('/') || namespace.contains('/') {
            return Ok(None);
        }
        if !self.may_list(group, plural, namespace) {
            self.require(Permission::new("get", group, plural, namespace), name)?;
        }
        let key = storage_keys::object(group, plural, namespace, name);
        let snapshot = self.state.snapshot;
        Ok(snapshot.get(&key).map(|entry| (key, entry.stored())))
    }

    fn stored_list(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
    ) -> Result<Vec<Stored<'a>>, Unreadable> {
        self.require(Permission::new("list", group, plural, namespace), "")?;
        let stored = self.below(&storage_keys::namespace_prefix(group, plural, namespace));
        api::work::charge(stored.len() * WORK_PER_OBJECT);
        Ok(stored)
    }

    fn stored_visible(&self, group: &str, plural: &str) -> Visible<Stored<'a>> {
        let incomplete = self
            .require(Permission::new("list", group, plural, ""), "")
            .err();
        let mut items = self.below(&storage_keys::prefix(group, plural));
        if incomplete.is_some() {
            items.retain(|(key, _)| self.may_list(group, plural, split_key(key).0));
        }
        api::work::charge(items.len() * WORK_PER_OBJECT);
        Visible { items, incomplete }
    }

    fn below(&self, prefix: &str) -> Vec<Stored<'a>> {
        let snapshot = self.state.snapshot;
        snapshot
            .prefix(prefix.as_bytes())
            .map(|(key, entry)| (key, entry.stored()))
            .collect()
    }

    /// Decodes only the objects whose JSON passes `filter`.
    fn list_where<K: TypedObject>(
        &self,
        namespace: &str,
        filter: &dyn Fn(&StoredValue) -> bool,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        let stored = self.stored_list(&K::group(&()), &K::plural(&()), namespace)?;
        stored
            .into_iter()
            .filter(|(_, value)| filter(value))
            .map(|stored| self.decode(stored))
            .collect()
    }

    fn parse(&self, resource: &Resource, stored: Stored<'_>) -> Result<Value, Unreadable> {
        api::work::charge(stored.1.len());
        served_value(resource, stored).map_err(|error| self.fail(error))
    }

    fn decode<K: TypedObject>(&self, stored: Stored<'_>) -> Result<Arc<K>, Unreadable> {
        let id = cache::identity::<K>(stored.1);
        let known = self.decoded.borrow().get(&id).cloned();
        if let Some(object) = known.and_then(|object| object.downcast::<K>().ok()) {
            return Ok(object);
        }
        api::work::charge(stored.1.len());
        let object = self.decode_shared::<K>(stored)?;
        let mut decoded = self.decoded.borrow_mut();
        if self.decoded_bytes.get() > MAX_DECODED_BYTES {
            decoded.clear();
            self.decoded_bytes.set(0);
        }
        decoded.insert(id, object.clone());
        self.decoded_bytes
            .set(self.decoded_bytes.get() + stored.1.len());
        Ok(object)
    }

    /// Like [`View::decode`], but the caller charges for the work.
    fn decode_shared<K: TypedObject>(&self, stored: Stored<'_>) -> Result<Arc<K>, Unreadable> {
        self.cache.get_or_decode(stored.1, || {
            let mut object = decode_value::<K>(stored).map_err(|error| self.fail(error))?;
            // Decoded lists have room for four items, of several KB each. The lists of a clone have
            // no unused capacity.
            if let Some(pod) = (&mut object as &mut dyn Any).downcast_mut::<Pod>() {
                *pod = pod.clone();
            }
            Ok(object)
        })
    }
}

fn decode_value<K: TypedObject>(stored: Stored<'_>) -> Result<K, Unreadable> {
    let json = served_json(&K::group(&()), &K::version(&()), &K::plural(&()), stored)?;
    let json = std::str::from_utf8(&json).map_err(|_| undecodable(stored.0))?;
    // Scheduling needs all pods and nodes, and nothing reads their managed fields.
    let json = match (&*K::group(&()), &*K::plural(&())) {
        ("", "nodes" | "pods") => client_core::transform::without_managed_fields(json),
        _ => Cow::Borrowed(json),
    };
    K::from_json(&json).map_err(|_| undecodable(stored.0))
}

/// Returns namespace and name in the key of an object.
fn split_key(key: &[u8]) -> (&str, &str) {
    let path = std::str::from_utf8(key)
        .unwrap_or_default()
        .splitn(4, '/')
        .nth(3)
        .unwrap_or_default();
    path.split_once('/').unwrap_or(("", path))
}

fn undecodable(key: &[u8]) -> Unreadable {
    Unreadable::Undecodable(String::from_utf8_lossy(key).into_owned())
}

fn served_json(
    group: &str,
    version: &str,
    plural: &str,
    stored: Stored<'_>,
) -> Result<Bytes, Unreadable> {
    match ResourceRegistry::builtin().resource(group, version, plural) {
        Some(resource)
            if resource.is("", "secrets") || !api::conversion::is_storage_version(resource) =>
        {
            Ok(served_value(resource, stored)?.to_string().into())
        }
        _ => Ok(stored.1.bytes()),
    }
}

fn served_value(resource: &Resource, (key, value): Stored<'_>) -> Result<Value, Unreadable> {
    let mut object: Value = serde_json::from_slice(&value.bytes()).map_err(|_| undecodable(key))?;
    api::conversion::from_storage_version(resource, &mut object);
    if resource.is("", "secrets") {
        for (key, value) in object
            .get_mut("data")
            .and_then(Value::as_object_mut)
            .into_iter()
            .flatten()
        {
            if !CERTIFICATE_KEYS.contains(&key.as_str()) {
                *value = "".into();
            }
        }
        // Clients copy the whole manifest into annotations.
        if let Some(annotations) = object
            .pointer_mut("/metadata/annotations")
            .and_then(Value::as_object_mut)
        {
            annotations
                .retain(|_, value| !value.as_str().is_some_and(|text| text.starts_with('{')));
        }
    }
    Ok(object)
}
