//! Finds the files, the directory, the variables and the name of a project.

use std::path::{Path, PathBuf};

use crate::context::{Context, Variables, join, parent};
use crate::error::{Diagnostic, Result};
use crate::interpolation::substitute;
use crate::node::Location;
use crate::{dotenv, yaml};

/// Names of Compose files, in the order of preference.
const FILE_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// Properties of a project that are known before its Compose files are read.
pub(crate) struct Discovered {
    pub files: Vec<PathBuf>,
    pub directory: PathBuf,
    pub variables: Variables,
}

pub(crate) fn discover(cx: &mut Context<'_>) -> Result<Discovered> {
    let options = cx.options;
    let current = &options.current_directory;
    let absolute = |path: &Path| {
        if path == Path::new("-") {
            path.to_owned()
        } else {
            join(current, path)
        }
    };
    let directory_of = |files: &[PathBuf]| match &options.project_directory {
        Some(directory) => join(current, directory),
        None => files
            .iter()
            .find(|file| *file != Path::new("-"))
            .map_or_else(|| current.clone(), |file| parent(file)),
    };

    let mut files = Vec::from_iter(options.files.iter().map(|file| absolute(file)));
    let mut variables = options.environment.clone();
    cx.apply_overrides(&mut variables);
    variables.extend(options.overrides.clone());
    variables
        .entry("PWD".into())
        .or_insert_with(|| current.to_string_lossy().into_owned());

    // The first `.env` can name the Compose files, whose directory can have a second one.
    let start = directory_of(&files);
    add_env_files(cx, &start, &mut variables)?;
    if files.is_empty() {
        let separator = variables
            .get("COMPOSE_PATH_SEPARATOR")
            .filter(|separator| !separator.is_empty());
        let separator = separator.map_or(if cfg!(windows) { ";" } else { ":" }, String::as_str);
        files = match variables
            .get("COMPOSE_FILE")
            .filter(|list| !list.is_empty())
        {
            Some(list) => list
                .split(separator)
                .map(|file| absolute(Path::new(file)))
                .collect(),
            None => search(cx, &start),
        };
    }

    let directory = directory_of(&files);
    if directory != start {
        add_env_files(cx, &directory, &mut variables)?;
    }

    for (name, value) in &options.fallbacks {
        if variables.get(name).is_none_or(String::is_empty) {
            variables.insert(name.clone(), value.clone());
        }
    }
    Ok(Discovered {
        files,
        directory,
        variables,
    })
}

fn add_env_files(cx: &mut Context<'_>, directory: &Path, variables: &mut Variables) -> Result<()> {
    let options = cx.options;
    let setting = |name: &str| options.environment.get(name).map_or("", String::as_str);
    let mut files = options.named_env_files();
    if files.is_empty()
        && !matches!(
            setting("COMPOSE_DISABLE_ENV_FILE"),
            "1" | "t" | "T" | "true" | "True" | "TRUE"
        )
    {
        files = dotenv::default_files(cx, directory);
    }

    let files = Vec::from_iter(
        files
            .iter()
            .map(|file| join(&options.current_directory, file)),
    );
    dotenv::add_files(cx, &files, &Location::default(), variables)
}

/// Returns the Compose file of the nearest directory that has one, and its override file.
fn search(cx: &mut Context<'_>, start: &Path) -> Vec<PathBuf> {
    for directory in start.ancestors() {
        if let Some(file) = first_existing(cx, directory, FILE_NAMES) {
            return [file]
                .into_iter()
                .chain(first_existing(cx, directory, OVERRIDE_NAMES))
                .collect();
        }
    }
    Vec::new()
}

fn first_existing(cx: &mut Context<'_>, directory: &Path, names: [&str; 4]) -> Option<PathBuf> {
    let files = cx.files;
    let mut existing = names
        .into_iter()
        .map(|name| directory.join(name))
        .filter(|path| files.is_file(path));
    let first = existing.next()?;
    for other in existing {
        let message = format!(
            "is ignored, because {} exists; remove one, or use --file",
            cx.location(&first)
        );
        cx.warn(&cx.location(&other), message);
    }
    Some(first)
}

impl Discovered {
    /// Returns `--project-name`, or else `COMPOSE_PROJECT_NAME`, the last `name` in the files, or
    /// the directory's name.
    pub fn name(&self, cx: &mut Context<'_>) -> Result<String> {
        let given = [
            cx.options.project_name.as_ref(),
            self.variables.get("COMPOSE_PROJECT_NAME"),
        ];
        if let Some(name) = given.into_iter().flatten().find(|name| !name.is_empty()) {
            if normalize(name) != *name {
                let rule =
                    "use lower-case letters, digits, `-` and `_`, and start with a letter or digit";
                return Err(Diagnostic::general(format!(
                    "invalid project name {name:?}; {rule}"
                )));
            }
            return Ok(name.clone());
        }

        let mut named = None;
        for file in &self.files {
            for mut document in yaml::read(cx, file, &Location::default())? {
                if let Some(node) = document.root.remove("name")
                    && node.as_str().is_some_and(|name| !name.is_empty())
                {
                    named = Some(node);
                }
            }
        }

        let (name, location) = match named {
            Some(node) => (
                substitute(
                    cx,
                    node.as_str().unwrap_or_default(),
                    &[&self.variables],
                    &node.location,
                )?,
                node.location,
            ),
            None => (
                self.directory
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into(),
                Location::default(),
            ),
        };

        let normalized = normalize(&name);
        if normalized.is_empty() {
            let message =
                format!("cannot make a project name from {name:?}; set one with --project-name");
            return Err(Diagnostic::new(&location, message));
        }
        Ok(normalized)
    }
}

fn normalize(name: &str) -> String {
    let name = name.to_lowercase().replace(
        |character: char| {
            !character.is_ascii_alphanumeric() && character != '_' && character != '-'
        },
        "",
    );
    name.trim_start_matches(['_', '-']).to_owned()
}
