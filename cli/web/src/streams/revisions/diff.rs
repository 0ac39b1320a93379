//! Differences between two texts, in the unified format.
//!
//! `similar::TextDiff` chooses its algorithm at run time, so it would compile all of them. This
//! needs only Myers' algorithm.

use std::time::{Duration, Instant};

use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::udiff::UnifiedHunkHeader;

/// Time after which a longer difference is accepted instead of the shortest one.
const TIMEOUT: Duration = Duration::from_millis(50);
/// Number of unchanged lines before and after a change.
const CONTEXT_LINES: usize = 3;

/// Returns the hunks that turn `before` into `after`; nothing if their lines are equal.
pub fn unified(before: &str, after: &str) -> String {
    let before: Vec<&str> = before.lines().collect();
    let after: Vec<&str> = after.lines().collect();

    let mut capture = Compact::new(Replace::new(Capture::new()), &before, &after);
    let deadline = Some(Instant::now() + TIMEOUT);
    let Ok(()) = myers::diff_deadline_raw(
        &mut capture,
        &before,
        0..before.len(),
        &after,
        0..after.len(),
        deadline,
    );
    let operations = capture.into_inner().into_inner().into_ops();

    let mut text = String::new();
    for hunk in similar::group_diff_ops(operations, CONTEXT_LINES) {
        text.push_str(&format!("{}\n", UnifiedHunkHeader::new(&hunk)));
        for change in hunk
            .iter()
            .flat_map(|operation| operation.iter_changes(&before, &after))
        {
            text.push_str(&format!("{}{}\n", change.tag(), change.value()));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_that_of_diff_u() {
        // Each character stands for a line.
        let lines = |text: &str| {
            text.chars()
                .flat_map(|line| [line, '\n'])
                .collect::<String>()
        };

        for (before, after, expected) in [
            ("ab", "ab", ""),
            ("", "a", "@@ -0,0 +1 @@\n+a\n"),
            ("abc", "aBc", "@@ -1,3 +1,3 @@\n a\n-b\n+B\n c\n"),
            (
                "abcdefghij",
                "bcdefghijk",
                "@@ -1,4 +1,3 @@\n-a\n b\n c\n d\n@@ -8,3 +7,4 @@\n h\n i\n j\n+k\n",
            ),
        ] {
            assert_eq!(
                unified(&lines(before), &lines(after)),
                expected,
                "{before} {after}"
            );
        }
    }
}
