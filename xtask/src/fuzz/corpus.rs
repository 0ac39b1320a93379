//! The corpus of a fuzz target: one archive with a file for each input.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// End of the name of an archive, after the name of its target.
pub const SUFFIX: &str = ".tar.gz";

/// Inputs by file name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Corpus(BTreeMap<String, Vec<u8>>);

impl Corpus {
    /// Reads an archive.
    pub fn read(archive: &Path) -> Result<Corpus> {
        let read = || Corpus::unpack(&std::fs::read(archive)?);
        read().with_context(|| format!("cannot read {}", archive.display()))
    }

    /// Writes an archive. The same inputs always give the same bytes.
    pub fn write(&self, archive: &Path) -> Result<()> {
        std::fs::write(archive, self.pack()?)
            .with_context(|| format!("cannot write {}", archive.display()))
    }

    /// Adds a file, or all files of a folder.
    pub fn add(&mut self, path: &Path) -> Result<()> {
        let context = || format!("cannot read {}", path.display());
        if path.is_dir() {
            for entry in std::fs::read_dir(path).with_context(context)? {
                self.add(&entry.with_context(context)?.path())?;
            }
        } else {
            let name = path
                .file_name()
                .with_context(context)?
                .to_string_lossy()
                .into_owned();
            self.0
                .insert(name, std::fs::read(path).with_context(context)?);
        }
        Ok(())
    }

    /// Replaces the content of a folder with one file for each input.
    pub fn extract(&self, folder: &Path) -> Result<()> {
        let extract = || {
            if folder.exists() {
                std::fs::remove_dir_all(folder)?;
            }
            std::fs::create_dir_all(folder)?;
            self.0
                .iter()
                .try_for_each(|(name, input)| std::fs::write(folder.join(name), input))
        };
        extract().with_context(|| format!("cannot write {}", folder.display()))
    }

    fn pack(&self) -> Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::best()));
        for (name, input) in &self.0 {
            let mut header = tar::Header::new_ustar();
            header.set_size(input.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            archive.append_data(&mut header, name, input.as_slice())?;
        }
        Ok(archive.into_inner()?.finish()?)
    }

    fn unpack(bytes: &[u8]) -> Result<Corpus> {
        let mut corpus = Corpus::default();
        for entry in tar::Archive::new(GzDecoder::new(bytes)).entries()? {
            let mut entry = entry?;
            let mut input = Vec::new();
            entry.read_to_end(&mut input)?;
            let name = entry
                .path()?
                .file_name()
                .context("entry without a name")?
                .to_string_lossy()
                .into_owned();
            corpus.0.insert(name, input);
        }
        Ok(corpus)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracted_inputs_give_the_same_archive() {
        let corpus = Corpus(BTreeMap::from([
            ("b".to_owned(), vec![0, 255]),
            ("a".to_owned(), Vec::new()),
        ]));
        let packed = corpus.pack().unwrap();
        let folder = std::env::temp_dir().join(format!("xtask-corpus-{}", std::process::id()));
        Corpus(BTreeMap::from([("stale".to_owned(), vec![1])]))
            .extract(&folder)
            .unwrap();
        Corpus::unpack(&packed).unwrap().extract(&folder).unwrap();
        let mut again = Corpus::default();
        again.add(&folder).unwrap();
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(again, corpus);
        assert_eq!(again.pack().unwrap(), packed);
    }
}
