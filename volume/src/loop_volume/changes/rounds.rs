//! Copies the written blocks of volumes in rounds, while pods keep writing.
//!
//! Each round copies the blocks that were written during the previous round:
//!
//! 1. While much remains and the rounds get smaller, blocks go directly to the sink.
//! 2. The last rounds are held in memory. They end at a *quiet* moment, at which no block remains
//!    and no write is in flight. The copy has the state of that moment.
//! 3. If no quiet moment comes, the file systems are frozen briefly to force one.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::{Changes, Reader};
use crate::loop_device::LoopDevice;
use crate::loop_volume::freezer::open_file_system;
use crate::loop_volume::{Content, Freezer, snapshot};

const READ_BYTES: u64 = 1 << 20;
/// Remaining bytes at which the last rounds begin.
const LAST_ROUNDS_BYTES: u64 = 4 << 20;
/// Maximum size of the last rounds.
const MAX_HELD_BYTES: u64 = 32 << 20;
/// Part of [`MAX_HELD_BYTES`] that the rounds before a freeze may use.
const MAX_QUIET_BYTES: u64 = 8 << 20;
const ATTEMPTS: usize = 3;
const QUIET_TIMEOUT: Duration = Duration::from_millis(200);
const FREEZE_TIMEOUT: Duration = Duration::from_millis(700);
/// Interval at which a round reads write events, so that the kernel's buffer does not overflow.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the last rounds check whether the writes in flight have completed.
const IN_FLIGHT_INTERVAL: Duration = Duration::from_micros(200);

/// Receives the index of a volume, an offset, and at most 1 MiB of whole blocks. Later data
/// replaces earlier data. If the size of a file is no multiple of the block size, zeros follow its
/// end.
pub type Sink<'a> = dyn FnMut(usize, u64, &[u8]) -> io::Result<()> + Send + 'a;

/// Arguments of [`copy`].
#[derive(Clone, Copy)]
pub struct Options<'a> {
    /// Directory of the node. A marker file there tells [`snapshot::recover`] to thaw the volumes
    /// after a crash.
    pub node_dir: &'a Path,
    /// Freezer of the node.
    pub freezer: &'a Freezer,
    /// Makes the copy fail with `Interrupted`.
    pub is_cancelled: &'a AtomicBool,
}

struct Rounds<'a> {
    volumes: &'a [&'a Changes],
    readers: Vec<Reader>,
    options: Options<'a>,
}

/// Blocks of the last rounds that wait in memory for the sink.
struct HeldBlocks {
    /// Index of the volume.
    index: usize,
    offset: u64,
    data: Vec<u8>,
}

/// Copies the changes of several volumes up to a state that a power cut could have left. The file
/// systems are frozen only if no moment without writes comes, and never while the sink is called.
///
/// The copy has all that pods have written before the returned time. After an error, the changes
/// still have each block that the sink has not accepted.
///
/// # Errors
/// `TimedOut` if the volumes are written too fast. `InvalidData` if [`Changes::is_incomplete`].
pub fn copy(
    volumes: &[&Changes],
    sink: &mut Sink<'_>,
    options: Options<'_>,
) -> io::Result<Instant> {
    let readers = volumes
        .iter()
        .map(|changes| Reader::open(&changes.volume.path))
        .collect::<io::Result<_>>()?;
    let mut rounds = Rounds {
        volumes,
        readers,
        options,
    };

    for _ in 0..ATTEMPTS {
        let mut began = sync(volumes)?;
        let mut limit = u64::MAX;
        while let remaining = rounds.drain_and_count_bytes()?
            && (LAST_ROUNDS_BYTES..limit).contains(&remaining)
        {
            rounds.copy_round(sink, &|| false)?;
            // Another round is only worthwhile if this round reduces the remainder by a tenth.
            limit = remaining / 10 * 9;
            // Otherwise, the page cache collects more than the last rounds can hold.
            began = sync(volumes)?;
        }

        match rounds.finish(sink) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                tracing::debug!(%error, "cannot finish the last rounds of a copy in time");
            }
            finished => return finished.map(|()| began),
        }
    }
    Err(too_fast())
}

/// Syncs the file systems, and marks the written blocks. Returns the time at which the sync began.
///
/// # Errors
/// If a volume cannot be synced, or its writes cannot be recorded.
pub fn sync(volumes: &[&Changes]) -> io::Result<Instant> {
    let began = Instant::now();
    with_roots(volumes, |roots| {
        Ok(roots.iter().try_for_each(rustix::fs::syncfs)?)
    })?;
    Ok(began)
}

/// Runs `work` with the root directories of the volumes that are mounted. Block volumes are synced
/// instead.
fn with_roots(
    volumes: &[&Changes],
    work: impl FnOnce(Vec<OwnedFd>) -> io::Result<()>,
) -> io::Result<()> {
    let mut devices = Vec::new();
    let mut roots = Vec::new();
    for changes in volumes {
        changes.track()?;
        let Some(device) = LoopDevice::find(&changes.volume.path)? else {
            continue;
        };
        if changes.volume.content == Content::Block {
            device.file().sync_all()?;
        } else if device.has_mounted_ext4()? {
            roots.push(open_file_system(&device)?);
        }
        devices.push(device);
    }

    // Closing a root can unmount its file system, which writes to it. `devices` keeps the devices
    // attached until these writes are drained.
    let result = work(roots);
    volumes.iter().try_for_each(|changes| changes.drain())?;
    result
}

fn too_fast() -> io::Error {
    io::Error::new(
        ErrorKind::TimedOut,
        "the volume is written faster than its changes can be copied",
    )
}

impl Rounds<'_> {
    /// Reads the latest write events, and returns the number of bytes that remain to be copied.
    fn drain_and_count_bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        for changes in self.volumes {
            changes.drain()?;
            if changes.is_incomplete() {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "not all writes to the volume were recorded",
                ));
            }
            bytes += changes.bytes();
        }
        Ok(bytes)
    }

    /// Copies the changed blocks of each volume once, in ascending order. Stops early when
    /// `is_over` returns `true`.
    fn copy_round(&mut self, sink: &mut Sink<'_>, is_over: &dyn Fn() -> bool) -> io::Result<()> {
        let mut drained_at = Instant::now();
        for (index, changes) in self.volumes.iter().enumerate() {
            // A writer that stays ahead of the offset must not prolong the round for ever.
            let mut budget = changes.bytes();
            let mut offset = 0;
            while budget > 0 && !is_over() {
                if self.options.is_cancelled.load(Ordering::Relaxed) {
                    return Err(ErrorKind::Interrupted.into());
                }
                if drained_at.elapsed() > DRAIN_INTERVAL {
                    self.drain_and_count_bytes()?;
                    drained_at = Instant::now();
                }

                let Some(range) = changes.state.lock().known.blocks.pop(offset, READ_BYTES) else {
                    break;
                };
                offset = range.end;
                budget = budget.saturating_sub(range.end - range.start);

                if let Err(error) = self.copy_range(index, &range, sink) {
                    changes.mark(range);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn copy_range(
        &mut self,
        index: usize,
        range: &Range<u64>,
        sink: &mut Sink<'_>,
    ) -> io::Result<()> {
        let reader = &mut self.readers[index];

        // A device that was reused for another file can have reported blocks after the end.
        let file_end = reader.file.metadata()?.len().next_multiple_of(super::BLOCK);
        let end = range.end.min(file_end);
        if range.start >= end {
            return Ok(());
        }
        sink(index, range.start, reader.read(range.start..end)?)
    }

    /// Copies until no write is in flight, and none has completed since the last round began.
    fn copy_until_quiet(&mut self, sink: &mut Sink<'_>, timeout: Duration) -> io::Result<()> {
        let began = Instant::now();
        loop {
            let mut is_busy = false;
            for changes in self.volumes {
                if let Some(tracker) = &changes.state.lock().tracker {
                    is_busy |= tracker.is_busy()?;
                }
            }

            if self.drain_and_count_bytes()? > 0 {
                self.copy_round(sink, &|| began.elapsed() > timeout)?;
            } else if is_busy {
                std::thread::sleep(IN_FLIGHT_INTERVAL);
            } else {
                return Ok(());
            }

            if began.elapsed() > timeout {
                return Err(too_fast());
            }
        }
    }

    /// Copies the remaining blocks while the file systems are frozen.
    fn copy_while_frozen(&mut self, sink: &mut Sink<'_>) -> io::Result<()> {
        // A freeze is useless if its blocks would not fit.
        sync(self.volumes)?;
        if self.drain_and_count_bytes()? > MAX_HELD_BYTES - MAX_QUIET_BYTES {
            return Err(too_fast());
        }

        let Options {
            node_dir, freezer, ..
        } = self.options;
        with_roots(self.volumes, |roots| {
            let (_, marker) = snapshot::create_freeze_marker(node_dir)?;
            let copied = freezer.while_frozen(roots, FREEZE_TIMEOUT, |_| {
                self.copy_until_quiet(sink, FREEZE_TIMEOUT)
            });
            fs::remove_file(marker).and(copied)
        })
    }

    /// Runs the last rounds. They are held in memory, so that a slow sink does not prolong them.
    fn finish(&mut self, sink: &mut Sink<'_>) -> io::Result<()> {
        let mut held = Vec::new();
        let mut finished =
            self.copy_until_quiet(&mut holding_sink(&mut held, MAX_QUIET_BYTES), QUIET_TIMEOUT);

        // Do not wait for the freezer, because a backup can hold it for minutes.
        let has_timed_out = matches!(&finished, Err(error) if error.kind() == ErrorKind::TimedOut);
        if has_timed_out && let Some(_reserved) = self.options.freezer.try_reserve() {
            finished = self.copy_while_frozen(&mut holding_sink(&mut held, MAX_HELD_BYTES));
        }

        // After the first error of the sink, mark the remaining blocks for the next copy.
        let mut sent = Ok(());
        for HeldBlocks {
            index,
            offset,
            data,
        } in held
        {
            if sent.is_ok() {
                sent = sink(index, offset, &data);
            }
            if sent.is_err() {
                self.volumes[index].mark(offset..offset + data.len() as u64);
            }
        }
        sent.and(finished)
    }
}

/// Returns a sink that appends to `held`, and fails with `TimedOut` beyond a total of `max_bytes`.
fn holding_sink(
    held: &mut Vec<HeldBlocks>,
    max_bytes: u64,
) -> impl FnMut(usize, u64, &[u8]) -> io::Result<()> + Send {
    let mut bytes: u64 = held.iter().map(|blocks| blocks.data.len() as u64).sum();
    move |index, offset, data| {
        bytes += data.len() as u64;
        if bytes > max_bytes {
            return Err(too_fast());
        }
        held.push(HeldBlocks {
            index,
            offset,
            data: data.to_vec(),
        });
        Ok(())
    }
}
