//! Progress of a transfer: a bar on a terminal, and otherwise a line now and then.

use std::io::{self, IsTerminal as _, Read};
use std::time::{Duration, Instant};

use api_typed::size::human_size;
use image_commands::progress::Progress;
use kubectl::report;

const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Reader that reports the number of bytes that it reads.
pub(crate) struct Metered<'a> {
    pub input: &'a mut dyn Read,
    pub advance: &'a mut dyn FnMut(u64),
}

/// Returns the function that advances the progress of a transfer of `total` bytes.
pub(crate) fn start(label: String, total: u64) -> impl FnMut(u64) + Send {
    let bar = Progress::new(false).bar(&label, Some(total));
    let has_terminal = io::stderr().is_terminal();
    let mut last_line = Instant::now();
    move |bytes| {
        bar.inc(bytes);
        if !has_terminal && last_line.elapsed() >= LINE_INTERVAL {
            report!(
                "{label}: {} of {}",
                human_size(bar.position()),
                human_size(total)
            );
            last_line = Instant::now();
        }
    }
}

// === impl Metered ===

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        (self.advance)(count as u64);
        Ok(count)
    }
}
