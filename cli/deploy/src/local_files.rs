//! Reads the files of a project path on this computer. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, bail};
use compose_core::PACKED_FILE;
use directory_core::{Checkout, Content, Entry, GitStatus, INDEX, Owner, Record, ancestors};
use image_commands::file_mode::mode_and_inode;
use image_commands::pack::{self, PackedImage};
use image_commands::recovery_file;
use oci::Digest;

use crate::origin::git::WorkTree;
use crate::variables::deployer;

/// Maximum size of the files in a Secret, with their index.
const MAX_SECRET_BYTES: u64 = 768 << 10;
/// Upper bound for an entry of that index, without its path.
const INDEX_ENTRY_BYTES: u64 = 256;

/// A mounted directory. A single file counts as a directory with the entry [`PACKED_FILE`].
#[derive(Clone)]
pub struct LocalFiles {
    /// Absolute path.
    pub path: PathBuf,
    /// Whether the path is a single file.
    pub is_file: bool,
    /// The files. Their digests are empty until [`Self::hash`].
    pub checkout: Checkout,
    /// Whether some file is not for all users of this computer, or can be data.
    pub is_private: bool,
    /// Directories whose content is left out.
    emptied: Vec<PathBuf>,
}

/// The way in which read-only files reach their pods.
#[derive(Debug, PartialEq, Eq)]
pub enum Carrier {
    /// Everyone who may view the namespace can pull an image. It has no owners, and only two modes.
    Image,
    /// A Secret is small.
    Secret,
    /// A claim ties its pods to one node.
    Claim,
}

#[cfg(target_os = "linux")]
fn permissions(metadata: &Metadata) -> (u32, Owner) {
    use std::os::unix::fs::MetadataExt as _;
    (mode_and_inode(metadata).0, (metadata.uid(), metadata.gid()))
}

/// Under Docker Desktop, the users of this computer mean nothing, and every container can read.
#[cfg(not(target_os = "linux"))]
fn permissions(metadata: &Metadata) -> (u32, Owner) {
    let readable = if metadata.is_dir() { 0o055 } else { 0o044 };
    (mode_and_inode(metadata).0 | readable, (1000, 1000))
}

fn describe(path: &Path, metadata: &Metadata) -> io::Result<Entry> {
    let content = if metadata.is_dir() {
        Content::Directory
    } else if metadata.is_symlink() {
        Content::Link(path.read_link()?.to_string_lossy().into_owned())
    } else if metadata.is_file() {
        Content::File {
            size: metadata.len(),
            digest: String::new(),
        }
    } else {
        Content::Special
    };
    let age = metadata
        .modified()?
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let (mode, owner) = permissions(metadata);
    Ok(Entry {
        content,
        mode,
        owner,
        mtime: i64::try_from(age.as_nanos()).unwrap_or(i64::MAX),
    })
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

/// Copies a file, unless it is the recovery file of the backups.
fn read(path: &Path, output: &mut dyn Write) -> Result<Content> {
    let mut file = BufReader::new(File::open(path).with_context(|| cannot_read(path))?);
    recovery_file::refuse_in(
        "a volume",
        path,
        file.fill_buf().with_context(|| cannot_read(path))?,
    )?;
    Content::copy(&mut file, output).with_context(|| cannot_read(path))
}

fn is_denied(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

// === impl LocalFiles ===

impl LocalFiles {
    /// Lists the files at `path`, which a project in the directory `project` mounts. The
    /// directories in `emptied` count as empty.
    ///
    /// # Errors
    /// If a directory cannot be listed for another reason than its permissions.
    pub fn scan(project: &Path, path: &Path, emptied: Vec<PathBuf>) -> Result<Self> {
        let (mode, owner) = permissions(&project.metadata().with_context(|| cannot_read(project))?);
        let metadata = path.metadata().with_context(|| cannot_read(path))?;
        // Error ignored: not every file system has a time of creation.
        let created = metadata.created().ok();
        let (_, (_, inode)) = mode_and_inode(&metadata);
        let place = deployer(&path.display().to_string());
        let id = Digest::of(format!("{place} {owner:?} {inode} {created:?}").as_bytes());

        let mut files = Self {
            path: path.to_owned(),
            is_file: !metadata.is_dir(),
            checkout: Checkout {
                id: id.short().to_owned(),
                owner,
                mode,
                ..Checkout::default()
            },
            is_private: false,
            emptied,
        };
        if files.is_file {
            let root = Entry {
                content: Content::Directory,
                mode: 0o755,
                owner,
                mtime: 0,
            };
            files.checkout.files.insert(String::new(), root);
            files.add(project, PACKED_FILE, &metadata)?;
        } else {
            files.add(project, "", &metadata)?;
        }
        Ok(files)
    }

    fn add(&mut self, project: &Path, name: &str, metadata: &Metadata) -> Result<()> {
        let path = self.file(name);
        let entry = describe(&path, metadata).with_context(|| cannot_read(&path))?;
        // A socket works only on this computer, and its program creates it again.
        if entry.content == Content::Special {
            return Ok(());
        }
        self.is_private |= path.ends_with(".env")
            || path.ends_with(".git")
            || (!metadata.is_symlink() && mode_and_inode(metadata).0 & 0o004 == 0);
        self.checkout.files.insert(name.to_owned(), entry);
        if !metadata.is_dir() || self.emptied.contains(&path) {
            return Ok(());
        }

        let children = match fs::read_dir(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.checkout.unreadable.push(name.to_owned());
                return Ok(());
            }
            children => children.with_context(|| cannot_read(&path))?,
        };
        for child in children {
            let child = child.with_context(|| cannot_read(&path))?;
            let Ok(child_name) = child.file_name().into_string() else {
                bail!(
                    "the name of {} is not UTF-8; rename it",
                    child.path().display()
                );
            };
            // The project's repository differs in each checkout. A placeholder would keep a
            // database from initializing its directory.
            if child_name == ".gitkeep" || (child_name == ".git" && project.starts_with(&path)) {
                continue;
            }
            let metadata = child
                .metadata()
                .with_context(|| cannot_read(&child.path()))?;
            self.add(
                project,
                format!("{name}/{child_name}").trim_start_matches('/'),
                &metadata,
            )?;
        }
        Ok(())
    }

    /// Returns the absolute path of an entry.
    pub fn file(&self, name: &str) -> PathBuf {
        if self.is_file {
            self.path.clone()
        } else {
            self.path.join(name)
        }
    }

    /// Returns the size of all files.
    pub fn bytes(&self) -> u64 {
        self.checkout.files.values().filter_map(Entry::size).sum()
    }

    /// Returns the cheapest carrier that keeps the files as they are, if no service writes to them.
    pub fn carrier(&self) -> Carrier {
        let Checkout { files, owner, .. } = &self.checkout;
        let index_bytes: u64 = files
            .keys()
            .map(|path| INDEX_ENTRY_BYTES + path.len() as u64)
            .sum();
        let needs_owners = self.is_private || files.values().any(|entry| entry.owner != *owner);
        let has_usual_modes = files
            .values()
            .all(|entry| [0o644, 0o755].contains(&(entry.mode & 0o755)));

        if (needs_owners || !has_usual_modes) && self.bytes() + index_bytes <= MAX_SECRET_BYTES {
            Carrier::Secret
        } else if needs_owners || self.bytes() > pack::MAX_BYTES || files.len() > pack::MAX_FILES {
            Carrier::Claim
        } else {
            Carrier::Image
        }
    }

    /// Packs the listed files, because only they are known to be public.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn image(&self) -> Result<PackedImage> {
        let listed = BTreeSet::from_iter(self.checkout.files.keys().map(|name| self.file(name)));
        let entry = if self.is_file { PACKED_FILE } else { "" };
        // Without its placeholders, an image that is deployed would get another digest.
        PackedImage::filtered(&self.path, entry, &|path| {
            listed.contains(path) || path.ends_with(".gitkeep")
        })
    }

    /// Checks that no file was left out because of its permissions.
    ///
    /// # Errors
    /// With the first such file.
    pub fn check_readable(&self) -> Result<()> {
        match self.checkout.unreadable.first() {
            Some(name) => bail!(
                "{}: permission denied; deploy as a user who may read it, such as root",
                cannot_read(&self.file(name))
            ),
            None => Ok(()),
        }
    }

    /// Returns the data of a [packed](directory_core::PACKED) Secret.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn secret_data(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        self.check_readable()?;
        let mut index = self.checkout.files.clone();
        let mut data = BTreeMap::new();
        for (position, (name, entry)) in index.iter_mut().enumerate() {
            // Another time must not replace the pods.
            entry.mtime = 0;
            if entry.size().is_some() {
                let mut bytes = Vec::new();
                entry.content = read(&self.file(name), &mut bytes)?;
                data.insert(position.to_string(), bytes);
            }
        }
        data.insert(INDEX.to_owned(), serde_json::to_vec(&index)?);
        Ok(data)
    }

    /// Fills in the digests. A file that has the size and the time of the record is not read.
    ///
    /// # Errors
    /// If a file cannot be read for another reason than its permissions.
    pub fn hash(&mut self, record: &Record) -> Result<()> {
        for (name, mut entry) in std::mem::take(&mut self.checkout.files) {
            if matches!(&entry.content, Content::File { digest, .. } if digest.is_empty()) {
                let content = match record.files.get(&name).map(|deployed| &deployed.entry) {
                    Some(known) if known.size() == entry.size() && known.mtime == entry.mtime => {
                        Ok(known.content.clone())
                    }
                    _ => read(&self.file(&name), &mut io::sink()),
                };
                if content.as_ref().is_err_and(is_denied) {
                    self.checkout.unreadable.push(name);
                    continue;
                }
                entry.content = content?;
            }
            self.checkout.files.insert(name, entry);
        }
        Ok(())
    }

    /// Returns the paths of a record that are missing here, and that Git has begun to ignore.
    pub fn newly_ignored(&self, record: &Record) -> BTreeSet<String> {
        let mut ignored = BTreeSet::new();
        let (Some(_), Some(tree)) = (&self.checkout.git, WorkTree::around(&self.path)) else {
            return ignored;
        };
        for (name, deployed) in &record.files {
            // Other files are not deleted anyway.
            let is_deletable = deployed.git == GitStatus::Tracked
                || (deployed.git == GitStatus::Untracked && deployed.checkout == self.checkout.id);
            if !is_deletable || self.checkout.files.contains_key(name) {
                continue;
            }

            let slash = if deployed.entry.is_directory() {
                "/"
            } else {
                ""
            };
            let path = format!("./{}/{name}{slash}", tree.project);
            // This command takes paths, and refuses the setting for patterns.
            if tree
                .git(&["--no-literal-pathspecs", "check-ignore", &path])
                .is_some()
            {
                ignored.insert(name.clone());
            }
        }
        ignored
    }

    /// Returns the status of the paths that Git does not ignore, if Git manages the project.
    pub fn git_statuses(&self, project: &Path) -> Option<BTreeMap<String, GitStatus>> {
        let list = |tree: &WorkTree| {
            tree.git(&[
                "ls-files",
                "-z",
                "-t",
                "--cached",
                "--others",
                "--exclude-standard",
                "--",
                &tree.project,
            ])
        };
        let work_tree = WorkTree::around(&self.path)?;
        let listed = list(&work_tree)?;
        // A repository that ignores the whole project says nothing about its files.
        if listed.is_empty() && list(&WorkTree::around(project)?)?.is_empty() {
            return None;
        }

        let prefix = format!("{}/", work_tree.project);
        let mut statuses = BTreeMap::new();
        for (tag, path) in listed.split('\0').filter_map(|line| line.split_once(' ')) {
            let path = path.strip_prefix(&prefix).unwrap_or(path);
            for path in ancestors(path).chain([path]) {
                let status = statuses
                    .entry(path.to_owned())
                    .or_insert(GitStatus::Untracked);
                if tag != "?" {
                    *status = GitStatus::Tracked;
                }
            }
        }
        Some(statuses)
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_public_files_travel_in_an_image() {
        let cases = [
            ("a", 0o664, 1, Carrier::Image),
            ("a", 0o444, 1, Carrier::Secret),
            ("a", 0o600, 1, Carrier::Secret),
            (".env", 0o644, 1, Carrier::Secret),
            ("a", 0o600, 1 << 20, Carrier::Claim),
            ("a", 0o644, 1 << 31, Carrier::Claim),
        ];
        for (name, mode, size, expected) in cases {
            let project = tempfile::tempdir().unwrap();
            let path = project.path().join(name);
            File::create(&path).unwrap().set_len(size).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let files = LocalFiles::scan(project.path(), &path, Vec::new()).unwrap();
            assert_eq!(files.carrier(), expected, "{name} {mode:o} {size}");
        }
    }

    #[test]
    fn image_has_neither_the_repository_nor_data() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        let digest = || {
            let files = LocalFiles::scan(root, root, vec![root.join("db")]).unwrap();
            files.image().unwrap().digest().to_string()
        };
        fs::create_dir(root.join("db")).unwrap();
        let empty = digest();

        fs::create_dir(root.join(".git")).unwrap();
        fs::write(root.join(".git/config"), "token").unwrap();
        fs::write(root.join("db/rows"), "rows").unwrap();
        assert_eq!(digest(), empty);

        fs::write(root.join("index.html"), "").unwrap();
        assert_ne!(digest(), empty);
    }
}
