//! The variables of an App in the cluster, and the revision that changes them
//! (docs/adr/079-variables.md).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api::json::fields::text;
use api::names::config_map_key;
use api_typed::app::{self, App, AppSpec, ObjectId, SpecError, VARIABLES_PREFIX, pod_template_mut};
use compose_model::{Diagnostic, Entry, Environment, Project, Route, Usage, render};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::generated::{JWT_SECRET, host_variable, label_of};
use crate::lifecycle::RESTARTS_AFTER;
use crate::names::{object_name, service_label};
use crate::secret::HashedSecret;
use crate::selection::Selected;

/// Key of the Secret with the [`Variables`] as JSON.
pub const VARIABLES_KEY: &str = "variables.json";

/// New values by name. `None` removes a variable.
pub type Changes = BTreeMap<String, Option<String>>;
type Data = BTreeMap<String, Vec<u8>>;

/// Variables of one revision. `Debug` is left out because of the values.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Variables {
    /// Variables that a user has set.
    pub set: BTreeMap<String, String>,
    /// Variables that Orlop has generated. A generated value has no effect if the variable is also
    /// set.
    pub generated: BTreeMap<String, String>,
    /// How the project uses variables.
    pub usage: Usage,
}

/// Reason why variables cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum VariableError {
    /// The name is invalid. It is not quoted, because it may be a value.
    #[error(
        "a name must consist of letters, digits, `_`, `-` and `.`, and not begin with COMPOSE_; write NAME=VALUE"
    )]
    InvalidName,
    /// No process can get the value.
    #[error("the value of {0} has a NUL character or more than 128 KiB; use `secrets` for files")]
    InvalidValue(String),
    /// The change needs the files of the project.
    #[error(
        "{0}; run `orlop env` with --stage for this change, and then run `orlop deploy` in the project's folder"
    )]
    NeedsDeployment(String),
    /// A template requires a variable that would have no value.
    #[error("{0}, run `orlop env` with --stage for this change, and then run `orlop deploy`")]
    Required(#[from] Diagnostic),
    /// The revision that runs is invalid.
    #[error(transparent)]
    Invalid(#[from] SpecError),
}

/// Checks the names and values of changes.
///
/// # Errors
/// If one cannot be part of an environment, or would select other files.
pub fn check_changes(changes: &Changes) -> Result<(), VariableError> {
    for (name, value) in changes {
        if !config_map_key(name).is_empty() || name.starts_with("COMPOSE_") {
            return Err(VariableError::InvalidName);
        }
        if value
            .as_ref()
            .is_some_and(|value| value.contains('\0') || name.len() + value.len() + 2 > 128 << 10)
        {
            return Err(VariableError::InvalidValue(name.clone()));
        }
    }
    Ok(())
}

/// Returns values with changes.
pub fn with_changes(
    values: &BTreeMap<String, String>,
    changes: &Changes,
) -> BTreeMap<String, String> {
    let kept = values
        .iter()
        .filter(|(name, _)| !changes.contains_key(*name));
    let set = changes
        .iter()
        .filter_map(|(name, value)| Some((name, value.as_ref()?)));
    kept.chain(set)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Returns the containers and init containers of an entry.
fn containers(entry: &mut Value) -> Vec<&mut Value> {
    let pod = pod_template_mut(entry)
        .and_then(|template| template.get_mut("spec"))
        .and_then(Value::as_object_mut);
    let lists = pod
        .into_iter()
        .flatten()
        .filter(|(key, _)| matches!(key.as_str(), "containers" | "initContainers"));
    lists
        .filter_map(|(_, list)| list.as_array_mut())
        .flatten()
        .collect()
}

/// Returns the data of the Secret with the environment of a container.
fn environment_of(
    container: &Value,
    secrets: &BTreeMap<String, Data>,
) -> Result<Data, VariableError> {
    let Some(name) = container["envFrom"][0]["secretRef"]["name"].as_str() else {
        return Ok(Data::new());
    };
    secrets
        .get(name)
        .cloned()
        .ok_or_else(|| VariableError::NeedsDeployment(format!("the Secret {name} is missing")))
}

/// Restarts the workloads that have `depends_on.restart` on a replaced workload. `before` has the
/// same entries.
fn restart_dependents(spec: &mut AppSpec, before: &AppSpec, now: &str) -> Result<(), SpecError> {
    let mut replaced = BTreeSet::new();
    for workload in before.workloads()? {
        let Some(entry) = spec
            .objects
            .iter_mut()
            .find(|entry| ObjectId::of(entry) == workload.id)
        else {
            continue;
        };

        let followed = workload.annotation(RESTARTS_AFTER).unwrap_or_default();
        if *entry == *workload.entry
            && !app::is_stopped(entry)
            && followed
                .split(',')
                .any(|service| replaced.contains(service))
        {
            app::restart(entry, now);
        }
        if *entry != *workload.entry {
            replaced.insert(workload.service);
        }
    }
    Ok(())
}

/// Returns the variables that can set the path of a route, such as `PREFIX` in
/// `SERVICE_URL_WEB_81=${PREFIX}`.
fn path_variables(usage: &Usage, routes: &[Route]) -> Vec<String> {
    let used = usage.names();
    let mut names = Vec::new();
    for (service, environment) in &usage.services {
        for (key, entry) in &environment.entries {
            let Some((label, port)) = host_variable(key) else {
                continue;
            };
            // The current value does not matter, because a change can turn it into a path.
            let can_declare = port.is_some() || label == object_name(service) || used.contains(key);
            if can_declare || routes.iter().any(|route| label_of(route) == label) {
                names.extend(entry.names(key));
            }
        }
    }
    names
}

/// Returns whether a container is a `pre_start` hook that sets `key` itself. `prefix` precedes the
/// index in its name.
fn is_set_by_hook(environment: &Environment, container: &Value, prefix: &str, key: &str) -> bool {
    let name = text(&container["name"]);
    let mut hooks = environment.pre_start_keys.iter().enumerate();
    hooks.any(|(index, keys)| keys.contains(key) && name == format!("{prefix}{index}"))
}

// === impl Variables ===

impl Variables {
    /// Returns the variables for a deployment of a project that was loaded with `options`.
    pub fn of(
        project: &Project,
        options: &compose_model::Options,
        running: &Self,
        selected: &Selected,
    ) -> Self {
        let mut usage = project.usage.clone();
        if !selected.is_all() {
            let others = running
                .usage
                .services
                .iter()
                .filter(|(name, _)| !selected.has_label(&service_label(name)));
            usage
                .services
                .extend(others.map(|(name, environment)| (name.clone(), environment.clone())));
        }

        let used = usage.names();
        let mut generated = options.fallbacks.clone();
        generated.retain(|name, _| used.contains(name) && !usage.values.contains_key(name));

        // Routes and tokens follow from these, and the key of a Secret cannot have every name.
        let has_tokens = generated
            .keys()
            .any(|name| name.starts_with("SERVICE_SUPABASE"));
        let inputs = generated
            .keys()
            .filter(|name| host_variable(name).is_some() || (has_tokens && *name == JWT_SECRET));
        let entries = usage
            .services
            .values()
            .flat_map(|environment| &environment.entries);
        let unusual = entries
            .filter(|(key, _)| !config_map_key(key).is_empty())
            .flat_map(|(key, entry)| entry.names(key));
        let paths = path_variables(&usage, &project.routes);
        let elsewhere = Vec::from_iter(inputs.cloned().chain(unusual).chain(paths));
        usage.elsewhere.extend(elsewhere);

        Self {
            set: options.overrides.clone(),
            generated,
            usage,
        }
    }

    /// Returns the name of the Secret with the variables of a revision.
    pub fn secret_name(spec: &AppSpec) -> Option<&String> {
        spec.secrets
            .iter()
            .find(|name| name.starts_with(VARIABLES_PREFIX))
    }

    /// Makes these the variables of a revision, and returns their Secret.
    pub fn attach(&self, spec: &mut AppSpec, app: &str, key: &[u8]) -> HashedSecret {
        let data = Data::from([(
            VARIABLES_KEY.to_owned(),
            json!(self).to_string().into_bytes(),
        )]);
        let secret = HashedSecret::new(app, VARIABLES_PREFIX, key, data);
        spec.secrets
            .retain(|name| !name.starts_with(VARIABLES_PREFIX));
        spec.secrets.push(secret.name.clone());
        spec.secrets.sort();
        secret
    }

    /// Returns whether the value of a variable reaches anything.
    pub fn uses(&self, name: &str) -> bool {
        let passes_on = |environment: &Environment| {
            environment.takes_all && !environment.entries.contains_key(name)
        };
        self.usage.services.values().any(passes_on) || self.usage.names().contains(name)
    }

    /// Returns the variables whose values change from `running`, and are or were from a local file.
    pub fn changed_by_files(&self, running: &Self) -> BTreeSet<String> {
        let before = running.values();
        let after = self.values();
        let names = running
            .usage
            .from_files
            .keys()
            .chain(self.usage.from_files.keys());
        let local = names.filter(|name| {
            !self.set.contains_key(*name) && (self.uses(name) || after.contains_key(*name))
        });
        local
            .filter(|name| before.get(*name) != after.get(*name))
            .cloned()
            .collect()
    }

    /// Returns the revision that runs with changed variables, and the Secrets that it adds.
    ///
    /// `secrets` has the data of the Secrets in use, `key` is the key of the hashes, and `now` the
    /// time as text.
    ///
    /// # Errors
    /// If a variable is also used outside of environments, or is required and loses its value.
    pub fn revision(
        &self,
        app: &App,
        running: &AppSpec,
        secrets: &BTreeMap<String, Data>,
        key: &[u8],
        changes: &Changes,
        now: &str,
    ) -> Result<(AppSpec, Vec<HashedSecret>), VariableError> {
        let mut next = Self {
            set: with_changes(&self.set, changes),
            ..self.clone()
        };
        next.usage
            .values
            .retain(|name, _| !changes.contains_key(name));
        next.usage
            .from_files
            .retain(|name, _| !changes.contains_key(name));

        let before = self.values();
        let values = next.values();
        let is_changed = |name: &&String| before.get(*name) != values.get(*name);
        if let Some(name) = self.usage.elsewhere.iter().find(is_changed) {
            let reason = format!(
                "{name} is also used outside of `environment`, such as in a command or an image"
            );
            return Err(VariableError::NeedsDeployment(reason));
        }

        let name = app.metadata.name.as_deref().unwrap_or_default();
        let mut unchanged = AppSpec {
            rollback_to: None,
            ..running.clone()
        };
        for entry in unchanged
            .objects
            .iter_mut()
            .filter(|entry| ObjectId::of(entry).workload_kind().is_some())
        {
            api_typed::app::skip_after_rollback(app, entry);
        }

        let mut spec = unchanged.clone();
        let mut added = Vec::new();
        let mut all: Vec<&mut Value> = spec.objects.iter_mut().flat_map(containers).collect();
        for (service, environment) in &self.usage.services {
            let own = object_name(service);
            let Some(main) = all
                .iter()
                .find(|container| container["name"] == own.as_str())
            else {
                continue;
            };
            let current = environment_of(main, secrets)?;
            let updates = Self::updates(environment, changes, &values)?;

            let hooks = format!("{own}-pre-start-");
            for container in all.iter_mut().filter(|container| {
                container["name"] == own.as_str() || text(&container["name"]).starts_with(&hooks)
            }) {
                // A stored revision may lack `pre_start_keys`, so a value that differs from the
                // service's also stays.
                let mut data = environment_of(container, secrets)?;
                for (key, value) in &updates {
                    if !is_set_by_hook(environment, container, &hooks, key)
                        && data.get(key) == current.get(key)
                    {
                        data.remove(key);
                        data.extend(value.clone().map(|value| (key.clone(), value.into_bytes())));
                    }
                }

                if data.is_empty() {
                    if let Some(fields) = container.as_object_mut() {
                        fields.remove("envFrom");
                    }
                } else if data != environment_of(container, secrets)? {
                    let secret = HashedSecret::new(
                        name,
                        &format!("{}-env", text(&container["name"])),
                        key,
                        data,
                    );
                    container["envFrom"] = json!([{"secretRef": {"name": secret.name}}]);
                    added.push(secret);
                }
            }
        }

        restart_dependents(&mut spec, &unchanged, now)?;
        if spec.objects != unchanged.objects {
            spec.repeat_tasks(app, &|_| true);
        }

        let objects = json!(spec.objects).to_string();
        spec.secrets.retain(|name| objects.contains(name.as_str()));
        spec.secrets
            .extend(added.iter().map(|secret| secret.name.clone()));
        added.push(next.attach(&mut spec, name, key));
        spec.secrets.dedup();
        Ok((spec, added))
    }

    /// Returns the value that each variable has.
    fn values(&self) -> BTreeMap<String, String> {
        let all = [
            &self.generated,
            &self.usage.from_files,
            &self.usage.values,
            &self.set,
        ]
        .into_iter()
        .flatten();
        all.map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }

    /// Returns the keys of an environment that depend on changed variables, with their values.
    fn updates(
        environment: &Environment,
        changes: &Changes,
        values: &BTreeMap<String, String>,
    ) -> Result<Changes, Diagnostic> {
        let mut updates = if environment.takes_all {
            changes.clone()
        } else {
            Changes::new()
        };
        for (key, entry) in &environment.entries {
            updates.remove(key);
            if entry
                .names(key)
                .iter()
                .any(|name| changes.contains_key(name))
            {
                let value = match entry {
                    Entry::Template(template) => Some(render(template, values)?),
                    _ => values.get(key).cloned(),
                };
                updates.insert(key.clone(), value);
            }
        }
        Ok(updates)
    }
}
