//! Progress of transfers on stderr: bars on a terminal, else a line for each finished transfer.

use std::io::IsTerminal as _;

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

/// Display of the transfers of a command.
pub struct Progress {
    is_quiet: bool,
    /// Only on a terminal.
    bars: Option<MultiProgress>,
}

// === impl Progress ===

impl Progress {
    /// Returns a display, which shows nothing if `is_quiet` is set.
    pub fn new(is_quiet: bool) -> Self {
        Self {
            is_quiet,
            bars: (!is_quiet && std::io::stderr().is_terminal()).then(MultiProgress::new),
        }
    }

    /// Adds the bar of a transfer of `size` bytes. It disappears when it is dropped.
    pub fn bar(&self, label: &str, size: Option<u64>) -> ProgressBar {
        let Some(bars) = &self.bars else {
            return ProgressBar::hidden();
        };
        let (bar, template) = match size {
            Some(size) => (
                ProgressBar::new(size),
                "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec}",
            ),
            None => (ProgressBar::no_length(), "{msg} {bytes} {bytes_per_sec}"),
        };
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = bar
            .with_style(style.progress_chars("=> "))
            .with_finish(ProgressFinish::AndClear);
        bars.add(bar.with_message(kubectl::terminal_text::escape_cell(label)))
    }

    /// Prints a line above the bars.
    pub fn line(&self, line: &str) {
        match &self.bars {
            Some(bars) => bars.suspend(|| kubectl::report!("{line}")),
            None if self.is_quiet => {}
            None => kubectl::report!("{line}"),
        }
    }
}
