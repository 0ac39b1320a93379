//! Where a project is and how it was loaded, and whether that differs from the last deployment.

pub mod git;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use api_typed::app::Commit;
use compose_model::{Options, Project};
use explain_types::shell::quote;
use serde::{Deserialize, Serialize};

use self::git::WorkTree;

/// Maximum number of characters of the subject of a commit.
const MAX_SUBJECT: usize = 200;

/// Place of a project, and the flags or variables that have selected its files.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Origin {
    /// What describes the application.
    pub kind: Kind,
    /// Absolute path of the project directory, on the computer that has deployed it.
    pub directory: String,
    /// Git repository that tracks the directory.
    pub repository: Option<Repository>,
    /// Compose files or manifests, relative to the directory.
    pub files: Vec<String>,
    /// Files that replace `.env`, relative to the directory.
    pub env_files: Vec<String>,
    /// Active profiles.
    pub profiles: BTreeSet<String>,
    /// Names of all services, also of inactive ones, or of the workloads in manifests.
    pub services: BTreeSet<String>,
}

/// Kind of the source of a deployment.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub enum Kind {
    /// Compose project.
    #[default]
    Compose,
    /// Manifests.
    Manifests,
    /// Only a Dockerfile.
    Dockerfile,
}

/// What the checkouts of a project in Git have in common.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Repository {
    /// Path of the project in the repository.
    path: String,
    /// First commit of the branch. A shallow clone does not have it.
    first_commit: Option<String>,
    /// `OWNER/NAME` of each remote.
    remotes: BTreeSet<String>,
}

/// Returns the way from a directory to a path, with `/` on all operating systems. A relative path
/// stays as it is.
fn relative(path: &Path, directory: &Path) -> String {
    let common = directory
        .iter()
        .zip(path)
        .take_while(|(ours, theirs)| ours == theirs)
        .count();
    if common == 0 {
        return path.display().to_string();
    }

    let mut parts = vec!["..".to_owned(); directory.iter().count() - common];
    parts.extend(
        path.iter()
            .skip(common)
            .map(|part| part.to_string_lossy().into_owned()),
    );
    if parts.is_empty() {
        ".".to_owned()
    } else {
        parts.join("/")
    }
}

/// Returns `OWNER/NAME` for the URL of a remote. Protocol, host and credentials differ among
/// colleagues.
fn remote_name(url: &str) -> String {
    let address = url.rsplit_once('@').map_or(url, |(_, address)| address);
    let parts: Vec<_> = address
        .trim_end_matches('/')
        .trim_end_matches(".git")
        .split(['/', ':'])
        .collect();
    parts[parts.len().saturating_sub(2)..]
        .join("/")
        .to_lowercase()
}

// === impl Repository ===

impl Repository {
    /// Returns the repository that tracks a directory, if Git is installed and can read it.
    fn of(directory: &Path) -> Option<Self> {
        let work_tree = WorkTree::around(directory)?;
        let git = |arguments: &[&str]| work_tree.git(arguments);

        // This fails for a directory that is not committed, such as one in a home directory that is
        // a repository.
        let path = work_tree.project.clone();
        let tree = if path == "." {
            "HEAD".to_owned()
        } else {
            format!("HEAD:{path}")
        };
        let is_complete =
            git(&["rev-parse", "--is-shallow-repository", &tree])?.starts_with("false");

        let first_commit = if is_complete {
            git(&[
                "rev-list",
                "--first-parent",
                "--max-parents=0",
                "HEAD",
                "--",
            ])
        } else {
            None
        };
        let urls = git(&["config", "--get-regexp", r"^remote\..*\.url$"]).unwrap_or_default();
        let remotes = urls
            .lines()
            .filter_map(|line| Some(remote_name(line.split_once(' ')?.1)))
            .collect();
        Some(Self {
            path,
            first_commit,
            remotes,
        })
    }

    /// Returns whether both are checkouts of one project, or `None` if there is nothing to compare.
    fn is_same(&self, other: &Self) -> Option<bool> {
        if self.path != other.path {
            return Some(false);
        }

        // A fork has the same first commit, and a shallow clone or a rewritten history the same
        // remote.
        let commits = self.first_commit.as_ref().zip(other.first_commit.as_ref());
        let same_commit = commits.map(|(ours, theirs)| ours == theirs);
        let have_remotes = !self.remotes.is_empty() && !other.remotes.is_empty();
        let same_remote = have_remotes.then(|| !self.remotes.is_disjoint(&other.remotes));
        [same_commit, same_remote]
            .into_iter()
            .flatten()
            .reduce(|first, second| first || second)
    }
}

// === impl Origin ===

impl Origin {
    /// Returns the origin of the files in a project directory, without profiles and services.
    pub fn new(kind: Kind, directory: &Path, files: &[PathBuf], options: &Options) -> Self {
        let in_project = |path: &PathBuf| relative(path, directory);
        let named = options
            .named_env_files()
            .into_iter()
            .map(|path| options.current_directory.join(path));
        let env_files: Vec<String> = named.map(|path| in_project(&path)).collect();
        Self {
            kind,
            directory: directory.display().to_string(),
            repository: Repository::of(directory),
            files: files.iter().map(in_project).collect(),
            env_files: if env_files == [".env"] {
                Vec::new()
            } else {
                env_files
            },
            ..Self::default()
        }
    }

    /// Returns the origin of a Compose project that was loaded with these options.
    pub fn of_project(project: &Project, options: &Options) -> Self {
        let profiles = options.named_profiles(&project.environment).into_iter();
        Self {
            profiles: profiles
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect(),
            services: project
                .services
                .keys()
                .chain(&project.disabled_services)
                .cloned()
                .collect(),
            ..Self::new(
                Kind::Compose,
                &project.directory,
                &project.compose_files,
                options,
            )
        }
    }

    /// Returns the commit that is checked out, if Git tracks the project.
    pub fn commit(&self) -> Option<Commit> {
        self.repository.as_ref()?;
        let work_tree = WorkTree::around(Path::new(&self.directory))?;
        let head = work_tree.git(&["log", "-1", "--format=%H %s"])?;
        let (id, subject) = head.split_once(' ').unwrap_or((head.as_str(), ""));

        let subject = subject.chars().take(MAX_SUBJECT).collect();
        Some(Commit {
            id: id.to_owned(),
            subject,
            is_dirty: work_tree.has_changes()?,
        })
    }

    /// Returns a warning if the App `name` was last deployed from what looks like another project.
    pub fn other_project(&self, last: &Self, name: &str) -> Option<String> {
        let repositories = self.repository.as_ref().zip(last.repository.as_ref());
        let is_same = repositories.and_then(|(ours, theirs)| ours.is_same(theirs));
        if is_same.unwrap_or_else(|| self.resembles(last)) {
            return None;
        }
        Some(format!(
            "app/{name} was deployed from {}, which looks like another project; if it is one, give this project \
             another name with -p NAME",
            last.directory
        ))
    }

    /// Returns a warning if the App `name` was last deployed from another project, or with other
    /// files or profiles. `target_flags` end the command that it advises.
    pub fn change_since(&self, last: &Self, name: &str, target_flags: &str) -> Option<String> {
        // A file outside of the project has another place on each computer.
        let portable = |path: &str| match path.rsplit_once('/') {
            Some((_, file)) if path.starts_with("../") => file.to_owned(),
            _ => path.to_owned(),
        };

        let (warning, directory) = match self.other_project(last, name) {
            Some(warning) => (warning, &last.directory),
            None if self.kind == last.kind && self.flags(&portable) == last.flags(&portable) => {
                return None;
            }
            None => {
                let describe =
                    |origin: &Self| format!("{:?}{}", origin.kind, origin.flags(&str::to_owned));
                let warning = format!(
                    "app/{name} was deployed from \"{}\", and this is \"{}\"",
                    describe(last),
                    describe(self)
                );
                (warning, &self.directory)
            }
        };

        let advice = last
            .command(Path::new(directory))
            .map(|command| format!(". To deploy as last time, run: `{command}{target_flags}`"));
        Some(warning + &advice.unwrap_or_default())
    }

    /// Returns whether most services of the smaller project are in both. The same directory counts
    /// as one of them.
    fn resembles(&self, other: &Self) -> bool {
        let is_in_place = self.directory == other.directory;
        let is_within =
            |inner: &Self, outer: &Self| Path::new(&inner.directory).starts_with(&outer.directory);
        if !is_in_place && (is_within(self, other) || is_within(other, self)) {
            return false;
        }

        let common = self.services.intersection(&other.services).count() + usize::from(is_in_place);
        let fewest = self.services.len().min(other.services.len());
        fewest == 0 || 2 * common > fewest
    }

    /// Returns the flags for the files and profiles, each after a blank. `locate` gives the path
    /// that a file has in them.
    fn flags(&self, locate: &dyn Fn(&str) -> String) -> String {
        let files = self.files.iter().map(|file| ("-f", locate(file)));
        let env_files = self
            .env_files
            .iter()
            .map(|file| ("--env-file", locate(file)));
        let profiles = self
            .profiles
            .iter()
            .map(|profile| ("--profile", profile.clone()));
        files
            .chain(env_files)
            .chain(profiles)
            .map(|(flag, value)| format!(" {flag} {}", quote(&value)))
            .collect()
    }

    /// Returns the command that loads the project in this way from `directory`, if that has the
    /// files.
    fn command(&self, directory: &Path) -> Option<String> {
        // Error ignored: the warning is of use without the command.
        let current = std::env::current_dir().ok()?;
        let locate = |file: &str| relative(&directory.join(file), &current);
        let has_files = self
            .files
            .iter()
            .chain(&self.env_files)
            .all(|file| directory.join(file).exists());
        let place = match self.kind {
            Kind::Compose if !self.files.first()?.contains('/') => String::new(),
            Kind::Compose => format!(" --project-directory {}", quote(&locate("."))),
            // No flag selects a Dockerfile where there is a Compose file or a manifest.
            Kind::Dockerfile if self.env_files.is_empty() => return None,
            Kind::Manifests | Kind::Dockerfile => format!(" {}", quote(&locate("."))),
        };
        has_files.then(|| format!("orlop deploy{place}{}", self.flags(&locate)))
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn words<T: FromIterator<String>>(text: &str) -> T {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn project(directory: &str, services: &str) -> Origin {
        Origin {
            directory: directory.into(),
            services: words(services),
            ..Origin::default()
        }
    }

    fn checkout(path: &str, first_commit: Option<&str>, urls: &str) -> Origin {
        let remotes = urls.split_whitespace().map(remote_name).collect();
        let repository = Repository {
            path: path.into(),
            first_commit: first_commit.map(Into::into),
            remotes,
        };
        Origin {
            repository: Some(repository),
            ..project("/ci/shop", "web db")
        }
    }

    fn is_same(first: &Origin, second: &Origin) -> bool {
        first.other_project(second, "shop").is_none()
            && second.other_project(first, "shop").is_none()
    }

    #[test]
    fn git_tells_projects_with_equal_names_apart() {
        let laptop = checkout("docker", Some("1"), "git@work:Acme/shop.git");
        let shallow = checkout("docker", None, "https://ci:token@example.com/acme/shop/");
        let fork = checkout("docker", Some("1"), "https://example.com/bob/shop");
        let renamed = Origin {
            services: words("api postgres"),
            ..laptop.clone()
        };
        let archive = project("/tmp/docker", "web db");
        for other in [&shallow, &fork, &renamed, &archive] {
            assert!(is_same(&laptop, other), "{other:?}");
        }

        assert!(!is_same(&laptop, &checkout("docker", Some("2"), "")));
        assert!(!is_same(
            &laptop,
            &checkout("docker", None, "git@work:other/shop.git")
        ));
        assert!(!is_same(&laptop, &checkout("blog/docker", Some("1"), "")));
        assert_eq!(
            remote_name("https://ci:token@example.com/shop.git"),
            "example.com/shop"
        );
    }

    #[test]
    fn without_git_most_services_must_remain() {
        let shop = project("/ann/shop", "web db");
        assert!(is_same(&shop, &project("/bob/shop", "web db worker cache")));
        assert!(is_same(&shop, &project("/ann/shop", "web postgres")));
        assert!(is_same(
            &project("/ann/shop", "db"),
            &project("/ann/shop", "postgres")
        ));
        assert!(!is_same(&shop, &project("/bob/shop", "wiki db")));
        assert!(!is_same(&shop, &project("/ann/shop", "wiki search")));
        assert!(!is_same(&shop, &project("/ann/shop/production", "web db")));
    }

    #[test]
    fn flags_and_variables_give_the_same_origin() {
        let text = "services: {web: {image: a}, debug: {image: a, profiles: [debug]}}";
        let load = |directory: &str, options: Options| {
            let file = |name: &str, text: &str| (Path::new(directory).join(name), text.to_owned());
            let files = BTreeMap::from([
                file("a.yaml", text),
                file("b.yaml", text),
                file("prod.env", ""),
            ]);
            let options = Options {
                current_directory: directory.into(),
                ..options
            };
            Origin::of_project(&compose_model::load(&options, &files).unwrap(), &options)
        };
        let flags = Options {
            files: vec!["a.yaml".into(), "./b.yaml".into()],
            env_files: vec!["./prod.env".into()],
            profiles: words("debug"),
            ..Options::default()
        };
        let variables = [
            ("COMPOSE_FILE", "a.yaml:b.yaml"),
            ("COMPOSE_ENV_FILES", "prod.env"),
            ("COMPOSE_PROFILES", "debug"),
        ];
        let environment = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();

        let last = load("/ann/shop", flags.clone());
        let change = |options| load("/bob/shop", options).change_since(&last, "shop", "");
        assert_eq!(
            last.flags(&str::to_owned),
            " -f a.yaml -f b.yaml --env-file prod.env --profile debug"
        );
        assert_eq!(
            change(Options {
                environment,
                ..Options::default()
            }),
            None
        );
        assert!(
            change(Options {
                profiles: Vec::new(),
                ..flags.clone()
            })
            .is_some()
        );
        assert!(
            change(Options {
                env_files: Vec::new(),
                ..flags.clone()
            })
            .is_some()
        );
        assert!(
            change(Options {
                files: vec!["b.yaml".into(), "a.yaml".into()],
                ..flags
            })
            .is_some()
        );
    }

    #[test]
    fn warning_has_the_last_command_if_its_files_exist() {
        let directory = std::env::current_dir().unwrap().display().to_string();
        let with = |files: &str| Origin {
            files: words(files),
            ..project(&directory, "web")
        };
        let change =
            |last: &str, now: &str| with(now).change_since(&with(last), "shop", " -n prod");

        let expected = "app/shop was deployed from \"Compose -f Cargo.toml\", and this is \"Compose -f a.yaml\". To \
                        deploy as last time, run: `orlop deploy -f Cargo.toml -n prod`";
        assert_eq!(change("Cargo.toml", "a.yaml").unwrap(), expected);
        assert!(
            !change("gone.yaml", "a.yaml")
                .unwrap()
                .contains("orlop deploy")
        );
        assert_eq!(
            change("a.yaml ../prod.yaml", "a.yaml ../../etc/prod.yaml"),
            None
        );
    }
}
