//! State transitions of a [`Record`]. The parent module defines the terms.

use api_typed::replication::{Failover, Fence, Record, Takeover};

/// Begins the next epoch. The primary's promise to fence itself holds for one epoch, so this also
/// ends a standby.
pub(super) fn next_epoch(record: &mut Record) {
    record.epoch = record.epoch.saturating_add(1);
    record.is_standby = false;
    record.is_lease_revoked = false;
}

/// Moves the replica to another node, or drops it.
pub(super) fn set_replica(record: &mut Record, replica: Option<&str>) {
    if record.replica.as_deref() == replica {
        return;
    }

    record.former.extend(record.replica.take());
    record.former.extend(record.successor.take());
    if let Some(node) = replica {
        record.former.remove(node);
        record.replica = Some(node.to_owned());
    }
    next_epoch(record);
}

/// Names the node that gets a copy beside the replica, or ends that copy.
pub(super) fn set_successor(record: &mut Record, successor: Option<&str>) {
    if record.successor.as_deref() == successor {
        return;
    }

    record.former.extend(record.successor.take());
    if let Some(node) = successor {
        record.former.remove(node);
        record.successor = Some(node.to_owned());
    }
    next_epoch(record);
}

/// Makes `node` the primary. The previous primary becomes the replica if it transfers all writes,
/// and a former node otherwise. `takeover` is `None` if the record is new, or if the volume was
/// moved by other means, such as a restore.
pub(super) fn set_primary(record: &mut Record, node: &str, takeover: Option<Takeover>) {
    let source = record.source().to_owned();
    let previous = std::mem::replace(&mut record.primary, node.to_owned());
    record.takeover = takeover;
    record.former.extend(record.successor.take());

    match takeover {
        // The nodes keep their roles, so their reports still count.
        Some(Takeover::Released) if previous == node => return,
        Some(Takeover::Switchover | Takeover::Released) => record.replica = Some(previous),
        Some(Takeover::Failover | Takeover::Forced) => {
            record
                .replica
                .take_if(|replica| *replica == node || *replica == source);
            record.former.extend([previous, source.clone()]);
            record.last_failover = Some(Failover {
                from: source,
                lost_since: None,
                handover: None,
            });
        }
        None => {
            record.replica.take_if(|replica| *replica == node);
            record.former.insert(previous);
        }
    }

    record.former.remove(node);
    next_epoch(record);
}

/// Begins or ends a standby, given the promise that the primary has reported in this epoch.
pub(super) fn observe_fence(record: &mut Record, fence: Fence) {
    if fence == Fence::On && record.is_automatic && record.takeover.is_none() {
        record.is_standby = true;
    } else if record.is_standby || fence != Fence::Off {
        next_epoch(record);
    }
}
