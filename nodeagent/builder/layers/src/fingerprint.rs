//! Digest of the names and attributes in a layer, which shows damage without reading any content.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use oci::Digest;
use rustix::fs::{AtFlags, FileType};
use sha2::{Digest as _, Sha256};

use crate::budget::{Budget, Meter};
use crate::error::{Context, LayerError};
use crate::layer::Layer;
use crate::tree::parent;
use crate::walk::walk;

/// Returns a digest of the paths, types, modes, owners, sizes and modification times below a directory. Reading or
/// linking a file, or renaming the directory, does not change it.
pub fn fingerprint(directory: &Path, budget: &Budget) -> Result<Digest, LayerError> {
    let layer = Layer::open(directory, None)?;
    let root = Path::new("");
    let mut hash = Sha256::new();
    // With the directory open, a file takes one system call.
    let mut current = (PathBuf::new(), layer.get(root).context("read", root)?);
    let visit = |path: &Path| {
        if current.0.as_os_str() != parent(path).as_os_str() {
            current = (
                parent(path).to_owned(),
                layer.get(parent(path)).context("read", path)?,
            );
        }
        let name = path.file_name().unwrap_or_default();
        let stat = rustix::fs::statat(&current.1.fd, name, AtFlags::SYMLINK_NOFOLLOW)
            .context("read", path)?;
        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        hash.update(path.as_os_str().as_bytes());
        hash.update([0]);
        for number in [
            stat.st_mode,
            stat.st_uid,
            stat.st_gid,
            stat.st_mtime_nsec as u32,
        ] {
            hash.update(number.to_le_bytes());
        }
        hash.update(stat.st_mtime.to_le_bytes());
        hash.update(if is_dir { 0 } else { stat.st_size }.to_le_bytes());
        Ok(is_dir)
    };
    walk(root, &Meter::new(budget), |path| layer.names(path), visit)?;
    Ok(Digest::from_hash(hash.finalize().into()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn damage_changes_it_and_use_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let layer = dir.path().join("layer");
        let file = dir.path().join("layer/a/file");
        fs::create_dir_all(layer.join("a"))
            .and_then(|()| fs::write(&file, "text"))
            .unwrap();
        let current = || fingerprint(&layer, &Budget::default()).unwrap();
        let intact = current();
        fs::read(&file)
            .and_then(|_| fs::hard_link(&file, dir.path().join("link")))
            .unwrap();
        assert_eq!(current(), intact);

        let open = File::options().write(true).open(&file).unwrap();
        let time = open.metadata().unwrap().modified().unwrap();
        open.set_len(1)
            .and_then(|()| open.set_modified(time))
            .unwrap();
        let truncated = current();
        fs::remove_file(&file).unwrap();
        assert!(truncated != intact && current() != intact && current() != truncated);
    }
}
