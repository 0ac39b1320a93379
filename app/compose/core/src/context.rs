//! State of one translation: its arguments, and the diagnostics, Secrets and requirements that it
//! collects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use api_typed::app::{APP_LABEL, AppObjects};
use compose_model::{Diagnostic, Location, Node, Project, Service};
use serde_json::{Value, json};

use crate::inputs::{Inputs, Options};
use crate::outputs::Requirements;
use crate::secret::HashedSecret;

/// Maximum size of the data of a Secret.
const MAX_SECRET_BYTES: usize = 1 << 20;
/// Fields that have a meaning when they are empty.
const KEPT_WHEN_EMPTY: [&str; 3] = ["emptyDir", "namespaceSelector", "podSelector"];

/// A key of the project, which need not be set. The default stands for the command line.
#[derive(Clone, Debug, Default)]
pub(crate) struct Key<'a> {
    pub node: Option<&'a Node>,
    /// Location of the key, or of its nearest ancestor.
    location: Location,
    /// Such as `services.web.ports[0]`.
    path: String,
}

pub(crate) struct Context<'a> {
    pub project: &'a Project,
    pub options: &'a Options,
    pub inputs: &'a Inputs,
    /// Objects that the App has now.
    pub previous: AppObjects<'a>,
    pub refusals: BTreeSet<Diagnostic>,
    pub warnings: BTreeSet<Diagnostic>,
    /// Every input that was asked for, whether it is known or not.
    pub requirements: Requirements,
    pub secrets: BTreeMap<String, HashedSecret>,
    /// `AppSpec::images`.
    pub pinned: BTreeMap<String, String>,
    /// Objects by kind and name, each with the key that it was made for.
    pub objects: BTreeMap<(&'static str, String), (Value, Key<'a>)>,
}

/// Returns a duration in whole seconds, rounded up.
pub(crate) fn seconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i32::MAX)
}

/// Removes the fields that are null or empty, so that objects can be written with optional values.
pub(crate) fn prune(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(prune),
        Value::Object(fields) => fields.retain(|name, field| {
            prune(field);
            match field {
                Value::Null => false,
                Value::Array(items) => !items.is_empty(),
                Value::Object(inner) => {
                    !inner.is_empty() || KEPT_WHEN_EMPTY.contains(&name.as_str())
                }
                _ => true,
            }
        }),
        _ => {}
    }
}

// === impl Key ===

impl<'a> Key<'a> {
    pub fn new(node: &'a Node, path: impl Into<String>) -> Self {
        Self {
            node: Some(node),
            location: node.location.clone(),
            path: path.into(),
        }
    }

    pub fn of(service: &'a Service) -> Self {
        Self::new(&service.source, format!("services.{}", service.name))
    }

    /// Returns a key of this mapping, or an item of this list.
    pub fn at(&self, step: impl Display) -> Self {
        let step = step.to_string();
        let node = self.node.and_then(|node| node.find(&[&step]));
        let path = if self.node.is_some_and(|node| !node.items().is_empty()) {
            format!("{}[{step}]", self.path)
        } else if self.path.is_empty() {
            step
        } else {
            format!("{}.{step}", self.path)
        };
        Self {
            node,
            location: node.map_or(&self.location, |node| &node.location).clone(),
            path,
        }
    }

    /// Returns the keys of this mapping, each with its name.
    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        self.node
            .into_iter()
            .flat_map(Node::entries)
            .map(|(name, _)| (name, self.at(name)))
            .collect()
    }

    /// Returns the items of this list.
    pub fn items(&self) -> Vec<Self> {
        (0..self.node.map_or(0, |node| node.items().len()))
            .map(|index| self.at(index))
            .collect()
    }

    pub fn is_set(&self) -> bool {
        use compose_model::Value::{List, Map, Null};
        self.node.is_some_and(|node| match &node.value {
            Null => false,
            List(items) => !items.is_empty(),
            Map(entries) => !entries.is_empty(),
            _ => true,
        })
    }

    pub fn diagnostic(&self, message: impl Display) -> Diagnostic {
        let separator = if self.path.is_empty() { "" } else { ": " };
        Diagnostic {
            location: self.location.clone(),
            message: format!("{}{separator}{message}", self.path),
        }
    }
}

// === impl Context ===

impl<'a> Context<'a> {
    pub fn new(project: &'a Project, options: &'a Options, inputs: &'a Inputs) -> Self {
        let mut context = Self {
            project,
            options,
            inputs,
            previous: AppObjects::default(),
            refusals: BTreeSet::new(),
            warnings: BTreeSet::new(),
            requirements: Requirements::default(),
            secrets: BTreeMap::new(),
            pinned: BTreeMap::new(),
            objects: BTreeMap::new(),
        };

        if let Some(spec) = &inputs.cluster.previous {
            match AppObjects::parse(spec) {
                Ok(objects) => context.previous = objects,
                Err(error) => context.refuse(&Key::default(), format!("in the App, {error}")),
            }
        }
        context
    }

    pub fn refuse(&mut self, key: &Key<'_>, message: impl Display) {
        self.refusals
            .insert(key.diagnostic(message).hiding(&self.project.hidden));
    }

    pub fn warn(&mut self, key: &Key<'_>, message: impl Display) {
        self.warnings
            .insert(key.diagnostic(message).hiding(&self.project.hidden));
    }

    /// Adds a Secret, and returns its name.
    pub fn add_secret(
        &mut self,
        key: &Key<'_>,
        prefix: &str,
        data: BTreeMap<String, Vec<u8>>,
    ) -> String {
        if data.values().map(Vec::len).sum::<usize>() > MAX_SECRET_BYTES {
            self.refuse(
                key,
                "exceeds the 1 MiB of a Secret; mount the file with volumes instead",
            );
        }
        let secret = HashedSecret::new(&self.options.name, prefix, &self.inputs.hash_key, data);
        let name = secret.name.clone();
        self.secrets.insert(name.clone(), secret);
        name
    }

    /// Adds an object. `object` has its fields other than the type and the name.
    pub fn add(
        &mut self,
        key: &Key<'a>,
        (api_version, kind): (&str, &'static str),
        name: &str,
        mut object: Value,
    ) {
        object["apiVersion"] = json!(api_version);
        object["kind"] = json!(kind);
        object["metadata"]["name"] = json!(name);
        object["metadata"]["labels"][APP_LABEL] = json!(self.options.name);
        prune(&mut object);

        if let Some((_, other)) = self
            .objects
            .insert((kind, name.to_owned()), (object, key.clone()))
        {
            let other = other.path;
            self.refuse(
                key,
                format!("needs the {kind} {name}, and so does {other}; rename one of them"),
            );
        }
    }
}
