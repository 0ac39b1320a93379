//! Reads the files of `fileKeyRef` from `emptyDir` volumes, whose content the containers control.

use std::io::{self, Read};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use nodeagent_core::env::{self, EnvSources};
use nodeagent_core::env_file::MAX_FILE_BYTES;
use nodeagent_core::pod;
use rustix::fs::ResolveFlags;

use super::volume_dir;
use crate::container_file::Located;

/// File of a `fileKeyRef` that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the file {path:?} of volume {volume:?} for fileKeyRef: {cause}")]
pub(crate) struct EnvFileError {
    path: String,
    volume: String,
    cause: io::Error,
}

/// Adds the files that a container's environment uses to `sources`.
pub(crate) fn read_env_files(
    pod_dir: &Path,
    pod: &Pod,
    container: &Container,
    sources: &mut EnvSources,
) -> Result<(), EnvFileError> {
    // The limit applies to all files of the container together.
    let mut remaining_bytes = MAX_FILE_BYTES;
    for reference in env::referenced_files(container) {
        let volume = &reference.volume_name;
        let path = &reference.path;
        let name = (volume.clone(), path.clone());
        if sources.files.contains_key(&name) {
            continue;
        }

        let content = if has_empty_dir(pod, volume) {
            read(&volume_dir(pod_dir, volume), path, remaining_bytes)
        } else {
            Err(io::Error::other(
                "the pod has no emptyDir volume with this name",
            ))
        };
        let content = content.map_err(|cause| EnvFileError {
            path: path.clone(),
            volume: volume.clone(),
            cause,
        })?;

        remaining_bytes -= content.as_ref().map_or(0, Vec::len);
        sources.files.insert(name, content);
    }
    Ok(())
}

fn has_empty_dir(pod: &Pod, name: &str) -> bool {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.any(|volume| volume.name == name && volume.empty_dir.is_some())
}

/// Returns the content of a file with at most `limit` bytes, or `None` if it does not exist.
/// Symlinks are resolved as if the volume were the root directory.
fn read(volume: &Path, path: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let file = Located::find(
        volume,
        Path::new(path),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_XDEV,
    );
    let Some(file) = atomic_file::if_exists(file)? else {
        return Ok(None);
    };

    // Read one byte more than the limit, to detect a file that is too large.
    let mut content = Vec::new();
    file.open()?
        .take(limit as u64 + 1)
        .read_to_end(&mut content)?;
    if content.len() > limit {
        return Err(io::Error::other(format!(
            "the files of a container can have {MAX_FILE_BYTES} bytes together"
        )));
    }
    Ok(Some(content))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn reads_only_small_regular_files_of_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(dir.path().join("secret"), "A=0").unwrap();
        std::fs::write(volume.join("env"), "A=1").unwrap();
        symlink("env", volume.join("inside")).unwrap();
        symlink("../secret", volume.join("relative")).unwrap();
        symlink(dir.path().join("secret"), volume.join("absolute")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(volume.join("socket")).unwrap();
        assert_eq!(read(&volume, "inside", 3).unwrap(), Some(b"A=1".to_vec()));
        for path in ["relative", "absolute", "../secret"] {
            assert_eq!(read(&volume, path, 3).unwrap(), None, "{path}");
        }
        assert!(read(&volume, "env", 2).is_err());
        assert_eq!(
            read(&volume, "socket", 3).unwrap_err().to_string(),
            "not a regular file"
        );
    }
}
