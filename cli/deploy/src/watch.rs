//! Waits until a file of the application changes.
//!
//! Only a comparison of sizes and times decides that. On Linux, inotify says when to compare;
//! elsewhere, and for network file systems, which send no events, a timer does.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use dockerfile_core::IgnoreRules;
use image_commands::build::Dockerfile;

/// Temporary files of Vim, Emacs, JetBrains IDEs, GNOME, Kate and macOS, as patterns of
/// `.dockerignore`.
pub const EDITOR_FILES: [&str; 10] = [
    "**/.*.sw[a-px]",
    "**/4913",
    "**/*~",
    "**/.#*",
    "**/#*#",
    "**/*___jb_tmp___",
    "**/*___jb_old___",
    "**/.goutputstream-*",
    "**/*.kate-swp",
    "**/.DS_Store",
];
/// Time without further changes after which a save is complete.
const DEBOUNCE: Duration = Duration::from_millis(40);
/// Maximum time to wait for files that keep changing.
const MAX_DEBOUNCE: Duration = Duration::from_secs(2);
/// Time between two comparisons if there are no notifications.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two comparisons if there should be notifications.
const NOTIFIED_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Files that an application consists of. They need not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Root {
    /// One file.
    File(PathBuf),
    /// A file, or a directory with all its content.
    Tree(PathBuf),
    /// The YAML and JSON files in a directory.
    Manifests(PathBuf),
    /// Context of a build, and the path of its Dockerfile.
    Context(PathBuf, Option<PathBuf>),
}

/// Size, modification time and permissions by path. Of directories, only the existence counts.
type Snapshot = BTreeMap<PathBuf, Option<(u64, Option<SystemTime>, std::fs::Permissions)>>;

/// The files of an application, as they were before it was last read.
pub struct Watcher {
    /// `None` without `--watch`.
    notifier: Option<Notifier>,
    snapshots: RefCell<BTreeMap<Root, Snapshot>>,
    /// Paths that the current deployment has tracked, also without `--watch`.
    used: RefCell<BTreeSet<PathBuf>>,
    /// Files and directories that the user has named in flags.
    named: Vec<PathBuf>,
}

/// Source of hints that a directory has changed.
struct Notifier {
    #[cfg(target_os = "linux")]
    inotify: Option<tokio::io::unix::AsyncFd<std::os::fd::OwnedFd>>,
    /// Whether each directory is watched.
    is_complete: Cell<bool>,
}

fn add(snapshot: &mut Snapshot, path: &Path, metadata: &Metadata) {
    let state = (!metadata.is_dir()).then(|| {
        (
            metadata.len(),
            metadata.modified().ok(),
            metadata.permissions(),
        )
    });
    snapshot.insert(path.to_owned(), state);
}

// === impl Root ===

impl Root {
    /// Returns whether a file has the extension of a manifest.
    pub fn is_manifest(path: &Path) -> bool {
        path.extension().is_some_and(|extension| {
            ["yaml", "yml", "json"]
                .iter()
                .any(|known| extension == *known)
        })
    }

    fn path(&self) -> &PathBuf {
        let (Self::File(path) | Self::Tree(path) | Self::Manifests(path) | Self::Context(path, _)) =
            self;
        path
    }

    /// Returns the state of the files. What cannot be read is left out; the deployment reports it.
    fn scan(&self, notifier: &Notifier) -> Snapshot {
        let root = self.path();
        let mut snapshot = Snapshot::new();
        // Editors replace files, so their directories are watched.
        root.parent()
            .into_iter()
            .for_each(|parent| notifier.watch(parent));
        let Ok(metadata) = root.metadata() else {
            return snapshot;
        };
        add(&mut snapshot, root, &metadata);
        if !metadata.is_dir() || matches!(self, Self::File(_)) {
            return snapshot;
        }
        let rules = self.ignore_rules();
        let mut directories = vec![(root.clone(), String::new())];
        while let Some((directory, prefix)) = directories.pop() {
            notifier.watch(&directory);
            for entry in directory.read_dir().into_iter().flatten().flatten() {
                let path = entry.path();
                let relative = format!("{prefix}{}", entry.file_name().to_string_lossy());
                let is_excluded = rules.is_excluded(&relative);
                if entry.file_name() == ".git"
                    || (matches!(self, Self::Manifests(_)) && !Self::is_manifest(&path))
                {
                    continue;
                }
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                if !is_excluded {
                    add(&mut snapshot, &path, &metadata);
                }
                if metadata.is_dir() && !(is_excluded && rules.can_skip(&relative)) {
                    directories.push((path, format!("{relative}/")));
                }
            }
        }
        snapshot
    }

    fn ignore_rules(&self) -> IgnoreRules {
        let of_context = match self {
            Self::Context(context, path) => {
                let dockerfile = Dockerfile {
                    name: String::new(),
                    text: String::new(),
                    path: path.clone(),
                };
                dockerfile.ignore_rules_with(context, &EDITOR_FILES).ok()
            }
            _ => None,
        };
        of_context
            .or_else(|| IgnoreRules::new(EDITOR_FILES).ok())
            .unwrap_or_default()
    }
}

// === impl Watcher ===

impl Watcher {
    /// Returns a watcher without files.
    pub fn new() -> Self {
        Self {
            notifier: Some(Notifier::new()),
            ..Self::disabled()
        }
    }

    /// Returns a watcher that ignores all changes.
    pub fn disabled() -> Self {
        Self {
            notifier: None,
            snapshots: RefCell::default(),
            used: RefCell::default(),
            named: Vec::new(),
        }
    }

    /// Returns the watcher for a command whose flags name these paths.
    pub fn with_named<'a>(mut self, paths: impl Iterator<Item = &'a PathBuf>) -> Self {
        // The last component is not resolved: a link in the project must not stand for the user's
        // word.
        let resolved = paths.filter_map(|path| {
            // Error ignored: a path that cannot be resolved needs a confirmation.
            let path = std::path::absolute(path).ok()?;
            // Error ignored: as above.
            Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
        });
        self.named = resolved.collect();
        self
    }

    /// Adds files. This must precede reading them, so that no change is lost.
    pub fn track(&self, root: Root) {
        self.used.borrow_mut().insert(root.path().clone());
        if let Some(notifier) = &self.notifier {
            self.snapshots
                .borrow_mut()
                .entry(root)
                .or_insert_with_key(|root| root.scan(notifier));
        }
    }

    /// Adds the files of a build.
    pub fn track_build(&self, context: &Path, dockerfile: Option<&Path>) {
        // These two count also if they are ignored.
        self.track(Root::File(context.join(".dockerignore")));
        if let Some(path) = dockerfile {
            self.track(Root::File(path.to_owned()));
        }
        self.track(Root::Context(
            context.to_owned(),
            dockerfile.map(Path::to_owned),
        ));
    }

    /// Forgets which paths the last deployment has used. They are still watched.
    pub fn begin_deployment(&self) {
        self.used.borrow_mut().clear();
    }

    /// Returns the real paths of what the current deployment has tracked outside of a directory.
    pub fn used_outside(&self, directory: &str) -> Vec<String> {
        // Error ignored: what does not exist is not taken, and the deployment reports what it
        // cannot read.
        let real = |path: &Path| path.canonicalize().ok();
        let project = real(Path::new(directory));
        let mut paths: BTreeSet<PathBuf> = self
            .used
            .borrow()
            .iter()
            .filter_map(|path| real(path))
            .collect();
        paths.retain(|path| {
            project
                .as_ref()
                .is_none_or(|project| !path.starts_with(project))
        });
        paths
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    }

    /// Like [`Self::used_outside`], without what the user has named.
    pub fn unnamed_outside(&self, directory: &str) -> Vec<String> {
        let mut paths = self.used_outside(directory);
        paths.retain(|path| {
            !self
                .named
                .iter()
                .any(|named| Path::new(path).starts_with(named))
        });
        paths
    }

    /// Returns whether there are no files.
    pub fn is_empty(&self) -> bool {
        self.snapshots.borrow().is_empty()
    }

    /// Waits until files differ from when they were tracked or this function last returned. Returns
    /// one of them.
    pub async fn changed(&self) -> PathBuf {
        let Some(notifier) = &self.notifier else {
            return std::future::pending().await;
        };
        loop {
            let start = Instant::now();
            let mut current = self.scan(notifier);
            let scan_time = start.elapsed();
            if self.difference(&current).is_none() {
                notifier.wait(scan_time).await;
                continue;
            }
            while start.elapsed() < MAX_DEBOUNCE {
                tokio::time::sleep(DEBOUNCE).await;
                let previous = std::mem::replace(&mut current, self.scan(notifier));
                if previous == current {
                    break;
                }
            }
            if let Some(path) = self.difference(&current) {
                self.snapshots.replace(current);
                return path;
            }
        }
    }

    fn scan(&self, notifier: &Notifier) -> BTreeMap<Root, Snapshot> {
        self.snapshots
            .borrow()
            .keys()
            .map(|root| (root.clone(), root.scan(notifier)))
            .collect()
    }

    fn difference(&self, current: &BTreeMap<Root, Snapshot>) -> Option<PathBuf> {
        self.snapshots
            .borrow()
            .values()
            .zip(current.values())
            .find_map(|(old, new)| {
                old.keys()
                    .chain(new.keys())
                    .find(|path| old.get(*path) != new.get(*path))
                    .cloned()
            })
    }
}

// === impl Notifier ===

impl Notifier {
    /// Waits for a hint. Comparisons that take `scan_time` use at most a fraction of a processor.
    async fn wait(&self, scan_time: Duration) {
        let interval = if self.is_complete.get() {
            NOTIFIED_SCAN_INTERVAL
        } else {
            SCAN_INTERVAL
        };
        tokio::time::sleep(scan_time).await;
        tokio::select! {
            Some(()) = self.event() => {}
            () = tokio::time::sleep(interval.max(scan_time * 10)) => {}
        }
    }
}

#[cfg(target_os = "linux")]
impl Notifier {
    fn new() -> Self {
        use rustix::fs::inotify::{CreateFlags, init};
        let file = init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        // SAFETY: an `OwnedFd` keeps its descriptor open, and always names the same one.
        let inotify =
            file.and_then(|file| unsafe { tokio::io::unix::AsyncFd::register(file) }.ok());
        Self {
            is_complete: Cell::new(inotify.is_some()),
            inotify,
        }
    }

    fn watch(&self, directory: &Path) {
        use rustix::fs::inotify::{WatchFlags as Flags, add_watch};
        let flags =
            Flags::CLOSE_WRITE | Flags::CREATE | Flags::DELETE | Flags::MOVE | Flags::ATTRIB;
        if self
            .inotify
            .as_ref()
            .is_some_and(|inotify| add_watch(inotify, directory, flags).is_err())
        {
            self.is_complete.set(false);
        }
    }

    /// Waits for events, and discards them. Returns `None` if there will be none.
    async fn event(&self) -> Option<()> {
        let inotify = self.inotify.as_ref()?;
        let mut ready = inotify.readable().await.ok()?;
        while rustix::io::read(inotify, &mut [0_u8; 4096]).is_ok_and(|count| count > 0) {}
        ready.clear_ready();
        Some(())
    }
}

#[cfg(not(target_os = "linux"))]
impl Notifier {
    fn new() -> Self {
        Self {
            is_complete: Cell::new(false),
        }
    }

    fn watch(&self, _directory: &Path) {}

    async fn event(&self) -> Option<()> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    #[cfg(unix)]
    fn files_from_outside_are_named_by_their_real_paths() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().canonicalize().unwrap();
        fs::create_dir(home.join("shop")).unwrap();
        ["key", "shop.env", "shop/.env"]
            .iter()
            .for_each(|name| fs::write(home.join(name), "").unwrap());
        std::os::unix::fs::symlink("../key", home.join("shop/theme")).unwrap();
        std::os::unix::fs::symlink("shop", home.join("link")).unwrap();
        let project = home.join("link").display().to_string();

        let watcher = Watcher::disabled();
        for name in ["link/.env", "link/theme", "shop.env", "missing"] {
            watcher.track(Root::File(home.join(name)));
        }
        let expected = ["key", "shop.env"].map(|name| home.join(name).display().to_string());
        assert_eq!(watcher.used_outside(&project), expected);

        watcher.begin_deployment();
        assert!(watcher.used_outside(&project).is_empty());
    }

    #[tokio::test]
    async fn only_files_of_the_application_count() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(path, text))
                .unwrap();
        };
        write("app/.dockerignore", "logs\n*.md");
        write("app/src/a.py", "1");
        let watcher = Watcher::new();
        watcher.track(Root::Context(dir.path().join("app"), None));
        watcher.track(Root::File(dir.path().join(".env")));
        let differs = || watcher.difference(&watcher.scan(watcher.notifier.as_ref().unwrap()));
        for name in [
            "logs/a",
            "a.md",
            "src/.a.py.swp",
            "src/4913",
            "src/a.py~",
            "src/#a.py#",
            ".git/index",
            "../b",
        ] {
            write(&format!("app/{name}"), "x");
            assert_eq!(differs(), None, "{name}");
        }
        // A save during a deployment is not lost.
        write(".env", "A=1");
        assert_eq!(watcher.changed().await, dir.path().join(".env"));
        let save = async {
            tokio::time::sleep(DEBOUNCE).await;
            write("new", "22");
            fs::rename(dir.path().join("new"), dir.path().join("app/src/a.py")).unwrap();
        };
        let changed =
            tokio::time::timeout(NOTIFIED_SCAN_INTERVAL - SCAN_INTERVAL, watcher.changed());
        assert_eq!(
            tokio::join!(changed, save).0.unwrap(),
            dir.path().join("app/src/a.py")
        );
        assert_eq!(differs(), None);
    }
}
