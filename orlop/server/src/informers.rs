//! Informers that scheduler and controllers share.

use api_typed::object::Object;
use client::core::transform::Transform;
use client::{Client, InformerFactory};
use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Node, Service};

/// Returns the informers. Objects of the kinds that are numerous, have lists and are not packed are cached without
/// unused capacity.
pub(crate) fn shared_informers(client: Client) -> InformerFactory {
    InformerFactory::new(client)
        .with_transform(shrinking::<CronJob>())
        .with_transform(shrinking::<DaemonSet>())
        .with_transform(shrinking::<Job>())
        .with_transform(shrinking::<Node>())
        .with_transform(shrinking::<Service>())
        .with_transform(shrinking::<StatefulSet>())
}

/// Returns the transform that frees the unused capacity of all lists. A decoded list has room for at least four items,
/// and a container or a volume needs 2 to 3 KB. The lists of a clone have their exact size.
fn shrinking<K: Object + Clone>() -> &'static Transform<K> {
    const {
        &Transform {
            lists: &[],
            object: |object: &mut K| *object = object.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use api_typed::json::FromJson as _;

    use super::*;

    #[test]
    fn template_has_no_unused_capacity() {
        let json = r#"{"spec":{"selector":{},"template":{"spec":{"containers":[{"name":"c"}]}}}}"#;
        let mut set = DaemonSet::from_json(json).unwrap();
        (shrinking::<DaemonSet>().object)(&mut set);
        assert_eq!(set.spec.template.spec.unwrap().containers.capacity(), 1);
    }
}
