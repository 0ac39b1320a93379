//! Steps that change the file system of a stage.

use oci::Digest;
use serde::{Serialize, Serializer};

use crate::chmod::Chmod;

/// One `RUN`, `COPY`, `ADD` or `WORKDIR`. It makes one layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Line of the instruction, from 1. For an `ONBUILD` trigger, the line of the stage's `FROM`.
    pub line: usize,
    /// Name in the progress output: `[build 2/5] RUN make`.
    pub name: String,
    /// Instruction as it is written, for error messages.
    pub instruction: String,
    /// What the step does.
    pub action: Action,
}

/// What a [`Step`] does. All variables are expanded. Its serialization is part of the cache key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Action {
    /// `RUN`.
    Run(Run),
    /// `COPY` or `ADD`.
    Copy(CopyFiles),
    /// `WORKDIR`.
    Mkdir(Mkdir),
}

/// File system that a step reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Build context.
    Context,
    /// Additional context that is a directory of the client, by its name.
    Directory(String),
    /// Result of a stage: an index into [`crate::Plan::stages`] that is lower than the index of the
    /// reading stage.
    Stage(usize),
    /// Image: a key of the configurations that [`crate::plan`] was given.
    Image(String),
    /// Empty file system.
    Scratch,
}

/// Command in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Run {
    /// Program and arguments, with the shell if the instruction has the shell form. Never empty.
    pub args: Vec<String>,
    /// Variables of `ENV` and `ARG`.
    pub env: Vec<(String, String)>,
    /// Proxy variables from the build arguments, which do not affect the cache.
    #[serde(skip)]
    pub proxy_env: Vec<(String, String)>,
    /// Variables whose values are secrets.
    pub secret_env: Vec<SecretVariable>,
    /// `USER`, as written there. Empty for root.
    pub user: String,
    /// Absolute working directory.
    pub working_dir: String,
    /// Mounts, parents before their children.
    pub mounts: Vec<Mount>,
    /// `--network=none`.
    pub without_network: bool,
}

/// `--mount=type=secret,env=NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SecretVariable {
    /// Name of the variable.
    pub name: String,
    /// ID of the secret. If the build does not have it, it is optional, and the variable is not set.
    pub id: String,
}

/// `RUN --mount`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mount {
    /// Absolute and clean path in the container. Never `/`.
    pub target: String,
    /// Type of the mount, with its options.
    pub kind: MountKind,
}

/// Content of a [`Mount`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum MountKind {
    /// File or directory of the context, a stage or an image.
    Bind {
        /// File system.
        from: Source,
        /// Absolute and clean path in it.
        path: String,
        /// If false, the command can write, and what it writes is discarded.
        read_only: bool,
    },
    /// Directory that is kept between builds.
    Cache(CacheMount),
    /// Read-only file with a secret.
    Secret {
        /// ID of the secret. If the build does not have it, it is optional, and nothing is mounted.
        id: String,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// Permission bits.
        mode: u32,
    },
    /// Empty directory in memory.
    Tmpfs {
        /// Maximum size in bytes.
        size: Option<u64>,
    },
    /// Read-only directory with one executable file (mode 0755, owned by root): a here-document that begins with `#!`.
    Script {
        /// Name of the file: one path component.
        name: String,
        /// Content of the file.
        content: String,
    },
}

/// `--mount=type=cache`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CacheMount {
    /// Identity of the directory in the namespace: any text. Mounts that differ in owner, mode or seed have different IDs.
    #[serde(skip)]
    pub id: String,
    /// What concurrent users get.
    #[serde(skip)]
    pub sharing: Sharing,
    /// Whether the command cannot change it.
    pub read_only: bool,
    /// Owner of a new directory.
    pub uid: u32,
    /// Group of a new directory.
    pub gid: u32,
    /// Permission bits of a new directory.
    pub mode: u32,
    /// File system, and absolute path of a directory in it, that a new directory is a copy of.
    pub seed: Option<(Source, String)>,
}

/// How concurrent commands share a cache mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub enum Sharing {
    /// They use the same directory at once.
    #[default]
    Shared,
    /// Each gets a directory that no other is using.
    Private,
    /// They wait for each other.
    Locked,
}

/// `COPY` or `ADD`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CopyFiles {
    /// File system of the sources that are [`CopySource::Path`].
    pub from: Source,
    /// Sources, in the order in which they are copied. Never empty.
    pub sources: Vec<CopySource>,
    /// Absolute and clean path. It ends with `/` if it must be a directory. Missing parents are created.
    pub destination: String,
    /// `--chown`: `USER[:GROUP]`, as names in the stage's `/etc/passwd` and `/etc/group`, or numbers.
    pub chown: Option<String>,
    /// `--chmod`.
    pub chmod: Option<Chmod>,
    /// `--link`: the files are copied into an empty file system, and the result is put on top of the stage.
    pub link: bool,
    /// `--exclude`: patterns as in `.dockerignore`, relative to each source.
    pub exclude: Vec<String>,
    /// `--parents`: a source keeps its parent directories, from its `/./` on if it has one.
    pub parents: bool,
}

/// Source of a [`CopyFiles`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum CopySource {
    /// Files of [`CopyFiles::from`]. Of a directory, the content is copied.
    Path {
        /// Path as it is written, relative to the root also if it begins with `/` or `..`. It may have wildcards.
        pattern: String,
        /// Whether a tar archive is unpacked.
        unpack: bool,
    },
    /// Here-document: a file with mode 0644.
    Inline {
        /// Name of the file if the destination is a directory: one path component.
        name: String,
        /// Content of the file.
        content: String,
    },
    /// Download: a file with mode 0600.
    Url {
        /// HTTP or HTTPS URL.
        url: String,
        /// Name of the file if the destination is a directory: one path component.
        name: String,
        /// Digest that the content must have.
        checksum: Option<Digest>,
        /// Whether a tar archive is unpacked.
        unpack: bool,
    },
}

/// Creation of a directory and its parents, with mode 0755. Those that exist are not changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mkdir {
    /// Absolute and clean path.
    pub path: String,
    /// Owner of new directories, like [`CopyFiles::chown`].
    pub chown: Option<String>,
}

// === impl Step ===

impl Step {
    /// Returns the file systems that the step reads besides the file system of its stage, each
    /// once.
    pub fn dependencies(&self) -> Vec<&Source> {
        let mut sources: Vec<&Source> =
            self.reads().into_iter().map(|(source, _)| source).collect();
        sources.sort();
        sources.dedup();
        sources
    }

    /// Returns the file systems that the step reads, each with a path or a pattern.
    pub(crate) fn reads(&self) -> Vec<(&Source, &String)> {
        match &self.action {
            Action::Copy(copy) => {
                let patterns = copy.sources.iter().filter_map(|source| match source {
                    CopySource::Path { pattern, .. } => Some((&copy.from, pattern)),
                    CopySource::Inline { .. } | CopySource::Url { .. } => None,
                });
                patterns.collect()
            }
            Action::Run(run) => {
                let mounts = run.mounts.iter().filter_map(|mount| match &mount.kind {
                    MountKind::Bind { from, path, .. } => Some((from, path)),
                    MountKind::Cache(cache) => cache.seed.as_ref().map(|(from, path)| (from, path)),
                    _ => None,
                });
                mounts.collect()
            }
            Action::Mkdir(_) => Vec::new(),
        }
    }
}

// === impl Source ===

impl Source {
    /// Returns the name of the context if the files come from the client. The name of the main
    /// context is empty.
    pub fn context_name(&self) -> Option<&str> {
        match self {
            Self::Context => Some(""),
            Self::Directory(name) => Some(name),
            Self::Stage(_) | Self::Image(_) | Self::Scratch => None,
        }
    }
}

impl Serialize for Source {
    /// Writes only the kind: the cache depends on the content of a stage or an image, not on its position or name.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(match self {
            Self::Context | Self::Directory(_) => "context",
            Self::Stage(_) | Self::Image(_) | Self::Scratch => "layers",
        })
    }
}
