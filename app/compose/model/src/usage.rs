//! How a project uses its variables. With that, the environments of its services can be changed
//! without its files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::context::{Context, Variables};
use crate::error::Diagnostic;
use crate::interpolation::{names, substitute};
use crate::node::{Location, Node};
use crate::options::Options;

/// Uses of variables in a project.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Usage {
    /// Environments of the active services.
    pub services: BTreeMap<String, Environment>,
    /// Variables that are used outside of `environment`, such as in `command`, `image` or a file
    /// with variables.
    pub elsewhere: BTreeSet<String>,
    /// Values of the variables that the project names, if they are from the shell or a file.
    pub values: BTreeMap<String, String>,
    /// Values of all used variables that are from `.env` or `env_file`.
    pub from_files: BTreeMap<String, String>,
}

/// Origins of the environment of a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Environment {
    /// Origin of each key.
    pub entries: BTreeMap<String, Entry>,
    /// Whether `env_file` has the project's `.env`, so that each variable without an entry is
    /// passed on.
    pub takes_all: bool,
    /// Keys that each `pre_start` hook sets itself, and so does not inherit from the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pre_start_keys: Vec<BTreeSet<String>>,
}

/// Origin of one value of an environment.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Entry {
    /// A value that variables do not change.
    Literal,
    /// The variable with the name of the key.
    Variable,
    /// A text with variables.
    Template(String),
}

/// Returns a text with the values of its variables.
///
/// # Errors
/// If its syntax is invalid, or a required variable has no value.
pub fn render(template: &str, variables: &BTreeMap<String, String>) -> Result<String, Diagnostic> {
    let options = Options::default();
    let files = BTreeMap::<PathBuf, String>::new();
    substitute(
        &mut Context::new(&options, &files),
        template,
        &[variables],
        &Location::default(),
    )
}

/// Returns the origin of a value of `environment`.
pub(crate) fn entry(cx: &mut Context<'_>, key: &str, node: &Node, variables: &Variables) -> Entry {
    let Some(written) = node.template.as_deref() else {
        return Entry::Literal;
    };
    if written.is_empty() {
        return Entry::Variable;
    }

    // An item of a list begins with its key. Another result means that an included project has its
    // own variables.
    let candidates = [written.strip_prefix(&format!("{key}=")), Some(written)];
    let gives_value =
        |text: &&str| render(text, variables).is_ok_and(|value| node.as_str() == Some(&value));
    match candidates.into_iter().flatten().find(gives_value) {
        Some(template) => Entry::Template(template.to_owned()),
        None => {
            cx.elsewhere.extend(names(written));
            Entry::Literal
        }
    }
}

// === impl Entry ===

impl Entry {
    /// Returns the variables that the value of `key` depends on.
    pub fn names(&self, key: &str) -> Vec<String> {
        match self {
            Self::Literal => Vec::new(),
            Self::Variable => vec![key.to_owned()],
            Self::Template(text) => names(text),
        }
    }
}

// === impl Usage ===

impl Usage {
    /// Returns the variables that the project names.
    pub fn names(&self) -> BTreeSet<String> {
        let entries = self.services.values().flat_map(|service| &service.entries);
        entries
            .flat_map(|(key, entry)| entry.names(key))
            .chain(self.elsewhere.iter().cloned())
            .collect()
    }

    /// Adds the local values of the variables that the project names.
    pub(crate) fn add_values(&mut self, options: &Options, variables: &Variables) {
        let used = self.names();
        for (name, value) in variables {
            let is_local =
                !options.overrides.contains_key(name) && options.fallbacks.get(name) != Some(value);
            // This differs among checkouts, and would make a revision where nothing else changes.
            let is_of_checkout = name == "PWD" && self.elsewhere.contains(name);
            if is_of_checkout || !is_local || !used.contains(name) {
                continue;
            }

            self.values.insert(name.clone(), value.clone());
            if !options.environment.contains_key(name)
                && name != "PWD"
                && name != "COMPOSE_PROJECT_NAME"
            {
                self.from_files.insert(name.clone(), value.clone());
            }
        }
    }
}
