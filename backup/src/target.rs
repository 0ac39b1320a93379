//! Location, key and credentials of a repository, and the recovery file that stores them.

use std::str::FromStr;

use admin_types::restore::RECOVERY_FILE_TITLE;
use anyhow::{Context as _, Result, ensure};

use crate::storage::{Credentials, Location};

const REPOSITORY: &str = "repository";
const KEY: &str = "key";
/// Comment that follows the title of a recovery file.
const INSTRUCTIONS: &str = "\
Keep it outside the cluster, for example in a password manager.
# The backups cannot be read without it. Whoever has it can read and delete them, and take over the cluster.
#
# Restore the cluster on new hosts:
#   orlop backup restore-cluster --recovery-file FILE USER@HOST...
#
# The key is the password for restic:
#   sed -n 's/^key: //p' FILE > backup.key
#   restic --repo REPOSITORY --password-file backup.key snapshots

";

/// All that is needed to open a repository. It has no `Debug`, so that no log shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    /// Location of the repository.
    pub location: Location,
    /// Password of the repository: the text of a key file.
    pub key: String,
    /// Credentials for the storage. If this is empty, the environment and the user's `ssh`
    /// configuration provide them.
    pub credentials: Credentials,
    /// Whether nothing may be written, not even a lock. It is not in the recovery file.
    pub is_read_only: bool,
}

impl Target {
    /// Returns a target without credentials of its own.
    pub fn new(location: Location, key: String) -> Self {
        Self {
            location,
            key,
            credentials: Credentials::new(),
            is_read_only: false,
        }
    }

    /// Fails if the target is read-only.
    pub(crate) fn require_writable(&self) -> Result<()> {
        ensure!(
            !self.is_read_only,
            "this cluster is a test restore, which writes to no repository"
        );
        Ok(())
    }

    /// Returns the text of its recovery file: comments, and lines `NAME: VALUE`. A name is repeated
    /// for each line of its value.
    pub fn recovery_file(&self) -> String {
        let location = self.location.to_string();
        let credentials = self
            .credentials
            .iter()
            .map(|(name, value)| (name.as_str(), value));

        let mut text = format!("{RECOVERY_FILE_TITLE} {INSTRUCTIONS}");
        for (name, value) in [(REPOSITORY, &location), (KEY, &self.key)]
            .into_iter()
            .chain(credentials)
        {
            text.extend(value.lines().map(|line| format!("{name}: {line}\n")));
        }
        text
    }
}

impl FromStr for Target {
    type Err = anyhow::Error;

    /// Parses a recovery file. Errors do not quote the key or the credentials.
    fn from_str(text: &str) -> Result<Self> {
        let mut values = Credentials::new();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (name, value) = line
                .split_once(':')
                .with_context(|| format!("line {} is not NAME: VALUE", index + 1))?;
            // A repeated name continues its value on a new line.
            if let Some(lines) = values.get_mut(name) {
                lines.push('\n');
                lines.push_str(value.trim());
            } else {
                values.insert(name.to_owned(), value.trim().to_owned());
            }
        }

        let location = values
            .remove(REPOSITORY)
            .context("it names no repository")?
            .parse()?;
        let key = values.remove(KEY).context("it has no key")?;
        Ok(Self {
            credentials: values,
            ..Self::new(location, key)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_file_outlasts_other_line_ends_and_indentation() {
        let mut target = Target::new("sftp:me@host:/srv".parse().unwrap(), "ab".repeat(32));
        target.credentials.insert(
            "ssh-key".to_owned(),
            "-----BEGIN\na: b\n\n-----END".to_owned(),
        );

        let text = target.recovery_file();
        assert!(
            text.contains("\nrepository: sftp:me@host:/srv\nkey: abab"),
            "{text}"
        );
        assert!(text.parse::<Target>().unwrap() == target);
        assert!(text.replace('\n', "\r\n  ").parse::<Target>().unwrap() == target);
    }

    #[test]
    fn read_only_target_is_read_without_a_lock_and_never_written() {
        use crate::{Check, Mode, Repository};

        let folder = tempfile::tempdir().unwrap();
        let mut target = Target::new(
            folder.path().to_str().unwrap().parse().unwrap(),
            "ab".repeat(32),
        );
        drop(Repository::open(&target, Mode::Create, |_| {}).unwrap());
        let own_files = || {
            std::fs::read_dir(folder.path().join("orlop"))
                .into_iter()
                .flatten()
                .count()
        };
        let before = own_files();

        target.is_read_only = true;
        let _reader = Repository::open(&target, Mode::Read, |_| {}).unwrap();
        assert!(Repository::open(&target, Mode::Write, |_| {}).is_err());
        assert!(Repository::check(&target, Check::Mark(1)).is_err());
        assert_eq!(own_files(), before);
    }

    #[test]
    fn errors_do_not_quote_the_file() {
        let error = |text: &str| text.parse::<Target>().err().unwrap().to_string();
        assert_eq!(error("abab"), "line 1 is not NAME: VALUE");
        assert_eq!(error("key: abab"), "it names no repository");
    }
}
