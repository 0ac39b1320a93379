//! Taints of nodes and tolerations of pods.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration/>

/// Effect: pods that do not tolerate the taint are not scheduled on the node.
pub const NO_SCHEDULE: &str = "NoSchedule";
/// Effect: pods that do not tolerate the taint are scheduled on the node only if no other node fits.
pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";
/// Effect: pods that do not tolerate the taint are evicted from the node.
pub const NO_EXECUTE: &str = "NoExecute";

/// Key of the taints of a node whose condition `Ready` is `False`.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Key of the taints of a node whose condition `Ready` is `Unknown`.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Default time for which a pod tolerates [`NOT_READY`] and [`UNREACHABLE`], in seconds.
pub const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Taint of a node. `S` is `&str` or `String`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taint<S> {
    /// Key.
    pub key: S,
    /// Value, often empty.
    pub value: S,
    /// Effect, for example [`NO_SCHEDULE`].
    pub effect: S,
}

/// Toleration of a pod. Missing fields are empty. `S` is `&str` or `String`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Toleration<S> {
    /// Key of the tolerated taints; empty for all keys.
    pub key: S,
    /// `Equal` (the default), `Exists`, `Lt` or `Gt`.
    pub operator: S,
    /// Value to compare with the taint's value.
    pub value: S,
    /// Effect of the tolerated taints; empty for all effects.
    pub effect: S,
}

// === impl Toleration ===

impl<S: AsRef<str>> Toleration<S> {
    /// Returns whether this tolerates the taint.
    pub fn tolerates<T: AsRef<str>>(&self, taint: &Taint<T>) -> bool {
        let is_selected = |selected: &S, actual: &T| {
            selected.as_ref().is_empty() || selected.as_ref() == actual.as_ref()
        };
        if !is_selected(&self.effect, &taint.effect) || !is_selected(&self.key, &taint.key) {
            return false;
        }
        let bound = self.value.as_ref();
        let actual = taint.value.as_ref();
        let numbers = || Some((actual.parse::<i64>().ok()?, bound.parse::<i64>().ok()?));
        match self.operator.as_ref() {
            "" | "Equal" => actual == bound,
            "Exists" => true,
            "Lt" => numbers().is_some_and(|(actual, bound)| actual < bound),
            "Gt" => numbers().is_some_and(|(actual, bound)| actual > bound),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a toleration (`KEY OPERATOR VALUE EFFECT`, `-` for a missing field) against the taint `size=5:NoSchedule`.
    #[track_caller]
    fn check(toleration: &str, expected: bool) {
        let mut fields = toleration
            .split(' ')
            .map(|field| if field == "-" { "" } else { field });
        let mut next = || fields.next().expect("four fields");
        let toleration = Toleration {
            key: next(),
            operator: next(),
            value: next(),
            effect: next(),
        };
        let taint = Taint {
            key: "size",
            value: "5",
            effect: NO_SCHEDULE,
        };
        assert_eq!(toleration.tolerates(&taint), expected, "{toleration:?}");
    }

    #[test]
    fn toleration_selects_taints() {
        for (toleration, expected) in [
            ("size Equal 5 NoSchedule", true),
            ("size - 5 -", true),
            ("size Equal 6 -", false),
            ("size Equal 5 NoExecute", false),
            ("other Equal 5 -", false),
            ("size Exists - -", true),
            ("- Exists - -", true),
            ("- Exists - NoExecute", false),
            ("- Equal 5 -", true),
            ("- Equal - -", false),
            ("size Lt 6 -", true),
            ("size Lt 5 -", false),
            ("size Gt 4 -", true),
            ("size Gt 5 -", false),
            ("size Gt small -", false),
            ("size In 5 -", false),
        ] {
            check(toleration, expected);
        }
    }
}
