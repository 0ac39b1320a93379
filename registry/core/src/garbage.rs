//! Garbage collection in repositories: unlinks what has been unused for a grace period.
//!
//! The period is measured with the observer's monotonic clock, so a wrong clock, a restart or a restored backup can
//! only delay a collection. [`sweep`](crate::sweep) deletes the files afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use oci::Digest;

use crate::image::{Image, ImageStatus};
use crate::workloads::Use;

/// Blobs that have been unused for the grace period, with the link time that they had all the while.
pub type Expired = BTreeMap<Digest, Timestamp>;

/// Remembers since when blobs are unused.
#[derive(Debug, Default)]
pub struct Collector {
    /// By the UID of the Image.
    unused: BTreeMap<String, BTreeMap<Digest, Unused>>,
}

#[derive(Debug, Clone, Copy)]
struct Unused {
    link_time: Timestamp,
    since: Duration,
}

impl Collector {
    /// Records what is unused in a repository at a monotonic time, and returns what has been so for long enough.
    pub fn observe(
        &mut self,
        image: &Image,
        uses: &[Use],
        now: Duration,
        grace_period: Duration,
    ) -> Expired {
        let needed = needed(&image.status, uses);
        let previous = self.unused.remove(&image.metadata.uid).unwrap_or_default();
        let mut unused = BTreeMap::new();
        for (digest, blob) in image
            .status
            .blobs
            .iter()
            .filter(|(digest, _)| !needed.contains(digest))
        {
            let unchanged = previous
                .get(digest)
                .filter(|entry| entry.link_time == blob.link_time)
                .copied();
            unused.insert(
                digest.clone(),
                unchanged.unwrap_or(Unused {
                    link_time: blob.link_time,
                    since: now,
                }),
            );
        }
        let expired = unused
            .iter()
            .filter(|(_, entry)| now.saturating_sub(entry.since) >= grace_period);
        let expired = expired
            .map(|(digest, entry)| (digest.clone(), entry.link_time))
            .collect();
        self.unused.insert(image.metadata.uid.clone(), unused);
        expired
    }

    /// Forgets all repositories but these.
    pub fn retain(&mut self, images: &[Image]) {
        let uids: BTreeSet<&String> = images.iter().map(|image| &image.metadata.uid).collect();
        self.unused.retain(|uid, _| uids.contains(uid));
    }
}

/// Returns whether tags keep everything in a repository, so that its workloads need not be listed.
pub fn is_all_tagged(status: &ImageStatus) -> bool {
    let needed = needed(status, &[]);
    status.blobs.keys().all(|digest| needed.contains(digest))
}

/// Unlinks expired blobs and manifests. The status may be newer than the observation: what was renewed, tagged or
/// referred to since then stays. The result must be written with the resource version of this status.
pub fn collect(status: &mut ImageStatus, uses: &[Use], expired: &Expired) {
    let recent = status
        .blobs
        .iter()
        .filter(|(digest, blob)| expired.get(digest) != Some(&blob.link_time));
    let roots = roots(status, uses)
        .into_iter()
        .chain(recent.map(|(digest, _)| digest))
        .collect();
    let needed: BTreeSet<Digest> = reachable(status, roots).into_iter().cloned().collect();
    status.manifests.retain(|digest, _| needed.contains(digest));
    status.blobs.retain(|digest, _| needed.contains(digest));
}

/// Returns whether the object can be deleted, because it is empty and has nothing that a user has added.
pub fn is_disposable(image: &Image) -> bool {
    image.status.blobs.is_empty()
        && image.metadata.labels.is_empty()
        && image.metadata.annotations.is_empty()
}

/// Returns the manifests and blobs that tags and workloads keep.
pub(crate) fn needed<'a>(status: &'a ImageStatus, uses: &[Use]) -> BTreeSet<&'a Digest> {
    reachable(status, roots(status, uses))
}

fn roots<'a>(status: &'a ImageStatus, uses: &[Use]) -> Vec<&'a Digest> {
    let used = uses
        .iter()
        .filter_map(|used| status.resolve(&used.reference))
        .map(|(digest, _)| digest);
    status.tags.values().chain(used).collect()
}

/// Returns the roots with their blobs, children and referrers.
fn reachable<'a>(status: &'a ImageStatus, mut pending: Vec<&'a Digest>) -> BTreeSet<&'a Digest> {
    let mut referrers: BTreeMap<&Digest, Vec<&Digest>> = BTreeMap::new();
    for (digest, entry) in &status.manifests {
        if let Some(subject) = &entry.subject {
            referrers.entry(subject).or_default().push(digest);
        }
    }
    let mut found = BTreeSet::new();
    while let Some(digest) = pending.pop() {
        if found.insert(digest)
            && let Some(entry) = status.manifests.get(digest)
        {
            pending.extend(entry.blobs.iter().chain(&entry.children));
            pending.extend(referrers.remove(digest).unwrap_or_default());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use oci::{Manifest, Reference};

    use super::*;
    use crate::repository::tests::{NOW, add_blob, add_image, add_manifest};

    const GRACE: Duration = Duration::from_secs(3600);

    #[test]
    fn tags_and_workloads_keep_children_and_referrers() {
        let mut image = Image::default();
        let status = &mut image.status;
        let child = add_image(status, "child", &[]);
        add_manifest(status, &Manifest::index(vec![child.clone()]), &["v1"]);
        let mut signature = Manifest::image(add_blob(status, b"signature"), vec![]);
        signature.subject = Some(child);
        add_manifest(status, &signature, &[]);
        assert!(is_all_tagged(status));
        let used = add_image(status, "used", &[]).digest;
        let uses = [Use {
            workload: "Pod a".into(),
            reference: Reference::Digest(used),
        }];
        let expected = status.clone();
        signature.subject = Some(add_image(status, "unused", &[]));
        add_manifest(status, &signature, &[]);

        let mut collector = Collector::default();
        assert!(
            collector
                .observe(&image, &uses, GRACE * 5, GRACE)
                .is_empty()
        );
        let expired = collector.observe(&image, &uses, GRACE * 6, GRACE);
        collect(&mut image.status, &uses, &expired);
        assert!(image.status.blobs.keys().eq(expected.blobs.keys()));
        assert_eq!(image.status.manifests, expected.manifests);
    }

    #[test]
    fn a_renewal_after_the_observation_keeps_a_manifest_and_its_blobs() {
        let mut image = Image::default();
        let digest = add_image(&mut image.status, "config", &[]).digest;
        let mut collector = Collector::default();
        collector.observe(&image, &[], Duration::ZERO, GRACE);
        let expired = collector.observe(&image, &[], GRACE, GRACE);
        assert_eq!(expired.len(), 2);
        crate::repository::renew(&mut image.status, &digest, NOW);
        collect(&mut image.status, &[], &expired);
        assert_eq!(image.status.blobs.len(), 2);
    }
}
