//! `GET /v2/_namespaces/NAMESPACE`: the UID of a namespace as text, to which a node binds the images that it caches.

use axum::Extension;
use axum::extract::Path;
use oci::name;

use super::Context;
use crate::error::Error;

/// It takes no slot of the namespace: a node that gets no answer uses its cache, so tenants must not be able to delay it.
pub(super) async fn get(
    Extension(Context { registry, caller }): Extension<Context>,
    Path(namespace): Path<String>,
) -> Result<String, Error> {
    if name::is_namespace(&namespace) && registry.is_node_of(&caller, &namespace).await? {
        registry.objects.namespace_uid(&namespace).await
    } else {
        Err(Error::denied(
            "only a node that has a pod of the namespace can read its UID",
        ))
    }
}
