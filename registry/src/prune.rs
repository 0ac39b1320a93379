//! Unlinks what [`registry_core::retention`] selects, and deletes its files at once.
//!
//! A push touches a file before it links it. So a file is deleted only if it has not been touched since its last link.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin_types::restore::RESTORING;
use http::StatusCode;
use jiff::Timestamp;
use oci::{Digest, ImageName};
use registry_core::Image;
use registry_core::image::ImageStatus;
use registry_core::quota::Usage;
use registry_core::retention::{self, Policy};
use serde_json::{Value, json};

use crate::clock;
use crate::error::Error;
use crate::nodes::NodeError;
use crate::objects::{GROUP, now};
use crate::registry::Registry;

/// The precision with which nodes compare the age of a file.
const AGE_PRECISION: Duration = Duration::from_secs(1);

/// Result of unlinking the unused images of one namespace.
#[derive(Default)]
pub(crate) struct Unlinked {
    pub(crate) namespace: String,
    pub(crate) is_dry_run: bool,
    /// Tags and manifests.
    pub(crate) names: Vec<ImageName>,
    /// Blobs, with the time of their last link.
    blobs: BTreeMap<Digest, Timestamp>,
    /// Nodes that have these blobs.
    pub(crate) holders: BTreeSet<String>,
    /// What the repositories of the namespace link afterwards.
    linked: Usage,
}

impl Unlinked {
    fn add(&mut self, name: &ImageName, before: ImageStatus, after: &ImageStatus) {
        let tags = before
            .tags
            .into_keys()
            .filter(|tag| !after.tags.contains_key(tag));
        self.names.extend(tags.map(|tag| ImageName {
            tag: Some(tag),
            ..name.clone()
        }));
        let manifests = before
            .manifests
            .into_keys()
            .filter(|digest| !after.manifests.contains_key(digest));
        self.names.extend(manifests.map(|digest| ImageName {
            digest: Some(digest),
            ..name.clone()
        }));

        for (digest, blob) in before
            .blobs
            .into_iter()
            .filter(|(digest, _)| !after.blobs.contains_key(digest))
        {
            let time = self.blobs.entry(digest).or_default();
            *time = blob.link_time.max(*time);
            self.holders.extend(blob.holders);
        }
    }
}

impl Registry {
    /// Applies a policy to `images`, which are all of a namespace.
    pub(crate) async fn unlink(
        &self,
        namespace: &str,
        images: &[Image],
        policy: Policy,
        is_dry_run: bool,
    ) -> Result<Unlinked, Error> {
        // A restore creates images before the workloads that need them.
        if self.objects.namespace(namespace).await?["metadata"]["annotations"][RESTORING]
            .is_string()
        {
            let message =
                format!("the namespace {namespace} is being restored; try again afterwards");
            return Err(Error::new(StatusCode::CONFLICT, "DENIED", message));
        }
        let uses = self.objects.uses(namespace).await?;
        let bases = retention::bases(images, &uses, policy);

        let mut unlinked = Unlinked {
            namespace: namespace.to_owned(),
            is_dry_run,
            ..Unlinked::default()
        };
        for observed in images {
            let Some(name) = observed.name() else {
                continue;
            };
            let mut before = ImageStatus::default();
            let mut change = |image: &mut Image| {
                before = image.status.clone();
                retention::apply(image, uses.of(&name.repository), &bases, policy);
                Ok::<(), Error>(())
            };
            let mut after = observed.clone();
            if is_dry_run {
                change(&mut after)?;
                unlinked.linked.add(&json!(after), false);
            } else {
                after = self.objects.update(&name, change).await?;
            }
            unlinked.add(&name, before, &after.status);
        }

        // Another repository may have the same blobs, or have got them meanwhile.
        if !is_dry_run {
            clock::sleep(AGE_PRECISION).await;
            let path = format!("{GROUP}/namespaces/{namespace}/images");
            self.objects
                .for_each(&path, |image: Value| unlinked.linked.add(&image, false))
                .await?;
        }
        Ok(unlinked)
    }

    /// Deletes a node's files of unlinked blobs, and returns their size. The namespace's other files that no Image links
    /// are deleted if they are older than `other_age`.
    pub(crate) async fn delete_files(
        &self,
        node: &str,
        unlinked: &Unlinked,
        other_age: Duration,
    ) -> Result<u64, NodeError> {
        let nodes = &self.copies.nodes;
        let mut bytes: u64 = 0;
        for file in nodes.inventory(node).await?.blobs {
            let min_age = match unlinked.blobs.get(&file.digest) {
                _ if file.namespace != unlinked.namespace
                    || unlinked.linked.contains(&file.digest) =>
                {
                    continue;
                }
                Some(time) => now()
                    .duration_since(*time)
                    .unsigned_abs()
                    .max(AGE_PRECISION),
                None if file.age_seconds > other_age.as_secs() => other_age,
                None => continue,
            };
            if unlinked.is_dry_run
                || nodes
                    .delete(node, &file.namespace, &file.digest, min_age)
                    .await?
            {
                bytes = bytes.saturating_add(file.size);
            }
        }
        Ok(bytes)
    }
}
