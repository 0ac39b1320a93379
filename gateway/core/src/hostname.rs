//! Lookup by hostname, with wildcards.

use std::collections::BTreeMap;

/// Map whose keys are [hostnames](crate::model): exact names, wildcards, or the empty name that
/// matches everything.
#[derive(Debug)]
pub(crate) struct HostnameMap<T> {
    /// The key of `*.example.com` is `.example.com`.
    entries: BTreeMap<String, T>,
}

impl<T> Default for HostnameMap<T> {
    fn default() -> Self {
        HostnameMap {
            entries: BTreeMap::new(),
        }
    }
}

impl<T> HostnameMap<T> {
    /// Returns the value of a hostname, and inserts the result of `create` if there is no value
    /// yet.
    pub(crate) fn entry(&mut self, hostname: &str, create: impl FnOnce() -> T) -> &mut T {
        self.entries
            .entry(hostname.trim_start_matches('*').to_owned())
            .or_insert_with(create)
    }

    /// Returns the values whose hostname matches a lower-case `name`, the most specific first. The
    /// flag says that the hostname is a wildcard which stands for more than one label.
    pub(crate) fn matches<'a>(&'a self, name: &str) -> impl Iterator<Item = (&'a T, bool)> {
        // For `a.example.com`, look up `a.example.com`, `.example.com`, `.com` and the empty key.
        let wildcards = name
            .match_indices('.')
            .enumerate()
            .map(|(index, (dot, _))| (&name[dot..], index > 0));
        let keys = std::iter::once((name, false))
            .chain(wildcards)
            .chain([("", false)]);

        keys.filter_map(|(key, has_several_labels)| {
            Some((self.entries.get(key)?, has_several_labels))
        })
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.values_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_are_ordered_by_specificity() {
        let mut map = HostnameMap::default();
        for hostname in ["", "*.com", "*.example.com", "a.example.com"] {
            map.entry(hostname, || hostname);
        }
        let check = |name, expected: &[(&str, bool)]| {
            let found: Vec<_> = map
                .matches(name)
                .map(|(hostname, several)| (*hostname, several))
                .collect();
            assert_eq!(found, expected, "{name}");
        };
        check(
            "a.example.com",
            &[
                ("a.example.com", false),
                ("*.example.com", false),
                ("*.com", true),
                ("", false),
            ],
        );
        check(
            "b.a.example.com",
            &[("*.example.com", true), ("*.com", true), ("", false)],
        );
        check("example.com", &[("*.com", false), ("", false)]);
        check("notexample.org", &[("", false)]);
    }
}
