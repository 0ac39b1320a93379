//! Serves the requests of a source.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::checksums::WINDOW;
use super::protocol::{
    self, Extent, MAX_EXTENTS, MAX_HASHES, MAX_READ_BLOCKS, Offer, Request, Response, Stream, Undo,
    invalid,
};
use super::replica::{self, Locked, Replica};
use super::{Refusal, VolumeId};
use crate::loop_volume::changes::BLOCK;

/// Maximum number of volumes in a group.
const MAX_VOLUMES: usize = 256;
/// Maximum size of a volume in bytes: the limit of ext4 with 32-bit block numbers.
const MAX_SIZE: u64 = 1 << 44;
/// Disk space that an earlier state of even the smallest volume may take.
const MIN_UNDO_LIMIT: u64 = 1 << 30;

/// Decisions of the node, for one peer. No replica is locked during a call, except during
/// `require_space` and `undo_limit`.
pub trait Receiver {
    /// Returns the replica of a volume, if the peer may write it now, with this size. It is called
    /// for each request.
    ///
    /// # Errors
    /// If the peer may not write the replica, or the replica cannot be opened.
    fn replica(&self, volume: &VolumeId, size: u64) -> io::Result<Arc<Replica>>;

    /// Checks that replicas may use `bytes` more of the disk.
    ///
    /// # Errors
    /// `StorageFull` if they may not.
    fn require_space(&self, bytes: u64) -> io::Result<()>;

    /// Returns whether a cut of these volumes, which is on the disk, may be acknowledged.
    fn acknowledge(&self, volumes: &[VolumeId]) -> bool;

    /// Returns the disk space that an earlier state of a volume with this size may take.
    fn undo_limit(&self, size: u64) -> u64 {
        MIN_UNDO_LIMIT.max(size / 4)
    }
}

struct Connection<'a> {
    receiver: &'a dyn Receiver,
    /// Increases with each connection. A replica refuses an older connection once a newer
    /// connection has used it.
    number: u64,
    group: Vec<Offer>,
}

/// Serves a stream until the peer closes it. An error of a request is also sent to the peer.
///
/// # Errors
/// If the stream or a request fails. The caller must then close the stream.
pub fn serve(stream: &mut dyn Stream, receiver: &dyn Receiver) -> io::Result<()> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let mut connection = Connection {
        receiver,
        number: NEXT.fetch_add(1, Ordering::Relaxed),
        group: Vec::new(),
    };

    loop {
        let (request, data) = match protocol::receive(stream) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            received => received?,
        };

        match connection.handle(request, &data) {
            Ok(ref response @ Response::Blocks { ref data }) => {
                protocol::send(stream, response, data)?
            }
            Ok(response) => protocol::send(stream, &response, &[])?,
            Err(error) => {
                let response = Response::Failed {
                    is_full: error.kind() == ErrorKind::StorageFull,
                    has_too_many_differences: Refusal::of(&error)
                        == Some(&Refusal::TooManyDifferences),
                    message: error.to_string(),
                };
                protocol::send(stream, &response, &[])?;
                return Err(error);
            }
        }
    }
}

impl Connection<'_> {
    fn handle(&mut self, mut request: Request, data: &[u8]) -> io::Result<Response> {
        // `Begin` defines the group to which the following requests refer.
        if let Request::Begin { volumes, .. } = &mut request {
            let names: BTreeSet<_> = volumes.iter().map(|offer| &offer.volume.name).collect();
            let has_valid_sizes = volumes
                .iter()
                .all(|offer| (1..=MAX_SIZE).contains(&offer.size));
            if names.len() != volumes.len() || volumes.len() > MAX_VOLUMES || !has_valid_sizes {
                return Err(invalid());
            }
            self.group = std::mem::take(volumes);
        }

        // Ask the node for the replicas each time, since the peer can lose its role at any moment.
        let volumes: Vec<_> = self
            .group
            .iter()
            .map(|offer| offer.volume.clone())
            .collect();
        let replicas = self
            .group
            .iter()
            .map(|offer| self.receiver.replica(&offer.volume, offer.size));
        let replicas = replicas.collect::<io::Result<Vec<_>>>()?;
        let mut locked = replicas
            .iter()
            .map(|replica| replica.lock_for(self.number))
            .collect::<io::Result<Vec<_>>>()?;

        let response = self.execute(&mut locked, request, data);
        if let Err(error) = &response {
            for replica in &mut locked {
                replica.handle_error(error);
            }
        }
        drop(locked);

        if matches!(response, Ok(Response::Acknowledged)) && !self.receiver.acknowledge(&volumes) {
            return Err(io::Error::other(
                "it no longer accepts blocks from this node",
            ));
        }
        response
    }

    fn execute(
        &self,
        group: &mut [Locked<'_>],
        request: Request,
        data: &[u8],
    ) -> io::Result<Response> {
        if group.is_empty() {
            return Err(invalid());
        }

        match request {
            Request::Begin { idle_for, .. } => self.begin(group, idle_for),
            Request::Compare { index, hashes }
                if index < group.len() && hashes.len() <= MAX_HASHES =>
            {
                Ok(Response::Differing(
                    group[index].differing(self.group[index].size, &hashes)?,
                ))
            }
            Request::Write(extents) if extents.len() <= MAX_EXTENTS => {
                self.write(group, &extents, data)
            }
            Request::Commit {
                cuts,
                age,
                mut undo,
            } if cuts.len() == group.len() => {
                // The source of an earlier release does not say what to keep, and could not
                // override a refusal.
                for offer in self.group.iter().skip(undo.len()) {
                    undo.push(match offer.base {
                        Some(_) => Undo::No,
                        None => Undo::IfPossible,
                    });
                }

                let needed = group
                    .iter()
                    .zip(&self.group)
                    .map(|(replica, offer)| replica.bytes_to_apply(offer));
                self.require_space(needed.sum::<io::Result<u64>>()?)?;
                replica::commit(group, &self.group, &cuts, age, &undo, self.receiver)?;
                Ok(Response::Acknowledged)
            }
            Request::Check { offset, checksums } if checksums.len() as u64 <= WINDOW / BLOCK => {
                group[0].check(offset, &checksums)
            }
            Request::Read(offsets) if offsets.len() <= MAX_READ_BLOCKS => Ok(Response::Blocks {
                data: group[0].read(&offsets)?,
            }),
            Request::FinishCheck => {
                group[0].finish_check()?;
                Ok(Response::Written)
            }
            _ => Err(invalid()),
        }
    }

    fn begin(&self, group: &mut [Locked<'_>], idle_for: Option<Duration>) -> io::Result<Response> {
        let mut replica_states = Vec::new();
        let mut is_current = true;
        for (replica, offer) in group.iter_mut().zip(&self.group) {
            let replica_state = replica.begin(offer, &|bytes| self.require_space(bytes))?;
            is_current &= replica_state.cut.is_some() && replica_state.cut == offer.base;
            replica_states.push(replica_state);
        }

        // An idle group whose replicas are current needs no further requests.
        if is_current && let Some(age) = idle_for {
            for replica in group {
                replica.confirm(age);
            }
            return Ok(Response::Acknowledged);
        }
        Ok(Response::Begun(replica_states))
    }

    fn write(
        &self,
        group: &mut [Locked<'_>],
        extents: &[Extent],
        mut data: &[u8],
    ) -> io::Result<Response> {
        // Validate all extents, and sort their data by volume, before anything is written.
        let mut pieces = vec![Vec::new(); group.len()];
        for Extent {
            volume_index,
            range,
            is_hole,
        } in extents
        {
            let offer = self.group.get(*volume_index).ok_or_else(invalid)?;
            replica::check_range(range, offer.size)?;
            let length = if *is_hole {
                0
            } else {
                (range.end - range.start) as usize
            };
            let blocks = data.split_off(..length).ok_or_else(invalid)?;
            pieces[*volume_index].push((range.clone(), blocks));
        }

        for ((replica, offer), pieces) in group.iter_mut().zip(&self.group).zip(pieces) {
            if !pieces.is_empty() {
                replica.stage(offer.size, &pieces, &|bytes| self.require_space(bytes))?;
            }
        }
        Ok(Response::Written)
    }

    fn require_space(&self, bytes: u64) -> io::Result<()> {
        if bytes > 0 {
            self.receiver.require_space(bytes)
        } else {
            Ok(())
        }
    }
}
