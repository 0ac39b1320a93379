//! Sends the cuts of a group to the successor of its replica. They renew no lease, and their
//! failures are not problems of the replica.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use api_typed::replication::{CUT_INTERVAL, MAX_LAG};
use volume_store::loop_volume::replication::{Source, send_cut};

use super::{MIN_BACKOFF, Task};
use crate::replication::transport::Connection;

impl Task {
    /// Sends cuts to the successor until the sender is finished or cancelled.
    pub(super) fn run_for_successor(&self) {
        let mut connection = None;
        let mut backoff = MIN_BACKOFF;
        let mut failing_since = None;
        while !self.is_finishing.load(Ordering::Relaxed) {
            let _round = self.round_span().entered();
            let started = Instant::now();
            let Err(error) = self.send_to_successor(&mut connection) else {
                backoff = MIN_BACKOFF;
                failing_since = None;
                thread::park_timeout(CUT_INTERVAL.saturating_sub(started.elapsed()));
                continue;
            };
            if self.is_cancelled.load(Ordering::Relaxed) {
                return;
            }

            if failing_since.get_or_insert(started).elapsed() >= MAX_LAG {
                tracing::warn!(%error, "cannot copy volumes to their next replica, will retry");
            } else {
                tracing::debug!(%error, "a round to the next replica failed, will retry");
            }
            self.node.volumes.with_assignments(|assignments, _, now| {
                for name in &self.group.volumes {
                    if let Some(state) = assignments.volumes.get_mut(name) {
                        state.handle_successor_failure(now);
                    }
                }
            });

            self.socket.lock().take();
            thread::park_timeout(backoff);
            backoff = CUT_INTERVAL.min(backoff * 2);
        }
    }

    /// Sends a cut. The connection is kept only after a success.
    fn send_to_successor(&self, connection: &mut Option<Connection>) -> io::Result<()> {
        let Self {
            node,
            group,
            is_cancelled,
            ..
        } = self;
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => self.connect()?,
        };
        if is_cancelled.load(Ordering::Relaxed) {
            return Err(ErrorKind::Interrupted.into());
        }

        for name in &group.volumes {
            node.volumes.monitor.require_whole_file(name)?;
        }
        let mut copies = Vec::new();
        for volume in &self.volumes {
            let source = volume.source.for_successor(&group.peer);
            copies.push(source.ok_or(ErrorKind::Interrupted)?);
        }
        let sources: Vec<&Source> = copies.iter().map(Arc::as_ref).collect();
        let cut_at = send_cut(
            &sources,
            &group.peer,
            &mut stream,
            &node.freezer,
            is_cancelled,
        )?;
        *connection = Some(stream);

        let cut_at = cut_at.saturating_duration_since(node.volumes.started);
        node.volumes.with_assignments(|assignments, _, now| {
            assignments.handle_acknowledgement(group, cut_at, now)
        });
        node.volumes.replication_changed.notify_one();
        Ok(())
    }
}
