//! Generates the keys of `podCertificate` sources, and requests their certificates. Keys are only
//! kept in memory.

use std::collections::BTreeMap;

use api_typed::object::Object as _;
use client::core::event_correlator::{EventInfo, EventType};
use client::event_recorder::EventRecorder;
use client::{Client, ClientError, InformerFactory, ListScope};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use nodeagent_core::pod;
use nodeagent_core::pod_certificate::{
    Credentials, CredentialsError, MAX_REFRESH_JITTER, PodCertificate,
};
use parking_lot::Mutex;

use crate::lazy_informer::{LazyInformer, NotSynced};

/// Pod uid, name of the volume, and index of the source in it.
type SourceKey = (String, String, usize);

/// Certificates of the node's pods.
pub(crate) struct CertificateManager {
    /// Requests of this node.
    pub(crate) requests: LazyInformer<PodCertificateRequest>,
    client: Client,
    recorder: EventRecorder,
    node_name: String,
    sources: Mutex<BTreeMap<SourceKey, PodCertificate>>,
}

/// Reason why a `podCertificate` source cannot be projected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    NotSynced(#[from] NotSynced),
    #[error("this node cannot generate keys of type {0}; use ED25519, ECDSAP256 or ECDSAP384")]
    UnsupportedKeyType(String),
    #[error("cannot generate a key of type {key_type}: {cause}")]
    GenerateKey {
        key_type: String,
        cause: rcgen::Error,
    },
    #[error("cannot create a PodCertificateRequest: {0}")]
    CreateRequest(ClientError),
    #[error(transparent)]
    NotIssued(#[from] CredentialsError),
}

impl CertificateManager {
    pub(crate) fn new(
        informers: &InformerFactory,
        recorder: EventRecorder,
        node_name: &str,
    ) -> Self {
        Self {
            requests: LazyInformer::new(
                informers,
                ListScope::fields(format!("spec.nodeName={node_name}")),
            ),
            client: informers.client().clone(),
            recorder,
            node_name: node_name.to_owned(),
            sources: Mutex::default(),
        }
    }

    /// Returns the credentials of a source, and requests new ones if they are due. Does not wait
    /// for the signer. Calls for the same source must not overlap.
    pub(crate) async fn get(
        &self,
        pod: &Pod,
        (volume, index): (&str, usize),
        source: &PodCertificateProjection,
    ) -> Result<Credentials, CertificateError> {
        let requests = self.requests.synced().await?.store();
        let key = (pod.uid().to_owned(), volume.to_owned(), index);
        let now = Timestamp::now();

        // Check whether the signer has answered the pending request.
        let needs_request = self.with_state(&key, |state| {
            let request = state
                .pending_request()
                .and_then(|name| requests.get_by_name(pod.namespace(), name));
            state.observe(request, MAX_REFRESH_JITTER.mul_f64(rand::random()), now);
            if let Some((reason, message)) = state.poll_warning(now) {
                self.recorder.record(EventInfo::new_for(
                    pod,
                    EventType::Warning,
                    reason,
                    message.to_owned(),
                ));
            }
            state.needs_request(now)
        });

        if needs_request {
            let (private_key, signing_request) = generate_key(&source.key_type)?;
            let name = self
                .create_request(pod, source, signing_request)
                .await
                .map_err(CertificateError::CreateRequest)?;
            self.with_state(&key, |state| state.requested(name, private_key, now));
        }

        let credentials = self.with_state(&key, |state| {
            state.credentials(&source.signer_name).cloned()
        })?;
        Ok(credentials)
    }

    /// Drops the keys of a removed pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.sources
            .lock()
            .retain(|(pod_uid, _, _), _| pod_uid != uid);
    }

    /// Creates a request and returns its name.
    async fn create_request(
        &self,
        pod: &Pod,
        source: &PodCertificateProjection,
        signing_request: Vec<u8>,
    ) -> Result<String, ClientError> {
        let account_name = pod::spec(pod)
            .service_account_name
            .as_deref()
            .unwrap_or("default");
        let account = self
            .client
            .get::<ServiceAccount>(Some(pod.namespace()), account_name)
            .await?;
        let node = self.client.get::<Node>(None, &self.node_name).await?;

        let owner = OwnerReference {
            controller: None,
            block_owner_deletion: None,
            ..api_typed::object::controller_reference(pod)
        };
        let metadata = ObjectMeta {
            namespace: pod.metadata.namespace.clone(),
            generate_name: Some("req-".to_owned()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };
        let spec = PodCertificateRequestSpec {
            max_expiration_seconds: source.max_expiration_seconds,
            node_name: self.node_name.clone(),
            node_uid: node.metadata.uid.unwrap_or_default(),
            pod_name: pod.name().to_owned(),
            pod_uid: pod.uid().to_owned(),
            service_account_name: account_name.to_owned(),
            service_account_uid: account.metadata.uid.unwrap_or_default(),
            signer_name: source.signer_name.clone(),
            stub_pkc_s10_request: ByteString(signing_request),
            unverified_user_annotations: source.user_annotations.clone(),
        };

        let created = self
            .client
            .create(&PodCertificateRequest {
                metadata,
                spec,
                status: None,
            })
            .await?;
        Ok(created.metadata.name.unwrap_or_default())
    }

    fn with_state<T>(&self, key: &SourceKey, change: impl FnOnce(&mut PodCertificate) -> T) -> T {
        change(self.sources.lock().entry(key.clone()).or_default())
    }
}

/// Returns a new private key in PEM format, and an empty PKCS #10 request that proves its
/// possession.
fn generate_key(key_type: &str) -> Result<(String, Vec<u8>), CertificateError> {
    let failed = |cause| CertificateError::GenerateKey {
        key_type: key_type.to_owned(),
        cause,
    };
    let key = match key_type {
        "ED25519" => generate_ed25519_key(),
        "ECDSAP256" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        _ => return Err(CertificateError::UnsupportedKeyType(key_type.to_owned())),
    }
    .map_err(failed)?;

    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    let request = params.serialize_request(&key).map_err(failed)?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

/// Generates a key in version 1 of PKCS #8 (RFC 8410, section 7). ring writes version 2, which
/// OpenSSL 3.0 cannot read.
fn generate_ed25519_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    /// DER encoding of everything before the seed: version, the OID 1.3.101.112, and lengths.
    const HEADER: [u8; 16] = [
        0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
    ];

    let mut seed = [0; 32];
    let random = rustls::crypto::ring::default_provider().secure_random;
    random
        .fill(&mut seed)
        .map_err(|_| rcgen::Error::RingUnspecified)?;
    rcgen::KeyPair::try_from([HEADER.as_slice(), &seed].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_signed_with_the_generated_key() {
        use rcgen::PublicKeyData;
        for key_type in ["ED25519", "ECDSAP256", "ECDSAP384"] {
            let (key, signing_request) = generate_key(key_type).unwrap();
            let request =
                rcgen::CertificateSigningRequestParams::from_der(&signing_request.into()).unwrap();
            assert_eq!(
                request.public_key.der_bytes(),
                rcgen::KeyPair::from_pem(&key).unwrap().der_bytes()
            );
        }
    }
}
