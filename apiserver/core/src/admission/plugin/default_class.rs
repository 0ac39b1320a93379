//! Finds the default StorageClass or IngressClass.

use std::cmp::Reverse;

use api::kind::Kind;

use crate::request_context::RequestContext;
use crate::{json_scan, storage_keys};

/// Returns the name of the newest class in which one of the `annotations` is `true`.
/// `call` is the API request that is being admitted. The classes are read from its snapshot.
pub(crate) fn default_class(
    call: &RequestContext<'_>,
    kind: &Kind,
    annotations: &[&str],
) -> Option<String> {
    let prefix = storage_keys::prefix(kind.names.group, kind.names.plural);
    let mut defaults = Vec::new();
    for (_, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        let class = entry.value();
        let text = |path: &[&str]| {
            json_scan::text(&class, path)
                .unwrap_or_default()
                .into_owned()
        };
        let is_default = annotations
            .iter()
            .any(|key| text(&["metadata", "annotations", key]) == "true");
        if is_default {
            let created = text(&["metadata", "creationTimestamp"]);
            defaults.push((Reverse(created), text(&["metadata", "name"])));
        }
    }

    // Among classes of the same age, the first name in alphabetical order wins.
    let (_, name) = defaults.into_iter().min()?;
    Some(name)
}
