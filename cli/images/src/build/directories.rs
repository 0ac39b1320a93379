//! Directories of the contexts of a build. The user's `git` checks out those that are URLs, with the user's credentials.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::future::LocalBoxFuture;
use tempfile::TempDir;

use super::Dockerfile;

/// Starts of the locations that are Git repositories. Other transports, such as `ext::`, can run commands.
const GIT_PREFIXES: [&str; 6] = [
    "https://",
    "http://",
    "ssh://",
    "git://",
    "git@",
    "github.com/",
];
/// Settings of each command: a repository cannot run programs or read local ones, and files are as they were committed.
const GIT_SETTINGS: [&str; 4] = [
    "protocol.ext.allow=never",
    "protocol.file.allow=user",
    "core.hooksPath=/dev/null",
    "core.autocrlf=false",
];
/// Variables with which a Git hook that deploys would direct the commands to its own repository.
const REPOSITORY_VARIABLES: [&str; 6] = [
    "GIT_DIR",
    "GIT_COMMON_DIR",
    "GIT_WORK_TREE",
    "GIT_INDEX_FILE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_QUARANTINE_PATH",
];
/// Flag that leaves out the history.
const SHALLOW: &str = "--depth=1";

/// The additional contexts of a build, and its checkouts. These are removed with the last clone of this value.
#[derive(Clone, Debug, Default)]
pub struct Contexts {
    /// Directories that replace stages or images, by their names.
    pub named: BTreeMap<String, PathBuf>,
    checkouts: Vec<Arc<TempDir>>,
}

/// Runs `git` in a directory.
async fn git(directory: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = tokio::process::Command::new("git");
    command
        .args(GIT_SETTINGS.iter().flat_map(|setting| ["-c", *setting]))
        .args(arguments);
    for name in REPOSITORY_VARIABLES {
        command.env_remove(name);
    }

    let output = command
        .current_dir(directory)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    let output =
        output.context("cannot run git; install it, or name a directory as the context")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Checks out `URL[#REF[:DIRECTORY]]` below `parent`, with its submodules. Returns the directory.
async fn check_out(location: &str, parent: &Path) -> Result<PathBuf> {
    let (url, fragment) = location.split_once('#').unwrap_or((location, ""));
    let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
    let reference = if reference.is_empty() {
        "HEAD"
    } else {
        reference
    };
    let url = if url.starts_with("github.com/") {
        format!("https://{url}")
    } else {
        url.to_owned()
    };

    // An image without -t is named after this directory.
    let mut parts = url
        .trim_end_matches('/')
        .trim_end_matches(".git")
        .rsplit(['/', ':']);
    let root = parent.join(
        parts
            .next()
            .unwrap_or_default()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-"),
    );
    std::fs::create_dir_all(&root)?;

    let commands: [&[&str]; 5] = [
        &["init", "--quiet"],
        &["remote", "add", "--", "origin", &url],
        &[
            "fetch",
            "--quiet",
            "--no-tags",
            SHALLOW,
            "--",
            "origin",
            reference,
        ],
        &["checkout", "--quiet", "FETCH_HEAD"],
        &[
            "submodule",
            "--quiet",
            "update",
            "--init",
            "--recursive",
            SHALLOW,
        ],
    ];
    for arguments in commands {
        match git(&root, arguments).await {
            // A plain web server can only send the whole history.
            Err(error) if error.to_string().contains("shallow") => {
                git(
                    &root,
                    &Vec::from_iter(
                        arguments
                            .iter()
                            .copied()
                            .filter(|argument| *argument != SHALLOW),
                    ),
                )
                .await?;
            }
            result => result?,
        }
    }

    // `..` or a link must not lead to the user's own files.
    let path = root.join(directory.trim_start_matches('/'));
    let real_root = root.canonicalize()?;
    let is_inside = path
        .canonicalize()
        .is_ok_and(|real| real.is_dir() && real.starts_with(real_root));
    ensure!(is_inside, "the repository has no directory {directory}");
    Ok(path)
}

// === impl Contexts ===

impl Contexts {
    /// Returns the directory of a context, which is a path or the URL of a Git repository.
    ///
    /// # Errors
    /// If the path is no directory, or the repository cannot be checked out.
    pub fn open<'a>(&'a mut self, location: &'a Path) -> LocalBoxFuture<'a, Result<PathBuf>> {
        Box::pin(async move {
            if location.is_dir() {
                return Ok(location.to_owned());
            }
            let text = location.to_string_lossy();
            ensure!(
                GIT_PREFIXES.iter().any(|prefix| text.starts_with(prefix)),
                "the context {text} is not a directory, nor the URL of a Git repository"
            );

            // What precedes an @ may be a password.
            let shown = text.rsplit('@').next().unwrap_or_default();
            kubectl::report!("Fetching {shown}");
            let parent = TempDir::new().context("cannot create a temporary directory")?;
            let path = check_out(&text, parent.path()).await;
            self.checkouts.push(Arc::new(parent));
            path.with_context(|| format!("cannot check out the Git repository {shown}"))
        })
    }

    /// Returns whether a path is in a checkout that [`Self::open`] has made.
    pub fn is_checkout(&self, path: &Path) -> bool {
        self.checkouts
            .iter()
            .any(|checkout| path.starts_with(checkout.path()))
    }

    /// Reads a Dockerfile like [`Dockerfile::read`].
    ///
    /// # Errors
    /// Also if it is in a checkout, and leads out of that.
    pub fn read_dockerfile(&self, context: &Path, file: Option<&Path>) -> Result<Dockerfile> {
        if let Some(path) = file
            .map(Path::to_owned)
            .or_else(|| Dockerfile::find(context))
        {
            self.check_file(&path)?;
        }
        Dockerfile::read(context, file)
    }

    /// Fails if a path in a checkout leads to the user's own files.
    pub(super) fn check_file(&self, path: &Path) -> Result<()> {
        let checkout = self
            .checkouts
            .iter()
            .find(|checkout| path.starts_with(checkout.path()));
        let Some(checkout) = checkout else {
            return Ok(());
        };
        if !path.exists() {
            return Ok(());
        }

        let root = checkout.path().canonicalize()?;
        let is_inside = path.canonicalize().is_ok_and(|real| real.starts_with(root));
        ensure!(
            is_inside,
            "cannot read {}: it leads out of its Git repository",
            path.display()
        );
        Ok(())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn link_must_stay_in_its_checkout() {
        let own = tempfile::NamedTempFile::new().unwrap();
        let checkout = Arc::new(TempDir::new().unwrap());
        let root = checkout.path();
        std::fs::write(root.join("file"), "FROM a").unwrap();
        std::os::unix::fs::symlink("file", root.join("inside")).unwrap();
        std::os::unix::fs::symlink(own.path(), root.join("Dockerfile")).unwrap();

        let contexts = Contexts {
            checkouts: vec![checkout.clone()],
            ..Contexts::default()
        };
        assert!(
            contexts
                .read_dockerfile(root, None)
                .unwrap_err()
                .to_string()
                .contains("leads out")
        );
        assert!(
            contexts
                .read_dockerfile(root, Some(&root.join("inside")))
                .is_ok()
        );
        assert!(contexts.check_file(&root.join(".dockerignore")).is_ok());
        assert!(Contexts::default().read_dockerfile(root, None).is_ok());
    }
}
