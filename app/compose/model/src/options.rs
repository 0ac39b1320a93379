//! Inputs of the loader: the flags of `docker compose`, the environment, and the files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// Maximum size of a file that the loader reads, in bytes.
pub const MAX_FILE_SIZE: usize = 4 << 20;

/// Read access to files. All paths are absolute, except for `-`, which is standard input.
pub trait Files {
    /// Returns the content of a file. An implementation may stop reading after more than
    /// [`MAX_FILE_SIZE`] bytes.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Returns whether `path` exists and is not a directory.
    fn is_file(&self, path: &Path) -> bool;
}

/// Files in memory, by their absolute paths.
impl Files for BTreeMap<PathBuf, String> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.get(path)
            .map(|text| text.clone().into_bytes())
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn is_file(&self, path: &Path) -> bool {
        self.contains_key(path)
    }
}

/// Options that select and configure a project. Relative paths start at `current_directory`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Absolute path of the current directory.
    pub current_directory: PathBuf,
    /// Environment of the process. `HOME` (or `USERPROFILE`) replaces `~` in paths.
    pub environment: BTreeMap<String, String>,
    /// `--file`. Without it: `COMPOSE_FILE`, or else the nearest directory's Compose file and its
    /// override file.
    pub files: Vec<PathBuf>,
    /// `--project-name`.
    pub project_name: Option<String>,
    /// `--project-directory`.
    pub project_directory: Option<PathBuf>,
    /// `--env-file`. Without it: `COMPOSE_ENV_FILES`, or else `.env`.
    pub env_files: Vec<PathBuf>,
    /// `--profile`. Without it: `COMPOSE_PROFILES`. `*` is every profile.
    pub profiles: Vec<String>,
    /// Services named on the command line. Only they and their dependencies are active, whatever
    /// their profiles.
    pub services: Vec<String>,
    /// Services whose profiles are active. Unlike `services`, they leave the other services active.
    pub enabled: Vec<String>,
    /// Variables of the cluster. They act as lines of `.env` that win over all files and the
    /// environment.
    pub overrides: BTreeMap<String, String>,
    /// Values for variables that are empty or not set.
    pub fallbacks: BTreeMap<String, String>,
}

impl Options {
    /// Returns the variables whose values no message may have: the generated variables and the
    /// cluster's variables.
    pub(crate) fn hidden(&self) -> BTreeMap<String, String> {
        self.fallbacks
            .clone()
            .into_iter()
            .chain(self.overrides.clone())
            .collect()
    }

    /// Returns the files of `--env-file`, or else of `COMPOSE_ENV_FILES`.
    pub fn named_env_files(&self) -> Vec<PathBuf> {
        match self.environment.get("COMPOSE_ENV_FILES") {
            Some(list) if self.env_files.is_empty() => list
                .split(',')
                .filter(|file| !file.is_empty())
                .map(PathBuf::from)
                .collect(),
            _ => self.env_files.clone(),
        }
    }

    /// Returns the profiles of `--profile`, or else of `COMPOSE_PROFILES` in the variables of the
    /// project.
    pub fn named_profiles<'a>(
        &'a self,
        variables: &'a BTreeMap<String, String>,
    ) -> BTreeSet<&'a str> {
        if self.profiles.is_empty() {
            variables
                .get("COMPOSE_PROFILES")
                .map_or("", String::as_str)
                .split(',')
                .map(str::trim)
                .collect()
        } else {
            self.profiles.iter().map(String::as_str).collect()
        }
    }
}
