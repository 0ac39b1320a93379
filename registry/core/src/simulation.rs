//! Randomised test of pushes that race with garbage collection, repair, restarts and the loss of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use oci::{Descriptor, Digest, Manifest, Reference, media_type};

use crate::Image;
use crate::garbage::{self, Collector, Expired};
use crate::node_api::{Inventory, StoredBlob};
use crate::placement::Redundancy;
use crate::repair::{self, Repaired, Survey};
use crate::repository::{self, Replicas};
use crate::sweep::{self, File, Sweeper};
use crate::workloads::Use;

/// The grace period in steps, which take a second each. A push takes at most a fifth of it.
const GRACE: u64 = 40;
const GRACE_PERIOD: Duration = Duration::from_secs(GRACE);

/// A deliberate bug, which the test must find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    HeadDoesNotRenew,
    UnlinkWithoutPrecondition,
    SweepWithoutMinAge,
}

/// A client that has been told that its layer exists, or has uploaded it.
struct Push {
    layer: Descriptor,
    /// Copies that are written but not linked yet.
    uploaded: Option<Replicas>,
    tag: String,
    due: u64,
}

/// What maintenance has decided, and does some steps later.
struct Round {
    expired: Expired,
    files: Vec<File>,
    at: u64,
}

#[derive(Default)]
struct World {
    random: u64,
    bug: Option<Bug>,
    now: u64,
    image: Image,
    uses: Vec<Use>,
    /// When each file of each node was touched.
    nodes: BTreeMap<String, BTreeMap<Digest, u64>>,
    pushes: Vec<Push>,
    round: Option<Round>,
    collector: Collector,
    sweeper: Sweeper,
    deleted_files: usize,
}

impl World {
    fn random(&mut self, limit: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (self.random >> 33) % limit
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_second(self.now as i64).unwrap()
    }

    /// Writes or touches two copies.
    fn store(&mut self, digest: &Digest, size: u64) -> Replicas {
        let mut nodes: Vec<_> = self.nodes.iter_mut().collect();
        nodes.sort_by_key(|(_, files)| !files.contains_key(digest));
        let mut holders = BTreeSet::new();
        for (node, files) in nodes.into_iter().take(2) {
            files.insert(digest.clone(), self.now);
            holders.insert(node.clone());
        }
        Replicas {
            digest: digest.clone(),
            size,
            holders,
        }
    }

    fn survey(&self) -> Survey {
        let mut survey = Survey::default();
        for (node, files) in &self.nodes {
            let blob = |(digest, touched): (&Digest, &u64)| StoredBlob {
                namespace: String::new(),
                digest: digest.clone(),
                size: 1,
                age_seconds: self.now - touched,
            };
            survey.insert(
                node,
                Inventory {
                    blobs: files.iter().map(blob).collect(),
                    is_disk_short: false,
                },
            );
        }
        survey
    }

    fn start_push(&mut self) {
        let layer = Descriptor::of(media_type::OCI_LAYER, &[self.random(8) as u8]);
        let now = self.time();
        let exists = self.image.status.blobs.contains_key(&layer.digest);
        let needs_renewal =
            repository::needs_renewal(&self.image.status, &layer.digest, now, GRACE_PERIOD);
        if needs_renewal && self.bug != Some(Bug::HeadDoesNotRenew) {
            repository::renew(&mut self.image.status, &layer.digest, now);
        }
        let uploaded = (!exists).then(|| self.store(&layer.digest, layer.size));
        let tag = format!("v{}", self.random(2));
        let due = self.now + self.random(GRACE / 5);
        self.pushes.push(Push {
            layer,
            uploaded,
            tag,
            due,
        });
    }

    fn finish_push(&mut self, push: Push) -> Result<(), String> {
        let now = self.time();
        let manifest = Manifest::image(push.layer, vec![]);
        let blob = Descriptor::of(media_type::OCI_MANIFEST, &manifest.to_bytes());
        let stored = self.store(&blob.digest, blob.size);
        for replicas in push.uploaded.iter().chain([&stored]) {
            repository::link_blob(&mut self.image.status, replicas, now);
        }
        repository::link_manifest(
            &mut self.image.status,
            &blob.digest,
            &manifest,
            None,
            &[push.tag],
            now,
        )
        .map_err(|error| format!("a push failed: {error}"))?;
        if self.random(8) == 0 {
            self.uses = vec![Use {
                workload: "Pod a".into(),
                reference: Reference::Digest(blob.digest),
            }];
        }
        Ok(())
    }

    fn start_round(&mut self) {
        let now = Duration::from_secs(self.now);
        let survey = self.survey();
        let observed = self.image.clone();
        let expired = self
            .collector
            .observe(&observed, &self.uses, now, GRACE_PERIOD);
        let files = self.sweeper.observe(
            std::slice::from_ref(&observed),
            &survey,
            now,
            Duration::ZERO,
            GRACE_PERIOD,
        );
        self.round = Some(Round {
            expired,
            files,
            at: self.now,
        });
    }

    fn finish_round(&mut self, round: Round) {
        if self.bug == Some(Bug::UnlinkWithoutPrecondition) {
            self.image
                .status
                .blobs
                .retain(|digest, _| !round.expired.contains_key(digest));
        } else {
            garbage::collect(&mut self.image.status, &self.uses, &round.expired);
        }
        let min_age = sweep::min_age(GRACE_PERIOD).as_secs() + self.now - round.at;
        for file in round.files {
            let Some(files) = self.nodes.get_mut(&file.node) else {
                continue;
            };
            let is_old = files
                .get(&file.digest)
                .is_some_and(|touched| self.now - touched >= min_age);
            if is_old || self.bug == Some(Bug::SweepWithoutMinAge) {
                files.remove(&file.digest);
                self.deleted_files += 1;
            }
        }
    }

    fn repair(&mut self) {
        let observed = self.image.clone();
        let survey = self.survey();
        let repairs = repair::plan(&observed, &survey).into_iter();
        let repaired: Repaired = repairs
            .map(|it| (it.digest.clone(), self.store(&it.digest, it.size).holders))
            .collect();
        repair::assess(
            &mut self.image.status,
            &observed,
            &survey,
            &Redundancy::Required(Vec::new()),
            None,
        );
        repair::record_copies(&mut self.image.status, &observed.status, &repaired);
    }

    /// Replaces a node with an empty one, unless an earlier loss may still be unrepaired.
    fn lose_node(&mut self) {
        if self.pushes.is_empty() && !self.survey().is_short(&self.image) {
            let index = self.random(3) as usize;
            let lost = self.nodes.keys().nth(index).unwrap().clone();
            self.nodes.remove(&lost);
            self.nodes
                .insert(format!("node-{}", self.now), BTreeMap::new());
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        match self.random(200) {
            0..20 => self.start_push(),
            20..80 => match self.round.take() {
                Some(round) => self.finish_round(round),
                None => self.start_round(),
            },
            80..90 => self.repair(),
            90..92 => self.lose_node(),
            92 if self.random(4) == 0 => (self.collector, self.sweeper) = Default::default(),
            _ => {}
        }
        let now = self.now;
        let due: Vec<Push> = self.pushes.extract_if(.., |push| push.due <= now).collect();
        due.into_iter()
            .try_for_each(|push| self.finish_push(push))?;
        self.check()
    }

    /// Checks that all that tags and workloads need is linked, and on one of its holders.
    fn check(&self) -> Result<(), String> {
        let status = &self.image.status;
        let tags = status.tags.keys().map(|tag| Reference::Tag(tag.clone()));
        for reference in tags.chain(self.uses.iter().map(|used| used.reference.clone())) {
            let (manifest, _) = status
                .resolve(&reference)
                .ok_or(format!("{reference} is gone"))?;
            for digest in status.content(manifest) {
                let blob = status
                    .blobs
                    .get(digest)
                    .ok_or(format!("{digest} is unlinked"))?;
                let has = |node: &String| {
                    self.nodes
                        .get(node)
                        .is_some_and(|files| files.contains_key(digest))
                };
                if !blob.holders.iter().any(has) {
                    return Err(format!("{digest} is lost"));
                }
            }
        }
        Ok(())
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<World, String> {
    let nodes = ["a", "b", "c"]
        .map(|node| (node.to_owned(), BTreeMap::new()))
        .into();
    let mut world = World {
        random: seed,
        bug,
        nodes,
        ..World::default()
    };
    (0..1000).try_for_each(|_| world.step())?;
    Ok(world)
}

#[test]
fn no_push_fails_and_no_needed_blob_is_lost() {
    for seed in 0..10 {
        let mut world = run(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(world.deleted_files > 0, "seed {seed} collects nothing");
        world.repair();
        assert!(
            !world.survey().is_short(&world.image),
            "seed {seed} is not repaired"
        );
    }
}

#[test]
fn deliberate_bugs_are_found() {
    for bug in [
        Bug::HeadDoesNotRenew,
        Bug::UnlinkWithoutPrecondition,
        Bug::SweepWithoutMinAge,
    ] {
        assert!((0..20).any(|seed| run(seed, Some(bug)).is_err()), "{bug:?}");
    }
}
