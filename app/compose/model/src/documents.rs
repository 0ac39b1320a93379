//! Combines the Compose files of a project into one document, with `include` and `extends`.

use std::path::{Path, PathBuf};

use crate::context::{Context, MAX_DEPTH, Variables, parent};
use crate::convert::convert;
use crate::error::{Diagnostic, Result, suggest};
use crate::interpolation::interpolate;
use crate::merge::{complete, merge, reset};
use crate::node::{Location, Map, Node, Value};
use crate::schema::{PROJECT, SERVICE};
use crate::syntax::Origin;
use crate::yaml::{self, Document};
use crate::{coolify, defaults, dotenv};

/// The top-level keys whose entries are included.
const SECTIONS: [&str; 6] = [
    "services", "networks", "volumes", "secrets", "configs", "models",
];

/// The main project, or an included one.
pub(crate) struct Source<'a> {
    pub files: &'a [PathBuf],
    pub directory: &'a Path,
    pub variables: &'a Variables,
    /// The files that include this project, from the outermost.
    pub included_by: &'a [PathBuf],
    /// Location of the item of `include`.
    pub named_at: Location,
}

/// Returns the merged files of a project, with the defaults that depend on its directory and
/// variables.
pub(crate) fn combine(cx: &mut Context<'_>, source: &Source<'_>) -> Result<Node> {
    let mut merged = Node::default();
    for file in source.files {
        for mut document in yaml::read(cx, file, &source.named_at)? {
            coolify::convert_keys(&mut document.root);
            interpolate(cx, &mut document.root, source.variables)?;
            convert(
                &mut Origin {
                    cx,
                    directory: source.directory,
                },
                &mut document.root,
                &PROJECT,
                "",
            )?;
            if let Some(list) = document.root.remove("include") {
                for item in list.items() {
                    include(cx, source, file, item, &mut document)?;
                }
            }

            let mut extended = Vec::new();
            for (name, service) in document
                .root
                .get("services")
                .into_iter()
                .flat_map(Node::entries)
            {
                let mut extends = Extends {
                    cx,
                    variables: source.variables,
                    chain: Vec::new(),
                };
                extended.push((
                    name.to_owned(),
                    extends.resolve(file, &document, name, service.clone(), None)?,
                ));
            }
            if let Some(services) = document.root.get_mut("services") {
                for (name, service) in extended {
                    services.insert(&name, service);
                }
            }

            reset(&mut merged, &[], &document.resets);
            merge(&mut merged, document.root, &PROJECT);
            // Each document walks the whole project again.
            cx.allocate(merged.size() / 16, &merged.location)?;
            complete(&mut merged, &PROJECT, "")?;
        }
    }

    merged.remove("version");
    defaults::add_local(cx, &mut merged, source.directory, source.variables)?;
    Ok(merged)
}

/// Adds the project that `item` names to `document`, whose own keys override it.
fn include(
    cx: &mut Context<'_>,
    source: &Source<'_>,
    file: &Path,
    item: &Node,
    document: &mut Document,
) -> Result<()> {
    let paths = |key| -> Vec<PathBuf> {
        item.get(key)
            .into_iter()
            .flat_map(Node::items)
            .filter_map(Node::as_str)
            .map(PathBuf::from)
            .collect()
    };

    let files = paths("path");
    let included_by = [source.included_by, &[file.to_owned()]].concat();
    let first = files
        .first()
        .ok_or_else(|| Diagnostic::at(item, "include: the key \"path\" is missing; add it"))?;
    if included_by.contains(first) || included_by.len() > MAX_DEPTH {
        let chain = Vec::from_iter(
            included_by
                .iter()
                .chain([first])
                .map(|path| cx.location(path).to_string()),
        );
        let message = format!(
            "include: a cycle or too long a chain: {}; remove one file",
            chain.join(" -> ")
        );
        return Err(Diagnostic::at(item, message));
    }

    let directory = item
        .get("project_directory")
        .and_then(Node::as_str)
        .map_or_else(|| parent(first), PathBuf::from);
    let mut env_files = paths("env_file");
    if env_files.is_empty() {
        env_files = dotenv::default_files(cx, &directory);
    }
    env_files.retain(|path| path != Path::new("/dev/null"));
    let mut variables = source.variables.clone();
    let named_at = item.location.clone();
    cx.allocate(
        variables
            .iter()
            .map(|(name, value)| 64 + name.len() + value.len())
            .sum(),
        &named_at,
    )?;
    dotenv::add_files(cx, &env_files, &named_at, &mut variables)?;

    let source = Source {
        files: &files,
        directory: &directory,
        variables: &variables,
        included_by: &included_by,
        named_at,
    };
    let mut included = combine(cx, &source)?;

    for section in SECTIONS {
        let Some(Node {
            value: Value::Map(entries),
            location,
            ..
        }) = included.remove(section)
        else {
            continue;
        };
        let mut all = document.root.remove(section).unwrap_or(Node {
            value: Map::new().into(),
            location,
            template: None,
        });
        for (name, mut entry) in entries {
            if let Some(own) = all.remove(&name) {
                reset(&mut entry, &[section, &name], &document.resets);
                merge(&mut entry, own, PROJECT.child(section).child(&name));
            }
            all.insert(&name, entry);
        }
        document.root.insert(section, all);
    }
    Ok(())
}

/// Resolution of `extends` for one service.
struct Extends<'a, 'b> {
    cx: &'a mut Context<'b>,
    variables: &'a Variables,
    /// Files and names of the services that extend the current one.
    chain: Vec<(PathBuf, String)>,
}

impl Extends<'_, '_> {
    /// Returns `service` on top of what it extends. `unconverted` is the directory of a document
    /// that is not converted yet: Compose only validates the services of another file that are
    /// used.
    fn resolve(
        &mut self,
        file: &Path,
        document: &Document,
        name: &str,
        mut service: Node,
        unconverted: Option<&Path>,
    ) -> Result<Node> {
        let path = format!("services.{name}");
        if let Some(directory) = unconverted {
            convert(
                &mut Origin {
                    cx: self.cx,
                    directory,
                },
                &mut service,
                &SERVICE,
                &path,
            )?;
        }

        let Some(extends) = service.remove("extends") else {
            return Ok(service);
        };
        let error =
            |message: String| Diagnostic::at(&extends, format!("{path}.extends: {message}"));
        let link = (file.to_owned(), name.to_owned());
        if self.chain.contains(&link) || self.chain.len() >= MAX_DEPTH {
            let names = Vec::from_iter(self.chain.iter().map(|link| link.1.as_str()).chain([name]));
            return Err(error(format!(
                "a cycle or too long a chain: {}; remove one `extends`",
                names.join(" -> ")
            )));
        }
        self.chain.push(link);

        let base_name = extends.text("service");
        if base_name.is_empty() {
            return Err(error("the key \"service\" is missing; add it".into()));
        }

        let other;
        let directory;
        let (file, base_document, unconverted) =
            match extends.get("file").and_then(Node::as_str).map(Path::new) {
                Some(file) => {
                    other = self.read(file, base_name, &extends.location)?;
                    directory = parent(file);
                    (file, &other, Some(directory.as_path()))
                }
                None => (file, document, unconverted),
            };
        let Some(base) = base_document.root.find(&["services", base_name]) else {
            let known = base_document
                .root
                .get("services")
                .into_iter()
                .flat_map(Node::entries)
                .map(|(name, _)| name);
            let remedy = suggest(base_name, known, "add it, or name its file with `file`");
            return Err(error(format!(
                "{} has no service {base_name:?}{remedy}",
                self.cx.location(file)
            )));
        };

        self.cx.allocate(base.size(), &extends.location)?;
        let mut merged = self.resolve(file, base_document, base_name, base.clone(), unconverted)?;
        reset(&mut merged, &["services", name], &document.resets);
        merged.location = service.location.clone();
        merge(&mut merged, service, &SERVICE);
        Ok(merged)
    }

    /// Returns the last document of `file` that has a service, or else its first one.
    fn read(&mut self, file: &Path, service: &str, named_at: &Location) -> Result<Document> {
        let mut documents = yaml::read(self.cx, file, named_at)?;
        let index = documents
            .iter()
            .rposition(|document| document.root.find(&["services", service]).is_some());
        documents.truncate(index.unwrap_or(0) + 1);
        let mut document = documents.pop().unwrap_or(Document {
            root: Node::default(),
            resets: Vec::new(),
        });
        interpolate(self.cx, &mut document.root, self.variables)?;
        Ok(document)
    }
}
