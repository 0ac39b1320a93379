//! Hostnames of listeners and routes: a DNS name, a wildcard such as `*.example.com`, or the empty
//! string for all names.

/// Whether there is a name that both hostnames match.
pub fn intersect(a: &str, b: &str) -> bool {
    contains(a, b) || contains(b, a)
}

/// Whether a hostname or a wildcard for one label includes `name`, as in Ingresses and certificates
/// (RFC 9525, section 6.3).
pub fn covers(hostname: &str, name: &str) -> bool {
    let parent = name.split_once('.').map(|(_, parent)| parent);
    hostname == name
        || hostname
            .strip_prefix("*.")
            .is_some_and(|suffix| Some(suffix) == parent)
}

/// Whether `outer` matches all names that `inner` matches.
pub fn contains(outer: &str, inner: &str) -> bool {
    match outer.strip_prefix('*') {
        Some(suffix) => inner.ends_with(suffix),
        None => outer.is_empty() || outer == inner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_stand_for_one_or_more_labels() {
        for (a, b, expected) in [
            ("", "a.example", true),
            ("a.example", "a.example", true),
            ("a.example", "b.example", false),
            ("*.example", "a.b.example", true),
            ("*.example", "*.b.example", true),
            ("*.example", "example", false),
            ("*.a.example", "ba.example", false),
            ("*.a.example", "*.b.example", false),
        ] {
            assert_eq!(
                (intersect(a, b), intersect(b, a)),
                (expected, expected),
                "{a} and {b}"
            );
        }
    }
}
