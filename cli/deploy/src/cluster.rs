//! The App of a deployment, and what the cluster has for it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::app::{APP_LABEL, App, AppSpec, SERVICE_LABEL};
use api_typed::object::{Object as _, ObjectKey, TypedObject};
use api_typed::pod::{holds_state, is_active};
use api_typed::preview;
use client::core::object::ObjectRef;
use client::core::writes::PatchType;
use client::params::{ListParams, Patch};
use client::{Client, ClientError};
use compose_core::Variables;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kubectl::rollout::variables::{KEY_ENTRY, key_name};
pub use kubectl::rollout::{running_spec, unless_forbidden};
use registry_core::Image;
use serde_json::json;

use crate::pod_security::{self, PodSecurity};

/// An App that may not exist yet.
#[derive(Clone)]
pub struct Target {
    /// Client for all requests.
    pub client: Client,
    /// Name of the App.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
}

/// State of the cluster at the start of a deployment.
pub struct State {
    /// The App.
    pub app: Option<App>,
    /// Content that runs: see [`running_spec`]. Empty without an App.
    pub running: Option<AppSpec>,
    /// Whether the namespace exists. That is assumed if the user may not read it.
    pub has_namespace: bool,
    /// Whether the namespace expires.
    pub is_preview: bool,
    /// Pod Security level that it has or gets.
    pub pod_security: PodSecurity,
    /// Key of the hashes in the names of Secrets.
    pub hash_key: Vec<u8>,
    /// Whether the cluster has `hash_key`.
    pub has_hash_key: bool,
    /// Images of the namespace.
    pub images: Vec<Image>,
    /// Variables of the next revision, once a project is loaded.
    pub variables: Option<Variables>,
    /// Variables of the revision that runs, from then on and if it has any.
    pub running_variables: Option<Variables>,
}

/// Returns the objects of a namespace or of all, or `None` if the user may not list them.
pub async fn list<K: TypedObject>(
    client: &Client,
    namespace: Option<&str>,
) -> Result<Option<Vec<K>>> {
    let listed = unless_forbidden(client.list::<K>(namespace, &ListParams::all()).await);
    Ok(listed
        .with_context(|| format!("cannot list {}", K::plural(&())))?
        .map(|list| list.items))
}

/// Returns the host names of the App's pods with volumes, by service. It is empty if the user may
/// not list pods.
pub async fn host_names(target: &Target) -> Result<BTreeMap<String, String>> {
    let pods = list::<Pod>(&target.client, Some(&target.namespace)).await?;

    let mut names = BTreeMap::new();
    for pod in pods.iter().flatten() {
        if pod.label(APP_LABEL) == Some(target.name.as_str())
            && is_active(pod)
            && let Some(service) = pod.label(SERVICE_LABEL)
            && let Some(spec) = &pod.spec
            && spec.volumes.iter().flatten().any(holds_state)
        {
            let name = spec.hostname.as_deref().unwrap_or(pod.name());
            names.insert(service.to_owned(), name.to_owned());
        }
    }
    Ok(names)
}

/// Returns the Images of a namespace, or none if the user may not list them.
pub async fn list_images(client: &Client, namespace: &str) -> Result<Vec<Image>> {
    match image_repository::list_images(client, Some(namespace)).await {
        Err(error)
            if error
                .downcast_ref()
                .is_some_and(|cause: &ClientError| cause.code() == Some(403)) =>
        {
            Ok(Vec::new())
        }
        listed => listed,
    }
}

// === impl State ===

impl State {
    /// Returns whether the next revision has values that are derived from `hash_key`.
    pub fn has_generated_variables(&self) -> bool {
        self.variables
            .as_ref()
            .is_some_and(|variables| !variables.generated.is_empty())
    }

    /// Returns the content that runs, for a revision that keeps a part of it.
    pub fn known_running(&self) -> Result<&AppSpec> {
        self.running
            .as_ref()
            .context("the revision that runs is damaged; deploy all services again")
    }
}

// === impl Target ===

impl Target {
    /// Returns the reference to the App.
    pub fn reference(&self) -> ObjectRef {
        ObjectRef::of::<App>(ObjectKey::new(&*self.namespace, &*self.name))
    }

    /// Returns the App as an argument of commands.
    pub fn argument(&self) -> String {
        format!("app/{} -n {}", self.name, self.namespace)
    }

    /// Reads the App.
    pub async fn app(&self) -> Result<Option<App>, ClientError> {
        self.client.get_opt(Some(&self.namespace), &self.name).await
    }

    /// Reads what a deployment needs.
    pub async fn state(&self) -> Result<State> {
        let (app, namespace, key, images) = tokio::join!(
            self.app(),
            self.client.get_opt::<Namespace>(None, &self.namespace),
            self.hash_key(),
            list_images(&self.client, &self.namespace),
        );
        let app = app.map_err(kubectl::error::Error::from)?;
        let namespace = unless_forbidden(namespace).context("cannot read the namespace")?;
        if namespace
            .iter()
            .flatten()
            .any(|namespace| namespace.is_terminating())
        {
            bail!(
                "the namespace {} is being deleted; deploy again when it is gone",
                self.namespace
            );
        }
        ensure!(
            !app.as_ref().is_some_and(|app| app.is_terminating()),
            "app/{} is being deleted; deploy again when it is gone",
            self.name
        );
        let key = key?;
        let running = match &app {
            Some(app) => running_spec(&self.client, app)
                .await
                .context("cannot read the revision that runs")?,
            None => Some(AppSpec::default()),
        };
        Ok(State {
            app,
            running,
            pod_security: match &namespace {
                Some(Some(found)) => PodSecurity::of(found),
                Some(None) => PodSecurity::NEW,
                None => PodSecurity::UNKNOWN,
            },
            is_preview: namespace
                .iter()
                .flatten()
                .any(|found| preview::ttl(found).is_some()),
            has_namespace: namespace.is_none_or(|found| found.is_some()),
            has_hash_key: key.is_some(),
            hash_key: key.unwrap_or_else(|| rand::random::<[u8; 32]>().to_vec()),
            images: images?,
            variables: None,
            running_variables: None,
        })
    }

    /// Creates the namespace and the key of the hashes, if they are missing. Another deployment may
    /// do that first. Sets the Pod Security level that the user has confirmed, and renews a
    /// preview.
    pub async fn prepare(&self, state: &mut State, ttl: Option<Duration>) -> Result<()> {
        let named = |name: &str| ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        };
        if !state.has_namespace {
            let mut metadata = ObjectMeta {
                name: Some(self.namespace.clone()),
                ..pod_security::metadata(pod_security::BASELINE)
            };
            let lifetime = ttl.map(|ttl| (preview::TTL.to_owned(), ttl.as_secs().to_string()));
            metadata
                .annotations
                .get_or_insert_default()
                .extend(lifetime);
            match self
                .client
                .create(&Namespace {
                    metadata,
                    ..Default::default()
                })
                .await
            {
                Ok(_) => kubectl::report!("namespace/{} created", self.namespace),
                Err(error) if error.is_already_exists() => {}
                Err(error) => return Err(error).context("cannot create the namespace"),
            }
        }
        if state.is_preview || ttl.is_some() {
            self.renew(ttl).await?;
        }
        if state.pod_security.must_raise {
            pod_security::raise(&self.client, &self.namespace).await?;
        }
        if state.has_hash_key {
            return Ok(());
        }
        let name = key_name(&self.name);
        let secret = Secret {
            metadata: ObjectMeta {
                namespace: Some(self.namespace.clone()),
                ..named(&name)
            },
            data: Some(BTreeMap::from([(
                KEY_ENTRY.to_owned(),
                ByteString(state.hash_key.clone()),
            )])),
            immutable: Some(true),
            ..Secret::default()
        };
        match self.client.create(&secret).await {
            Err(error) if error.is_already_exists() => {
                let key = self
                    .hash_key()
                    .await?
                    .context("the key of the hashes was deleted; deploy again")?;
                ensure!(
                    key == state.hash_key || !state.has_generated_variables(),
                    "another deployment has generated the passwords at the same time; deploy again"
                );
                state.hash_key = key;
                Ok(())
            }
            created => created
                .map(drop)
                .with_context(|| format!("cannot create the Secret {name}")),
        }
    }

    /// Starts the lifetime of a preview again. The server refuses that for a namespace without one.
    async fn renew(&self, ttl: Option<Duration>) -> Result<()> {
        let mut annotations = json!({preview::RENEWED: null});
        if let Some(ttl) = ttl {
            annotations[preview::TTL] = ttl.as_secs().to_string().into();
        }

        let patch = Patch::new(
            PatchType::Merge,
            json!({"metadata": {"annotations": annotations}}),
        );
        let name = &self.namespace;
        match self.client.patch::<Namespace>(None, name, &patch).await {
            Ok(_) => kubectl::report!("namespace/{name} is a preview, and its lifetime starts now"),
            Err(error) if ttl.is_none() && error.code() == Some(403) => {
                kubectl::report!(
                    "warning: namespace/{name} is a preview, and you may not renew it"
                );
            }
            Err(error) => return Err(error).context("cannot renew the preview"),
        }
        Ok(())
    }

    async fn hash_key(&self) -> Result<Option<Vec<u8>>> {
        let name = key_name(&self.name);
        let secret = self
            .client
            .get_opt::<Secret>(Some(&self.namespace), &name)
            .await;
        let Some(secret) = secret.with_context(|| format!("cannot read the Secret {name}"))? else {
            return Ok(None);
        };
        let key = secret
            .data
            .and_then(|mut data| data.remove(KEY_ENTRY))
            .filter(|key| !key.0.is_empty());
        Ok(Some(
            key.with_context(|| {
                format!("the Secret {name} has no entry {KEY_ENTRY:?}; delete it")
            })?
            .0,
        ))
    }
}
