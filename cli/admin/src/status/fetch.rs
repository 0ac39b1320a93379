//! Reads the cluster for `orlop status`. Each request has a time limit, and a failure becomes part of the result.

use std::time::Duration;

use api::url_encoding::encode;
use client::core::object::RestMapping;
use client::core::reflector::PAGE_SIZE;
use client::params::ListParams;
use client::{Client, ClientError};
use explain_types::review::{Answer, Question};
use explain_types::servers::Members;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Namespace;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::fields::{self, text_at};
use super::observation::{
    Cause, Objects, Observation, PODS, ReadFailure, Reading, SOURCES, Scope, ServerReadings, Source,
};

/// Connection and options for all reads.
#[derive(Clone)]
pub struct Reader {
    /// Client for all requests.
    pub client: Client,
    /// Value of `--namespace`.
    pub namespace: Option<String>,
    /// Time limit of each request.
    pub timeout: Duration,
    /// Client certificate of the user as PEM.
    pub own_certificate: Option<String>,
}

#[derive(Deserialize)]
struct PodList {
    metadata: Value,
    items: Vec<Pod>,
}

#[derive(Deserialize)]
struct Pod {
    metadata: PodMetadata,
    spec: Value,
    #[serde(default)]
    status: Value,
}

#[derive(Deserialize)]
struct PodMetadata {
    #[serde(default, rename = "managedFields")]
    _managed_fields: IgnoredAny,
    #[serde(flatten)]
    others: Value,
}

// === impl Reader ===

impl Reader {
    /// Reads everything once.
    pub async fn observe(&self) -> Observation {
        let list = |source: Source| async move {
            (source, self.list(source).await.map(|(objects, _)| objects))
        };
        let lists = futures::future::join_all(SOURCES.iter().copied().map(list));
        let (observation, problems, lists) =
            futures::join!(self.observe_server(), self.problems(), lists);
        Observation {
            problems,
            lists: lists.into_iter().collect(),
            ..observation
        }
    }

    /// Returns an observation without lists and problems.
    pub async fn observe_server(&self) -> Observation {
        let server = self.read_server().await;
        Observation {
            url: self
                .client
                .server_url()
                .unwrap_or_default()
                .trim_end_matches('/')
                .to_owned(),
            namespace: self.namespace.clone(),
            own_certificate: self.own_certificate.clone(),
            server,
            problems: Err(ReadFailure::new(
                Cause::Pending,
                "the server is still looking for problems",
            )),
            lists: Default::default(),
        }
    }

    /// Asks the server for the problems, by root cause.
    pub async fn problems(&self) -> Reading<Answer> {
        let namespace = self.namespace.clone().unwrap_or_default();
        let question = Question {
            namespace,
            with_summary: true,
            ..Question::default()
        };
        self.read("the root causes", crate::why::ask(&self.client, &question))
            .await
    }

    /// Reads the paths that cannot be watched.
    pub async fn read_server(&self) -> ServerReadings {
        let (version, failed_checks, members, heartbeats, ca_bundle, keys, network, versions) = futures::join!(
            self.read("the version", self.version()),
            self.read("/readyz", self.failed_checks()),
            self.members(),
            self.read("heartbeats", self.client.node_heartbeats()),
            self.read("the CA", self.text_with_offset(admin_types::CA)),
            self.read("the keyring", self.client.get_path(admin_types::KEYRING)),
            self.read("the network", self.client.get_path(overlay::status::PATH)),
            self.read(
                "the versions",
                self.client.get_path(upgrade_core::api::PATH)
            ),
        );
        // Only the response with the CA has a date that is never cached.
        let clock_offset = ca_bundle
            .as_ref()
            .or(version.as_ref())
            .map_or(SignedDuration::ZERO, |(_, offset)| *offset);
        let local = Timestamp::now();
        ServerReadings {
            now: local.checked_sub(clock_offset).unwrap_or(local),
            clock_offset,
            version: version.map(|(version, _)| version),
            failed_checks,
            members,
            heartbeats: heartbeats.map(|all| {
                all.into_iter()
                    .map(|heartbeat| (heartbeat.node.clone(), heartbeat))
                    .collect()
            }),
            ca_bundle: ca_bundle.map(|(pem, _)| pem),
            keys,
            network,
            versions,
        }
    }

    /// Returns the body of a path, and by how much the clock of this host is ahead of the server's.
    async fn text_with_offset(&self, path: &str) -> Result<(String, SignedDuration), ClientError> {
        let (date, body) = self
            .client
            .request_with_date(Client::new_request(Method::GET, path)?)
            .await?;
        Ok((
            body,
            date.map(|date| Timestamp::now().duration_since(date))
                .unwrap_or_default(),
        ))
    }

    async fn version(&self) -> Result<(String, SignedDuration), ClientError> {
        let (body, offset) = self.text_with_offset("/version").await?;
        let version: Value = serde_json::from_str(&body).map_err(ClientError::Decode)?;
        Ok((text_at(&version, "/gitVersion").to_owned(), offset))
    }

    async fn failed_checks(&self) -> Result<Vec<String>, ClientError> {
        let Err(error) = self
            .client
            .request_text(Client::new_request(Method::GET, "/readyz?verbose")?)
            .await
        else {
            return Ok(Vec::new());
        };
        let text = error.to_string();
        let failed = text
            .lines()
            .filter_map(|line| line.split_once("[-]")?.1.split(' ').next());
        let failed: Vec<String> = failed.map(str::to_owned).collect();
        if failed.is_empty() {
            Err(error)
        } else {
            Ok(failed)
        }
    }

    /// Reads the members, which a server also knows without a quorum.
    pub async fn members(&self) -> Reading<Members> {
        let list = self
            .read("the servers", self.client.get_path(admin_types::MEMBERS))
            .await?;
        Ok(Members {
            list,
            ..Members::default()
        })
    }

    /// Returns the objects of a source and their resource version.
    pub async fn list(&self, source: Source) -> Reading<(Objects, String)> {
        let (resource, namespace, params) = self.request_for(source);
        if source == PODS {
            return self.list_pods(&resource.collection_path(namespace)).await;
        }
        let mut params = ListParams {
            limit: Some(PAGE_SIZE),
            ..params
        };
        let mut objects = Objects::new();
        loop {
            let mut page = self
                .read(
                    source.name,
                    self.client.list_page(&resource, namespace, &params),
                )
                .await?;
            if let Some(Value::Array(items)) = page.get_mut("items").map(Value::take) {
                objects.extend(items.into_iter().map(|item| entry(source, item)));
            }
            match text_at(&page, "/metadata/continue") {
                "" => {
                    return Ok((
                        objects,
                        text_at(&page, "/metadata/resourceVersion").to_owned(),
                    ));
                }
                token => params.continue_token = Some(token.to_owned()),
            }
        }
    }

    /// Lists pods without decoding their managed fields, which no section reads.
    async fn list_pods(&self, collection: &str) -> Reading<(Objects, String)> {
        let mut objects = Objects::new();
        let mut path = format!("{collection}?limit={PAGE_SIZE}");
        loop {
            let page: PodList = self.read(PODS.name, self.client.get_path(&path)).await?;
            for Pod {
                metadata,
                spec,
                status,
            } in page.items
            {
                let fields = [
                    ("metadata", metadata.others),
                    ("spec", spec),
                    ("status", status),
                ];
                objects.extend([entry(PODS, Value::from_iter(fields))]);
            }
            match text_at(&page.metadata, "/continue") {
                "" => {
                    return Ok((
                        objects,
                        text_at(&page.metadata, "/resourceVersion").to_owned(),
                    ));
                }
                token => {
                    path = format!("{collection}?limit={PAGE_SIZE}&continue={}", encode(token))
                }
            }
        }
    }

    /// Returns the resource, namespace and selector for lists and watches of a source.
    pub fn request_for(&self, source: Source) -> (RestMapping, Option<&str>, ListParams) {
        let namespace = match source.scope {
            Scope::Cluster => None,
            Scope::Selected => self.namespace.as_deref(),
            Scope::Namespace(namespace) => Some(namespace),
        };
        let selected = match self.namespace.as_deref() {
            Some(name) if source.kind == Namespace::KIND => Some(("metadata.name", name)),
            _ => source.field,
        };
        let field_selector = selected.map(|(field, value)| format!("{field}={value}"));
        let resource = RestMapping::new(source.group, "v1", source.kind, source.plural, true);
        (
            resource,
            namespace,
            ListParams {
                field_selector,
                ..ListParams::all()
            },
        )
    }

    /// Waits for a request until the time limit. `what` names its subject in the message of a failure.
    pub async fn read<T>(
        &self,
        what: &str,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Reading<T> {
        let (cause, why) = match tokio::time::timeout(self.timeout, request).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => match error.code() {
                Some(401) => (
                    Cause::Forbidden,
                    "the server does not accept your credentials".to_owned(),
                ),
                Some(403) => (
                    Cause::Forbidden,
                    "forbidden, you have no permission".to_owned(),
                ),
                Some(404) => (Cause::NotFound, error.to_string()),
                _ => (Cause::ReadFailed, error.to_string()),
            },
            Err(_) => (
                Cause::Timeout,
                format!("timeout, no response within {:?}", self.timeout),
            ),
        };
        Err(ReadFailure::new(
            cause,
            format!("cannot read {what}: {why}"),
        ))
    }
}

/// Returns an object with its key, without the largest fields that nothing reads.
pub fn entry(source: Source, mut object: Value) -> ((String, String), Value) {
    if source.kind == "Image"
        && let Some(status) = object.get_mut("status").and_then(Value::as_object_mut)
    {
        status.remove("manifests");
    }
    kubectl::printers::without_managed_fields(&mut object);
    (
        (
            fields::namespace(&object).to_owned(),
            fields::name(&object).to_owned(),
        ),
        object,
    )
}
