//! Field ownership across the versions of a resource.
//!
//! An entry of `managedFields` names fields of the version that its manager wrote. So objects are converted to that
//! version before they are compared with it (`merge.Updater` in structured-merge-diff).

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::diff::{self, FieldDiff};
use super::merge_type::MergeType;
use super::{field_set, typed_value};
use crate::json::fields::text_in;
use crate::registry::{Resource, ResourceRegistry};
use crate::{conversion, strategy};

/// Finds the other versions of a resource, and converts objects between them.
pub trait VersionConverter {
    /// Returns `resource` in another version; `None` if there is no such version.
    fn version(&self, resource: &Resource, api_version: &str) -> Option<&Resource>;

    /// Converts an object, which may be incomplete. Sets no defaults.
    fn convert(
        &self,
        object: &Value,
        from: &Resource,
        to: &Resource,
    ) -> Result<Value, NotConverted>;
}

/// A conversion has no result. The [`VersionConverter`] knows why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot convert the object to the version of another field manager")]
pub struct NotConverted;

/// Converter for built-in resources.
#[derive(Clone, Copy, Debug)]
pub struct BuiltinVersions;

/// A resource in the version of a request, with access to its other versions.
#[derive(Clone, Copy)]
pub(super) struct Versions<'a> {
    pub converter: &'a dyn VersionConverter,
    pub requested: &'a Resource,
}

// === impl BuiltinVersions ===

impl VersionConverter for BuiltinVersions {
    fn version(&self, resource: &Resource, api_version: &str) -> Option<&Resource> {
        ResourceRegistry::builtin().by_type(api_version, &resource.kind)
    }

    fn convert(
        &self,
        object: &Value,
        from: &Resource,
        to: &Resource,
    ) -> Result<Value, NotConverted> {
        let mut object = object.clone();
        conversion::to_storage_version(from, &mut object);
        conversion::from_storage_version(to, &mut object);
        Ok(object)
    }
}

// === impl Versions ===

impl<'a> Versions<'a> {
    /// Returns the resource in a version.
    pub fn get(self, api_version: &str) -> Option<&'a Resource> {
        if api_version == self.requested.api_version() {
            Some(self.requested)
        } else {
            self.converter.version(self.requested, api_version)
        }
    }

    /// Converts an object if the versions differ.
    pub fn convert<'v>(
        self,
        object: &'v Value,
        from: &Resource,
        to: &Resource,
    ) -> Result<Cow<'v, Value>, NotConverted> {
        if (&from.group, &from.version) == (&to.group, &to.version) {
            Ok(Cow::Borrowed(object))
        } else {
            self.converter.convert(object, from, to).map(Cow::Owned)
        }
    }

    /// Adapts entries to the current schemas: drops the entries of removed versions, and gives a
    /// value that has become atomic to the owners of its parts.
    pub fn reconcile(self, entries: &mut Vec<Map<String, Value>>) {
        entries.retain_mut(|entry| {
            let Some(version) = self.get(text_in(entry, "apiVersion")) else {
                return false;
            };
            if let (Some(_), Some(Value::Object(set))) =
                (&version.crd_version, entry.get_mut("fieldsV1"))
            {
                typed_value::collapse_atomic(
                    version.schemas(),
                    MergeType::of_resource(version),
                    set,
                );
            }
            true
        });
    }

    /// Returns what a write to `subresource` changes, by `apiVersion`: in the requested version,
    /// and in the versions of `entries`. A version that is left out has no changes.
    pub fn changes(
        self,
        entries: &[Map<String, Value>],
        subresource: &str,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<BTreeMap<String, FieldDiff>, NotConverted> {
        let changes_in = |version: &Resource| {
            let old = old
                .map(|old| self.convert(old, self.requested, version))
                .transpose()?;
            let new = self.convert(new, self.requested, version)?;
            let mut changes =
                diff::changes(version.schemas(), version.schema, old.as_deref(), &new);
            let reset = strategy::reset_fields(version, subresource);
            field_set::remove(&mut changes.changed, &reset);
            field_set::remove(&mut changes.removed, &reset);
            Ok::<_, NotConverted>(changes)
        };
        let own = changes_in(self.requested)?;
        if own == FieldDiff::default() {
            return Ok(BTreeMap::new());
        }
        let mut all = BTreeMap::new();
        all.insert(self.requested.api_version().into_owned(), own);
        for name in entries.iter().map(|entry| text_in(entry, "apiVersion")) {
            if !all.contains_key(name)
                && let Some(version) = self.get(name)
            {
                all.insert(name.to_owned(), changes_in(version)?);
            }
        }
        Ok(all)
    }
}
