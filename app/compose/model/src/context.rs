//! State of one call of the loader: the files that it has read, its warnings, and its memory limit.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use crate::error::{Diagnostic, Result};
use crate::node::Location;
use crate::options::{Files, MAX_FILE_SIZE, Options};

/// Maximum memory for all values, in bytes. Aliases, variables, `extends` and `include` can each
/// double a project.
const MAX_PROJECT_SIZE: usize = 128 << 20;

/// Maximum nesting of YAML values, of variables, of `extends` and of `include`.
pub(crate) const MAX_DEPTH: usize = 64;

/// Values of variables by their names.
pub(crate) type Variables = BTreeMap<String, String>;

/// State of one call of the loader.
pub(crate) struct Context<'a> {
    pub options: &'a Options,
    pub files: &'a dyn Files,
    /// Content of the files that were read. Standard input can only be read once.
    pub contents: BTreeMap<PathBuf, Arc<str>>,
    pub warnings: BTreeSet<Diagnostic>,
    /// Variables that already have a warning.
    pub unset_variables: BTreeSet<String>,
    /// Variables that are used outside of the `environment` of services.
    pub elsewhere: BTreeSet<String>,
    /// Whether messages must not quote what follows a `$`, because it may be a part of a password.
    pub hides_names: bool,
    size: usize,
}

/// Returns `path` from `directory`, without `.` and `..`. Like Compose, it does not follow symbolic
/// links.
pub(crate) fn join(directory: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut joined = PathBuf::new();
    for component in directory.join(path).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => _ = joined.pop(),
            _ => joined.push(component),
        }
    }
    joined
}

/// Returns the directory of a file.
pub(crate) fn parent(file: &Path) -> PathBuf {
    file.parent().unwrap_or(file).to_owned()
}

impl<'a> Context<'a> {
    pub fn new(options: &'a Options, files: &'a dyn Files) -> Self {
        Self {
            options,
            files,
            contents: BTreeMap::new(),
            warnings: BTreeSet::new(),
            unset_variables: BTreeSet::new(),
            elsewhere: BTreeSet::new(),
            hides_names: false,
            size: 0,
        }
    }

    /// Counts `bytes` against the memory limit.
    pub fn allocate(&mut self, bytes: usize, location: &Location) -> Result<()> {
        self.size = self.size.saturating_add(bytes);
        if self.size <= MAX_PROJECT_SIZE {
            return Ok(());
        }

        let message = format!(
            "the project expands to more than {} MiB; use fewer aliases, variables, port ranges or included files",
            MAX_PROJECT_SIZE >> 20
        );
        Err(Diagnostic::new(location, message))
    }

    pub fn warn(&mut self, location: &Location, message: impl Into<String>) {
        self.warnings.insert(Diagnostic::new(location, message));
    }

    /// Replaces local values by the cluster's values, and warns of each value that differs.
    pub fn apply_overrides(&mut self, local: &mut Variables) {
        let options = self.options;
        for (name, value) in local {
            if let Some(stored) = options.overrides.get(name)
                && *stored != *value
            {
                value.clone_from(stored);
                let message = format!(
                    "the local value of {name} is ignored, because the cluster has another one"
                );
                self.warn(&Location::default(), message);
            }
        }
    }

    /// Returns the location of a whole file.
    pub fn location(&self, path: &Path) -> Location {
        let shown = path.strip_prefix(&self.options.current_directory).ok();
        let shown = shown
            .filter(|shown| !shown.as_os_str().is_empty())
            .unwrap_or(path);
        Location {
            file: shown.to_string_lossy().into(),
            line: 0,
        }
    }

    /// Returns the content of a file that is named at `named_at`.
    pub fn read(&mut self, path: &Path, named_at: &Location) -> Result<Arc<str>> {
        self.read_optional(path, named_at)?.ok_or_else(|| {
            let file = self.location(path);
            let message =
                format!("cannot read {file}: no such file; create it, or correct the path");
            Diagnostic::new(named_at, message)
        })
    }

    /// Like [`Self::read`], but returns `None` if the file does not exist.
    pub fn read_optional(&mut self, path: &Path, named_at: &Location) -> Result<Option<Arc<str>>> {
        if !self.contents.contains_key(path) {
            let file = self.location(path);
            let error =
                |reason: &str| Diagnostic::new(named_at, format!("cannot read {file}: {reason}"));
            let bytes = match self.files.read(path) {
                Ok(bytes) => bytes,
                Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(cause) => return Err(error(&cause.to_string())),
            };

            if bytes.len() > MAX_FILE_SIZE {
                return Err(error(&format!(
                    "it is larger than {} MiB; split it",
                    MAX_FILE_SIZE >> 20
                )));
            }
            let text =
                String::from_utf8(bytes).map_err(|_| error("it is not UTF-8; convert it"))?;
            self.contents
                .insert(path.to_owned(), text.trim_start_matches('\u{feff}').into());
        }
        let text = self.contents.get(path).cloned();
        self.allocate(1024 + text.as_deref().map_or(0, str::len), named_at)?;
        Ok(text)
    }
}
