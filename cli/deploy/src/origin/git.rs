//! Reads the Git repository of a project, and runs no program that the project names.
//!
//! Git obeys the `config` of any directory that has `HEAD`, `objects` and `refs`, and such a
//! directory can be committed. A `.git` cannot be committed, so Git runs only in the directory that
//! has it. An unpacked archive can bring even a `.git`, so the settings that start programs are
//! turned off too.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Settings that take precedence over all configuration files.
const SETTINGS: [&str; 4] = [
    "safe.bareRepository=explicit",
    "core.fsmonitor=",
    "core.hooksPath=/dev/null",
    "log.showSignature=false",
];

/// Git working tree that contains a project.
pub struct WorkTree {
    /// Directory that has `.git`.
    root: PathBuf,
    /// Path of the project below the root, or `.`.
    pub project: String,
}

/// Returns the arguments that turn off the filter drivers among the names of settings, which end
/// with NUL characters. Returns `None` if a name cannot be passed to Git unchanged.
fn without_filters(names: &str) -> Option<Vec<String>> {
    let mut arguments = Vec::new();
    for name in names.split('\0').filter(|name| name.starts_with("filter.")) {
        if name.contains(['=', char::REPLACEMENT_CHARACTER]) {
            return None;
        }
        arguments.extend(["-c".to_owned(), format!("{name}=")]);
    }
    Some(arguments)
}

// === impl WorkTree ===

impl WorkTree {
    /// Returns the working tree around a project directory, if there is one.
    pub fn around(directory: &Path) -> Option<Self> {
        // Error ignored: without a repository, the names of the services identify the project.
        let directory = directory.canonicalize().ok()?;
        let root = directory
            .ancestors()
            .find(|ancestor| ancestor.join(".git").exists())?;
        Some(Self {
            root: root.to_owned(),
            project: super::relative(&directory, root),
        })
    }

    /// Returns the output of Git, if it is installed and succeeds.
    pub fn git(&self, arguments: &[&str]) -> Option<String> {
        // `--git-dir` would skip Git's check that the repository belongs to this user.
        let mut command = Command::new("git");
        command
            .current_dir(&self.root)
            .args(["--no-optional-locks", "--literal-pathspecs"]);
        command.args(SETTINGS.into_iter().flat_map(|setting| ["-c", setting]));
        // A partial clone would fetch missing objects, with a program that its configuration names.
        // Older versions of Git ignore the first variable. They may use only a protocol that no
        // project can have defined.
        command.env("GIT_NO_LAZY_FETCH", "1");
        command.env(
            "GIT_ALLOW_PROTOCOL",
            format!("none-{:x}", rand::random::<u128>()),
        );

        // Error ignored: a deployment does not need Git.
        let output = command.args(arguments).output().ok()?;
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Returns whether the project has changes that are not committed, if Git can tell.
    pub fn has_changes(&self) -> Option<bool> {
        let overrides = without_filters(&self.git(&["config", "--list", "--name-only", "-z"])?)?;
        let mut arguments: Vec<&str> = overrides.iter().map(String::as_str).collect();

        // Each submodule has its own configuration, so only its commit is compared.
        arguments.extend([
            "status",
            "--porcelain",
            "--ignore-submodules=dirty",
            "--",
            &self.project,
        ]);
        Some(!self.git(&arguments)?.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_that_looks_like_a_repository_is_not_the_root() {
        let checkout = tempfile::tempdir().unwrap();
        for name in [".git", "deploy/objects", "deploy/refs"] {
            std::fs::create_dir_all(checkout.path().join(name)).unwrap();
        }
        std::fs::write(
            checkout.path().join("deploy/HEAD"),
            "ref: refs/heads/main\n",
        )
        .unwrap();

        let tree = WorkTree::around(&checkout.path().join("deploy")).unwrap();
        assert_eq!(tree.root, checkout.path().canonicalize().unwrap());
        assert_eq!(tree.project, "deploy");
    }

    #[test]
    fn every_filter_is_turned_off_or_git_does_not_run() {
        let arguments = without_filters("core.bare\0filter.a b.clean\0filter.c.process\0").unwrap();
        assert_eq!(
            arguments,
            ["-c", "filter.a b.clean=", "-c", "filter.c.process="]
        );
        assert_eq!(without_filters("filter.a=b.clean\0"), None);
        assert_eq!(
            without_filters(&String::from_utf8_lossy(b"filter.\xff.clean\0")),
            None
        );
    }
}
