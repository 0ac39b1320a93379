//! Reads the variables of an App, and prepares their changes, for `orlop env`, `orlop deploy` and the web page.

use std::collections::BTreeMap;

use api_typed::app::{App, AppSpec};
use api_typed::object::Object as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::Client;
use compose_core::{
    Changes, HashedSecret, VARIABLES_KEY, VariableError, Variables, is_kept, with_changes,
};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::app::current::{current, running_spec, stored_revisions};
use crate::error::{Error, Result, message};

/// Entry of the Secret [`key_name`].
pub const KEY_ENTRY: &str = "key";
/// Key of the copy of the variables that were set when the App was last written.
const LAST: &str = "last";
/// Key of the copy of the generated values.
const GENERATED: &str = "generated";
/// Start of the key of a staged change. Each has its own, so that concurrent patches keep each other's.
const STAGED: &str = "staged.";

/// All that the cluster has of the variables of an App.
#[derive(Clone, Default)]
pub struct Stored {
    /// Variables of the running revision, if it has any.
    pub running: Option<Variables>,
    /// Those that are set: in that revision, or without an App in the last one.
    pub set: BTreeMap<String, String>,
    /// Last value of each variable that was ever generated. A volume may still depend on it.
    pub generated: BTreeMap<String, String>,
    /// Changes for the next deployment.
    pub staged: Changes,
    /// Part of `staged` that only a revision has, because a later release was rolled back before the
    /// change had been observed.
    pub unapplied: Changes,
    /// Whether the Secret [`staging_name`] exists.
    pub has_staging: bool,
}

/// Variable in a list.
#[derive(Serialize)]
pub struct Listed {
    /// Name.
    pub name: String,
    /// Where its value comes from, and whether it has an effect.
    pub state: &'static str,
    /// Value. It is sent only on request.
    #[serde(skip)]
    pub value: String,
}

/// Returns the name of the Secret with the key of the hashes. It outlasts the App.
pub fn key_name(app: &str) -> String {
    format!("{app}-hash-key")
}

/// Returns the name of the Secret with the variables that are in no revision. It outlasts the App.
pub fn staging_name(app: &str) -> String {
    format!("{app}.variables")
}

fn decode<T: DeserializeOwned>(secret: &Secret, key: &str) -> Result<Option<T>> {
    let Some(bytes) = secret.data.as_ref().and_then(|data| data.get(key)) else {
        return Ok(None);
    };
    // The error of the parser would quote a value.
    serde_json::from_slice(&bytes.0).or_else(|_| {
        message(format!(
            "the key {key} of the Secret {} is invalid; remove it",
            secret.name()
        ))
    })
}

/// Returns the variables of [`api_typed::app::AppStatus::unapplied_settings`].
async fn unapplied_settings(client: &Client, app: &App) -> Result<Option<Variables>> {
    let Some(revision) = app
        .status
        .as_ref()
        .and_then(|status| status.unapplied_settings())
    else {
        return Ok(None);
    };
    let stored = stored_revisions(client, app).await?;
    let spec = stored
        .iter()
        .find_map(|stored| revision.verified_spec_of(stored));
    let Some(name) = spec.as_ref().and_then(Variables::secret_name) else {
        return Ok(None);
    };

    match client
        .get_opt::<Secret>(Some(app.namespace()), name)
        .await?
    {
        Some(secret) => decode(&secret, VARIABLES_KEY),
        None => Ok(None),
    }
}

// === impl Stored ===

impl Stored {
    /// Reads the variables of the App `name`, which is `app` if it exists.
    ///
    /// # Errors
    /// If a Secret cannot be read or decoded.
    pub async fn read(
        client: &Client,
        namespace: &str,
        name: &str,
        app: Option<&App>,
    ) -> Result<Self> {
        let mut stored = Self::default();
        if let Some(secret) = client
            .get_opt::<Secret>(Some(namespace), &staging_name(name))
            .await?
        {
            stored.has_staging = true;
            stored.set.extend(
                decode::<BTreeMap<String, String>>(&secret, LAST)?
                    .into_iter()
                    .flatten(),
            );
            stored.generated.extend(
                decode::<BTreeMap<_, _>>(&secret, GENERATED)?
                    .into_iter()
                    .flatten(),
            );
            for key in secret.data.iter().flat_map(BTreeMap::keys) {
                let Some(variable) = key.strip_prefix(STAGED) else {
                    continue;
                };
                stored
                    .staged
                    .insert(variable.to_owned(), decode(&secret, key)?);
            }
        }

        // The copy also stands in for the Secret of a revision that someone has deleted.
        let Some(app) = app else { return Ok(stored) };
        let running = running_spec(client, app).await?;
        match Variables::secret_name(running.as_ref().unwrap_or(&app.spec)) {
            Some(name) => {
                if let Some(secret) = client.get_opt::<Secret>(Some(namespace), name).await? {
                    stored.running = decode(&secret, VARIABLES_KEY)?;
                }
            }
            None => stored.set.clear(),
        }
        if let Some(running) = &stored.running {
            stored.set.clone_from(&running.set);
            // An earlier release of Orlop has recorded a local password only as a value that is used.
            let local = running
                .usage
                .values
                .iter()
                .filter(|(name, _)| is_kept(name) && !running.set.contains_key(*name));
            stored.generated.extend(
                local
                    .chain(&running.generated)
                    .map(|(name, value)| (name.clone(), value.clone())),
            );
        }

        if let Some(settings) = unapplied_settings(client, app).await? {
            stored.stage_differences(&settings.set);
        }
        Ok(stored)
    }

    /// Stages the changes that lead to these values, unless a variable has a staged change already.
    fn stage_differences(&mut self, values: &BTreeMap<String, String>) {
        for name in self.set.keys().chain(values.keys()) {
            let value = values.get(name);
            if self.set.get(name) != value && !self.staged.contains_key(name) {
                self.unapplied.insert(name.clone(), value.cloned());
            }
        }
        self.staged.extend(self.unapplied.clone());
    }

    /// Returns all variables, ordered by name.
    pub fn list(&self) -> Vec<Listed> {
        let mut all = BTreeMap::new();
        for (name, value) in self
            .running
            .iter()
            .flat_map(|variables| &variables.generated)
        {
            all.insert(name, ("generated", value.clone()));
        }
        for (name, value) in &self.set {
            let is_used = self
                .running
                .as_ref()
                .is_none_or(|variables| variables.uses(name));
            all.insert(
                name,
                (if is_used { "set" } else { "unused" }, value.clone()),
            );
        }
        for (name, value) in &self.staged {
            let state = if value.is_some() {
                "staged"
            } else {
                "removal staged"
            };
            all.insert(name, (state, value.clone().unwrap_or_default()));
        }
        all.into_iter()
            .map(|(name, (state, value))| Listed {
                name: name.clone(),
                state,
                value,
            })
            .collect()
    }

    /// Returns the Secret [`staging_name`], to create or as a merge patch. `None` if it is not needed.
    ///
    /// The changes are staged, or else they are part of a revision. Without any, staged changes that have taken
    /// effect are removed.
    pub fn staging(&self, app: &str, changes: &Changes, are_staged: bool) -> Option<Value> {
        let encoded = |value: Value| json!(STANDARD.encode(value.to_string()));
        let set = if are_staged {
            self.set.clone()
        } else {
            with_changes(&self.set, changes)
        };
        let mut data = Map::from_iter([(LAST.to_owned(), encoded(json!(set)))]);
        data.insert(GENERATED.to_owned(), encoded(json!(self.generated)));
        for (name, value) in &self.unapplied {
            data.insert(format!("{STAGED}{name}"), encoded(json!(value)));
        }
        for (name, value) in &self.staged {
            if changes.contains_key(name) || (changes.is_empty() && set.get(name) == value.as_ref())
            {
                data.insert(format!("{STAGED}{name}"), Value::Null);
            }
        }
        if are_staged {
            for (name, value) in changes {
                data.insert(format!("{STAGED}{name}"), encoded(json!(value)));
            }
        }

        let metadata = json!({"name": staging_name(app)});
        let secret =
            json!({"apiVersion": "v1", "kind": Secret::KIND, "metadata": metadata, "data": data});
        (self.has_staging || are_staged || !set.is_empty() || !self.generated.is_empty())
            .then_some(secret)
    }

    /// Returns the revision that runs with these changes, and the Secrets that it adds.
    ///
    /// # Errors
    /// If a request fails, or the changes need the files of the project.
    pub async fn revision(
        &self,
        client: &Client,
        app: &App,
        changes: &Changes,
    ) -> Result<(AppSpec, Vec<HashedSecret>)> {
        let refusal = |error: VariableError| Error::Message(error.to_string());
        let running = running_spec(client, app).await?;
        let key = client
            .get_opt::<Secret>(Some(app.namespace()), &key_name(app.name()))
            .await?;
        let key = key.and_then(|secret| secret.data?.remove(KEY_ENTRY));
        let (Some(variables), Some(running), Some(key)) = (&self.running, running, key) else {
            let reason = "the revision that runs has no record of how its services use variables";
            return Err(refusal(VariableError::NeedsDeployment(reason.to_owned())));
        };

        let secrets = current(client, app.namespace(), None, &running, &[])
            .await?
            .secrets;
        let now = jiff::Timestamp::now().to_string();
        variables
            .revision(app, &running, &secrets, &key.0, changes, &now)
            .map_err(refusal)
    }
}

#[test]
fn staged_change_stays_until_it_has_taken_effect() {
    let staged = Changes::from([
        ("A".into(), Some("1".into())),
        ("B".into(), Some("2".into())),
    ]);
    let stored = Stored {
        set: [("A".into(), "1".into())].into(),
        staged,
        ..Stored::default()
    };
    let states = Vec::from_iter(stored.list().iter().map(|variable| variable.state));
    assert_eq!(states, ["staged", "staged"]);

    let secret = stored.staging("shop", &Changes::new(), false).unwrap();
    let last = STANDARD.encode(r#"{"A":"1"}"#);
    assert_eq!(
        secret["data"],
        json!({"generated": STANDARD.encode("{}"), "last": last, "staged.A": null})
    );
    assert!(
        Stored::default()
            .staging("shop", &Changes::new(), false)
            .is_none()
    );
}
