//! Credentials of one user, and all that was read with them. Sessions share nothing (CVE-2025-14269).

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_commands::status::REQUEST_TIMEOUT;
use admin_commands::status::fetch::Reader;
use admin_commands::status::watch::Watcher;
use client::Client;
use client::core::object::{ObjectRef, RestMapping};
use explain_types::ObjectId;
use futures::FutureExt as _;
use http::Method;
use kubectl::client_config::{CliSession, text_at};
use kubectl::discovery::{ApiResource, Discovery, qualified};
use kubectl::error::{Error, Result, message};
use kubectl::pod_lookup;
use kubectl::resource_builder::ResourceInfo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::model::{self, Model};

/// Maximum number of namespaces that are watched separately at the same time.
const MAX_MODELS: usize = 4;
/// Time for which a namespace is still watched after the last tab has left it.
const IDLE_TIME: Duration = Duration::from_mins(2);
/// Time for which the list of API resources is reused.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);

/// Current model; `None` until the cluster was read.
type CurrentModel = Option<Arc<Model>>;

/// Connection to the API server as one user.
pub struct Session {
    pub client: Client,
    /// Name of the user, as the API server knows it.
    pub user: String,
    /// Namespace that the page shows at first; empty for all.
    pub namespace: String,
    /// Client certificate of the user as PEM, whose expiry is shown.
    pub own_certificate: Option<String>,
    /// Flags with which a command reaches the same cluster, each after a space.
    pub flags: String,
    /// Whether the credentials are bound to a pod.
    pub is_pod: bool,
    models: Mutex<BTreeMap<String, WatchedModel>>,
    discovery: tokio::sync::Mutex<Option<(Instant, Arc<Discovery>)>>,
}

struct WatchedModel {
    current: watch::Sender<CurrentModel>,
    _task: AbortOnDropHandle<()>,
}

/// Attributes of a request, for an access review.
#[derive(Clone, Debug)]
pub struct Access(Value);

impl Access {
    /// Returns the attributes of a request for an object. Its name, its namespace and `subresource` may be empty.
    pub fn to(verb: &str, target: &ObjectRef, subresource: &str) -> Self {
        let mut access = Self::to_all(verb, &target.resource, &target.key.namespace, subresource);
        access.0["name"] = (*target.key.name).into();
        access
    }

    /// Returns the attributes of a request for any object of a resource.
    pub fn to_all(verb: &str, resource: &RestMapping, namespace: &str, subresource: &str) -> Self {
        let RestMapping { group, plural, .. } = resource;
        Self(
            json!({"verb": verb, "group": group, "resource": plural, "subresource": subresource, "namespace": namespace}),
        )
    }
}

// === impl Session ===

impl Session {
    pub fn new(client: Client, user: String) -> Self {
        let (namespace, own_certificate, flags, models, discovery) = Default::default();
        Self {
            client,
            user,
            namespace,
            own_certificate,
            flags,
            is_pod: false,
            models,
            discovery,
        }
    }

    /// Asks the API server who the user is. Without `namespace`, the page starts with all that the user may see.
    pub async fn open(client: Client, namespace: Option<String>) -> Result<Self> {
        let mut session = Self::new(client, String::new());
        let review = session
            .review("authentication.k8s.io/v1/selfsubjectreviews", json!({}))
            .await?;
        session.user = text_at(&review, "/userInfo/username").to_owned();
        session.is_pod =
            review["userInfo"]["extra"]["authentication.kubernetes.io/pod-name"].is_array();
        session.namespace = match namespace {
            Some(namespace) => namespace,
            None if session
                .may(&Access::to_all("list", &pod_lookup::resource(), "", ""))
                .await? =>
            {
                String::new()
            }
            None => session
                .account_namespace()
                .unwrap_or(session.client.default_namespace())
                .to_owned(),
        };
        Ok(session)
    }

    /// Returns the key for limits: the user, or for a ServiceAccount its namespace, in which more can be created.
    pub fn owner(&self) -> &str {
        let without_name = self.account_namespace().and(self.user.rsplit_once(':'));
        without_name.map_or(&self.user, |(prefix, _)| prefix)
    }

    fn account_namespace(&self) -> Option<&str> {
        Some(
            self.user
                .strip_prefix("system:serviceaccount:")?
                .split_once(':')?
                .0,
        )
    }

    /// Returns the status of a review. `path` follows `/apis/`.
    pub async fn review(&self, path: &str, body: Value) -> Result<Value> {
        let path = format!("/apis/{path}");
        let request = Client::new_request_with_body(
            Method::POST,
            &path,
            "application/json",
            body.to_string(),
        )?;
        let mut review: Value = self.client.request(request).await?;
        Ok(review
            .get_mut("status")
            .map(Value::take)
            .unwrap_or_default())
    }

    /// Whether the user is allowed a request now.
    pub async fn may(&self, access: &Access) -> Result<bool> {
        self.is_allowed(json!({"resourceAttributes": access.0}))
            .await
    }

    /// Returns the decision of an access review with this `spec`.
    pub async fn is_allowed(&self, spec: Value) -> Result<bool> {
        let body = json!({"spec": spec});
        Ok(self
            .review("authorization.k8s.io/v1/selfsubjectaccessreviews", body)
            .await?["allowed"]
            == true)
    }

    /// Whether the user is allowed all of the requests now.
    pub async fn may_all(&self, accesses: &[Access]) -> Result<bool> {
        for access in accesses {
            if !self.may(access).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the session for the code of a command.
    pub fn cli(&self, namespace: &str) -> CliSession {
        CliSession::with_client(self.client.clone(), namespace)
    }

    /// Returns the API resources.
    pub async fn discovery(&self) -> Result<Arc<Discovery>> {
        let mut cached = self.discovery.lock().await;
        if let Some((_, discovery)) = cached
            .as_ref()
            .filter(|(time, _)| time.elapsed() < DISCOVERY_TIME)
        {
            return Ok(Arc::clone(discovery));
        }
        let discovery = Arc::new(Discovery::fetch(&self.client).await?);
        *cached = Some((Instant::now(), Arc::clone(&discovery)));
        Ok(discovery)
    }

    /// Returns the preferred version of a kind.
    pub async fn resource(&self, group: &str, kind: &str) -> Result<ApiResource> {
        let discovery = self.discovery().await?;
        let found = discovery
            .resources
            .iter()
            .find(|api| api.resource.group == group && api.resource.kind == kind);
        found.cloned().ok_or_else(|| {
            Error::Message(format!("the server has no kind {}", qualified(kind, group)))
        })
    }

    /// Reads an object.
    pub async fn find(&self, id: &ObjectId) -> Result<ResourceInfo> {
        let api = self.resource(&id.group, &id.kind).await?;
        check_path_segment(&id.name)?;
        if api.resource.namespaced {
            check_path_segment(&id.namespace)?;
        }
        let target = self.cli(&id.namespace).target(&api, &id.name);
        Ok(ResourceInfo {
            value: self.client.get_object(&target).await?,
            api,
            target,
        })
    }

    /// Returns the model of a namespace, or of the cluster if the name is empty, and starts its
    /// watches if needed.
    pub fn model(self: &Arc<Self>, namespace: &str) -> Result<watch::Receiver<CurrentModel>> {
        let mut models = self.models.lock();
        if let Some(model) = models.get(namespace) {
            return Ok(model.current.subscribe());
        }
        if models.len() >= MAX_MODELS {
            models.retain(|_, model| model.current.receiver_count() > 0);
        }
        if models.len() >= MAX_MODELS {
            return message("too many namespaces are open; close a tab, or choose all namespaces");
        }
        let reader = Reader {
            client: self.client.clone(),
            namespace: selected_namespace(namespace)?.map(str::to_owned),
            timeout: REQUEST_TIMEOUT,
            own_certificate: self.own_certificate.clone(),
        };
        let (current, receiver) = watch::channel(None);
        let session = Arc::downgrade(self);
        let key = namespace.to_owned();
        let sender = current.clone();
        let task = tokio::spawn(async move {
            // After a panic, the last model must not stay on the page.
            let _ = AssertUnwindSafe(update_while_used(reader, &sender))
                .catch_unwind()
                .await;
            // A stream that has subscribed meanwhile fails, and the page opens it again.
            session
                .upgrade()
                .map(|session| session.models.lock().remove(&key));
        });
        models.insert(
            namespace.to_owned(),
            WatchedModel {
                current,
                _task: AbortOnDropHandle::new(task),
            },
        );
        Ok(receiver)
    }
}

async fn update_while_used(reader: Reader, current: &watch::Sender<CurrentModel>) {
    let mut watcher = Watcher::start(reader, &model::ADDITIONAL_SOURCES);
    let mut used = Instant::now();
    while used.elapsed() < IDLE_TIME
        && let Some(model) = watcher
            .next(|observation| tokio::task::block_in_place(|| Model::of(observation)))
            .await
    {
        current.send_replace(Some(Arc::new(model)));
        if current.receiver_count() > 0 {
            used = Instant::now();
        }
    }
}

/// Returns the namespace of a list; `None` for the empty name, which stands for all.
pub fn selected_namespace(namespace: &str) -> Result<Option<&str>> {
    if namespace.is_empty() {
        Ok(None)
    } else {
        check_path_segment(namespace).map(|()| Some(namespace))
    }
}

/// Appends flags to each of the commands that `&&` joins.
pub fn with_flags(commands: &str, flags: &str) -> String {
    let mut is_quoted = false;
    let parts = commands.split_terminator(" && ").map(|part| {
        is_quoted ^= part.replace(r"'\''", "").matches('\'').count() % 2 == 1;
        format!("{part}{}", if is_quoted { "" } else { flags })
    });
    parts.collect::<Vec<_>>().join(" && ")
}

/// Refuses a name that would lead to a collection or a subresource. Names come from links, which anyone can send.
fn check_path_segment(name: &str) -> Result<()> {
    if matches!(name, "" | "." | "..") || name.contains(['/', '%']) {
        return message(format!("{name:?} is not a valid name"));
    }
    Ok(())
}

#[test]
fn a_name_is_one_segment_of_a_path() {
    assert!(check_path_segment("system:a b?c").is_ok());
    for name in ["", "..", "web/proxy", "web%2Fproxy"] {
        assert!(check_path_segment(name).is_err(), "{name}");
    }
}

#[test]
fn flags_are_not_added_within_quotes() {
    assert_eq!(
        with_flags(r"a 'x'\'' && y' && b", " -f"),
        r"a 'x'\'' && y' -f && b -f"
    );
}
