//! Immutable Secrets that are named by a keyed hash of their data.

use std::collections::BTreeMap;

use api_typed::app::APP_LABEL;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde_json::{Value, json};

/// Number of bytes of the hash in a name. A collision would keep an old value in use.
const HASH_BYTES: usize = 8;

/// An immutable Secret of an App. `Debug` does not show its data.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("HashedSecret {{ name: {name:?}, .. }}")]
pub struct HashedSecret {
    /// Name: a prefix, and the hash.
    pub name: String,
    /// Name of the App.
    pub app: String,
    /// Data.
    pub data: BTreeMap<String, Vec<u8>>,
}

impl HashedSecret {
    /// Returns the Secret with this data. Without `key`, its name would let those who can read pods
    /// guess a password.
    pub fn new(app: &str, prefix: &str, key: &[u8], data: BTreeMap<String, Vec<u8>>) -> Self {
        let mut hash = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
        let entries = data
            .iter()
            .flat_map(|(name, value)| [name.as_bytes(), value.as_slice()]);
        for part in [app.as_bytes()].into_iter().chain(entries) {
            hash.update(&(part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let name = format!(
            "{prefix}-{}",
            hex::encode(&hash.sign().as_ref()[..HASH_BYTES])
        );
        Self {
            name,
            app: app.to_owned(),
            data,
        }
    }

    /// Returns the object to create, without a namespace.
    pub fn to_object(&self) -> Value {
        let data: BTreeMap<_, _> = self
            .data
            .iter()
            .map(|(key, value)| (key, STANDARD.encode(value)))
            .collect();
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": self.name, "labels": {APP_LABEL: self.app}},
            "immutable": true,
            "data": data,
        })
    }
}
