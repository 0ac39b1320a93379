//! Lists of field paths, limited in number and length: a request cannot cause large error messages.

use std::fmt::Display;

/// Maximum number of paths; strict decoding in Kubernetes has the same limit.
pub(crate) const MAX_PATHS: usize = 100;
/// Maximum length of a path in bytes. A key can be as large as a request and occur in many paths.
const MAX_PATH: usize = 1024;
/// Replaces the omitted part of a long path.
const ELLIPSIS: &str = "…";

/// Adds a path unless the list is full.
pub(crate) fn push_path(paths: &mut Vec<String>, path: &str) {
    if paths.len() < MAX_PATHS {
        paths.push(if path.len() > MAX_PATH {
            ELLIPSIS.to_owned()
        } else {
            path.to_owned()
        });
    }
}

/// Prepends a segment to each path.
pub(crate) fn prepend(paths: &mut [String], segment: &dyn Display) {
    if paths.is_empty() {
        return;
    }
    let segment = segment.to_string();
    for path in paths {
        let dot = if path.starts_with('[') { "" } else { "." };
        if path.len() + segment.len() <= MAX_PATH {
            *path = format!("{segment}{dot}{path}");
        } else if !path.starts_with(ELLIPSIS) {
            *path = format!("{ELLIPSIS}{dot}{path}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_number_and_length_of_paths() {
        let mut paths = Vec::new();
        for _ in 0..2 * MAX_PATHS {
            push_path(&mut paths, "a");
        }
        prepend(&mut paths, &"[3]");
        prepend(&mut paths, &"x".repeat(1 << 20));
        prepend(&mut paths, &"spec");
        assert_eq!(paths.len(), MAX_PATHS);
        assert_eq!(paths[0], "spec.…[3].a");
    }
}
