//! Keeps the values of secrets out of output and layers. Values that a command has encoded are not recognized.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use build_protocol::{MAX_SECRET_BYTES, Secret};
use bytes::Bytes;
use layers::{Budget, Kind, LayerError, LayerStack, Tree};
use memchr::memmem;

use crate::error::{BuildError, Cannot, Result};

/// Shorter values occur in files by chance.
pub const MIN_SEARCHED_BYTES: usize = 8;
const MAX_SECRETS: usize = 100;
const MASK: &[u8] = b"****";
const READ_BYTES: u64 = 1 << 20;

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
    /// Number of bytes at the beginning of `held` that belong to a secret for which a mask was written.
    masked: usize,
}

// === impl Secrets ===

impl Secrets {
    pub fn new(secrets: BTreeMap<String, Secret>) -> Result<Self> {
        if secrets.len() > MAX_SECRETS {
            return Err(BuildError::new(format!("a build can have at most {MAX_SECRETS} secrets")));
        }
        if let Some((id, _)) = secrets.iter().find(|(_, value)| value.0.len() > MAX_SECRET_BYTES) {
            return Err(BuildError::new(format!("secret {id:?} exceeds the limit of 500 KiB")));
        }
        Ok(Self { values: secrets.into_iter().map(|(id, value)| (id, value.0.into())).collect() })
    }

    pub fn get(&self, id: &str) -> Option<&Bytes> {
        self.values.get(id)
    }

    /// Returns the ids and values. Shells drop the newline at the end of a file, so surrounding space is left out.
    fn trimmed(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let all = self.values.iter().map(|(id, value)| (id.as_str(), value.trim_ascii()));
        all.filter(|(_, value)| !value.is_empty())
    }

    /// Returns the ids of the secrets that layers are not searched for.
    pub fn too_short(&self) -> Vec<&str> {
        self.trimmed().filter(|(_, value)| value.len() < MIN_SEARCHED_BYTES).map(|(id, _)| id).collect()
    }

    pub fn masker(&self) -> Masker<'_> {
        Masker { secrets: self, held: Vec::new(), masked: 0 }
    }

    pub fn mask(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.masker().push(text.as_bytes(), true)).into_owned()
    }

    /// Fails if a name, attribute or file of an unpacked layer has the value of a secret.
    pub fn check_layer(&self, layer: &Path, budget: &Budget) -> Result<()> {
        let searched: Vec<_> =
            self.trimmed().filter(|(_, value)| value.len() >= MIN_SEARCHED_BYTES).collect();
        let Some(overlap) = searched.iter().map(|(_, value)| value.len() - 1).max() else { return Ok(()) };
        let check = |path: &Path, bytes: &[u8]| {
            if budget.cancelled.load(Ordering::Relaxed) {
                return Err(LayerError::Cancelled.into());
            }
            let Some((id, _)) = searched.iter().find(|(_, value)| memmem::find(bytes, value).is_some())
            else {
                return Ok(());
            };
            Err(BuildError::new(format!(
                "the command has left the value of secret {id:?} in /{}; remove it in the same RUN, or pass a \
                 value that may be in the image with --build-arg",
                path.display()
            )))
        };
        let tree = LayerStack::open(&[layer.to_owned()])?;
        let what = "search the layer for secrets";
        let mut pending = vec![PathBuf::new()];
        let mut buffer = Vec::new();
        let mut bytes = 0u64;
        while let Some(path) = pending.pop() {
            check(&path, path.as_os_str().as_bytes())?;
            let Some(metadata) = tree.metadata(&path).cannot(what)? else { continue };
            metadata.xattrs.iter().try_for_each(|(name, value)| {
                check(&path, name.as_bytes()).and_then(|()| check(&path, value))
            })?;
            bytes = bytes.saturating_add(metadata.size);
            if bytes > budget.max_bytes {
                return Err(LayerError::Limit { limit: budget.max_bytes, unit: "bytes" }.into());
            }
            match &metadata.kind {
                Kind::Directory => {
                    pending.extend(tree.read_dir(&path).cannot(what)?.iter().map(|name| path.join(name)));
                }
                Kind::Symlink(target) => check(&path, target.as_os_str().as_bytes())?,
                Kind::File => {
                    let mut file = tree.open(&path).cannot(what)?;
                    buffer.clear();
                    while (&mut file).take(READ_BYTES).read_to_end(&mut buffer).cannot(what)? > 0 {
                        check(&path, &buffer)?;
                        buffer.drain(..buffer.len().saturating_sub(overlap));
                    }
                }
                _ => {}
            }
        }
        Ok(())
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
    memmem::find(tail, head).or_else(partial).map_or(0, |start| tail.len() - start)
}

impl Masker<'_> {
    /// Takes a chunk, and returns what can be shown so far.
    pub fn push(&mut self, chunk: &[u8], is_last: bool) -> Vec<u8> {
        self.held.extend_from_slice(chunk);
        let values = || self.secrets.trimmed().map(|(_, value)| value);
        let undecided = values().filter(|_| !is_last).map(|value| possible_beginning(&self.held, value));
        let end = self.held.len() - undecided.max().unwrap_or(0);
        // The length of the longest value at each position. A list of all matches would grow with each secret.
        let mut lengths = vec![0; end];
        for value in values().filter(|_| end > 0) {
            let searched = &self.held[..self.held.len().min(end + value.len() - 1)];
            for start in memmem::find_iter(searched, value) {
                lengths[start] = value.len().max(lengths[start]);
            }
        }
        let mut shown = Vec::new();
        let mut position = self.masked;
        for (start, length) in lengths.into_iter().enumerate().filter(|(_, length)| *length > 0) {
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
        let secrets = Secrets::new(values.enumerate().map(|(id, it)| (id.to_string(), Secret(it))).collect());
        let secrets = secrets.unwrap();
        let mut masker = secrets.masker();
        assert!((0..400).all(|_| masker.push(&[b'a'; 1024], false).is_empty()));
    }

    #[test]
    fn secrets_are_masked_wherever_chunks_end() {
        let values = [("a", "hunter2\n"), ("b", "er2-abab"), ("empty", "")];
        let secrets = Secrets::new(values.map(|(id, it)| (id.to_owned(), Secret(it.into()))).into()).unwrap();
        let text = b"hunhunter2 and hunter2-abab, er2-abab hunt";
        for size in 1..=text.len() {
            let mut masker = secrets.masker();
            let mut shown: Vec<u8> = text.chunks(size).flat_map(|chunk| masker.push(chunk, false)).collect();
            shown.extend(masker.push(b"", true));
            assert_eq!(String::from_utf8(shown).unwrap(), "hun**** and ****, **** hunt", "{size}");
        }
    }
}
