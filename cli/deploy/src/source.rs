//! Finds out what a directory has: a Compose project, manifests, or only a Dockerfile.

pub mod dockerfile;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_typed::app::ObjectId;
use compose_core::object_name;
use compose_model::{MAX_FILE_SIZE, Options};
use image_commands::build::Dockerfile;
use kubectl::manifest::{self, Document, FilenameArgs};
use kubectl::report;

use self::dockerfile::ServiceArgs;
use crate::origin::{Kind, Origin};
use crate::project::{Disk, ProjectArgs, directory_name, read_limited};
use crate::watch::{Root, Watcher};

/// Files that make a directory a kustomization.
const KUSTOMIZATIONS: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];

/// Flags and directory that select the source of a deployment.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// Flags of the project.
    pub project: &'a ProjectArgs,
    /// Directory of `orlop deploy`. Without it, there must be a Compose project, which can be in a
    /// parent directory.
    pub directory: Option<&'a Path>,
    /// Flags for a directory with only a Dockerfile.
    pub service: &'a ServiceArgs,
}

/// An application on this host.
pub struct Source {
    /// Name of its App.
    pub name: String,
    /// Its namespace, unless `--namespace` is given.
    pub namespace: String,
    /// Its description.
    pub content: Content,
    /// Directory whose files it may read without a confirmation.
    pub directory: String,
    /// Where it is, and how it was loaded.
    pub origin: Origin,
}

/// Description of an application.
pub enum Content {
    /// Compose project. It is loaded with the variables of the cluster, which gives its origin and
    /// its directory.
    Compose(Box<Options>),
    /// Only a Dockerfile, in the current directory of the options.
    Dockerfile(Box<Options>),
    /// Manifests, and the directory with their Dockerfile if there is one.
    Manifests(Vec<Document>, Option<PathBuf>),
}

/// Returns whether a file is meant to have manifests, even if they are invalid. Other tools have
/// YAML and JSON files too.
fn has_manifests(path: &Path) -> bool {
    // Skipping an unreadable file would prune its objects. The caller reports the error when it
    // reads the file.
    let Ok(text) = read_limited(path, MAX_FILE_SIZE) else {
        return !path.is_dir();
    };
    let text = String::from_utf8_lossy(&text);
    let text = text.trim_start_matches('\u{feff}').to_lowercase();
    let has_key = |key: &str| {
        let is_flow = |line: &str| line.starts_with('{') && line.contains(&format!("{key}:"));
        (text.trim_start().starts_with('{') && text.contains(&format!("\"{key}\"")))
            || text
                .lines()
                .any(|line| line.starts_with(&format!("{key}:")) || is_flow(line))
    };
    // A manifest with a misspelt or missing key must be an error.
    ["apiversion", "kind", "metadata", "spec"]
        .into_iter()
        .filter(|key| has_key(key))
        .count()
        >= 2
}

/// Reads a file with manifests, a directory of them, or a kustomization.
fn read_manifests(path: &Path, watcher: &Watcher) -> Result<Vec<Document>> {
    if !path.is_dir() {
        watcher.track(Root::Tree(path.to_owned()));
        return Ok(manifest::read_file(path)?);
    }

    if KUSTOMIZATIONS.iter().any(|name| path.join(name).is_file()) {
        watcher.track(Root::Tree(path.to_owned()));
        return Ok(FilenameArgs {
            kustomize: Some(path.display().to_string()),
            ..Default::default()
        }
        .read()?);
    }

    watcher.track(Root::Manifests(path.to_owned()));
    let listed = path
        .read_dir()
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<PathBuf> =
        listed.with_context(|| format!("cannot read {}", path.display()))?;
    files.retain(|file| Root::is_manifest(file));
    files.sort();

    let (files, skipped): (Vec<_>, Vec<_>) =
        files.into_iter().partition(|file| has_manifests(file));
    if !files.is_empty() {
        for file in skipped {
            report!(
                "warning: {} is skipped, because it has no apiVersion and kind",
                file.display()
            );
        }
    }

    let mut documents = Vec::new();
    for file in files {
        // It can be a link to another directory.
        watcher.track(Root::File(file.clone()));
        documents.extend(manifest::read_file(&file)?);
    }
    Ok(documents)
}

/// Returns the namespace of manifests, if all that name one name the same.
fn common_namespace(documents: &[Document]) -> Option<String> {
    let mut named = documents
        .iter()
        .filter_map(|document| document.value["metadata"]["namespace"].as_str());
    let first = named.next()?;
    let is_own = !first.is_empty() && !first.starts_with("kube-");
    (is_own && named.all(|other| other == first)).then(|| first.to_owned())
}

// === impl Selection ===

impl Selection<'_> {
    /// Reads the description of the application.
    pub fn load(&self, watcher: &Watcher) -> Result<Source> {
        let Some(given) = self.directory else {
            return self.compose(&self.project.options(None)?, watcher);
        };
        ensure!(
            given.is_dir(),
            "{} is not a directory; name a file with -f",
            given.display()
        );

        // Unlike `canonicalize`, this keeps the name of a link, as Compose does.
        let mut directory = std::path::absolute(given)?
            .components()
            .collect::<PathBuf>();
        if directory.iter().any(|part| part == "..") {
            directory = directory.canonicalize()?;
        }

        // A Compose file takes precedence over manifests, and manifests over a Dockerfile.
        let options = self.project.options(Some(&directory))?;
        let named = &options.files;
        let manifests = named
            .iter()
            .filter(|path| path.is_dir() || (path.is_file() && has_manifests(path)))
            .count();
        ensure!(
            manifests == 0 || manifests == named.len(),
            "-f names both manifests and other files; deploy them separately"
        );
        if manifests == 0 && (!named.is_empty() || self.has_compose_file(&options, watcher)?) {
            return self.compose(&options, watcher);
        }

        ensure!(
            self.project.profiles.is_empty(),
            "--profile needs a Compose file"
        );
        ensure!(
            self.project.project_directory.is_none(),
            "--project-directory needs a Compose file"
        );

        let mut documents = Vec::new();
        let paths = if named.is_empty() {
            std::slice::from_ref(&directory)
        } else {
            named
        };
        for path in paths {
            documents.extend(read_manifests(path, watcher)?);
        }

        let has_dockerfile = Dockerfile::find(&directory).is_some();
        let name = self
            .project
            .name
            .as_deref()
            .map_or_else(|| directory_name(&directory), object_name);
        if !documents.is_empty() {
            ensure!(
                self.service.is_empty() && options.env_files.is_empty(),
                "--port, --env and --env-file do not apply to manifests; change those instead"
            );
            let own = if self.project.name.is_none() {
                common_namespace(&documents)
            } else {
                None
            };
            let ids = documents
                .iter()
                .map(|document| ObjectId::of(&document.value));
            let services = ids
                .filter(|id| id.workload_kind().is_some())
                .map(|id| id.name)
                .collect();
            let origin = Origin {
                services,
                ..Origin::new(Kind::Manifests, &directory, paths, &options)
            };
            let content = Content::Manifests(documents, has_dockerfile.then_some(directory));
            let namespace = own.unwrap_or_else(|| name.clone());
            return Ok(Source {
                namespace,
                name,
                content,
                directory: origin.directory.clone(),
                origin,
            });
        }

        ensure!(named.is_empty(), "-f names no manifests");
        ensure!(
            has_dockerfile,
            "{} has no compose.yaml, manifests or Dockerfile; name another directory, or files with -f",
            directory.display()
        );
        let origin = Origin::new(Kind::Dockerfile, &directory, &[], &options);
        let content = Content::Dockerfile(Box::new(options));
        Ok(Source {
            namespace: name.clone(),
            name,
            content,
            directory: origin.directory.clone(),
            origin,
        })
    }

    /// Returns whether the directory itself has or names a Compose file. A file in a parent
    /// directory describes another application.
    fn has_compose_file(&self, options: &Options, watcher: &Watcher) -> Result<bool> {
        let directory = &options.current_directory;
        let track = |path: &Path| {
            if path.starts_with(directory) {
                watcher.track(Root::File(path.to_owned()));
            }
        };
        let files = compose_model::find_files(options, &Disk(&track))?;
        Ok(options.environment.contains_key("COMPOSE_FILE")
            || files.iter().any(|file| file.starts_with(directory)))
    }

    fn compose(&self, options: &Options, watcher: &Watcher) -> Result<Source> {
        ensure!(
            self.service.is_empty(),
            "--port and --env do not apply to a Compose project; write `ports` and `environment` in its file"
        );
        let track = |path: &Path| watcher.track(Root::File(path.to_owned()));
        let disk = Disk(&track);
        // Without a file, this fails with the advice to name one.
        if compose_model::find_files(options, &disk)?.is_empty() {
            compose_model::load(options, &disk)?;
        }

        let name = object_name(&compose_model::project_name(options, &disk)?);
        let content = Content::Compose(Box::new(options.clone()));
        let origin = Origin::default();
        Ok(Source {
            namespace: name.clone(),
            name,
            content,
            directory: String::new(),
            origin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    const COMPOSE: (&str, &str) = ("compose.yaml", "services: {web: {image: a}}");
    const DOCKERFILE: (&str, &str) = ("Dockerfile", "FROM a");
    const MANIFEST: (&str, &str) = (
        "web.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}",
    );

    /// Returns what is found in the directory `my_shop` with these files.
    fn check(files: &[(&str, &str)], flags: &str, service: &str) -> String {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("my_shop");
        std::fs::create_dir_all(directory.join("k8s")).unwrap();
        files
            .iter()
            .for_each(|(name, text)| std::fs::write(directory.join(name), text).unwrap());
        let project = parse(&flags.replace("DIR", directory.to_str().unwrap()));
        let selection = Selection {
            project: &project,
            directory: Some(&directory),
            service: &parse(service),
        };
        match selection.load(&Watcher::disabled()) {
            Ok(Source {
                name,
                namespace,
                content,
                ..
            }) => match content {
                Content::Compose(options) => {
                    let project = compose_model::load(&options, &Disk(&|_| ())).unwrap();
                    format!("{namespace}/{name}: {} services", project.services.len())
                }
                Content::Dockerfile(_) => format!("{namespace}/{name}: Dockerfile"),
                Content::Manifests(all, built) => {
                    format!("{namespace}/{name}: {} {}", all.len(), built.is_some())
                }
            },
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn compose_file_precedes_manifests_and_these_a_dockerfile() {
        assert_eq!(
            check(&[COMPOSE, MANIFEST, DOCKERFILE], "", ""),
            "my-shop/my-shop: 1 services"
        );
        assert_eq!(
            check(&[MANIFEST, DOCKERFILE], "--name x", ""),
            "x/x: 1 true"
        );
        let others = [
            DOCKERFILE,
            ("package.json", "{\"name\": 1}"),
            ("../compose.yaml", COMPOSE.1),
        ];
        assert_eq!(
            check(&others, "--project-name x", "--port 80"),
            "x/x: Dockerfile"
        );
        assert_eq!(
            check(&[COMPOSE, ("k8s/a.yaml", MANIFEST.1)], "--file DIR/k8s", ""),
            "my-shop/my-shop: 1 false"
        );
        assert!(check(&[], "", "").contains("has no compose.yaml"));
    }

    #[test]
    fn manifests_can_name_their_namespace_and_must_be_valid() {
        let named = (
            "a.yaml",
            "{apiVersion: v1, kind: Secret, metadata: {name: a, namespace: prod}}",
        );
        assert_eq!(check(&[named, MANIFEST], "", ""), "prod/my-shop: 2 false");
        let with_mark = (
            "b.yaml",
            "\u{feff}apiVersion: v1\nkind: Secret\nmetadata: {name: a}",
        );
        assert_eq!(
            check(&[with_mark, MANIFEST], "", ""),
            "my-shop/my-shop: 2 false"
        );
        assert!(has_manifests(Path::new("cannot/be/read.yaml")));
        let misspelt = (
            "b.yaml",
            "apiVersion: v1\nKind: Secret\nmetadata: {name: a}",
        );
        assert!(!check(&[misspelt, MANIFEST], "", "").starts_with("my-shop"));
        let broken = ("b.yaml", "apiVersion: v1\nkind: Service\n\tspec: [");
        assert!(check(&[broken, MANIFEST, DOCKERFILE], "", "").contains("error parsing"));
    }

    #[test]
    fn env_file_cannot_move_the_directory_of_the_project() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("shop");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(parent.path().join("other.yaml"), COMPOSE.1).unwrap();
        std::fs::write(directory.join(".env"), "COMPOSE_FILE=../other.yaml").unwrap();

        let project = ProjectArgs {
            name: Some("shop".to_owned()),
            ..ProjectArgs::default()
        };
        let options = project.options(Some(&directory)).unwrap();
        let loaded = compose_model::load(&options, &Disk(&|_| ())).unwrap();
        assert_eq!(
            Path::new(&crate::project::own_directory(&loaded, &options)),
            directory
        );
    }

    #[test]
    fn flags_of_other_sources_are_refused() {
        assert!(check(&[COMPOSE], "", "--env A=b").starts_with("--port and --env do not apply"));
        assert!(check(&[MANIFEST], "", "--port 80").contains("do not apply to manifests"));
        assert!(check(&[DOCKERFILE], "--profile a", "").starts_with("--profile needs"));
        assert!(
            check(&[DOCKERFILE], "--project-directory DIR", "")
                .starts_with("--project-directory needs")
        );
    }
}
