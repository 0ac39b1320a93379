//! Key files: which file contains which key, before and after the first rotation.

use std::path::{Path, PathBuf};

use apiserver_core::keyring::{KeyRotation, Keyring, TokenKey};
use zeroize::Zeroizing;

use super::files::{
    check_pair, damaged, load_or_create_key, parse_cert, parse_secret, read_optional, remove, utf8,
    write_private,
};
use super::issue::ca_params;
use super::{PkiError, authority_key, generate_token_key, issue_error, token_key};

/// Encryption key of this server's store.
#[derive(Clone)]
pub struct StoreKey {
    /// Number of rotations before this key; 0 for the first key.
    pub number: u64,
    /// Key bytes.
    pub material: Zeroizing<[u8; 32]>,
}

// === impl StoreKey ===

impl StoreKey {
    /// Returns the id that the store's files use for the key.
    pub fn id(&self) -> u64 {
        self.number + 1
    }
}

pub(super) fn keyring_file(dir: &Path) -> PathBuf {
    dir.join("keyring.json")
}

/// Reads the keyring; `None` if no key was ever rotated.
pub(super) fn read_keyring(dir: &Path) -> Result<Option<Keyring>, PkiError> {
    let path = keyring_file(dir);
    let Some(bytes) = read_optional(&path)?.map(Zeroizing::new) else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| damaged(&path, error))
}

/// Reads the separate key files that exist before the first rotation. Missing keys are created, unless all keys existed
/// before (`was_complete`).
pub(super) fn first_keyring(dir: &Path, was_complete: bool) -> Result<Keyring, PkiError> {
    let cert_path = dir.join("ca.crt");
    if was_complete {
        let missing: Vec<&str> = ["ca.key", "sa.key", "ca.crt"]
            .into_iter()
            .filter(|file| !dir.join(file).exists())
            .collect();
        match missing[..] {
            [] => {}
            // After a rotation, these keys are in the keyring.
            ["ca.key", "sa.key", ..] => {
                return Err(PkiError::KeyMissing {
                    path: keyring_file(dir),
                });
            }
            [first, ..] => {
                return Err(PkiError::KeyMissing {
                    path: dir.join(first),
                });
            }
        }
    }
    let key = load_or_create_key(&dir.join("ca.key"), &cert_path)?;
    let pem = match read_optional(&cert_path)? {
        Some(pem) => utf8(&cert_path, pem)?,
        None => {
            let certificate = ca_params()
                .self_signed(&key)
                .map_err(|source| issue_error("the CA", source))?;
            write_private(&cert_path, certificate.pem().as_bytes())?;
            certificate.pem()
        }
    };
    check_pair(&cert_path, &parse_cert(&cert_path, &pem)?, &key)?;
    Ok(Keyring {
        ca: KeyRotation::of(authority_key(&pem, &key.serialize_pem())?),
        token_key: KeyRotation::of(load_or_create_token_key(&dir.join("sa.key"))?),
        store_key: 0,
    })
}

fn load_or_create_token_key(path: &Path) -> Result<TokenKey, PkiError> {
    let private_key = match read_optional(path)? {
        Some(bytes) => Zeroizing::new(bytes),
        None => {
            let created = generate_token_key()?;
            write_private(path, &created)?;
            created
        }
    };
    token_key(&private_key).map_err(|error| damaged(path, error))
}

/// Writes all keys to one file, because they change together. `ca.crt` still lists the trusted CAs, for people only.
pub(super) fn write_keyring(dir: &Path, keyring: &Keyring) -> Result<(), PkiError> {
    let path = keyring_file(dir);
    let text = serde_json::to_vec_pretty(keyring).map_err(|error| damaged(&path, error))?;
    write_private(&path, &Zeroizing::new(text))?;
    let bundle: String = keyring
        .ca
        .trusted_keys()
        .map(|ca| ca.certificate.as_str())
        .collect();
    write_private(&dir.join("ca.crt"), bundle.as_bytes())?;
    remove(&dir.join("ca.key"))?;
    remove(&dir.join("sa.key"))
}

pub(super) fn store_key_file(dir: &Path, number: u64) -> PathBuf {
    match number {
        0 => dir.join("store.key"),
        number => dir.join(format!("store-{number}.key")),
    }
}

/// Returns the numbers of the store's encryption keys, the newest first.
pub(super) fn store_key_numbers(dir: &Path) -> Vec<u64> {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let number = |name: &str| match name {
        "store.key" => Some(0),
        name => name
            .strip_prefix("store-")?
            .strip_suffix(".key")?
            .parse()
            .ok(),
    };
    let mut numbers: Vec<u64> = names
        .filter_map(|entry| number(entry.file_name().to_str()?))
        .collect();
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    numbers
}

pub(super) fn store_keys(dir: &Path) -> Result<Vec<StoreKey>, PkiError> {
    let read = |number: u64| {
        let path = store_key_file(dir, number);
        let bytes = Zeroizing::new(read_optional(&path)?.unwrap_or_default());
        Ok(StoreKey {
            number,
            material: parse_secret(&path, &bytes)?,
        })
    };
    store_key_numbers(dir).into_iter().map(read).collect()
}
