//! The loop of the elected server: repairs copies, expires tags, collects garbage, cleans up Builds and follows tags.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use registry_core::Image;
use registry_core::health::Health;
use registry_core::repair::{LOSS_DELAY, Survey};
use registry_core::retention::Policy;
use tokio_util::sync::CancellationToken;

use self::collection::Collection;
use self::repair::Repairs;
use crate::clock::{Instant, sleep};
use crate::error::Error;
use crate::registry::Registry;

mod build_history;
mod collection;
mod expiry;
mod follow;
mod repair;
mod unreadable;

/// Time between two rounds if nothing happens. A missing copy is noticed within it.
const ROUND_INTERVAL: Duration = Duration::from_secs(20);

/// Time between two looks at the connected nodes, if there are images.
const TICK: Duration = Duration::from_secs(5);

/// Replaces [`TICK`] while nodes come and go, or an Image is not healthy.
const SHORT_TICK: Duration = Duration::from_secs(1);

/// How long maintenance runs on every [`TICK`] after an Image has become unavailable. The loop is not told of a push through
/// another server.
const RECOVERY_PERIOD: Duration = Duration::from_mins(15);

const PARALLEL_INVENTORIES: usize = 16;

/// What the loop remembers. Losing it only delays repair and collection.
struct Maintenance<'a> {
    registry: &'a Arc<Registry>,
    start: Instant,
    /// When each node was last connected and not known to fail.
    seen: BTreeMap<String, Instant>,
    /// Connected nodes that did not answer when they were last asked.
    failing: BTreeSet<String>,
    collection: Collection,
    repairs: Repairs,
    invalid_images: FailureLog,
    failed_expiry: FailureLog,
    /// The resource versions of the Images at the last expiry, and whether a disk was short.
    last_expiry: (Vec<String>, bool),
    /// `None` until Images were listed.
    has_images: Option<bool>,
    /// Whether a condition of an Image is not true.
    has_unhealthy: bool,
    /// Number of unavailable Images, and when it has last changed.
    unavailable: (usize, Instant),
    /// Whether a holder is silent, so that the next round is due at the next tick.
    is_waiting: bool,
}

/// Logs a failure that repeats only once.
#[derive(Default)]
struct FailureLog(Option<String>);

impl FailureLog {
    fn record(&mut self, task: &str, result: Result<(), Error>) {
        let failure = result.err().map(|error| error.message);
        if failure != self.0
            && let Some(message) = &failure
        {
            tracing::warn!("cannot {task}: {message}");
        }
        self.0 = failure;
    }
}

impl Registry {
    /// Maintains Images and Builds until it is cancelled. One server of a cluster runs this; if two overlap, they
    /// only do some work twice. Without Images and Builds, it lists them and the Apps that follow tags
    /// every 20 seconds, and writes nothing.
    pub async fn maintain(self: Arc<Self>, cancel: CancellationToken) {
        let start = Instant::now();
        let images = Maintenance {
            registry: &self,
            start,
            seen: BTreeMap::new(),
            failing: BTreeSet::new(),
            collection: Collection::new(self.options.grace_period),
            repairs: Repairs::new(),
            invalid_images: FailureLog::default(),
            failed_expiry: FailureLog::default(),
            last_expiry: (Vec::new(), false),
            has_images: None,
            has_unhealthy: false,
            unavailable: (0, start),
            is_waiting: false,
        };
        let loops =
            async { tokio::join!(images.run(), build_history::run(&self), follow::run(&self)) };
        cancel.run_until_cancelled(loops).await;
    }
}

impl Maintenance<'_> {
    async fn run(mut self) {
        // Only tests have a grace period that is short enough to matter here.
        let interval = ROUND_INTERVAL.min(self.collection.interval);
        let mut log = FailureLog::default();
        let mut last_round = self.start;
        let mut last_connected = Vec::new();
        let mut last_change = self.start;
        loop {
            let is_unsettled = last_change.elapsed() < LOSS_DELAY;
            let tick = match self.has_images {
                None if is_unsettled => SHORT_TICK,
                Some(true) if is_unsettled || self.has_unhealthy => SHORT_TICK,
                Some(true) => TICK,
                _ => interval,
            };
            sleep(tick.min(interval)).await;
            let connected = self.see_nodes();
            if connected != last_connected {
                last_change = Instant::now();
            }
            let is_recovering =
                self.unavailable.0 > 0 && self.unavailable.1.elapsed() < RECOVERY_PERIOD;
            let is_requested = self
                .registry
                .copies
                .needs_repair
                .swap(false, Ordering::Relaxed);
            if is_requested
                || self.has_images.is_none()
                || self.is_waiting
                || (is_recovering && last_round.elapsed() >= TICK)
                || connected != last_connected
                || last_round.elapsed() >= interval
            {
                (last_round, last_connected) = (Instant::now(), connected);
                log.record("maintain images", self.round().await);
            }
        }
    }

    /// Returns the connected nodes.
    fn see_nodes(&mut self) -> Vec<String> {
        let mut connected = self.registry.cluster.connected_nodes();
        connected.sort();
        self.failing
            .retain(|node| connected.binary_search(node).is_ok());
        self.seen.retain(|_, time| time.elapsed() < LOSS_DELAY);
        let working = connected
            .iter()
            .filter(|node| !self.failing.contains(*node));
        self.seen
            .extend(working.map(|node| (node.clone(), Instant::now())));
        connected
    }

    async fn round(&mut self) -> Result<(), Error> {
        let listed_at = Instant::now();
        // An error ends the round: with an incomplete list, needed files would look like garbage.
        let (images, unreadable) =
            unreadable::list::<Image>(&self.registry.objects, "images").await?;
        self.invalid_images.record(
            "maintain all images",
            unreadable.report_images(&self.registry.objects).await,
        );
        self.has_images = Some(!images.is_empty());
        let is_collecting = self.collection.is_due(!images.is_empty());
        let mut survey = self.survey(&images, is_collecting).await;
        self.see_health(&images, &survey);
        let repaired = self.repairs.run(self.registry, &images, &survey).await;
        self.expire(
            &images,
            &unreadable.namespaces(),
            survey.is_disk_short,
            is_collecting,
        )
        .await;
        if is_collecting {
            // What an unreadable Image needs is unknown.
            unreadable
                .namespaces()
                .into_iter()
                .for_each(|namespace| survey.remove_namespace(namespace));
            self.collection
                .run(self.registry, &images, listed_at, &survey)
                .await?;
        }
        repaired
    }

    /// Applies the retention after each change, since a burst of releases could fill a repository between two collections.
    async fn expire(
        &mut self,
        images: &[Image],
        skipped: &BTreeSet<&str>,
        is_disk_short: bool,
        is_due: bool,
    ) {
        let versions: Vec<String> = images
            .iter()
            .map(|image| image.metadata.resource_version.clone())
            .collect();
        let state = (versions, is_disk_short);
        if !is_due && state == self.last_expiry {
            return;
        }
        self.last_expiry = state;

        let mut result = Ok(());
        for images in images.chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace) {
            if !skipped.contains(images[0].metadata.namespace.as_str()) {
                result = result.and(
                    expiry::run(self.registry, images, Policy::automatic(is_disk_short)).await,
                );
            }
        }
        self.failed_expiry.record("expire images", result);
    }

    fn see_health(&mut self, images: &[Image], survey: &Survey) {
        self.has_unhealthy = images.iter().any(|image| {
            !matches!(
                Health::of(&image.status),
                Health::Replicated(_) | Health::Empty
            )
        });
        // The conditions are those from before this round.
        let unavailable = images.iter().filter(|image| survey.has_lost(image)).count();
        self.has_unhealthy |= unavailable > 0;
        if unavailable != self.unavailable.0 {
            self.unavailable = (unavailable, Instant::now());
        }
    }

    /// Asks the holders for their blobs, and the other nodes too if a copy is missing or `is_complete`.
    async fn survey(&mut self, images: &[Image], is_complete: bool) -> Survey {
        let blobs = images.iter().flat_map(|image| image.status.blobs.values());
        let holders: BTreeSet<&String> = blobs.flat_map(|blob| &blob.holders).collect();
        let (connected_holders, others) = self
            .see_nodes()
            .into_iter()
            .partition(|node| holders.contains(node));
        let mut survey = Survey::default();
        self.ask(connected_holders, &mut survey).await;
        if is_complete || images.iter().any(|image| survey.is_short(image)) {
            self.ask(others, &mut survey).await;
        }
        self.see_nodes();
        let mut silent: BTreeSet<String> = self.seen.keys().cloned().collect();
        // After the start of a server, agents need a moment to connect to it.
        if self.start.elapsed() < LOSS_DELAY {
            silent.extend(holders.iter().map(|node| (*node).clone()));
        }
        silent.retain(|node| !survey.has_answered(node));
        self.is_waiting = holders.iter().any(|node| silent.contains(*node));
        survey.silent = silent;
        survey
    }

    async fn ask(&mut self, nodes: Vec<String>, survey: &mut Survey) {
        let client = &self.registry.copies.nodes;
        let pending: Vec<_> = nodes
            .iter()
            .map(|node| async move { (node, client.inventory(node).await) })
            .collect();
        let mut answers = stream::iter(pending).buffer_unordered(PARALLEL_INVENTORIES);
        while let Some((node, answer)) = answers.next().await {
            match answer {
                Ok(inventory) => {
                    self.failing.remove(node);
                    survey.insert(node, inventory);
                }
                Err(error) if self.failing.insert(node.clone()) => {
                    tracing::warn!("cannot list blobs: {error}")
                }
                Err(error) => tracing::debug!(%error, "still cannot list blobs; skipping the node"),
            }
        }
    }
}
