//! The steps from the files to a project.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::consistency::{check_definitions, check_services, entries, references};
use crate::context::{Context, Variables, join};
use crate::discovery::{Discovered, discover};
use crate::documents::{Source, combine};
use crate::error::{Diagnostic, Result, suggest};
use crate::node::{Location, Node, Value};
use crate::options::{Files, Options};
use crate::project::{FileObject, Network, Project, Volume};
use crate::schema::PROJECT;
use crate::service::Service;
use crate::usage::{self, Entry, Environment, Usage};
use crate::{coolify, defaults, dotenv};

/// Returns the Compose files of a project, in the order in which they are merged. Without one, the
/// list is empty.
///
/// # Errors
/// If a file with variables cannot be read or parsed.
pub fn find_files(options: &Options, files: &dyn Files) -> Result<Vec<PathBuf>, Diagnostic> {
    Ok(discover(&mut Context::new(options, files))?.files)
}

/// Returns the name of a project. Its files must be YAML, but need not be a valid project.
///
/// # Errors
/// If a file cannot be read or parsed, or the name is invalid.
pub fn project_name(options: &Options, files: &dyn Files) -> Result<String, Diagnostic> {
    let cx = &mut Context::new(options, files);
    discover(cx)?.name(cx)
}

/// Returns the variables of a file with the syntax of `.env`, and warnings about it.
///
/// # Errors
/// If the file cannot be read or parsed.
pub fn read_env_file(
    path: &Path,
    options: &Options,
    files: &dyn Files,
) -> Result<(BTreeMap<String, String>, Vec<Diagnostic>), Diagnostic> {
    let mut cx = Context::new(options, files);
    cx.hides_names = true;
    let text = cx.read(path, &Location::default())?;
    let mut found = Variables::new();
    dotenv::parse(&mut cx, path, &text, &[&options.environment], &mut found)?;
    Ok((found, cx.warnings.into_iter().collect()))
}

/// Returns the names of the variables in the files of a project that are generated unless they are
/// set.
pub fn generated_variables(options: &Options, files: &dyn Files) -> BTreeSet<String> {
    let mut cx = Context::new(options, files);
    // The project may be invalid without these variables. The files that were read until then have
    // their names.
    let _ = load_with(&mut cx);
    coolify::generated_names(&cx)
}

/// Loads a project like `docker compose config`.
///
/// # Errors
/// The first mistake in the files.
pub fn load(options: &Options, files: &dyn Files) -> Result<Project, Diagnostic> {
    load_with(&mut Context::new(options, files)).map_err(|error| error.hiding(&options.hidden()))
}

fn load_with(cx: &mut Context<'_>) -> Result<Project> {
    let options = cx.options;
    let discovered = discover(cx)?;
    let Some(first_file) = discovered.files.first().map(|file| cx.location(file)) else {
        let directory = discovered.directory.display();
        return Err(Diagnostic::general(format!(
            "no compose.yaml in {directory} or above; name a file with --file"
        )));
    };

    let name = discovered.name(cx)?;
    let Discovered {
        files,
        directory,
        mut variables,
    } = discovered;
    variables.insert("COMPOSE_PROJECT_NAME".into(), name.clone());

    let named_at = Location::default();
    let source = Source {
        files: &files,
        directory: &directory,
        variables: &variables,
        included_by: &[],
        named_at,
    };
    let mut root = combine(cx, &source)?;
    if root.entries().next().is_none() {
        return Err(Diagnostic::new(
            &first_file,
            "the file is empty; add `services`",
        ));
    }

    coolify::declare_volumes(cx, &mut root);
    check_definitions(&mut root)?;
    defaults::add(&mut root, &name);
    defaults::remove_empty(&mut root, &PROJECT);
    let disabled_services = select_services(&mut root, options, &variables)?;
    check_services(&root, &disabled_services)?;
    remove_unused(&mut root);

    let mut usage = Usage::default();
    for (name, service) in root
        .get_mut("services")
        .into_iter()
        .flat_map(Node::entries_mut)
    {
        let mut environment = Environment::default();
        for (key, node) in entries(service, "environment") {
            environment
                .entries
                .insert(key.to_owned(), usage::entry(cx, key, node, &variables));
        }
        usage.from_files.extend(add_env_files(
            cx,
            service,
            &variables,
            &directory,
            &mut environment,
        )?);
        usage.services.insert(name.to_owned(), environment);
        add_label_files(cx, service)?;
    }
    usage.elsewhere = std::mem::take(&mut cx.elsewhere);
    usage.add_values(options, &variables);

    let mut services = typed(&root, "services", |service: &mut Service| {
        &mut service.source
    })?;
    for (name, service) in &mut services {
        service.name.clone_from(name);
        if let Some(environment) = usage.services.get_mut(name) {
            for hook in &service.pre_start {
                let keys = hook.environment.keys().cloned().collect();
                environment.pre_start_keys.push(keys);
            }
        }
        service
            .depends_on
            .retain(|name, _| !disabled_services.contains(name));
    }

    Ok(Project {
        name,
        directory,
        compose_files: files,
        environment: variables,
        services,
        disabled_services,
        networks: typed(&root, "networks", |network: &mut Network| {
            &mut network.source
        })?,
        volumes: typed(&root, "volumes", |volume: &mut Volume| &mut volume.source)?,
        secrets: typed(&root, "secrets", |secret: &mut FileObject| {
            &mut secret.source
        })?,
        configs: typed(&root, "configs", |config: &mut FileObject| {
            &mut config.source
        })?,
        source: root,
        warnings: cx.warnings.iter().cloned().collect(),
        hidden: options.hidden(),
        usage,
        routes: Vec::new(),
    })
}

/// Returns the entries of a top-level section, each with its node in the field that `source`
/// returns.
fn typed<T: DeserializeOwned>(
    root: &Node,
    section: &str,
    source: fn(&mut T) -> &mut Node,
) -> Result<BTreeMap<String, T>> {
    let read = |(name, node): (&str, &Node)| {
        let mut entry = serde_json::from_value(node.to_json())
            .map_err(|error| Diagnostic::at(node, format!("{section}.{name}: {error}")))?;
        source(&mut entry).clone_from(node);
        Ok((name.to_owned(), entry))
    };
    entries(root, section).map(read).collect()
}

/// Removes the services that are not active, and returns their names.
fn select_services(
    root: &mut Node,
    options: &Options,
    variables: &Variables,
) -> Result<BTreeSet<String>> {
    fn profiles_of(service: &Node) -> Vec<&str> {
        service
            .get("profiles")
            .into_iter()
            .flat_map(Node::items)
            .filter_map(Node::as_str)
            .collect()
    }

    let services = BTreeMap::from_iter(entries(root, "services"));
    let mut profiles = options.named_profiles(variables);
    for name in options.services.iter().chain(&options.enabled) {
        let Some(service) = services.get(name.as_str()) else {
            let remedy = suggest(
                name,
                services.keys().copied(),
                "use a name below `services`",
            );
            return Err(Diagnostic::general(format!(
                "the project has no service {name:?}{remedy}"
            )));
        };
        profiles.extend(profiles_of(service));
    }

    let is_enabled = |service: &Node| {
        let own = profiles_of(service);
        own.is_empty()
            || profiles.contains("*")
            || own.iter().any(|profile| profiles.contains(profile))
    };

    let mut pending = Vec::from_iter(options.services.iter().map(String::as_str));
    if pending.is_empty() {
        pending.extend(services.keys());
    }
    let mut disabled = BTreeSet::from_iter(services.keys().map(|name| (*name).to_owned()));
    while let Some(name) = pending.pop() {
        if let Some(service) = services.get(name)
            && disabled.contains(name)
            && is_enabled(service)
        {
            disabled.remove(name);
            pending.extend(entries(service, "depends_on").map(|dependency| dependency.0));
        }
    }

    for all in root.select("services") {
        all.retain(|name, _| !disabled.contains(name));
    }
    Ok(disabled)
}

/// Removes the networks, volumes, secrets, configs and models that no active service uses.
fn remove_unused(root: &mut Node) {
    let used = entries(root, "services").flat_map(|(_, service)| references(service));
    let used =
        BTreeSet::from_iter(used.map(|reference| (reference.section, reference.name.to_owned())));
    for section in ["networks", "volumes", "secrets", "configs", "models"] {
        let Some(mut all) = root.remove(section) else {
            continue;
        };
        all.retain(|name, _| used.contains(&(section, name.to_owned())));
        if all.entries().next().is_some() {
            root.insert(section, all);
        }
    }
}

/// Replaces `env_file` by the variables of its files that `environment` does not have. Returns the
/// variables with a local value.
fn add_env_files(
    cx: &mut Context<'_>,
    service: &mut Node,
    variables: &Variables,
    directory: &Path,
    environment: &mut Environment,
) -> Result<Variables> {
    let Some(files) = service.remove("env_file") else {
        return Ok(Variables::new());
    };

    let options = cx.options;
    let named = Vec::from_iter(
        options
            .named_env_files()
            .iter()
            .map(|file| join(&options.current_directory, file)),
    );
    let own = entries(service, "environment")
        .filter_map(|(name, node)| Some((name.to_owned(), node.scalar_text()?)));
    let scopes = [variables, &own.collect()];

    let mut found = Variables::new();
    for file in files.items() {
        let path = Path::new(file.text("path"));
        let is_of_project =
            path == directory.join(".env") || named.iter().any(|named_file| named_file == path);
        environment.takes_all |= is_of_project;

        // The variables of the cluster stand in for the project's file, which a checkout does not
        // have.
        let is_required = file.get("required").is_none() || file.is_true("required");
        let text = if is_required && (!is_of_project || options.overrides.is_empty()) {
            Some(cx.read(path, &file.location)?)
        } else {
            cx.read_optional(path, &file.location)?
        };
        let parse = if file.text("format") == "raw" {
            dotenv::parse_raw
        } else {
            dotenv::parse
        };
        parse(
            cx,
            path,
            text.as_deref().unwrap_or_default(),
            &scopes,
            &mut found,
        )?;
    }

    found.retain(|name, _| !environment.entries.contains_key(name));
    cx.apply_overrides(&mut found);
    if environment.takes_all {
        found.extend(options.overrides.clone());
    } else {
        environment
            .entries
            .extend(found.keys().map(|name| (name.clone(), Entry::Variable)));
    }
    add_missing(service, "environment", found.clone(), &files);
    found.retain(|name, _| !options.overrides.contains_key(name));
    Ok(found)
}

fn add_label_files(cx: &mut Context<'_>, service: &mut Node) -> Result<()> {
    let Some(files) = service.get("label_file").cloned() else {
        return Ok(());
    };
    let mut found = Variables::new();
    for file in files.items() {
        let path = Path::new(file.as_str().unwrap_or_default());
        let text = cx.read(path, &file.location)?;
        dotenv::parse(cx, path, &text, &[], &mut found)?;
    }
    add_missing(service, "labels", found, &files);
    Ok(())
}

/// Adds the pairs that the mapping at `key` does not have, with the location of `origin`.
fn add_missing(service: &mut Node, key: &str, pairs: Variables, origin: &Node) {
    let mut all = service
        .remove(key)
        .unwrap_or_else(|| origin.with(Value::Null));
    for (name, value) in pairs {
        if all.get(&name).is_none() {
            all.insert(&name, origin.with(value));
        }
    }
    if !all.is_null() {
        service.insert(key, all);
    }
}
