//! Results on stdout, and progress on stderr.

use image_commands::build::ProgressMode;
use kubectl::printers::print_line;
use kubectl::report;

use crate::flags::RolloutArgs;

/// Prints a line to stdout.
pub fn print_result(line: &str) {
    // A closed pipe must not end a deployment, whose exit status would then be 0.
    let _ = print_line(line);
}

/// Prints a line to stderr, unless `--progress` is `quiet`.
pub fn progress(flags: &RolloutArgs, line: &str) {
    if flags.progress != ProgressMode::Quiet {
        report!("{line}");
    }
}
