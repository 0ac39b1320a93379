//! Checks of cached items before their use. A damaged item counts as absent.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use layers::LayerError;
use oci::Digest;
use sha2::{Digest as _, Sha256};

use crate::cache::{Kind, Lease, WRITE};
use crate::error::{Cannot, Result};

/// Name of the file in the item of a layer that has its fingerprint.
const FINGERPRINT: &str = "fingerprint";

/// Reader that fails once the build has ended.
pub struct Cancellable<'a>(pub File, pub &'a Lease);

impl Read for Cancellable<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.1.ended.is_cancelled() {
            Err(io::Error::other("cancelled"))
        } else {
            self.0.read(buffer)
        }
    }
}

/// Pins a file or listing of a context, and returns whether it exists with the right content.
pub fn has_content(lease: &Lease, digest: &Digest) -> bool {
    let Some(path) = lease.find(Kind::Context, digest.hex()) else {
        return false;
    };
    let mut hash = Sha256::new();
    let read =
        File::open(&path).and_then(|file| io::copy(&mut Cancellable(file, lease), &mut hash));
    let is_intact = read.is_ok() && Digest::from_hash(hash.finalize().into()) == *digest;
    if !is_intact && !lease.ended.is_cancelled() {
        tracing::warn!(path = %path.display(), "a file in the build cache is damaged, and is fetched again");
    }
    is_intact
}

/// Pins a layer, and returns its directory if it is as it was inserted. A build checks an intact
/// layer once.
pub fn find_layer(lease: &Lease, name: &str) -> Result<Option<PathBuf>> {
    let Some(path) = lease.find(Kind::Layer, name) else {
        return Ok(None);
    };
    if lease.intact_layers.lock().contains(name) {
        return Ok(Some(path));
    }
    let expected = match fs::read(path.with_file_name(FINGERPRINT)) {
        Ok(expected) => expected,
        Err(error) => {
            tracing::warn!(?path, %error, "cannot read a layer's fingerprint; building it again");
            return Ok(None);
        }
    };
    match layers::fingerprint(&path, &lease.budget) {
        Ok(actual) if actual.as_str().as_bytes() == expected => {
            lease.intact_layers.lock().insert(name.to_owned());
            Ok(Some(path))
        }
        Err(error @ (LayerError::Cancelled | LayerError::Busy)) => Err(error.into()),
        Ok(_) | Err(_) => {
            tracing::warn!(path = %path.display(), "a layer in the build cache is damaged, and is made again");
            Ok(None)
        }
    }
}

/// Makes a temporary directory a layer, in place of a damaged one. No other task may insert this
/// name meanwhile.
pub fn insert_layer(lease: &Lease, name: &str, content: &Path) -> Result<PathBuf> {
    let fingerprint = layers::fingerprint(content, &lease.budget)?;
    let layers = lease.directory(Kind::Layer);
    // Another build may have mounted the damaged layer, so it is left to the eviction.
    let unused_name = format!("{:032x}", rand::random::<u128>());
    atomic_file::ignore_not_found(fs::rename(layers.join(name), layers.join(unused_name)))
        .cannot(WRITE)?;
    let path = lease.insert(Kind::Layer, name, content)?;
    fs::write(path.with_file_name(FINGERPRINT), fingerprint.as_str()).cannot(WRITE)?;
    lease.intact_layers.lock().insert(name.to_owned());
    // The new file has changed the time of the item, which decides the order of eviction.
    Ok(lease.find(Kind::Layer, name).unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cache::Cache;

    #[test]
    fn a_damaged_layer_is_absent_and_can_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::new(dir.path().to_owned()));
        let find = || find_layer(&Lease::new(&cache, "team", "1"), "base").unwrap();
        for _ in 0..2 {
            let lease = Lease::new(&cache, "team", "1");
            let content = lease.temporary();
            lease
                .prepare()
                .and_then(|()| fs::create_dir(&content))
                .unwrap();
            fs::write(content.join("file"), "text").unwrap();
            insert_layer(&lease, "base", &content).unwrap();
            fs::remove_file(find().unwrap().join("file")).unwrap();
            assert_eq!(find(), None);
        }
    }
}
