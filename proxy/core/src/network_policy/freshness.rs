//! Decides whether caches are recent enough to start a pod.
//!
//! Pods and policies arrive through different watches, so a node can learn of a pod before it
//! learns of a policy that was created earlier. It therefore reads them from the API server, and
//! waits until its caches have caught up.

use std::collections::BTreeSet;

use api_typed::object::Object;

/// Returns whether a cache at `cache_version` has received this version of `object`, or a later
/// change of it.
pub fn has_seen(cache_version: &str, object: &impl Object) -> bool {
    revision(cache_version) >= revision(object.resource_version())
}

/// Returns whether the `cached` objects are at least as recent as the `listed` objects. Each comes
/// with the resource version of its collection.
///
/// The two versions cannot be compared directly: a list's version grows with every write in the
/// cluster, but a cache's version only grows when one of its objects changes.
pub fn has_listed<'a, T: Object + 'a>(
    (cache_version, mut cached): (&str, impl Iterator<Item = &'a T>),
    (list_version, listed): (&str, &[T]),
) -> bool {
    if !listed.iter().all(|object| has_seen(cache_version, object)) {
        return false;
    }

    // An object that is older than the list but missing from it was deleted, so a cache that still
    // contains it is behind.
    let listed_uids: BTreeSet<_> = listed.iter().map(Object::uid).collect();
    !cached.any(|object| has_seen(list_version, object) && !listed_uids.contains(&object.uid()))
}

fn revision(resource_version: &str) -> u64 {
    resource_version.parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use serde_json::json;

    use super::*;

    /// Policies are given by UID and resource version. The list has the version 20.
    fn check(cache_version: &str, cached: &[(&str, u64)], listed: &[(&str, u64)], expected: bool) {
        let [cached, listed] = [cached, listed].map(|policies| {
            let policy = |(uid, version): &(&str, u64)| json!({"metadata": {"uid": uid, "resourceVersion": version.to_string()}});
            serde_json::from_value::<Vec<NetworkPolicy>>(policies.iter().map(policy).collect()).unwrap()
        });
        assert_eq!(
            has_listed((cache_version, cached.iter()), ("20", &listed)),
            expected
        );
    }

    #[test]
    fn cache_that_misses_an_earlier_change_is_not_recent() {
        check("5", &[], &[("created", 10)], false);
        check("5", &[("changed", 5)], &[("changed", 10)], false);
        check("5", &[("deleted", 5)], &[], false);
    }

    #[test]
    fn cache_with_the_same_or_later_changes_is_recent() {
        check("5", &[], &[], true);
        check("10", &[("same", 10)], &[("same", 10)], true);
        check("25", &[("created", 25)], &[], true);
        check("25", &[], &[("deleted", 10)], true);
    }
}
