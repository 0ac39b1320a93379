//! Packs public, read-only files into an image with one layer, for an image volume.
//!
//! The digest depends only on names, contents and executable bits, as a commit of Git does. The
//! layer is not compressed, because the output of a compressor differs between its versions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use client::Client;
use futures::future::LocalBoxFuture;
use image_repository::{Document, Repository};
use oci::{Descriptor, Digest, ImageName, Manifest, media_type};
use serde_json::json;
use tar::{Builder, EntryType, Header};

use crate::archive::spool::{LocalBlobs, Slice};
use crate::copy::copy;
use crate::file_mode::mode_and_inode;
use crate::progress::Progress;
use crate::recovery_file;

/// Maximum size of the files of an image.
pub const MAX_BYTES: u64 = 1 << 30;
/// Maximum number of files of an image.
pub const MAX_FILES: usize = 100_000;
/// Owner that stands for the deploying user, who differs between checkouts.
const DEPLOYING_USER: u64 = 1000;

/// Image in a temporary file.
pub struct PackedImage {
    root: Document,
    blobs: LocalBlobs,
}

struct Packer<'a, W: Write> {
    includes: &'a dyn Fn(&Path) -> bool,
    tar: Builder<W>,
    /// User and group of all files.
    owner: u64,
    /// Time of all files, in seconds since 1970.
    mtime: u64,
    files: usize,
    bytes: u64,
}

// === impl PackedImage ===

impl PackedImage {
    /// Packs `source` at the path `name` of the image; with an empty name, a directory is its root.
    /// Everybody can read the files. Blocks.
    ///
    /// # Errors
    /// If a file cannot be read or is a recovery file, or there are too many files.
    pub fn new(source: &Path, name: &str) -> Result<Self> {
        Self::filtered(source, name, &|_| true)
    }

    /// Like [`Self::new`], but packs only the paths below `source` that `includes` accepts.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn filtered(source: &Path, name: &str, includes: &dyn Fn(&Path) -> bool) -> Result<Self> {
        let metadata =
            fs::metadata(source).with_context(|| format!("cannot read {}", source.display()))?;
        let owner = if metadata.is_dir() { DEPLOYING_USER } else { 0 };
        let write = |mtime| {
            Slice::temporary()?.append(|spool| {
                let tar = Builder::new(BufWriter::with_capacity(1 << 18, spool));
                let mut packer = Packer {
                    includes,
                    tar,
                    owner,
                    mtime,
                    files: 0,
                    bytes: 0,
                };
                packer.add(source, if name.is_empty() { "." } else { name }, &metadata)?;
                Ok(packer.tar.into_inner()?.flush()?)
            })
        };
        // Web servers make ETags of time and size, so other content needs another time. It lies between 2001 and 2010.
        let content = write(0)?.digest()?;
        let layer = write(1_000_000_000 + u64::from_str_radix(&content.hex()[..7], 16)?)?;
        let descriptor = Descriptor::new(media_type::OCI_LAYER, layer.digest()?, layer.size());
        let config = json!({
            "os": "linux",
            "architecture": "amd64",
            "config": {},
            "rootfs": {"type": "layers", "diff_ids": [descriptor.digest]},
        });
        let mut blobs = LocalBlobs(BTreeMap::from([(descriptor.digest.clone(), layer)]));
        let config = blobs.add(
            &mut Slice::temporary()?,
            media_type::OCI_CONFIG,
            config.to_string().as_bytes(),
        )?;
        Ok(Self {
            root: Document::encode(Manifest::image(config, vec![descriptor])),
            blobs,
        })
    }

    /// Returns the digest of the manifest.
    pub fn digest(&self) -> &Digest {
        &self.root.descriptor.digest
    }

    /// Stores the image in the cluster.
    ///
    /// # Errors
    /// If it is not known to be stored.
    pub fn push<'a>(
        &'a self,
        client: &'a Client,
        name: &'a ImageName,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let target = Repository::in_cluster(client, name);
            let progress = Progress::new(true);
            copy(
                &self.blobs,
                self.root.clone(),
                &target,
                name.tag_or_default(),
                &progress,
            )
            .await
            .map(drop)
        })
    }
}

// === impl Packer ===

impl<W: Write> Packer<'_, W> {
    fn add(&mut self, path: &Path, name: &str, metadata: &Metadata) -> Result<()> {
        let failed = || format!("cannot read {}", path.display());
        self.files += 1;
        ensure!(
            self.files <= MAX_FILES,
            "it has more than {MAX_FILES} files; use a volume"
        );
        let (permissions, _) = mode_and_inode(metadata);
        let mut header = Header::new_gnu();
        let mode = if metadata.is_dir() || permissions & 0o100 != 0 {
            0o755
        } else {
            0o644
        };
        header.set_mode(mode);
        header.set_mtime(self.mtime);
        header.set_uid(self.owner);
        header.set_gid(self.owner);
        header.set_size(0);
        if metadata.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, name, io::empty())?;
            let listed = fs::read_dir(path)
                .and_then(|listed| listed.map(|entry| Ok(entry?.file_name())).collect());
            let children: BTreeSet<_> = listed.with_context(failed)?;
            for child in children {
                let path = path.join(&child);
                if !(self.includes)(&path) {
                    continue;
                }
                let Some(child) = child.to_str() else {
                    bail!("the name of {} is not UTF-8", path.display())
                };
                let metadata = path
                    .symlink_metadata()
                    .with_context(|| format!("cannot read {}", path.display()))?;
                self.add(&path, &format!("{name}/{child}"), &metadata)?;
            }
        } else if metadata.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            header.set_mode(0o777);
            self.tar
                .append_link(&mut header, name, path.read_link().with_context(failed)?)?;
        } else {
            ensure!(
                metadata.is_file(),
                "{} is a socket, pipe or device, which only works on this host",
                path.display()
            );
            self.bytes = self.bytes.saturating_add(metadata.len());
            ensure!(
                self.bytes <= MAX_BYTES,
                "it has more than {} GiB; use a volume",
                MAX_BYTES >> 30
            );
            header.set_entry_type(EntryType::Regular);
            header.set_size(metadata.len());
            let mut content =
                BufReader::new(File::open(path).with_context(failed)?).take(metadata.len());
            recovery_file::refuse(path, content.fill_buf().with_context(failed)?)?;
            self.tar
                .append_data(&mut header, name, &mut content)
                .with_context(failed)?;
            ensure!(
                content.limit() == 0,
                "{} has changed while it was read; try again",
                path.display()
            );
        }
        Ok(())
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn pack(content: &str, mode: u32) -> (Digest, Vec<(String, u32, u64)>) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/a"), content).unwrap();
        fs::set_permissions(dir.path().join("sub/a"), fs::Permissions::from_mode(mode)).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("link")).unwrap();
        let image = PackedImage::new(dir.path(), "").unwrap();
        let mut archive =
            tar::Archive::new(image.blobs.0[&image.root.manifest.layers[0].digest].clone());
        let entries = archive.entries().unwrap().map(|entry| {
            let header = entry.unwrap().header().clone();
            (
                header.path().unwrap().display().to_string(),
                header.mode().unwrap(),
                header.mtime().unwrap(),
            )
        });
        (image.digest().clone(), entries.collect())
    }

    #[test]
    fn recovery_file_is_refused_under_any_name() {
        let dir = tempfile::tempdir().unwrap();
        for (prefix, is_refused) in [
            ("", true),
            ("\u{feff}\r\n  ", true),
            ("The file begins with ", false),
        ] {
            let text = format!(
                "{prefix}{}\nkey: ab\n",
                admin_types::restore::RECOVERY_FILE_TITLE
            );
            fs::write(dir.path().join("notes"), text).unwrap();
            assert_eq!(
                PackedImage::new(dir.path(), "").is_err(),
                is_refused,
                "{prefix:?}"
            );
        }
    }

    #[test]
    fn digest_depends_on_content_and_executable_bit() {
        let digest = |content, mode| pack(content, mode).0;
        assert_eq!(digest("a", 0o600), digest("a", 0o664));
        assert_ne!(digest("a", 0o644), digest("b", 0o644));
        assert_ne!(digest("a", 0o644), digest("a", 0o755));
    }

    #[test]
    fn every_user_can_read_the_files_and_their_time_follows_the_content() {
        let modes = Vec::from_iter(
            pack("a", 0o600)
                .1
                .into_iter()
                .map(|entry| (entry.0, entry.1)),
        );
        let expected = [
            (".", 0o755),
            ("link", 0o777),
            ("sub", 0o755),
            ("sub/a", 0o644),
        ];
        assert_eq!(modes, expected.map(|(name, mode)| (name.to_owned(), mode)));
        assert_ne!(pack("a", 0o644).1[3].2, pack("b", 0o644).1[3].2);
    }
}
