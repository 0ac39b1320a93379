//! Finds and copies the parts of a file that were ever written.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;

const CHUNK: usize = 1 << 20;

/// Returns the byte ranges that may contain other values than zeros.
pub(super) fn written(file: &File) -> io::Result<Vec<Range<u64>>> {
    // Allocated blocks that were never written count as data while they are in the page cache.
    fadvise(file, 0, None, Advice::DontNeed)?;
    let (mut ranges, mut end) = (Vec::new(), 0);
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(ranges),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        ranges.push(start..end);
    }
}

/// Copies a file into one that contains only zeros, until `is_cancelled` is set. Unlike `io::copy`, it never shares
/// blocks between both files, which would need free space when they are overwritten.
pub(super) fn copy(source: &File, target: &File, is_cancelled: &AtomicBool) -> io::Result<()> {
    if source.metadata()?.len() > target.metadata()?.len() {
        return Err(io::Error::other("the source is larger than the new volume"));
    }
    let (mut buffer, zeros) = (vec![0; CHUNK], vec![0; CHUNK]);
    for range in written(source)? {
        for offset in range.clone().step_by(CHUNK) {
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(ErrorKind::Interrupted.into());
            }
            let chunk = &mut buffer[..(range.end - offset).min(CHUNK as u64) as usize];
            source.read_exact_at(chunk, offset)?;
            if !zeros.starts_with(chunk) {
                target.write_all_at(chunk, offset)?;
            }
        }
    }
    Ok(())
}
