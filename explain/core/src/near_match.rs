//! Near matches of names and labels: what a user probably meant.

use std::collections::BTreeMap;

/// Maximum length of the texts that are compared. Names and label keys are shorter.
const MAX_BYTES: usize = 320;

/// Label of a selector that an object almost has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelMismatch<'a> {
    /// Key and value in the selector.
    pub wanted: (&'a str, &'a str),
    /// Key and value of the object.
    pub found: (&'a str, &'a str),
}

/// Returns the candidate that is most like `wanted` without being equal to it, if any is like it. Of equally near
/// ones, it is the first.
pub fn closest<'a>(wanted: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let near = candidates
        .into_iter()
        .filter(|candidate| *candidate != wanted);
    let near = near.filter_map(|candidate| Some((distance(wanted, candidate)?, candidate)));
    near.min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Returns how much two texts differ; `None` if they are not alike.
///
/// They are alike if they differ in case and separators, by a typing error per four characters (at most three), or if
/// one starts or ends with the other.
pub fn distance(a: &str, b: &str) -> Option<usize> {
    if a.len() > MAX_BYTES || b.len() > MAX_BYTES {
        return None;
    }
    let a = normalize(a);
    let b = normalize(b);
    let (short, long) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    let extra = long.len() - short.len();
    let allowed = if long.len() < 3 {
        0
    } else {
        (long.len() / 4).clamp(1, 3)
    };
    let typing_errors = (extra <= allowed)
        .then(|| edits(&short, &long))
        .filter(|edits| *edits <= allowed);
    let is_part = short.len() >= 3 && (long.starts_with(&short) || long.ends_with(&short));
    typing_errors.or(is_part.then_some(3 + extra))
}

/// Returns the only label of a selector that `labels` lack, if they have a near match of its value or of its key.
pub fn label_mismatch<'a>(
    selector: &'a BTreeMap<String, String>,
    labels: &'a BTreeMap<String, String>,
) -> Option<LabelMismatch<'a>> {
    let mut missing = selector
        .iter()
        .filter(|(key, value)| labels.get(*key) != Some(*value));
    let (key, value) = missing.next()?;
    if missing.next().is_some() {
        return None;
    }
    let found = match labels.get(key) {
        Some(other) => distance(value, other).map(|_| (key.as_str(), other.as_str()))?,
        None => {
            let keys = labels
                .iter()
                .filter(|(_, other)| *other == value)
                .map(|(key, _)| key.as_str());
            (closest(key, keys)?, value.as_str())
        }
    };
    Some(LabelMismatch {
        wanted: (key.as_str(), value.as_str()),
        found,
    })
}

fn normalize(text: &str) -> Vec<u8> {
    text.bytes()
        .filter(|byte| !b"-_.".contains(byte))
        .map(|byte| byte.to_ascii_lowercase())
        .collect()
}

/// Returns the number of insertions, deletions, substitutions and swaps of neighbours between two texts.
fn edits(a: &[u8], b: &[u8]) -> usize {
    api::work::charge(a.len() * b.len());
    // Lengths and limits count bytes, so each byte is one character.
    let [a, b] = [a, b].map(|text| text.iter().copied().map(char::from).collect::<String>());
    strsim::osa_distance(&a, &b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_typing_errors_and_parts_but_no_other_names() {
        let names = [
            "edge",
            "log-level",
            "ssd",
            "api-keys",
            "postgres",
            "db",
            "web",
        ];
        for (wanted, meant) in [
            ("egde", Some("edge")),
            ("LOG_LEVEL", Some("log-level")),
            ("sdd", Some("ssd")),
            ("api-key", Some("api-keys")),
            ("postgresql-primary", Some("postgres")),
            ("web", None),
            ("lb", None),
            ("cache", None),
        ] {
            assert_eq!(closest(wanted, names), meant, "{wanted}");
        }
    }

    #[test]
    fn finds_the_one_label_that_differs() {
        let labels = |key: &str, value: &str| -> BTreeMap<String, String> {
            [
                ("app".to_owned(), "shop".to_owned()),
                (key.to_owned(), value.to_owned()),
            ]
            .into()
        };
        let selector = labels("tier", "frontend");
        for (key, value, is_near) in [
            ("tier", "front", true),
            ("teir", "frontend", true),
            ("tier", "db", false),
        ] {
            let labels = labels(key, value);
            let found = label_mismatch(&selector, &labels).map(|mismatch| mismatch.found);
            assert_eq!(found, is_near.then_some((key, value)));
        }
    }

    #[test]
    fn long_names_count_as_work() {
        let wanted = "a".repeat(250);
        let other = "b".repeat(250);
        assert!(api::work::limited(100_000, || closest(&wanted, [other.as_str(); 2])).is_err());
    }
}
