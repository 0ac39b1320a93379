//! Keeps a node from changing between the built-in and an external kubelet (ADR 084).

use std::path::Path;

use anyhow::{Result, ensure};

/// File in the node's directory that exists if the node has an external kubelet.
const MARKER: &str = "external-kubelet";

/// Records the choice of a new node, and refuses another one later: neither kubelet sees the containers of the other, so
/// each pod would run twice.
pub(crate) fn check_unchanged(state_dir: &Path, is_new: bool, is_external: bool) -> Result<()> {
    let marker = state_dir.join(MARKER);
    if is_new && is_external {
        config::data_dir::write_private(&marker, b"")?;
    } else if is_new {
        atomic_file::ignore_not_found(std::fs::remove_file(&marker))?;
    }

    let first = if is_external { "without" } else { "with" };
    ensure!(
        marker.exists() == is_external,
        "this node has joined {first} --external-kubelet; to change that, drain and delete it, run `orlop reset`, and join again"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_chooses_its_kubelet() {
        let dir = tempfile::tempdir().unwrap();
        for is_external in [true, false] {
            check_unchanged(dir.path(), true, is_external).unwrap();
            check_unchanged(dir.path(), false, is_external).unwrap();
            assert!(check_unchanged(dir.path(), false, !is_external).is_err());
        }
    }
}
