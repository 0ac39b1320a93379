//! Keeps the values of secrets out of output and layers. Values that a command has encoded are not
//! recognized.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use build_protocol::{MAX_SECRET_BYTES, Secret};
use builder_core::{Action, Mount, MountKind, Step};
use bytes::Bytes;
use layers::{Budget, Kind, LayerError, LayerStack, Tree};
use memchr::memmem;
use oci::Digest;

use crate::cache::key_of;
use crate::error::{BuildError, Cannot, Result};

/// Shorter values occur in files by chance.
pub const MIN_SEARCHED_BYTES: usize = 8;
const MAX_SECRETS: usize = 100;
const MASK: &[u8] = b"****";
const READ_BYTES: u64 = 1 << 20;

/// The secrets that a layer has: by their ids, the path of a file with the value.
pub type FoundSecrets = BTreeMap<String, String>;

/// Secrets of a build.
#[derive(Default)]
pub struct Secrets {
    values: BTreeMap<String, Bytes>,
}

/// Masks secrets in a stream, also where they span chunks.
pub struct Masker<'a> {
    secrets: &'a Secrets,
    /// End of the stream, which may be the beginning of a secret.
    held: Vec<u8>,
    /// Number of bytes at the beginning of `held` that belong to a secret for which a mask was
    /// written.
    masked: usize,
}

/// Fails if a layer of the image has a secret that is not `allowed` there.
pub fn check_allowed(found: &FoundSecrets, allowed: &BTreeSet<String>) -> Result<()> {
    let Some((id, path)) = found.iter().find(|(id, _)| !allowed.contains(*id)) else {
        return Ok(());
    };
    Err(BuildError::new(format!(
        "the image would have the value of secret {id:?} in /{path}; remove it in the same step, or keep it in a \
         stage that is not part of the image. If everyone who can pull the image may know it, use `orlop build \
         --allow-secret-in-image {id}`, or list it in build.x-orlop.allowSecretsInImage of the Compose file"
    )))
}

/// Returns whether a step can read a secret from its mounts.
fn is_mounted(step: &Step, id: &str) -> bool {
    let Action::Run(run) = &step.action else {
        return false;
    };
    let has_secret = |mount: &Mount| match &mount.kind {
        MountKind::Secret { id: mounted, .. } => mounted == id,
        // An earlier command can have left it there.
        MountKind::Cache(_) => true,
        _ => false,
    };
    run.secret_env.iter().any(|variable| variable.id == id) || run.mounts.iter().any(has_secret)
}

// === impl Secrets ===

impl Secrets {
    pub fn new(secrets: BTreeMap<String, Secret>) -> Result<Self> {
        if secrets.len() > MAX_SECRETS {
            return Err(BuildError::new(format!(
                "a build can have at most {MAX_SECRETS} secrets"
            )));
        }
        if let Some((id, _)) = secrets
            .iter()
            .find(|(_, value)| value.0.len() > MAX_SECRET_BYTES)
        {
            return Err(BuildError::new(format!(
                "secret {id:?} exceeds the limit of 500 KiB"
            )));
        }
        Ok(Self {
            values: secrets
                .into_iter()
                .map(|(id, value)| (id, value.0.into()))
                .collect(),
        })
    }

    pub fn get(&self, id: &str) -> Option<&Bytes> {
        self.values.get(id)
    }

    /// Returns the secrets that a step can read: from its mounts, or because they are `in_sources`,
    /// the stages that it reads.
    pub fn exposed_to(&self, step: &Step, in_sources: &BTreeSet<String>) -> Self {
        let mut values = self.values.clone();
        values.retain(|id, _| in_sources.contains(id) || is_mounted(step, id));
        Self { values }
    }

    /// Returns the cache key for a result that has one of these secrets. Only a build with the same
    /// values finds it: any other could copy a secret that it was not given, or that it would not
    /// recognize in its image.
    pub fn cache_key(&self, key: &Digest) -> Digest {
        let digests = self
            .values
            .iter()
            .map(|(id, value)| format!("{id:?}={}", Digest::of(value)));
        key_of(&[key.as_str(), &digests.collect::<String>()])
    }

    /// Returns the ids and values. Shells drop the newline at the end of a file, so surrounding
    /// space is left out.
    fn trimmed(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let all = self
            .values
            .iter()
            .map(|(id, value)| (id.as_str(), value.trim_ascii()));
        all.filter(|(_, value)| !value.is_empty())
    }

    /// Returns the ids of the secrets that layers are not searched for.
    pub fn too_short(&self) -> Vec<&str> {
        self.trimmed()
            .filter(|(_, value)| value.len() < MIN_SEARCHED_BYTES)
            .map(|(id, _)| id)
            .collect()
    }

    pub fn masker(&self) -> Masker<'_> {
        Masker {
            secrets: self,
            held: Vec::new(),
            masked: 0,
        }
    }

    pub fn mask(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.masker().push(text.as_bytes(), true)).into_owned()
    }

    /// Searches the names, attributes and files of an unpacked layer.
    pub fn find_in(&self, layer: &Path, budget: &Budget) -> Result<FoundSecrets> {
        let mut found = FoundSecrets::new();
        let searched: Vec<_> = self
            .trimmed()
            .filter(|(_, value)| value.len() >= MIN_SEARCHED_BYTES)
            .collect();
        let Some(overlap) = searched.iter().map(|(_, value)| value.len() - 1).max() else {
            return Ok(found);
        };
        let mut check = |path: &Path, bytes: &[u8]| -> Result<()> {
            if budget.cancelled.load(Ordering::Relaxed) {
                return Err(LayerError::Cancelled.into());
            }
            for (id, _) in searched
                .iter()
                .filter(|(_, value)| memmem::find(bytes, value).is_some())
            {
                found
                    .entry((*id).to_owned())
                    .or_insert_with(|| path.display().to_string());
            }
            Ok(())
        };

        let tree = LayerStack::open(&[layer.to_owned()])?;
        let what = "search the layer for secrets";
        let mut pending = vec![PathBuf::new()];
        let mut buffer = Vec::new();
        let mut bytes = 0u64;
        while let Some(path) = pending.pop() {
            check(&path, path.as_os_str().as_bytes())?;
            let Some(metadata) = tree.metadata(&path).cannot(what)? else {
                continue;
            };
            for (name, value) in &metadata.xattrs {
                check(&path, name.as_bytes())?;
                check(&path, value)?;
            }
            bytes = bytes.saturating_add(metadata.size);
            if bytes > budget.max_bytes {
                return Err(LayerError::Limit {
                    limit: budget.max_bytes,
                    unit: "bytes",
                }
                .into());
            }
            match &metadata.kind {
                Kind::Directory => {
                    pending.extend(
                        tree.read_dir(&path)
                            .cannot(what)?
                            .iter()
                            .map(|name| path.join(name)),
                    );
                }
                Kind::Symlink(target) => check(&path, target.as_os_str().as_bytes())?,
                Kind::File => {
                    let mut file = tree.open(&path).cannot(what)?;
                    buffer.clear();
                    while (&mut file)
                        .take(READ_BYTES)
                        .read_to_end(&mut buffer)
                        .cannot(what)?
                        > 0
                    {
                        check(&path, &buffer)?;
                        buffer.drain(..buffer.len().saturating_sub(overlap));
                    }
                }
                _ => {}
            }
        }
        Ok(found)
    }
}

// === impl Masker ===

/// Returns the length of an end of `bytes` that includes every end with which `value` begins.
fn possible_beginning(bytes: &[u8], value: &[u8]) -> usize {
    // Comparing only the first bytes keeps the time linear.
    let head = &value[..value.len().min(32)];
    let tail = &bytes[bytes.len().saturating_sub(value.len() - 1)..];
    let begins = |start: &usize| tail[*start..].iter().zip(head).all(|(a, b)| a == b);
    let partial = || (tail.len().saturating_sub(head.len())..tail.len()).find(begins);
    memmem::find(tail, head)
        .or_else(partial)
        .map_or(0, |start| tail.len() - start)
}

impl Masker<'_> {
    /// Takes a chunk, and returns what can be shown so far.
    pub fn push(&mut self, chunk: &[u8], is_last: bool) -> Vec<u8> {
        self.held.extend_from_slice(chunk);
        let values = || self.secrets.trimmed().map(|(_, value)| value);

        // Hold back the bytes that the next chunk could complete to a secret.
        let mut end = self.held.len();
        if !is_last {
            let undecided = values().map(|value| possible_beginning(&self.held, value));
            end -= undecided.max().unwrap_or(0);
        }

        // The length of the longest value at each position. A list of all matches would grow with
        // each secret.
        let mut lengths = vec![0; end];
        if end > 0 {
            for value in values() {
                let searched = &self.held[..self.held.len().min(end + value.len() - 1)];
                for start in memmem::find_iter(searched, value) {
                    lengths[start] = value.len().max(lengths[start]);
                }
            }
        }

        let mut shown = Vec::new();
        let mut position = self.masked;
        for (start, length) in lengths
            .into_iter()
            .enumerate()
            .filter(|(_, length)| *length > 0)
        {
            if start >= position {
                shown.extend_from_slice(&self.held[position..start]);
                shown.extend_from_slice(MASK);
            }
            position = position.max(start + length);
        }
        shown.extend_from_slice(&self.held[position.min(end)..end]);
        self.masked = position.saturating_sub(end);
        self.held.drain(..end);
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_is_held_back_is_not_searched_for_each_secret() {
        let long = [vec![b'a'; 32], vec![b'b'; 400 << 10]].concat();
        let values = (1..MAX_SECRETS).map(|_| b"a".to_vec()).chain([long]);
        let secrets = Secrets::new(
            values
                .enumerate()
                .map(|(id, value)| (id.to_string(), Secret(value)))
                .collect(),
        );
        let secrets = secrets.unwrap();
        let mut masker = secrets.masker();
        assert!((0..400).all(|_| masker.push(&[b'a'; 1024], false).is_empty()));
    }

    #[test]
    fn secrets_are_masked_wherever_chunks_end() {
        let values = [("a", "hunter2\n"), ("b", "er2-abab"), ("empty", "")];
        let secrets = Secrets::new(
            values
                .map(|(id, value)| (id.to_owned(), Secret(value.into())))
                .into(),
        )
        .unwrap();
        let text = b"hunhunter2 and hunter2-abab, er2-abab hunt";
        for size in 1..=text.len() {
            let mut masker = secrets.masker();
            let mut shown: Vec<u8> = text
                .chunks(size)
                .flat_map(|chunk| masker.push(chunk, false))
                .collect();
            shown.extend(masker.push(b"", true));
            assert_eq!(
                String::from_utf8(shown).unwrap(),
                "hun**** and ****, **** hunt",
                "{size}"
            );
        }
    }
}
