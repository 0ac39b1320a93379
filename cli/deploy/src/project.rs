//! The flags that select a Compose project, and its files on the disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use compose_core::object_name;
use compose_model::{Diagnostic, Files, MAX_FILE_SIZE, Options, Project};
use image_commands::command_error;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::report;

/// Field manager of all writes.
pub const FIELD_MANAGER: &str = "orlop-deploy";

/// Compose file on stdin. It is kept, because a project is loaded more than once.
static STDIN: OnceLock<Vec<u8>> = OnceLock::new();

/// Flags that select a Compose project.
#[derive(Args, Clone, Debug, Default)]
pub struct ProjectArgs {
    /// Compose file; can be repeated, and later files override earlier ones. For `orlop deploy`
    /// also a file or directory of manifests. Default: compose.yaml and its override
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Name of the project, which also names its App and its namespace. Default: `name` in the
    /// file, or the directory
    #[arg(
        short = 'p',
        long = "project-name",
        visible_alias = "name",
        value_name = "NAME"
    )]
    pub name: Option<String>,
    /// Also use the services of this profile; can be repeated
    #[arg(long = "profile", value_name = "PROFILE")]
    pub profiles: Vec<String>,
    /// File with variables, instead of .env; can be repeated
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// Directory that relative paths start from. Default: the directory of the first Compose file
    #[arg(long, value_name = "DIR")]
    pub project_directory: Option<PathBuf>,
    /// Services that the command names. Their profiles are active.
    #[arg(skip)]
    pub enabled: Vec<String>,
}

/// The files of this host. The function gets each path before it is used.
pub struct Disk<'a>(pub &'a dyn Fn(&Path));

/// Reads a file, and stops after more than `limit` bytes.
pub fn read_limited(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(path)?)
    };
    let mut bytes = Vec::new();
    input.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Prints warnings about a project.
pub fn print_warnings(warnings: &[Diagnostic]) {
    for warning in warnings {
        report!("warning: {warning}");
    }
}

/// Returns the name of the App for a directory without a Compose file.
pub fn directory_name(directory: &Path) -> String {
    object_name(&directory.file_name().unwrap_or_default().to_string_lossy())
}

/// Returns the directory whose files a project may read without a confirmation. With `COMPOSE_FILE`
/// in its `.env`, a project can make any directory its project directory, so that counts only if
/// the user has chosen it.
pub fn own_directory(project: &Project, options: &Options) -> String {
    let is_users_choice = !options.files.is_empty()
        || options.project_directory.is_some()
        || project.environment.get("COMPOSE_FILE") == options.environment.get("COMPOSE_FILE");
    let directory = if is_users_choice {
        &project.directory
    } else {
        &options.current_directory
    };
    directory.display().to_string()
}

// === impl Disk ===

impl Files for Disk<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0(path);
        if path != Path::new("-") {
            return read_limited(path, MAX_FILE_SIZE);
        }

        let rest = if STDIN.get().is_none() {
            read_limited(path, MAX_FILE_SIZE)?
        } else {
            Vec::new()
        };
        Ok(STDIN.get_or_init(|| rest).clone())
    }

    fn is_file(&self, path: &Path) -> bool {
        self.0(path);
        path.metadata().is_ok_and(|metadata| !metadata.is_dir())
    }
}

// === impl ProjectArgs ===

impl ProjectArgs {
    /// Returns the options of the loader, which looks for a Compose file from `directory` or the
    /// current one.
    pub fn options(&self, directory: Option<&Path>) -> Result<Options> {
        let current = std::env::current_dir().context("cannot find the current directory")?;
        let absolute = |path: &PathBuf| match directory {
            Some(_) if path != Path::new("-") => current.join(path),
            _ => path.clone(),
        };
        let variables = std::env::vars_os();
        let environment: BTreeMap<String, String> = variables
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .collect();
        Ok(Options {
            current_directory: directory.map_or_else(|| current.clone(), Path::to_owned),
            environment,
            files: self.files.iter().map(absolute).collect(),
            project_name: self.name.clone(),
            project_directory: self.project_directory.as_ref().map(absolute),
            env_files: self.env_files.iter().map(absolute).collect(),
            profiles: self.profiles.clone(),
            enabled: self.enabled.clone(),
            ..Options::default()
        })
    }

    /// Returns the files that the flags name.
    pub fn named_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.iter().chain(&self.env_files)
    }

    /// Loads the project, and prints its warnings. If services are named, it has only them and
    /// their dependencies.
    pub fn load(&self, services: &[String]) -> Result<Project> {
        let options = Options {
            services: services.to_vec(),
            ..self.options(None)?
        };
        let project = compose_model::load(&options, &Disk(&|_| ()))?;
        print_warnings(&project.warnings);
        Ok(project)
    }

    /// Returns a session in the namespace of the project, and the name of its App. It needs no
    /// Compose file.
    pub async fn open(
        &self,
        connection: &GlobalArgs,
    ) -> kubectl::error::Result<(CliSession, String)> {
        let name = self.app_name().map_err(command_error)?;
        let mut session = CliSession::open(connection, FIELD_MANAGER).await?;
        if !session.namespace_given {
            self.check_namespace(&name).map_err(command_error)?;
            session.namespace.clone_from(&name);
        }
        Ok((session, name))
    }

    /// Fails if the project, and not the user, has chosen a namespace of the cluster's components.
    pub fn check_namespace(&self, namespace: &str) -> Result<()> {
        ensure!(
            self.name.is_some() || !namespace.starts_with("kube-"),
            "the project would use the namespace {namespace}, but names that begin with kube- are reserved for the \
             cluster; choose another one with --namespace, or confirm this one with --namespace {namespace}"
        );
        Ok(())
    }

    fn app_name(&self) -> Result<String> {
        if let Some(name) = &self.name {
            return Ok(object_name(name));
        }

        let options = self.options(None)?;
        let disk = Disk(&|_| ());
        if compose_model::find_files(&options, &disk)?.is_empty() {
            return Ok(directory_name(
                options
                    .project_directory
                    .as_ref()
                    .unwrap_or(&options.current_directory),
            ));
        }
        Ok(object_name(&compose_model::project_name(&options, &disk)?))
    }
}
