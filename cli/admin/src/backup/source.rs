//! Flags that say where a repository is, and how to open it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use backup::{Location, Mode, Repository, Target};
use clap::Args;
use explain_types::shell::quote;

use crate::backup_key::{self, TARGET_VARIABLE};

/// Environment variable by which the server of a test restore makes the repository read-only for its commands.
pub const READ_ONLY_VARIABLE: &str = "ORLOP_INTERNAL_BACKUP_READ_ONLY";

/// Flags that select a repository. Without any, a server runs the command with the cluster's repository.
#[derive(Args, Clone, Debug, Default)]
pub struct RepositoryArgs {
    /// Repository with backups: DIRECTORY, sftp:USER@HOST:PATH or s3:ENDPOINT/BUCKET. Default: that of --recovery-file,
    /// or else a server runs the command with that of the cluster
    #[arg(long, value_name = "LOCATION", requires = "key")]
    pub repository: Option<Location>,
    /// Encryption key file. `backup create` creates it for a new repository or file; store it separately
    #[arg(long, value_name = "FILE", group = "key")]
    pub key_file: Option<PathBuf>,
    /// File of `orlop backup enable`, with the location, key and credentials of a repository
    #[arg(long, value_name = "FILE", group = "key")]
    pub recovery_file: Option<PathBuf>,
}

/// Reads a recovery file.
pub(super) fn read_recovery_file(path: &Path) -> Result<Target> {
    let target = std::fs::read_to_string(path)
        .map_err(anyhow::Error::from)
        .and_then(|text| text.parse::<Target>());
    target.with_context(|| format!("cannot read the recovery file {}", path.display()))
}

impl RepositoryArgs {
    /// Returns whether there is any of the flags. `--repository` needs one of the others.
    pub fn is_given(&self) -> bool {
        self.key_file.is_some() || self.recovery_file.is_some()
    }

    /// Returns the flags for another command, each after a space.
    pub fn flags(&self) -> String {
        let text = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let flags = [
            (
                "repository",
                self.repository.as_ref().map(Location::to_string),
            ),
            ("key-file", text(&self.key_file)),
            ("recovery-file", text(&self.recovery_file)),
        ];
        flags
            .into_iter()
            .filter_map(|(name, value)| Some(format!(" --{name} {}", quote(&value?))))
            .collect()
    }

    /// Returns the repository that the flags name, or else the repository of the server that has
    /// started this process.
    ///
    /// # Errors
    /// When there is neither, or a file cannot be read.
    pub fn target(&self) -> Result<Target> {
        Ok(Target {
            is_read_only: std::env::var_os(READ_ONLY_VARIABLE).is_some(),
            ..self.named_target()?
        })
    }

    fn named_target(&self) -> Result<Target> {
        match (self.repository.clone(), &self.key_file, &self.recovery_file) {
            (Some(location), Some(key_file), _) => {
                Ok(Target::new(location, backup_key::read(key_file)?))
            }
            (None, Some(_), _) => bail!("--key-file needs --repository, or a backup file"),
            (location, None, Some(path)) => {
                let target = read_recovery_file(path)?;
                Ok(Target {
                    location: location.unwrap_or(target.location),
                    ..target
                })
            }
            (_, None, None) => match std::env::var(TARGET_VARIABLE) {
                Ok(text) => text.parse(),
                Err(_) => {
                    bail!(
                        "name the repository with --recovery-file, or with --repository and --key-file"
                    )
                }
            },
        }
    }

    /// Returns the key for a backup file.
    pub(super) fn key(&self) -> Result<String> {
        self.key_file
            .as_deref()
            .map_or_else(|| Ok(self.target()?.key), backup_key::read)
    }

    /// Opens the repository.
    ///
    /// # Errors
    /// See [`Self::target`] and [`Repository::open`].
    pub fn open(&self, mode: Mode) -> Result<Repository> {
        Repository::open(&self.target()?, mode, |line| kubectl::report!("{line}"))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        source: RepositoryArgs,
    }

    #[test]
    fn repository_replaces_only_the_location_of_a_recovery_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "repository: /a\nkey: abab\nssh-key: secret\n").unwrap();
        let path = file.path().to_str().unwrap();

        let source =
            Line::parse_from(["list", "--recovery-file", path, "--repository", "/b"]).source;
        let target = source.target().unwrap();
        assert_eq!(target.location.to_string(), "/b");
        assert_eq!((target.key.as_str(), target.credentials.len()), ("abab", 1));
        assert_eq!(
            source.flags(),
            format!(" --repository /b --recovery-file {path}")
        );

        assert!(Line::try_parse_from(["list", "--repository", "/b"]).is_err());
        assert!(
            Line::try_parse_from(["list", "--recovery-file", path, "--key-file", path]).is_err()
        );
    }
}
