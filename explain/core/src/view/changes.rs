//! Differences between two lists of a kind, for values that are updated from one answer to the next.

use std::sync::Arc;

use api_typed::object::{ObjectKey, TypedObject};
use bytes::Bytes;
use store_core::StoredValue;

use super::{Stored, Unreadable, View, decode_value, split_key};

/// Keys and values of the last list of a kind, ordered by their keys.
#[derive(Default)]
pub(crate) struct Listed(Vec<(Bytes, StoredValue)>);

/// Object that was created, updated or deleted.
pub(crate) struct Change<K> {
    pub before: Option<Arc<K>>,
    pub after: Option<Arc<K>>,
}

/// Key and value of an object before and after a change.
type StoredChange<'a> = (Option<Stored<'a>>, Option<Stored<'a>>);

// === impl View ===

impl View<'_> {
    /// Lists a kind in the whole cluster, and returns how it differs from `listed`, which is updated on success.
    pub(crate) fn changes<K: TypedObject>(
        &self,
        listed: &mut Listed,
    ) -> Result<Vec<Change<K>>, Unreadable> {
        let mut changes = Vec::new();
        self.compare::<K>(listed, &mut |(before, after)| {
            let [before, after] =
                [before, after].map(|stored| stored.map(|object| self.decode_shared(object)));
            changes.push(Change {
                before: before.transpose()?,
                after: after.transpose()?,
            });
            Ok(())
        })?;
        Ok(changes)
    }

    /// Like [`View::changes`], for a kind with too many objects to have all of them decoded at once. `apply` gets the key
    /// of each changed object, and the object unless it was deleted. After an error, it has got only some of them.
    pub(crate) fn for_each_change<K: TypedObject>(
        &self,
        listed: &mut Listed,
        mut apply: impl FnMut(ObjectKey, Option<K>),
    ) -> Result<(), Unreadable> {
        self.compare::<K>(listed, &mut |(before, after)| {
            let Some((key, _)) = after.or(before) else {
                return Ok(());
            };
            let (namespace, name) = split_key(key);
            let object = after
                .map(decode_value::<K>)
                .transpose()
                .map_err(|error| self.fail(error))?;
            apply(ObjectKey::new(namespace, name), object);
            Ok(())
        })
    }

    fn compare<K: TypedObject>(
        &self,
        listed: &mut Listed,
        handle: &mut dyn FnMut(StoredChange<'_>) -> Result<(), Unreadable>,
    ) -> Result<(), Unreadable> {
        let stored = self.stored_list(&K::group(&()), &K::plural(&()), "")?;
        // The work must not depend on the questions of others.
        api::work::charge(stored.iter().map(|(_, json)| json.len()).sum());
        let mut known = listed.0.iter().map(|(key, json)| (key, json)).peekable();
        // A value that was packed meanwhile is no change, but its plain copy must not be kept.
        let mut changed = Vec::new();
        let mut is_outdated = false;
        for &(key, json) in &stored {
            if known
                .next_if(|(_, other)| other.address() == json.address())
                .is_some()
            {
                continue;
            }
            is_outdated = true;
            while let Some(deleted) = known.next_if(|(other, _)| *other < key) {
                changed.push((Some(deleted), None));
            }
            let before = known.next_if(|(other, _)| *other == key);
            if before.is_none_or(|(_, other)| other != json) {
                changed.push((before, Some((key, json))));
            }
        }
        changed.extend(known.map(|deleted| (Some(deleted), None)));
        if is_outdated || !changed.is_empty() {
            changed.into_iter().try_for_each(handle)?;
            listed.0 = stored
                .into_iter()
                .map(|(key, json)| (key.clone(), json.clone()))
                .collect();
        }
        Ok(())
    }
}
