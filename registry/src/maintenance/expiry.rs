//! Applies the automatic retention to a namespace, and announces the tags that have expired.

use std::time::Duration;

use http::Method;
use registry_core::placement::list;
use registry_core::retention::{self, KEEP_LAST, KEEP_TAGS, Policy};
use registry_core::workloads::Uses;
use registry_core::{API_VERSION, Image, Metadata};
use serde_json::{Value, json};

use crate::error::Error;
use crate::objects::now;
use crate::registry::Registry;

/// Removes what has expired in `images`, which are all of a namespace.
pub(super) async fn run(
    registry: &Registry,
    images: &[Image],
    policy: Policy,
) -> Result<(), Error> {
    // Workloads are listed only if something would expire without them.
    let bases = retention::bases(images, &Uses::default(), policy);
    let is_due = |observed: &&Image| {
        let mut image = Image::clone(observed);
        retention::apply(&mut image, &[], &bases, policy);
        image.status != observed.status
    };
    let Some(due) = images.iter().find(is_due) else {
        return Ok(());
    };
    let namespace = &due.metadata.namespace;
    let unlinked = registry.unlink(namespace, images, policy, false).await?;

    for node in &unlinked.holders {
        // A later sweep deletes what is left.
        if let Err(error) = registry.delete_files(node, &unlinked, Duration::MAX).await {
            tracing::debug!(%error, "cannot delete expired blobs");
        }
    }

    let path = format!("/api/v1/namespaces/{namespace}/events");
    for image in images {
        let names = unlinked
            .names
            .iter()
            .filter(|name| name.repository == image.spec.repository);
        let tags = list(names.filter_map(|name| name.tag.as_ref()));
        if !tags.is_empty() {
            let event = event(&image.metadata, &tags);
            registry.objects.submit(Method::POST, &path, &event).await?;
        }
    }
    Ok(())
}

fn event(image: &Metadata, tags: &str) -> Value {
    let Metadata {
        namespace,
        name,
        uid,
        resource_version,
        ..
    } = image;
    let time = api::time::format(now());
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": format!("{name}.{resource_version}")},
        "involvedObject": {"apiVersion": API_VERSION, "kind": "Image", "namespace": namespace, "name": name, "uid": uid},
        "source": {"component": "registry"},
        "type": "Normal",
        "reason": "TagsExpired",
        "message": format!("Removed old, unused tags: {tags}. The annotations {KEEP_TAGS} and {KEEP_LAST} keep more"),
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    })
}
