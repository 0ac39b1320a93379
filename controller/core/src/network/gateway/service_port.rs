//! Finds the port of a Service that a route or an Ingress names as its backend.

use gateway_core::fragment::{Fragment, ServicePort};
use gateway_core::model::{self, BackendProtocol};
use k8s_openapi::api::core::v1::Service;
use sha2::{Digest, Sha256};

use crate::framework::cache::{Cache, Key};

/// Values of `appProtocol` for HTTP/2 without TLS. KEP-3726 defines the first value.
const HTTP2_PROTOCOLS: [&str; 3] = ["kubernetes.io/h2c", "h2c", "grpc"];

/// Port of a Service, as a backend names it.
#[derive(Clone, Copy)]
pub enum PortRef<'a> {
    /// By number.
    Number(i32),
    /// By name.
    Name(&'a str),
}

/// Reason why a port of a Service cannot be a backend.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BackendError {
    /// The backend is another resource.
    #[error("only Services can be backends")]
    NotAService,
    /// The Service is missing.
    #[error("Service {0} does not exist")]
    NoService(Key),
    /// The Service is only a DNS name.
    #[error("Service {0} has the type ExternalName; use a Service with endpoints")]
    ExternalName(Key),
    /// The Service lacks the port.
    #[error("Service {service} has no TCP port {port}")]
    NoPort {
        /// The Service.
        service: Key,
        /// Name or number of the port.
        port: String,
    },
}

/// Returns a TCP port of a Service.
///
/// # Errors
///
/// Fails in the same cases as [`find_in`].
pub fn find(cache: &Cache, key: &Key, port: PortRef<'_>) -> Result<ServicePort, BackendError> {
    find_in(cache.get::<Service>(key).map(AsRef::as_ref), key, port)
}

/// Returns a TCP port of the Service with this key, which may be missing.
///
/// # Errors
///
/// Fails if the Service is missing, has the type `ExternalName`, or has no such TCP port.
pub fn find_in(
    service: Option<&Service>,
    key: &Key,
    port: PortRef<'_>,
) -> Result<ServicePort, BackendError> {
    let service = service.and_then(|service| service.spec.as_ref());
    let spec = service.ok_or_else(|| BackendError::NoService(key.clone()))?;
    // Such a name could lead to the node itself, or to another namespace (CVE-2021-25740).
    if spec.type_.as_deref() == Some("ExternalName") {
        return Err(BackendError::ExternalName(key.clone()));
    }

    let mut ports = spec
        .ports
        .iter()
        .flatten()
        .filter(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP");
    let matching_port = match port {
        PortRef::Number(number) => ports
            .find(|port| port.port == number)
            .ok_or_else(|| number.to_string()),
        PortRef::Name(name) => ports
            .find(|port| port.name.as_deref() == Some(name))
            .ok_or_else(|| name.to_owned()),
    };
    let matching_port = matching_port.map_err(|port| BackendError::NoPort {
        service: key.clone(),
        port,
    })?;

    let is_http2 = matching_port
        .app_protocol
        .as_deref()
        .is_some_and(|protocol| HTTP2_PROTOCOLS.contains(&protocol));
    let protocol = if is_http2 {
        BackendProtocol::Http2
    } else {
        BackendProtocol::Http1
    };
    Ok(ServicePort {
        namespace: key.namespace.to_string(),
        name: key.name.to_string(),
        port_name: matching_port.name.clone().unwrap_or_default(),
        service: model::Service {
            protocol,
            ..model::Service::default()
        },
    })
}

/// Adds a port to the services of a fragment, and returns its key.
///
/// The key names everything that differs between users of the same port, because they share the
/// entry with this key.
pub fn add(fragment: &mut Fragment, port: ServicePort) -> String {
    let mut key = format!("{}/{}", port.namespace, port.name);
    if !port.port_name.is_empty() {
        key += &format!(":{}", port.port_name);
    }
    if port.service.protocol == BackendProtocol::Http2 {
        key += "+h2";
    }
    if let Some(tls) = &port.service.tls {
        key += "+tls";
        let digest = Sha256::digest(serde_json::to_vec(tls).unwrap_or_default());
        key += &format!("-{}", hex::encode(&digest[..8]));
        if let Some(certificate) = &tls.client_certificate {
            key += &format!("={certificate}");
        }
    }

    fragment.services.insert(key.clone(), port);
    key
}
