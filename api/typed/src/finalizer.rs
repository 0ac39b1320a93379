//! Patches that add or remove one finalizer, and keep the finalizers of other controllers:
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/finalizers/>.

use serde_json::{Value, json};

/// Returns the merge patch that adds `finalizer` to the finalizers in `current`, or removes it.
///
/// The patch replaces the whole list, so it must require the resourceVersion that `current` was read at.
pub fn merge_patch(current: &[impl AsRef<str>], finalizer: &str, is_present: bool) -> Value {
    let others = current
        .iter()
        .map(AsRef::as_ref)
        .filter(|each| *each != finalizer);
    let finalizers: Vec<&str> = others.chain(is_present.then_some(finalizer)).collect();
    json!({"metadata": {"finalizers": finalizers}})
}

/// Returns the strategic merge patch that adds or removes `finalizer`. It needs no resourceVersion, but only built-in
/// kinds accept it.
pub fn strategic_patch(finalizer: &str, is_present: bool) -> Value {
    let field = if is_present {
        "finalizers"
    } else {
        "$deleteFromPrimitiveList/finalizers"
    };
    json!({"metadata": {field: [finalizer]}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_finalizers_stay_and_none_is_added_twice() {
        let list = |current: &[&str], is_present| {
            merge_patch(current, "own", is_present)["metadata"]["finalizers"].clone()
        };
        assert_eq!(list(&["other"], true), json!(["other", "own"]));
        assert_eq!(list(&["other", "own"], true), json!(["other", "own"]));
        assert_eq!(list(&["own", "other", "own"], false), json!(["other"]));
    }
}
