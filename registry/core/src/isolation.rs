//! The rule that pods and builds use the cluster's images only from their own namespace.

use oci::name;

/// A pod or a build has named an image of another namespace.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the image belongs to another namespace: the namespace {namespace:?} can only use the cluster's images below \
     cluster.local/{namespace}/; copy the image there with `orlop image tag`"
)]
pub struct ForeignImage {
    namespace: String,
}

/// Checks that a namespace may use an image. `names` are the requested name and, since that may be an image ID, all
/// names of the image that a node has found for it.
///
/// # Errors
/// If one of them is in the cluster's registry, but not in this namespace.
pub fn check<'a>(
    namespace: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), ForeignImage> {
    let is_foreign =
        |text: &str| name::is_in_cluster(text) && text.split('/').nth(1) != Some(namespace);
    if names.into_iter().any(is_foreign) {
        Err(ForeignImage {
            namespace: namespace.to_owned(),
        })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_of_other_namespaces_are_refused_by_any_of_their_names() {
        assert_eq!(
            check("a", ["cluster.local/a/b:v1", "quay.io/b/a", "nginx"]),
            Ok(())
        );
        for name in [
            "cluster.local/ab/a",
            "cluster.local/b/a@sha256:1",
            "CLUSTER.local.:443/b/a",
            "cluster.local//a",
        ] {
            assert!(check("a", ["sha256:1", name]).is_err(), "{name}");
        }
    }
}
