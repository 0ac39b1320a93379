//! Simulated API client, which uses another server if one fails.

use std::cell::Cell;
use std::rc::Rc;

use apiserver_core::User;
use bytes::Bytes;
use client_core::error::ClientError;
use client_core::leader_election::LeaderTerm;
use client_core::list_watch_codec::JSON;
use client_core::object::ObjectRef;
use client_core::writes::{ApiWrite, delete_options};
use futures::channel::mpsc;
use http::{Method, StatusCode};
use serde_json::Value;

use crate::api_server::{self, ApiRequest, ApiResponse};
use crate::cluster::{RequestFuture, SimCluster};
use crate::event_loop::{MS, SECOND, Time};
use crate::network::HostId;
use crate::watch_hub::Line;

const TIMEOUT: Time = 10 * SECOND;
/// Maximum number of servers that a client tries for one request.
const ATTEMPTS: u64 = 4;

/// API client with the identity of one user.
#[derive(Clone)]
pub struct ApiClient {
    /// Cluster.
    pub cluster: Rc<SimCluster>,
    host_id: HostId,
    user: Rc<User>,
    fence: Option<Rc<str>>,
    preferred_server: Rc<Cell<u64>>,
    /// Maximum number of servers to try while they reject the request with 503.
    attempts: u64,
}

// === impl ApiClient ===

impl ApiClient {
    /// Creates a client on a host.
    pub fn new(cluster: &Rc<SimCluster>, host_id: HostId, user: User) -> Self {
        let preferred_server = match host_id {
            HostId::Server(member) => member,
            HostId::Host(_) => cluster.any().map_or(1, |server| server.member),
        };
        Self {
            cluster: cluster.clone(),
            host_id,
            user: Rc::new(user),
            fence: None,
            preferred_server: Rc::new(Cell::new(preferred_server)),
            attempts: ATTEMPTS,
        }
    }

    /// Returns the same client with another user.
    pub fn acting_as(&self, user: User) -> Self {
        Self {
            user: Rc::new(user),
            ..self.clone()
        }
    }

    /// Returns the same client for use inside a server process: it does not try other servers.
    pub fn in_process(self) -> Self {
        Self {
            attempts: 1,
            ..self
        }
    }

    /// Returns the same client with a leader term, which it sends with each write.
    pub fn fenced(&self, held: &LeaderTerm) -> Self {
        Self {
            fence: Some(held.fence().into()),
            ..self.clone()
        }
    }

    /// Sends a request. Tries other servers only if the request was certainly not executed.
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Bytes, ClientError> {
        self.send_accepting(JSON, method, target, content_type, body)
            .await
    }

    async fn send_accepting(
        &self,
        accept: &'static str,
        method: Method,
        target: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Bytes, ClientError> {
        let mut last = no_response();
        for attempt in 0..self.attempts {
            let request = ApiRequest {
                user: self.user.clone(),
                fence: self.fence.clone(),
                method: method.clone(),
                target: target.to_owned(),
                content_type,
                accept,
                body: body.clone(),
            };
            match self.send_once(request).await {
                Some(ApiResponse::Response { code, body }) if code < 400 => {
                    self.record_revision(&body);
                    return Ok(body);
                }
                Some(ApiResponse::Response { code, body }) => last = api_error(code, &body),
                Some(ApiResponse::Watch(_)) => return Err(no_response()),
                None if method == Method::GET => last = no_response(),
                None => {
                    self.switch_server();
                    return Err(no_response());
                }
            }
            if last.code() != Some(503) && !matches!(last, ClientError::Transport(_)) {
                return Err(last);
            }
            self.switch_server();
            self.cluster.sim.sleep((20 << attempt) * MS).await;
        }
        Err(last)
    }

    /// Returns the objects of a collection.
    pub async fn list(&self, target: &str) -> Result<Vec<Value>, ClientError> {
        serde_json::from_value(self.get(target).await?["items"].take()).map_err(ClientError::Decode)
    }

    /// Sends a GET request and returns the JSON body.
    pub async fn get(&self, target: &str) -> Result<Value, ClientError> {
        decode(&self.send(Method::GET, target, JSON, Bytes::new()).await?)
    }

    /// Sends a GET request with this `Accept` header and returns the raw body. Tries other servers like
    /// [`ApiClient::send`].
    pub async fn read(&self, target: &str, accept: &'static str) -> Result<Bytes, ClientError> {
        self.send_accepting(accept, Method::GET, target, JSON, Bytes::new())
            .await
    }

    /// Sends a GET request to one server, with this `Accept` header, and returns the raw body.
    pub async fn get_as(&self, target: &str, accept: &'static str) -> Result<Bytes, ClientError> {
        let request = ApiRequest {
            user: self.user.clone(),
            fence: self.fence.clone(),
            method: Method::GET,
            target: target.to_owned(),
            content_type: JSON,
            accept,
            body: Bytes::new(),
        };
        match self.send_once(request).await {
            Some(ApiResponse::Response { code, body }) if code < 400 => Ok(body),
            Some(ApiResponse::Response { code, body }) => {
                let failure = api_error(code, &body);
                if failure.code() == Some(503) {
                    self.switch_server();
                }
                Err(failure)
            }
            _ => {
                self.switch_server();
                Err(no_response())
            }
        }
    }

    /// Opens a watch.
    pub async fn watch(
        &self,
        target: &str,
        accept: &'static str,
    ) -> Result<mpsc::UnboundedReceiver<Line>, ClientError> {
        let request = ApiRequest {
            user: self.user.clone(),
            fence: self.fence.clone(),
            method: Method::GET,
            target: target.to_owned(),
            content_type: JSON,
            accept,
            body: Bytes::new(),
        };
        match self.send_once(request).await {
            Some(ApiResponse::Watch(lines)) => Ok(lines),
            Some(ApiResponse::Response { code, body }) => {
                self.switch_server();
                Err(api_error(code, &body))
            }
            None => {
                self.switch_server();
                Err(no_response())
            }
        }
    }

    /// Sends a JSON object, and returns the object in the response.
    pub async fn send_object(
        &self,
        method: Method,
        target: &str,
        send_object: &Value,
    ) -> Result<Value, ClientError> {
        decode(
            &self
                .send(method, target, JSON, send_object.to_string().into())
                .await?,
        )
    }

    /// Sends a PATCH request.
    pub async fn patch(
        &self,
        target: &str,
        content_type: &'static str,
        body: &Value,
    ) -> Result<Bytes, ClientError> {
        self.send(Method::PATCH, target, content_type, body.to_string().into())
            .await
    }

    /// Executes a write of a controller. Kubernetes events are not simulated.
    pub async fn write(&self, write: ApiWrite) -> Result<Bytes, ClientError> {
        match write {
            ApiWrite::Create {
                resource,
                namespace,
                object,
            } => {
                let path = resource.collection_path(Some(&namespace));
                self.send(Method::POST, &path, JSON, object.to_string().into())
                    .await
            }
            ApiWrite::CreateSubresource {
                target,
                subresource,
                object,
            } => {
                self.send(
                    Method::POST,
                    &target.path(Some(subresource)),
                    JSON,
                    object.to_string().into(),
                )
                .await
            }
            ApiWrite::ReplaceSubresource {
                target,
                subresource,
                object,
            } => {
                self.send(
                    Method::PUT,
                    &target.path(Some(subresource)),
                    JSON,
                    object.to_string().into(),
                )
                .await
            }
            ApiWrite::Patch {
                target,
                subresource,
                precondition,
                kind,
                mut body,
            } => {
                precondition.add_to_patch(kind, &mut body);
                self.patch(
                    &(target.path(subresource) + &kind.query()),
                    kind.content_type(),
                    &body,
                )
                .await
            }
            ApiWrite::Delete {
                target,
                precondition,
                grace_period_seconds,
                propagation,
            } => {
                let options = delete_options(&precondition, grace_period_seconds, propagation);
                self.delete(&target, &options).await
            }
            ApiWrite::Event(_) => Ok(Bytes::new()),
        }
    }

    /// Sends a DELETE request.
    pub async fn delete(&self, target: &ObjectRef, options: &Value) -> Result<Bytes, ClientError> {
        self.send(
            Method::DELETE,
            &target.path(None),
            JSON,
            options.to_string().into(),
        )
        .await
    }

    /// Records the revision in a response: later lists must not be older.
    fn record_revision(&self, body: &[u8]) {
        let version = apiserver_core::json_scan::text(body, &["metadata", "resourceVersion"]);
        if let Some(revision) = version.and_then(|version| version.parse().ok()) {
            self.cluster.checkers.store.acknowledge(revision);
        }
    }

    fn switch_server(&self) {
        if let Some(server) = self.cluster.any() {
            self.preferred_server.set(server.member);
        }
    }

    async fn send_once(&self, request: ApiRequest) -> Option<ApiResponse> {
        let cluster = self.cluster.clone();
        let from = self.host_id;
        let sim = self.cluster.sim.clone();
        let line = format!("{} {} {}", self.user.name, request.method, request.target);
        let response = self
            .cluster
            .send_request(
                from,
                self.preferred_server.get(),
                TIMEOUT,
                move |server| -> RequestFuture<ApiResponse> {
                    Box::pin(api_server::handle_request(cluster, server, from, request))
                },
            )
            .await;
        let status = match &response {
            Some(ApiResponse::Response { code, .. }) => i32::from(*code),
            Some(ApiResponse::Watch(_)) => 200,
            None => -1,
        };
        sim.trace(format_args!(
            "{line} -> {status} from server {}",
            self.preferred_server.get()
        ));
        response
    }
}

fn decode(body: &Bytes) -> Result<Value, ClientError> {
    serde_json::from_slice(body).map_err(ClientError::Decode)
}

/// Error for a request without a response. It may have been executed.
fn no_response() -> ClientError {
    ClientError::transport("no response")
}

fn api_error(code: u16, body: &[u8]) -> ClientError {
    ClientError::from_response(
        StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        body,
    )
}
