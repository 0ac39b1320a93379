//! Retention: which tags expire, and which unused content is unlinked without the grace period of [`garbage`].
//!
//! Limits are numbers of tags and manifests, not times, so a burst of releases cannot fill a repository.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use jiff::Timestamp;
use oci::name::DEFAULT_TAG;
use oci::{Digest, Reference};

use crate::garbage;
use crate::image::{BlobEntry, Image, ImageStatus};
use crate::workloads::{Use, Uses};

/// Annotation of an Image with the number of its newest tags that stay. Any other value, such as `all`, keeps all.
pub const KEEP_LAST: &str = "image.orlop.dev/keep-last";

/// Annotation of an Image with tags that always stay, separated by commas. A final `*` matches any text.
pub const KEEP_TAGS: &str = "image.orlop.dev/keep-tags";

/// Usual tag of the cache that BuildKit exports to a registry. It always stays.
const CACHE_TAG: &str = "buildcache";

/// Number of built tags that stay without [`KEEP_LAST`].
const BUILT_TAGS: usize = 20;

/// The same for pushed and loaded tags, whose images may exist nowhere else.
const PUSHED_TAGS: usize = 100;

/// Number of unused manifests that get their grace period.
const UNTAGGED_MANIFESTS: usize = 20;

/// Rules that select the tags and manifests to remove.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// Whether only the newest image of a repository keeps its unused tags.
    all: bool,
    /// Number of the newest manifests without a tag that stay.
    untagged: usize,
    /// Only images that were pushed before this time are removed.
    pushed_before: Timestamp,
    /// An incomplete push that has not relied on a blob since this time counts as abandoned.
    abandoned_before: Timestamp,
}

impl Policy {
    /// Returns the policy of maintenance. If a disk is short, what a user has removed gets no grace period.
    pub fn automatic(is_disk_short: bool) -> Self {
        let untagged = if is_disk_short { 0 } else { UNTAGGED_MANIFESTS };
        Self {
            all: false,
            untagged,
            pushed_before: Timestamp::MAX,
            abandoned_before: Timestamp::MIN,
        }
    }

    /// Returns the policy of `orlop image prune`.
    pub fn prune(all: bool, min_age: Duration, now: Timestamp, grace_period: Duration) -> Self {
        let before = |age: Duration| now.checked_sub(age).unwrap_or(Timestamp::MIN);
        let pushed_before = if min_age.is_zero() {
            Timestamp::MAX
        } else {
            before(min_age)
        };
        Self {
            all,
            untagged: 0,
            pushed_before,
            abandoned_before: before(grace_period),
        }
    }
}

/// Returns the images that the builds of these repositories have read.
///
/// An image that stays only as a base keeps no others. Otherwise, releases that each read the previous one never expire.
pub fn bases(images: &[Image], uses: &Uses, policy: Policy) -> BTreeSet<String> {
    let mut bases = BTreeSet::new();
    for image in images {
        let uses = uses.of(&image.spec.repository);
        let mut status = image.status.clone();
        for tag in expired_tags(image, uses, &BTreeSet::new(), policy) {
            status.tags.remove(&tag);
        }

        let manifests = garbage::needed(&status, uses)
            .into_iter()
            .filter_map(|digest| status.manifests.get(digest));
        bases.extend(manifests.flat_map(|manifest| manifest.bases.iter().cloned()));
    }
    bases
}

/// Removes tags, manifests and blobs from a repository. `bases` are the bases of its whole
/// namespace.
pub fn apply(image: &mut Image, uses: &[Use], bases: &BTreeSet<String>, policy: Policy) {
    for tag in expired_tags(image, uses, bases, policy) {
        image.status.tags.remove(&tag);
    }

    let status = &mut image.status;
    let needed = garbage::needed(status, uses);
    let mut spared: Vec<_> = status
        .manifests
        .iter()
        .filter(|(digest, _)| !needed.contains(digest))
        .collect();
    spared.sort_by_key(|(_, manifest)| Reverse(manifest.push_time));
    spared.truncate(policy.untagged);

    let is_due = |digest: &Digest, blob: &BlobEntry| {
        (blob.push_complete || blob.link_time < policy.abandoned_before)
            && blob.link_time <= policy.pushed_before
            && spared.iter().all(|(manifest, _)| *manifest != digest)
    };
    let due = status
        .blobs
        .iter()
        .filter(|(digest, blob)| is_due(digest, blob));
    let expired: garbage::Expired = due
        .map(|(digest, blob)| (digest.clone(), blob.link_time))
        .collect();
    garbage::collect(status, uses, &expired);
}

fn expired_tags(
    image: &Image,
    uses: &[Use],
    bases: &BTreeSet<String>,
    policy: Policy,
) -> Vec<String> {
    let status = &image.status;
    let push_time = |tag: &String| Some(status.manifests.get(status.tags.get(tag)?)?.push_time);
    let annotation = |key: &str| image.metadata.annotations.get(key);

    // A typing error must not remove tags.
    let limit =
        annotation(KEEP_LAST).map(|text| text.parse().map_or(usize::MAX, NonZeroUsize::get));
    let old: Vec<&String> = if policy.all {
        // Signatures and caches are pushed after their image, and have no platform.
        let has_platform =
            |tag: &String| status.architectures(&Reference::Tag(tag.clone())).is_some();
        let newest = status
            .tags
            .keys()
            .max_by_key(|tag| (has_platform(tag), push_time(tag)))
            .and_then(push_time);
        status
            .tags
            .keys()
            .filter(|tag| push_time(tag) < newest && !is_attached(status, tag))
            .collect()
    } else {
        let built = status
            .built_tags
            .iter()
            .rev()
            .skip(limit.unwrap_or(BUILT_TAGS));
        let pushed = status
            .pushed_tags
            .iter()
            .filter(|tag| !is_attached(status, tag));
        built
            .chain(pushed.rev().skip(limit.unwrap_or(PUSHED_TAGS)))
            .collect()
    };

    let patterns = annotation(KEEP_TAGS).map_or("", String::as_str);
    let is_used = |reference: Reference| {
        uses.iter().any(|used| used.reference == reference)
            || bases.contains(&format!("{}:{reference}", image.spec.repository))
    };
    // An image that is used by its digest keeps one old tag. Builds without a change can give it any number.
    let mut with_tag = BTreeSet::new();
    let mut is_kept = |tag: &String| {
        let digest = status.tags.get(tag);
        tag == DEFAULT_TAG
            || tag == CACHE_TAG
            || patterns
                .split(',')
                .any(|pattern| is_match(pattern.trim(), tag))
            || is_used(Reference::Tag(tag.clone()))
            || digest.is_some_and(|digest| {
                is_used(Reference::Digest(digest.clone())) && with_tag.insert(digest.clone())
            })
            || push_time(tag) > Some(policy.pushed_before)
    };
    old.into_iter()
        .filter(|tag| !is_kept(tag))
        .cloned()
        .collect()
}

/// Returns whether a tag is named after a manifest of the repository, like cosign's `sha256-HEX.sig`.
fn is_attached(status: &ImageStatus, tag: &str) -> bool {
    let hex = tag
        .strip_prefix("sha256-")
        .and_then(|rest| rest.split('.').next());
    hex.is_some_and(|hex| {
        Digest::from_hex(hex).is_ok_and(|digest| status.manifests.contains_key(&digest))
    })
}

fn is_match(pattern: &str, tag: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(pattern == tag, |prefix| tag.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use oci::Manifest;

    use super::*;
    use crate::image::BASES;
    use crate::repository::tests::{NOW, add_blob, add_image, add_manifest};
    use crate::repository::{link_manifest, needs_renewal, record_tags, renew, summarize};

    const GRACE: Duration = Duration::from_secs(3600);

    /// Adds an image with the tag `vNUMBER`, a second after the previous one.
    fn release(image: &mut Image, number: u64, content: &str, is_built: bool) -> Digest {
        let status = &mut image.status;
        let manifest = Manifest::image(add_blob(status, content.as_bytes()), vec![]);
        let digest = add_blob(status, &manifest.to_bytes()).digest;
        let tags = [format!("v{number:04}")];
        link_manifest(
            status,
            &digest,
            &manifest,
            None,
            &tags,
            NOW + Duration::from_secs(number),
        )
        .unwrap();
        record_tags(status, &tags, is_built);
        digest
    }

    fn releases(count: u64, annotations: &[(&str, &str)]) -> Image {
        let mut image = Image::default();
        image.spec.repository = "web".into();
        image.metadata.annotations = annotations
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect();
        for number in 1..=count {
            release(&mut image, number, &number.to_string(), true);
        }
        image
    }

    fn used(reference: Reference) -> Use {
        Use {
            workload: "Pod a".into(),
            reference,
        }
    }

    fn tags_after(
        mut image: Image,
        uses: &[Use],
        bases: &BTreeSet<String>,
        policy: Policy,
    ) -> String {
        apply(&mut image, uses, bases, policy);
        Vec::from_iter(image.status.tags.into_keys()).join(" ")
    }

    #[test]
    fn two_thousand_releases_leave_a_constant_size() {
        for (is_built, versions) in [(true, 2000), (false, 2000), (true, 1)] {
            let mut image = Image::default();
            let mut sizes = Vec::new();
            for number in 1..=2000 {
                let digest = release(
                    &mut image,
                    number,
                    &format!("{:04}", number % versions),
                    is_built,
                );
                if number % 100 == 0 {
                    let uses = [used(Reference::Digest(digest))];
                    apply(
                        &mut image,
                        &uses,
                        &BTreeSet::new(),
                        Policy::automatic(false),
                    );
                    summarize(&mut image.status);
                    sizes.push(serde_json::to_vec(&image).unwrap().len());
                }
            }
            assert_eq!(sizes[9], sizes[19], "{is_built} {versions}");
            assert!(
                image.status.tags.contains_key("v2000") && image.status.tags.len() <= PUSHED_TAGS
            );
        }
    }

    #[test]
    fn needed_and_kept_tags_do_not_expire() {
        let mut image = releases(11, &[(KEEP_LAST, "1"), (KEEP_TAGS, "v0001, v001*")]);
        let by_digest = image.status.tags["v0003"].clone();
        let uses = [
            used(Reference::Tag("v0002".into())),
            used(Reference::Digest(by_digest)),
        ];
        image
            .status
            .tags
            .insert("latest".into(), image.status.tags["v0005"].clone());
        image.status.built_tags.insert(0, "latest".into());

        let mut child = Image::default();
        let mut manifest = Manifest::image(add_blob(&mut child.status, b"child"), vec![]);
        manifest
            .annotations
            .insert(BASES.into(), "other:v0006,web:v0004".into());
        add_manifest(&mut child.status, &manifest, &["v1"]);
        let bases = bases(&[child], &Uses::default(), Policy::automatic(true));

        for policy in [
            Policy::automatic(true),
            Policy::prune(true, Duration::ZERO, NOW, GRACE),
        ] {
            let expected = "latest v0001 v0002 v0003 v0004 v0010 v0011";
            assert_eq!(tags_after(image.clone(), &uses, &bases, policy), expected);
        }
    }

    #[test]
    fn limits_can_be_changed_and_builds_push_out_no_loaded_image() {
        let count = |image| {
            tags_after(image, &[], &BTreeSet::new(), Policy::automatic(false))
                .split(' ')
                .count()
        };
        for (value, expected) in [("3", 3), ("all", 30), ("0", 30), ("3 days", 30)] {
            assert_eq!(
                count(releases(30, &[(KEEP_LAST, value)])),
                expected,
                "{value}"
            );
        }
        let mut image = releases(30, &[]);
        release(&mut image, 0, "loaded", false);
        add_image(
            &mut image.status,
            "from before the order was recorded",
            &["old"],
        );
        assert_eq!(count(image), BUILT_TAGS + 2);
    }

    #[test]
    fn prune_leaves_the_newest_image_and_what_is_younger_than_its_filter() {
        let prune = |seconds| {
            let policy = Policy::prune(
                true,
                Duration::from_secs(seconds),
                NOW + Duration::from_secs(4),
                GRACE,
            );
            tags_after(releases(4, &[]), &[], &BTreeSet::new(), policy)
        };
        assert_eq!([prune(0), prune(2)], ["v0004", "v0003 v0004"]);
    }

    #[test]
    fn prune_leaves_what_a_push_relies_on_until_that_is_abandoned() {
        let mut image = releases(2, &[]);
        let status = &mut image.status;
        status.tags.clear();
        add_blob(status, b"uploaded");
        add_image(status, "child of an index", &[]);
        let asked_for = Digest::of(b"1");
        assert!(needs_renewal(status, &asked_for, NOW, GRACE));
        renew(status, &asked_for, NOW);

        for (now, blobs) in [(NOW, 4), (NOW + GRACE * 2, 0)] {
            apply(
                &mut image,
                &[],
                &BTreeSet::new(),
                Policy::prune(false, Duration::ZERO, now, GRACE),
            );
            assert_eq!(image.status.blobs.len(), blobs);
        }
    }

    #[test]
    fn children_of_tagged_indexes_take_no_place_of_untagged_manifests() {
        let mut image = releases(1, &[]);
        let status = &mut image.status;
        let untagged = status.tags.remove("v0001").unwrap();
        let children = (0..UNTAGGED_MANIFESTS)
            .map(|it| add_image(status, &format!("child {it}"), &[]))
            .collect();
        add_manifest(status, &Manifest::index(children), &["index"]);
        status.manifests.get_mut(&untagged).unwrap().push_time = Timestamp::UNIX_EPOCH;

        apply(&mut image, &[], &BTreeSet::new(), Policy::automatic(false));
        assert!(image.status.manifests.contains_key(&untagged));
    }

    #[test]
    fn signatures_and_caches_are_no_releases() {
        let mut image = releases(0, &[(KEEP_LAST, "1")]);
        let signed = release(&mut image, 1, "image", false);
        let status = &mut image.status;
        let signature = format!("sha256-{}.sig", signed.hex());
        add_image(status, "cache", &[CACHE_TAG]);
        add_image(status, "signature", &[signature.as_str()]);
        status.pushed_tags = vec![CACHE_TAG.into(), "v0001".into(), signature.clone()];
        let entry = status.manifests.get_mut(&signed).unwrap();
        entry.platform = Some("linux/amd64".into());
        entry.push_time = Timestamp::UNIX_EPOCH;

        for policy in [
            Policy::automatic(true),
            Policy::prune(true, Duration::ZERO, NOW, GRACE),
        ] {
            let tags = tags_after(image.clone(), &[], &BTreeSet::new(), policy);
            assert_eq!(tags, format!("buildcache {signature} v0001"));
        }
    }

    #[test]
    fn chain_of_bases_expires() {
        let mut image = releases(5, &[(KEEP_LAST, "2")]);
        for number in 2..=5 {
            let digest = image.status.tags[&format!("v{number:04}")].clone();
            image.status.manifests.get_mut(&digest).unwrap().bases =
                vec![format!("web:v{:04}", number - 1)];
        }
        let policy = Policy::automatic(false);
        let bases = bases(std::slice::from_ref(&image), &Uses::default(), policy);
        assert_eq!(tags_after(image, &[], &bases, policy), "v0003 v0004 v0005");
    }
}
