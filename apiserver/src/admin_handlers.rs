//! Handlers of `/orlop/v1`, the API for administering the cluster itself.
//!
//! It joins nodes and servers, renews certificates, and manages logins, members, keys and backups.
//! The handlers assume that the request has been authorized for its path.

use std::sync::Arc;
use std::time::Duration;

use admin_types::logins::{self as login_api, Login, LoginRequest, LoginResponse, RenewalRequest};
use admin_types::{
    BackupMetadata, BackupRequest, JoinNodeRequest, JoinNodeResponse, JoinServerRequest, MemberInfo,
};
use apiserver_core::authn::{bootstrap, impersonation};
use apiserver_core::errors::{self, ApiError};
use apiserver_core::keyring::JoinServerResponse;
use apiserver_core::node_keys::{self, NodeAccess};
use apiserver_core::{
    IdGenerator, ParsedRequest, Response as CoreResponse, User, logins, node_names, overlay_hosts,
};
use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::de::DeserializeOwned;
use serde_json::json;
use store::{MemberStatus, MembershipError, Role, Snapshot, Txn};
use store_core::backup::{self, BackupEncoder};

use crate::client_certificate::certified_key;
use crate::http_response::IntoHttp as _;
use crate::key_rotation::{self, KeyChange};
use crate::pki::{PkiError, Subject};
use crate::planned_writes::commit_until_done;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::{AuthenticatedUser, ServerState};

pub(crate) use admin_types::CA;

/// Lifetime of node certificates. Agents renew them daily, and also after they have expired.
const NODE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Whether the path belongs to this API.
pub(crate) fn is_admin_path(path: &str) -> bool {
    path.starts_with("/orlop/v1/")
}

// === impl ServerState ===

impl ServerState {
    /// Handles an authorized request.
    pub(crate) async fn handle_admin(
        &self,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        let info = &request.info;
        if info.path == admin_types::BACKUP && info.method == Method::POST {
            let is_command = info.param(admin_types::backup_command::ARGUMENT).is_some();
            let body = if is_command {
                Box::pin(self.run_backup_command(request, caller)).await
            } else {
                self.stream_backup(request).await
            };
            return match body {
                Ok(body) => Response::new(body),
                Err(error) => error.into_http(),
            };
        }

        let result = if info.path.starts_with(upgrade_core::api::PATH) {
            Box::pin(self.handle_upgrade(request, caller)).await
        } else {
            self.route_admin(request, caller).await
        };
        match result {
            Ok(response) => response.into_http(),
            Err(error) => error.into_http(),
        }
    }

    /// Streams a backup of the latest state. It is encoded while it is sent, with one chunk in
    /// memory at a time.
    async fn stream_backup(&self, request: &ParsedRequest) -> Result<ServerBody, ApiError> {
        let options: BackupRequest = parse_body(request)?;
        let mut key = [0; 32];
        hex::decode_to_slice(&options.key, &mut key)
            .map_err(|_| errors::bad_request("key: must be 64 hexadecimal digits"))?;
        let format = options.format.unwrap_or(backup::FORMAT);
        if !(backup::OLDEST_FORMAT..=backup::FORMAT).contains(&format) {
            let message = format!(
                "format: must be between {} and {}",
                backup::OLDEST_FORMAT,
                backup::FORMAT
            );
            return Err(errors::bad_request(&message));
        }

        // Include the keys, so that certificates and tokens stay valid after a restore.
        let keyring = self.ca.keyring();
        let metadata = BackupMetadata {
            created: jiff::Timestamp::now().to_string(),
            ca: keyring.ca.current.certificate,
            ca_key: keyring.ca.current.key,
            token_seed: keyring.token_key.current.private_key,
            cluster: self.join_info.clone(),
        };
        let metadata =
            serde_json::to_vec(&metadata).map_err(|error| errors::internal(&error.to_string()))?;

        let checkpoint = self
            .store
            .checkpoint_data()
            .await
            .map_err(|error| api::status::Status::unavailable(error.to_string()))?;
        let encoder = BackupEncoder::new(*checkpoint, format, &metadata, key, rand::random())
            .map_err(|error| errors::internal(&error.to_string()))?;

        // The encoder moves to a blocking thread and back for each chunk.
        let chunks = futures::stream::try_unfold(encoder, |mut encoder| async move {
            let task = tokio::task::spawn_blocking(move || {
                let chunk = encoder.next_chunk();
                (encoder, chunk)
            });
            let (encoder, chunk) = task.await.map_err(BodyError::from)?;
            match chunk {
                Ok(Some(chunk)) => Ok(Some((Frame::data(Bytes::from(chunk)), encoder))),
                Ok(None) => Ok(None),
                Err(error) => Err(BodyError::from(error)),
            }
        });
        Ok(ServerBody::stream(StreamBody::new(chunks)))
    }

    async fn route_admin(
        &self,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Result<CoreResponse, ApiError> {
        let path = request.info.path.trim_end_matches('/');
        let method = &request.info.method;
        if let Some(subpath) = path.strip_prefix(admin_types::MEMBERS) {
            return self
                .handle_members(method, subpath.trim_start_matches('/'))
                .await;
        }

        match (method, path) {
            (&Method::GET, admin_types::CA) => {
                let response = CoreResponse::text(StatusCode::OK, self.ca.ca_pem());
                Ok(with_date_header(response))
            }
            (&Method::POST, admin_types::JOIN_NODE) => {
                self.check_node_version(protocol_version(request))?;
                self.join_node(&parse_body(request)?, caller).await
            }
            (&Method::POST, admin_types::JOIN_SERVER) => {
                self.join_server(parse_body(request)?, protocol_version(request), caller)
                    .await
            }
            (&Method::POST, admin_types::CERTIFICATE) => {
                self.renew_node_cert(&parse_body(request)?, caller).await
            }
            // By impersonating a colleague, an administrator could obtain a certificate that keeps
            // working after the administrator's own access is revoked.
            (_, login_api::CREATE | login_api::RENEW)
                if impersonation::is_requested(&request.headers) =>
            {
                Err(errors::bad_request(
                    "cannot issue the certificate of a login with impersonation; omit --as",
                ))
            }
            (&Method::POST, login_api::CREATE) => {
                self.create_login(&parse_body(request)?, &caller.user).await
            }
            (&Method::POST, login_api::RENEW) => {
                self.renew_login(&parse_body(request)?, &caller.user)
            }
            (&Method::GET, overlay::status::PATH) => Ok(json_response(&self.relay.status())),
            (&Method::POST, admin_types::ROTATE_WIREGUARD_KEYS) => {
                self.rotate_wireguard_keys().await
            }
            _ if path.starts_with(admin_types::KEYRING) => {
                let subpath = path[admin_types::KEYRING.len()..].trim_start_matches('/');
                self.handle_keyring(method, subpath, request).await
            }
            (
                _,
                admin_types::CA
                | admin_types::JOIN_NODE
                | admin_types::JOIN_SERVER
                | admin_types::CERTIFICATE
                | login_api::CREATE
                | login_api::RENEW
                | admin_types::ROTATE_WIREGUARD_KEYS
                | overlay::status::PATH
                | admin_types::BACKUP,
            ) => Err(api::status::Status::method_not_allowed_here().into()),
            _ => Err(errors::no_such_path()),
        }
    }

    /// Claims a node name for the caller's host, and returns the node's first certificate.
    async fn join_node(
        &self,
        request: &JoinNodeRequest,
        caller: &AuthenticatedUser,
    ) -> Result<CoreResponse, ApiError> {
        let uid = node_names::node_uid(&caller.user, IdGenerator::new(&mut rand::rng()).uid());
        let snapshot = self.latest_snapshot().await?;

        // Use one transaction, so that a single-use token is consumed only if the claim succeeds.
        let consume_token = bootstrap::consume(&snapshot, &caller.user)?.unwrap_or_default();
        let mut claim = node_names::claim(&snapshot, &request.name, &uid)?;
        claim.compares.extend(consume_token.compares);
        claim.ops.extend(consume_token.ops);
        self.sign_node_cert(request, &uid, None, claim).await
    }

    async fn renew_node_cert(
        &self,
        request: &JoinNodeRequest,
        caller: &AuthenticatedUser,
    ) -> Result<CoreResponse, ApiError> {
        if caller.user.node() != Some(request.name.as_str()) {
            return Err(errors::bad_request(
                "name: a node can only request certificates for itself",
            ));
        }

        let snapshot = self.latest_snapshot().await?;
        let now = jiff::Timestamp::now();
        let renewal = node_names::check_renewal(&snapshot, &request.name, &caller.user.uid)?;

        // Check the certificate again: authentication used this server's state, which may be stale.
        let presented = caller.node_certificate.as_deref();
        if let Some(presented) = presented
            && node_keys::access(&snapshot, &caller.user, presented, now) == NodeAccess::Denied
        {
            return Err(presented.rejection(&request.name, NodeAccess::Denied, now));
        }

        let presented_key = presented.map(|certificate| certificate.key.as_str());
        let txn = renewal.claim.unwrap_or_default();
        self.sign_node_cert(request, &renewal.uid, presented_key, txn)
            .await
    }

    /// Stores the record of a new login, and returns its certificate.
    async fn create_login(
        &self,
        request: &LoginRequest,
        caller: &User,
    ) -> Result<CoreResponse, ApiError> {
        let uid = IdGenerator::new(&mut rand::rng()).uid();
        let (login, txn) = logins::create(request, caller, uid, jiff::Timestamp::now())?;
        let response = self.certify_login(&request.csr, &login)?;

        if !self.try_commit(txn).await? {
            return Err(errors::conflict("another login has the same ID; try again"));
        }
        Ok(response)
    }

    /// Returns another certificate for the caller. This needs no quorum: a revocation that this
    /// server has not seen yet applies to the new certificate, too.
    fn renew_login(
        &self,
        request: &RenewalRequest,
        caller: &User,
    ) -> Result<CoreResponse, ApiError> {
        let login = logins::renewable(&self.store.snapshot(), caller)?;
        self.certify_login(&request.csr, &login)
    }

    fn certify_login(&self, csr: &str, login: &Login) -> Result<CoreResponse, ApiError> {
        let certificate = self
            .ca
            .sign_login(csr, login)
            .map_err(|error| signing_error(&error))?;
        Ok(json_response(&LoginResponse {
            certificate,
            ca_bundle: self.ca.ca_pem(),
        }))
    }

    /// Returns a linearizable snapshot: it contains every write that was acknowledged before this
    /// call. Fails with 503 if there is no quorum.
    pub(crate) async fn latest_snapshot(&self) -> Result<Arc<Snapshot>, ApiError> {
        let snapshot = self.store.linearizable_snapshot().await;
        snapshot.map_err(|error| api::status::Status::unavailable(error.to_string()).into())
    }

    /// Issues the certificate of a node, and commits `txn` together with a record of the certified
    /// key. For a renewal, `presented` is the key that authenticated the request.
    async fn sign_node_cert(
        &self,
        request: &JoinNodeRequest,
        uid: &str,
        presented: Option<&str>,
        mut txn: Txn,
    ) -> Result<CoreResponse, ApiError> {
        let user = format!("system:node:{}", request.name);
        let subject = Subject {
            user: &user,
            uid: Some(uid),
            group: Some(apiserver_core::user::NODES),
        };
        let signed = self.ca.sign_client(&request.csr, &subject, NODE_LIFETIME);
        let certificate = signed.map_err(|error| signing_error(&error))?;

        // Error ignored: the request fails below.
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok();
        let Some(certified) = der.as_ref().and_then(certified_key) else {
            return Err(errors::internal("cannot parse the issued certificate"));
        };
        let record = node_keys::record_certified(&request.name, uid, presented, &certified.key);
        txn.ops.extend(record.ops);
        if !self.try_commit(txn).await? {
            return Err(errors::conflict(
                "a node with this name, or the join token, has changed right now; try again",
            ));
        }

        let response = JoinNodeResponse {
            certificate,
            cluster: self.join_info.clone(),
            servers: self.server_addresses().await,
            ca_bundle: self.ca.ca_pem(),
        };
        Ok(json_response(&response))
    }

    /// Adds a server to the store as a learner, and returns the cluster's keys to it.
    async fn join_server(
        &self,
        request: JoinServerRequest,
        protocol: u32,
        caller: &AuthenticatedUser,
    ) -> Result<CoreResponse, ApiError> {
        node_names::check_name(&request.name)?;
        if !is_host_and_port(&request.address) {
            return Err(errors::bad_request("address: must be HOST:PORT"));
        }
        let consume_token = bootstrap::consume(&*self.latest_snapshot().await?, &caller.user)?;
        self.check_server_version(protocol).await?;

        let members = self.store.members().await;
        match members.iter().find(|member| member.name == request.name) {
            Some(member) if member.role == Role::Voter || member.applied.is_some() => {
                let message = format!(
                    "a server named {:?} already exists; choose another --name, or remove it with \
                     `orlop member remove {}`",
                    request.name, member.id
                );
                return Err(errors::conflict(&message));
            }
            // An earlier join of this server was not completed: start over with a new member id.
            Some(member) => self
                .store
                .remove_member(member.id)
                .await
                .map_err(membership_error)?,
            None => {}
        }

        let member = self
            .store
            .add_member(request.name.as_str(), request.address)
            .await
            .map_err(membership_error)?;

        // Concurrent joins with the same name can both pass the check above. Only the first one
        // stays.
        if is_duplicate_name(&self.store.members().await, member) {
            self.store
                .remove_member(member)
                .await
                .map_err(membership_error)?;
            let message = format!(
                "a server named {:?} is joining right now; choose another --name",
                request.name
            );
            return Err(errors::conflict(&message));
        }

        // A membership change cannot be part of a transaction, so a single-use token is consumed
        // afterwards. If another host consumed it first, undo the join and withhold the keys.
        if let Some(txn) = consume_token
            && !self.try_commit(txn).await?
        {
            self.store
                .remove_member(member)
                .await
                .map_err(membership_error)?;
            return Err(api::status::Status::unauthorized().into());
        }

        let response = JoinServerResponse {
            member,
            keyring: self.ca.keyring(),
            cluster: self.join_info.clone(),
        };
        Ok(json_response(&response))
    }

    /// Handles `GET` of the member list, `DELETE ID`, `POST ID/promote` and
    /// `POST ID/transfer-leader`.
    async fn handle_members(
        &self,
        method: &Method,
        subpath: &str,
    ) -> Result<CoreResponse, ApiError> {
        if subpath.is_empty() {
            if *method != Method::GET {
                return Err(api::status::Status::method_not_allowed_here().into());
            }
            let members = self.store.members().await;
            let members: Vec<_> = members.into_iter().map(to_member_info).collect();
            return Ok(json_response(&members));
        }

        let (id, action) = subpath.split_once('/').unwrap_or((subpath, ""));
        let id: u64 = id
            .parse()
            .map_err(|_| errors::bad_request("member id must be a number"))?;

        let result = match (method, action) {
            (&Method::DELETE, "") => self.store.remove_member(id).await,
            (&Method::POST, "promote") => self.store.promote_member(id).await,
            (&Method::POST, "transfer-leader") => self.store.transfer_leader(id).await,
            (_, "" | "promote" | "transfer-leader") => {
                return Err(api::status::Status::method_not_allowed_here().into());
            }
            _ => return Err(errors::no_such_path()),
        };
        result.map_err(membership_error)?;
        Ok(success_response())
    }

    /// Handles `GET`, `POST KEY/rotate` and `POST KEY/prune`.
    async fn handle_keyring(
        &self,
        method: &Method,
        subpath: &str,
        request: &ParsedRequest,
    ) -> Result<CoreResponse, ApiError> {
        match (method, subpath.split_once('/')) {
            (&Method::GET, None) if subpath.is_empty() => {
                let keyring = self.ca.keyring();
                let key_users = key_rotation::key_users(self).await;
                return Ok(json_response(&keyring.status(&key_users)));
            }
            (&Method::POST, Some((kind, "rotate"))) => {
                let change = KeyChange::Rotate(parse_body(request)?);
                key_rotation::change_key(self, kind, &change).await?;
            }
            (&Method::POST, Some((kind, "prune"))) => {
                key_rotation::change_key(self, kind, &KeyChange::Prune).await?;
            }
            (_, Some((_, "rotate" | "prune"))) => {
                return Err(api::status::Status::method_not_allowed_here().into());
            }
            _ => return Err(errors::no_such_path()),
        }
        Ok(success_response())
    }

    /// Asks all hosts to replace their WireGuard keys, and responds with the new key generation.
    async fn rotate_wireguard_keys(&self) -> Result<CoreResponse, ApiError> {
        let rotate = commit_until_done(self, |snapshot, _, _| {
            vec![overlay_hosts::request_key_rotation(snapshot)]
        });
        rotate
            .await
            .map_err(|error| api::status::Status::unavailable(error.to_string()))?;

        let snapshot = self.latest_snapshot().await?;
        Ok(json_response(&overlay_hosts::key_generation(&snapshot)))
    }

    /// Returns the addresses (`HOST:PORT`) of all servers.
    async fn server_addresses(&self) -> Vec<String> {
        self.store
            .members()
            .await
            .into_iter()
            .map(|member| member.address)
            .collect()
    }
}

/// Whether another member with a lower id has the same name as member `id`.
fn is_duplicate_name(members: &[MemberStatus], id: u64) -> bool {
    let Some(new_member) = members.iter().find(|member| member.id == id) else {
        return false;
    };
    members
        .iter()
        .any(|member| member.id < id && member.name == new_member.name)
}

/// Adds the header `Date`, from which agents learn the server's time. Hyper would add a cached
/// date, which stays in the future after the clock was set back.
fn with_date_header(mut response: CoreResponse) -> CoreResponse {
    let date = jiff::Timestamp::now()
        .strftime("%a, %d %b %Y %H:%M:%S GMT")
        .to_string();
    // A date is always a valid header value.
    if let Ok(date) = HeaderValue::try_from(date) {
        response.headers.push((header::DATE, date));
    }
    response
}

fn success_response() -> CoreResponse {
    CoreResponse::document(
        StatusCode::OK,
        &json!({"kind": "Status", "apiVersion": "v1", "status": "Success"}),
    )
}

/// Returns a member as the API shows it.
pub fn to_member_info(member: MemberStatus) -> MemberInfo {
    MemberInfo {
        id: member.id,
        name: member.name,
        address: member.address,
        role: match member.role {
            Role::Voter => "voter".to_owned(),
            Role::Learner => "learner".to_owned(),
        },
        leader: member.is_leader,
        applied_index: member.applied,
        available_bytes: member.available_bytes,
    }
}

fn is_host_and_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

/// Returns the protocol version of the requesting host, or 0 if the request states no version.
fn protocol_version(request: &ParsedRequest) -> u32 {
    let header = request.headers.get(version::METADATA_KEY);
    header
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .unwrap_or_default()
}

pub(crate) fn parse_body<T: DeserializeOwned>(request: &ParsedRequest) -> Result<T, ApiError> {
    serde_json::from_slice(&request.body)
        .map_err(|error| errors::bad_request(&format!("invalid request body: {error}")))
}

pub(crate) fn json_response<T: serde::Serialize>(value: &T) -> CoreResponse {
    match serde_json::to_value(value) {
        Ok(value) => CoreResponse::document(StatusCode::OK, &value),
        Err(error) => *errors::internal(&error.to_string()),
    }
}

/// Returns the response for a certificate signing request that was not signed.
fn signing_error(error: &PkiError) -> ApiError {
    match error {
        PkiError::Request { source } => errors::bad_request(&format!("csr: {source}")),
        other => errors::internal(&other.to_string()),
    }
}

fn membership_error(error: MembershipError) -> ApiError {
    match error {
        MembershipError::NoSuchMember { .. } => Box::new(CoreResponse::failure(
            StatusCode::NOT_FOUND,
            "NotFound",
            &error.to_string(),
        )),
        MembershipError::Removed { .. }
        | MembershipError::LastVoter { .. }
        | MembershipError::QuorumLoss { .. }
        | MembershipError::NotVoter { .. }
        | MembershipError::LearnerUnreachable { .. }
        | MembershipError::LearnerNotReady { .. } => errors::conflict(&error.to_string()),
        MembershipError::TimedOut => Box::new(CoreResponse::failure(
            StatusCode::GATEWAY_TIMEOUT,
            "Timeout",
            &error.to_string(),
        )),
        MembershipError::Closed => api::status::Status::unavailable(error.to_string()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint_reconciler;

    #[test]
    fn match_index_of_the_leader_does_not_make_a_member_reachable() {
        let dead = MemberStatus {
            match_index: Some(7),
            ..endpoint_reconciler::tests::member(2, None)
        };
        assert_eq!(to_member_info(dead).applied_index, None);
    }

    #[test]
    fn only_the_later_member_with_the_same_name_is_a_duplicate() {
        let member = |id: u64, name: &str| MemberStatus {
            name: name.to_owned(),
            ..endpoint_reconciler::tests::member(id, None)
        };
        let members = [member(1, "a"), member(2, "b"), member(3, "b")];
        for (id, expected) in [(1, false), (2, false), (3, true), (4, false)] {
            assert_eq!(is_duplicate_name(&members, id), expected, "{id}");
        }
    }
}
