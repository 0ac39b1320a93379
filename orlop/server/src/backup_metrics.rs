//! Metrics of backups. Only the elected server has them.

use std::sync::LazyLock;

use admin_types::leader_records::BackupRecord;
use api_typed::object::Object as _;
use backup_core::condition::state_of;
use client::core::reflector::CacheChange;
use client::informer::{InformerFactory, ListScope};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use metrics::{Gauges, Labels};
use tokio_util::sync::CancellationToken;

static SCHEDULE: LazyLock<Results> = LazyLock::new(|| Results {
    last_success: metrics::register(
        "orlop_backup_last_success_timestamp_seconds",
        "End of the last successful scheduled backup, or 0",
    ),
    failed: metrics::register(
        "orlop_backup_failed",
        "1 if the last scheduled backup has failed, otherwise 0",
    ),
});
static CLAIMS: LazyLock<Results> = LazyLock::new(|| Results {
    last_success: metrics::register(
        "orlop_backup_volume_last_success_timestamp_seconds",
        "Time of the newest data of a claim in a backup, or 0",
    ),
    failed: metrics::register(
        "orlop_backup_volume_failed",
        "1 if the last backup has not read the claim, otherwise 0",
    ),
});

struct Results {
    last_success: Gauges,
    failed: Gauges,
}

impl Results {
    fn set(&self, labels: &Labels, last_success: Option<Timestamp>, has_failed: bool) {
        self.last_success
            .get_or_create(labels)
            .set(last_success.map_or(0, Timestamp::as_second));
        self.failed.get_or_create(labels).set(has_failed.into());
    }

    fn remove(&self, labels: &Labels) {
        self.last_success.remove(labels);
        self.failed.remove(labels);
    }

    fn clear(&self) {
        self.last_success.clear();
        self.failed.clear();
    }
}

/// Exports the results of the schedule.
pub fn set_schedule(record: &BackupRecord) {
    SCHEDULE.set(
        &Labels::new([("schedule", &record.schedule)]),
        record.last_success,
        record.error.is_some(),
    );
}

/// Removes the results of the schedule.
pub fn clear_schedule() {
    SCHEDULE.clear();
}

/// Exports the conditions of the claims until `shutdown`, so that backups by hand count too.
pub async fn follow_claims(informers: InformerFactory, shutdown: CancellationToken) {
    let mut changes = informers
        .get::<PersistentVolumeClaim>(ListScope::all())
        .subscribe();
    while let Some(Some(change)) = shutdown.run_until_cancelled(changes.next()).await {
        let (state, claim) = match change {
            CacheChange::Applied { new, .. } => (state_of(&new), new),
            CacheChange::Deleted { last } => (None, last),
            CacheChange::Synced | CacheChange::Relisted { .. } => continue,
        };
        let labels = Labels::new([
            ("namespace", claim.namespace()),
            ("persistentvolumeclaim", claim.name()),
        ]);
        match state {
            Some(state) => CLAIMS.set(&labels, state.last_good, !state.is_current),
            None => CLAIMS.remove(&labels),
        }
    }
    CLAIMS.clear();
}
