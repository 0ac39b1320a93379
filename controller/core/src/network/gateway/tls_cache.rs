//! Cache of the Secrets and ConfigMaps that Ingresses and Gateways refer to.
//!
//! Controllers have only the metadata of Secrets and ConfigMaps in their cache. The few objects
//! that are used are fetched with live reads, and again when their metadata changes.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gateway_core::model::Certificate;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use pem::{EncodeConfig, LineEnding, Pem};
use serde_json::Value;

use super::key_match::{self, KeyError};
use crate::framework::cache::Key;
use crate::framework::controller::ControllerState;
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults};
use crate::framework::watches::MetadataChange;
use crate::framework::write::ObjectRef;

/// Maximum size of the PEM text in one key of a Secret or ConfigMap, in bytes.
const MAX_PEM_BYTES: usize = 256 * 1024;
/// Maximum number of certificates of a chain that are compared with the private key.
const MAX_CHAIN_LENGTH: usize = 8;

/// Data of a Secret or ConfigMap, as text.
pub type Data = BTreeMap<String, String>;

/// Content of a Secret or ConfigMap.
struct Content {
    /// Certificates, or the reason why there are none. Certificates from a ConfigMap have no key.
    certificates: Result<Certificate, ContentError>,
    /// `None` if the object does not exist.
    data: Option<Data>,
}

/// Reason why there are no certificates for a reference.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TlsError {
    #[error("not read yet")]
    NotRead,
    #[error("{kind} {key} {problem}")]
    Unusable {
        kind: Cow<'static, str>,
        key: Key,
        problem: ContentError,
    },
}

/// Reason why a Secret or ConfigMap cannot be used. The message follows the name of the object.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ContentError {
    #[error("does not exist")]
    Missing,
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(
        "has its certificates in the wrong order: the one for tls.key must be the first in tls.crt"
    )]
    WrongOrder,
    #[error("has no unencrypted private key in tls.key")]
    NoKey,
    #[error("has more than {MAX_PEM_BYTES} bytes in {0}")]
    TooLarge(&'static str),
    #[error("has invalid PEM in {0}")]
    InvalidPem(&'static str),
    #[error("has no valid certificate in {0}")]
    NoCertificate(&'static str),
}

/// Certificates that a controller with a single key needs.
#[derive(Default)]
pub struct TlsCache(ControllerState<Entries>);

#[derive(Default)]
struct Entries {
    /// `None` if the object must be read. An entry is made before the read, so that no change is
    /// missed.
    contents: BTreeMap<ObjectRef, Option<Arc<Content>>>,
    /// Objects that have changed since the last reconcile began.
    changed: BTreeSet<ObjectRef>,
}

/// Snapshot of a [`TlsCache`], which records what a translation asks for.
pub struct TlsReader {
    contents: BTreeMap<ObjectRef, Option<Arc<Content>>>,
    used: RefCell<BTreeSet<ObjectRef>>,
    now: Timestamp,
    /// Earliest time for which [`TlsReader::is_past`] has returned `false`.
    next_change: Cell<Option<Timestamp>>,
}

// === impl TlsCache ===

impl TlsCache {
    /// Records a change. Returns whether the object is in use.
    pub fn record_change(&self, change: &MetadataChange<'_>) -> bool {
        if !change.resource.is::<Secret>() && !change.resource.is::<ConfigMap>() {
            return false;
        }
        let mut entries = self.0.lock();
        if entries.contents.is_empty() {
            return false;
        }

        let key = Key::new(change.object.namespace, change.object.name);
        let object = ObjectRef {
            resource: change.resource.clone(),
            key,
        };
        let is_used = entries.contents.contains_key(&object);
        if is_used {
            entries.changed.insert(object);
        }
        is_used
    }

    /// Begins a reconcile. Returns the reads of the objects that have changed.
    pub fn begin(&self) -> Vec<LiveRead> {
        let mut entries = self.0.lock();
        for object in std::mem::take(&mut entries.changed) {
            entries.contents.insert(object, None);
        }

        let outdated = entries
            .contents
            .iter()
            .filter(|(_, content)| content.is_none());
        outdated
            .map(|(object, _)| LiveRead::GetObject(object.clone()))
            .collect()
    }

    /// Stores the results of live reads, and returns a snapshot.
    pub fn reader(&self, results: &LiveReadResults, now: Timestamp) -> TlsReader {
        let mut entries = self.0.lock();
        for (object, content) in entries
            .contents
            .iter_mut()
            .filter(|(_, content)| content.is_none())
        {
            let parsed = match results.get(&LiveRead::GetObject(object.clone())) {
                Some(LiveReadResult::Document(document)) if object.resource.is::<Secret>() => {
                    Content {
                        certificates: key_pair(document),
                        data: Some(secret_data(document)),
                    }
                }
                Some(LiveReadResult::Document(document)) => {
                    // Error ignored: the API server has validated the data, so this is a ConfigMap
                    // without any.
                    let data = serde_json::from_value(document["data"].clone()).unwrap_or_default();
                    Content {
                        certificates: ca_bundle(document),
                        data: Some(data),
                    }
                }
                Some(LiveReadResult::Absent) => Content {
                    certificates: Err(ContentError::Missing),
                    data: None,
                },
                _ => continue,
            };
            *content = Some(Arc::new(parsed));
        }

        TlsReader {
            contents: entries.contents.clone(),
            used: RefCell::default(),
            now,
            next_change: Cell::default(),
        }
    }

    /// Ends a translation. Returns the reads of the objects that it lacked; if there are any, its
    /// result is invalid.
    pub fn end(&self, reader: TlsReader) -> Vec<LiveRead> {
        let used = reader.used.into_inner();
        let mut entries = self.0.lock();
        let mut reads = Vec::new();
        for object in &used {
            let content = entries.contents.entry(object.clone()).or_default();
            if content.is_none() {
                reads.push(LiveRead::GetObject(object.clone()));
            }
        }

        // Only a complete translation shows which objects are no longer used.
        if reads.is_empty() {
            entries.contents.retain(|object, _| used.contains(object));
        }
        reads
    }
}

// === impl TlsReader ===

impl TlsReader {
    /// Returns whether a time has come. If not, the translation is repeated then.
    pub fn is_past(&self, time: Timestamp) -> bool {
        if time > self.now && self.next_change.get().is_none_or(|next| time < next) {
            self.next_change.set(Some(time));
        }
        time <= self.now
    }

    /// Returns the time at which the translation must be repeated.
    pub fn next_change(&self) -> Option<Timestamp> {
        self.next_change.get()
    }

    /// Returns the certificate and key in a Secret.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::data`], or if the Secret has no valid key pair.
    pub fn certificate(&self, secret: &Key) -> Result<Certificate, TlsError> {
        self.content(ObjectRef::of::<Secret>(secret.clone()))
    }

    /// Returns the CA certificates in a ConfigMap as PEM.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::data`], or if `ca.crt` has no valid certificates.
    pub fn ca_pem(&self, config_map: &Key) -> Result<String, TlsError> {
        self.content(ObjectRef::of::<ConfigMap>(config_map.clone()))
            .map(|bundle| bundle.chain_pem)
    }

    /// Returns the CA certificates in the key `ca.crt` of a Secret as PEM.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::data`], or if `ca.crt` has no valid certificates.
    pub fn secret_ca_pem(&self, secret: &Key) -> Result<String, TlsError> {
        let object = ObjectRef::of::<Secret>(secret.clone());
        let text = self
            .data(object.clone())?
            .get("ca.crt")
            .map(String::as_bytes)
            .unwrap_or_default();
        let pem = pem_blocks("ca.crt", text).and_then(|blocks| certificates("ca.crt", blocks));
        pem.map_err(|problem| unusable(object, problem))
    }

    /// Returns the data of a Secret or ConfigMap.
    ///
    /// # Errors
    ///
    /// Fails if the object does not exist, or has not been read yet.
    pub fn data(&self, object: ObjectRef) -> Result<&Data, TlsError> {
        self.lookup(&object)?
            .data
            .as_ref()
            .ok_or_else(|| unusable(object, ContentError::Missing))
    }

    fn content(&self, object: ObjectRef) -> Result<Certificate, TlsError> {
        self.lookup(&object)?
            .certificates
            .clone()
            .map_err(|problem| unusable(object, problem))
    }

    fn lookup(&self, object: &ObjectRef) -> Result<&Content, TlsError> {
        self.used.borrow_mut().insert(object.clone());
        self.contents
            .get(object)
            .and_then(Option::as_deref)
            .ok_or(TlsError::NotRead)
    }
}

fn unusable(object: ObjectRef, problem: ContentError) -> TlsError {
    TlsError::Unusable {
        kind: object.resource.kind,
        key: object.key,
        problem,
    }
}

fn secret_data(secret: &Value) -> Data {
    let data =
        serde_json::from_value::<BTreeMap<String, k8s_openapi::ByteString>>(secret["data"].clone());
    let data = data.unwrap_or_default().into_iter();
    data.map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes.0).into_owned()))
        .collect()
}

/// Returns the certificates and the key of a Secret, and nothing else that it contains.
///
/// # Errors
///
/// Fails if the chain or the key is missing or invalid, or the key does not belong to the first
/// certificate.
pub fn key_pair(secret: &Value) -> Result<Certificate, ContentError> {
    let blocks = |name: &'static str| {
        let bytes = serde_json::from_value::<k8s_openapi::ByteString>(secret["data"][name].clone());
        // Error ignored: the key is missing, which is reported below as a missing certificate or
        // key.
        pem_blocks(name, &bytes.unwrap_or_default().0)
    };
    let chain = blocks("tls.crt")?;
    let chain_pem = certificates("tls.crt", chain.clone())?;
    let is_key = |block: &Pem| {
        matches!(
            block.tag(),
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY"
        )
    };
    let key = blocks("tls.key")?
        .into_iter()
        .find(is_key)
        .ok_or(ContentError::NoKey)?;

    let mut chain = chain
        .iter()
        .filter(|block| block.tag() == "CERTIFICATE")
        .take(MAX_CHAIN_LENGTH);
    let leaf = chain.next().ok_or(ContentError::NoCertificate("tls.crt"))?;
    if let Err(error) = key_match::check(leaf, &key) {
        let is_misplaced = chain.any(|other| key_match::check(other, &key).is_ok());
        return Err(if is_misplaced {
            ContentError::WrongOrder
        } else {
            error.into()
        });
    }
    Ok(Certificate {
        chain_pem,
        key_pem: encode(&[key]),
    })
}

fn ca_bundle(config_map: &Value) -> Result<Certificate, ContentError> {
    let text = config_map["data"]["ca.crt"].as_str().unwrap_or_default();
    let chain_pem = certificates("ca.crt", pem_blocks("ca.crt", text.as_bytes())?)?;
    Ok(Certificate {
        chain_pem,
        key_pem: String::new(),
    })
}

fn pem_blocks(name: &'static str, text: &[u8]) -> Result<Vec<Pem>, ContentError> {
    if text.len() > MAX_PEM_BYTES {
        return Err(ContentError::TooLarge(name));
    }
    pem::parse_many(text).map_err(|_| ContentError::InvalidPem(name))
}

fn certificates(name: &'static str, mut blocks: Vec<Pem>) -> Result<String, ContentError> {
    blocks.retain(|block| block.tag() == "CERTIFICATE");
    let is_valid = |block: &Pem| x509_parser::parse_x509_certificate(block.contents()).is_ok();
    if !blocks.is_empty() && blocks.iter().all(is_valid) {
        Ok(encode(&blocks))
    } else {
        Err(ContentError::NoCertificate(name))
    }
}

fn encode(blocks: &[Pem]) -> String {
    pem::encode_many_config(blocks, EncodeConfig::new().set_line_ending(LineEnding::LF))
}
