//! The cluster's CA, the certificates it issues, and the other secret keys in the same directory.
//!
//! The *keyring* holds the keys that all servers share: the CAs, and the keys that sign
//! ServiceAccount tokens. During a rotation, several keys of a kind are trusted, but only the
//! current key signs. *Store keys* encrypt the files of this server's store, and are not shared.
//!
//! A key is on disk before it is used. Once a server is set up, a missing key is an error: the key
//! is never replaced silently.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use admin_types::certificates::id;
use admin_types::restored_cluster::RestoredCluster;
use apiserver_core::jwt::{JwtError, SigningKey};
use apiserver_core::keyring::{CaKey, Keyring, TokenKey};
use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rcgen::{Issuer, KeyPair};
use ring::rand::SystemRandom;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use zeroize::Zeroizing;

mod files;
mod front_proxy;
mod issue;
mod key_files;
pub mod kubeconfig;
mod requested;

pub use files::write_private;
pub use issue::{IssuedCert, Subject};
pub use key_files::StoreKey;

use files::{check_pair, create_private_dir, damaged, load_or_create_secret, parse_cert};
use front_proxy::FrontProxyCa;
use issue::ca_params;
use key_files::{
    keyring_file, load_or_create_initial_keyring, read_keyring, store_key_file, store_key_numbers,
    store_keys, write_keyring,
};

/// Lifetime of a short-lived client certificate.
pub const COMPONENT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Lifetime of the administrator's certificate in the kubeconfig. It is reissued at every start,
/// and daily.
pub const ADMIN_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
/// Certificates of users and nodes are valid from this long before their issue, to tolerate clock
/// differences.
const BACKDATE: Duration = Duration::from_secs(300);

/// File that is created when the store is first used. From then on, a missing key is an error.
pub const STORE_MARKER: &str = "store.begun";

/// The cluster's CA and secret keys. The keys can change while the cluster runs; all methods use
/// the current ones.
pub struct CertificateAuthority {
    dir: PathBuf,
    current: ArcSwap<LoadedKeys>,
    changes: watch::Sender<()>,
    /// Held while files are written.
    write_lock: Mutex<()>,
    restored: Option<RestoredCluster>,
}

/// Consistent set of keys.
struct LoadedKeys {
    keyring: Keyring,
    issuer: Issuer<'static, KeyPair>,
    /// All trusted CAs, the issuing one first.
    trusted_cas: Vec<CertificateDer<'static>>,
    /// Cross-signed certificates: clients that trust only the previous CA can verify the current
    /// one.
    cross_signed: Vec<CertificateDer<'static>>,
    front_proxy: FrontProxyCa,
    signing_keys: Vec<SigningKey>,
    store_keys: Vec<StoreKey>,
}

/// Error of the CA or its key files.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read or written.
    #[error("{path}: {action} failed")]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Operation that failed.
        action: &'static str,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error(
        "{path} is invalid ({reason}); restore it from a backup, or delete the directory to \
         create a new CA"
    )]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Why the content is invalid.
        reason: String,
    },
    /// A file is missing, although the keys were complete before.
    #[error(
        "{path} is missing, but this server was already set up with it; without it, existing \
         certificates, tokens or data become invalid. Put the file back, for example from a copy \
         of the directory or from another server; or remove this server and join it again; or \
         restore a backup into an empty data directory"
    )]
    KeyMissing {
        /// Path of the missing file.
        path: PathBuf,
    },
    /// The token signing key is invalid.
    #[error("invalid token signing key")]
    TokenKey(#[from] JwtError),
    /// The certificate signing request is malformed, or its signature is wrong.
    #[error("invalid certificate signing request")]
    Request {
        /// Cause of the error.
        source: rcgen::Error,
    },
    /// A request has a name that only servers and their administrators may have.
    #[error("the name {name:?} is reserved for servers and their administrators")]
    Reserved {
        /// User, group or host name.
        name: String,
    },
    /// A certificate cannot be issued.
    #[error("cannot issue a certificate for {subject:?}")]
    Issue {
        /// Subject of the certificate.
        subject: String,
        /// Cause of the error.
        source: rcgen::Error,
    },
}

// === impl CertificateAuthority ===

impl CertificateAuthority {
    /// Loads the CA from `dir`, or creates a new one there at the first start. Only the owner can
    /// read the files.
    ///
    /// # Errors
    /// If a file is missing or invalid, or cannot be written.
    pub fn load_or_create(dir: &Path) -> Result<CertificateAuthority, PkiError> {
        create_private_dir(dir)?;
        let store_was_used = dir.join(STORE_MARKER).exists();
        let keyring = match read_keyring(dir)? {
            Some(keyring) => keyring,
            None => load_or_create_initial_keyring(dir, store_was_used || Self::is_complete(dir))?,
        };

        // Create the first store key, unless the store was already encrypted with a lost key.
        if store_key_numbers(dir).is_empty() {
            let path = store_key_file(dir, keyring.store_key);
            if store_was_used {
                return Err(PkiError::KeyMissing { path });
            }
            load_or_create_secret(&store_key_file(dir, 0))?;
        }

        let keys = LoadedKeys::new(keyring, store_keys(dir)?, dir)?;
        Ok(CertificateAuthority {
            dir: dir.to_owned(),
            current: ArcSwap::from_pointee(keys),
            changes: watch::Sender::new(()),
            write_lock: Mutex::new(()),
            restored: None,
        })
    }

    /// Sets the restored cluster that this CA belongs to. All certificates then name it.
    #[must_use]
    pub fn with_restored(self, restored: Option<RestoredCluster>) -> CertificateAuthority {
        CertificateAuthority { restored, ..self }
    }

    /// Returns the cluster, if it was restored.
    pub fn restored(&self) -> Option<&RestoredCluster> {
        self.restored.as_ref()
    }

    /// Returns the ID of the cluster, if it was restored.
    pub fn cluster(&self) -> Option<&str> {
        Some(&self.restored()?.id)
    }

    /// Whether `dir` contains all keys of a server. The store's encryption key is created last.
    pub fn is_complete(dir: &Path) -> bool {
        !store_key_numbers(dir).is_empty()
    }

    /// Writes the keyring of another server to `dir`, which must not contain keys yet.
    ///
    /// # Errors
    /// If the keys do not match, or a file cannot be written.
    pub fn install(dir: &Path, keyring: &Keyring) -> Result<(), PkiError> {
        create_private_dir(dir)?;
        // Load the keys only to validate them.
        LoadedKeys::new(keyring.clone(), Vec::new(), dir)?;
        write_keyring(dir, keyring)
    }

    /// Applies the keys that the cluster has stored. Returns `false` if they are already in use.
    ///
    /// # Errors
    /// If the keys do not match, or a file cannot be written.
    pub fn apply_keyring(&self, keyring: &Keyring) -> Result<bool, PkiError> {
        let _guard = self.write_lock.lock();
        if self.current.load().keyring == *keyring {
            return Ok(false);
        }

        let store_keys = self.current.load().store_keys.clone();
        let keys = LoadedKeys::new(keyring.clone(), store_keys, &self.dir)?;
        write_keyring(&self.dir, keyring)?;
        self.replace(keys);
        Ok(true)
    }

    /// Reads the files again, because another process may have changed them.
    ///
    /// # Errors
    /// If a file is invalid.
    pub fn reload(&self) -> Result<(), PkiError> {
        let _guard = self.write_lock.lock();
        if let Some(keyring) = read_keyring(&self.dir)?
            && keyring != self.current.load().keyring
        {
            let store_keys = self.current.load().store_keys.clone();
            self.replace(LoadedKeys::new(keyring, store_keys, &self.dir)?);
        }
        Ok(())
    }

    fn replace(&self, keys: LoadedKeys) {
        self.current.store(Arc::new(keys));
        self.changes.send_replace(());
    }

    /// Returns a receiver that is notified when CAs or token keys change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns the keys that all servers share.
    pub fn keyring(&self) -> Keyring {
        self.current.load().keyring.clone()
    }

    /// Returns the certificates of all trusted CAs in PEM format, the issuing one first.
    pub fn ca_pem(&self) -> String {
        self.current
            .load()
            .keyring
            .ca
            .trusted_keys()
            .map(|ca| ca.certificate.as_str())
            .collect()
    }

    /// Returns all trusted CAs.
    ///
    /// # Errors
    /// If one of them is not a valid CA.
    pub fn roots(&self) -> Result<RootCertStore, rustls::Error> {
        let mut roots = RootCertStore::empty();
        for ca in &self.current.load().trusted_cas {
            roots.add(ca.clone())?;
        }
        Ok(roots)
    }

    /// Returns the keys that verify tokens. The first key also signs new tokens.
    pub fn signing_keys(&self) -> Vec<SigningKey> {
        self.current.load().signing_keys.clone()
    }

    /// Returns the encryption keys of this server's store. The first key encrypts new files.
    pub fn store_keys(&self) -> Vec<StoreKey> {
        self.current.load().store_keys.clone()
    }

    /// Creates the store's encryption key with this number, unless it exists. The key is on disk
    /// when this returns.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn make_store_key(&self, number: u64) -> Result<(), PkiError> {
        let _guard = self.write_lock.lock();
        load_or_create_secret(&store_key_file(&self.dir, number))?;
        self.reload_store_keys()
    }

    /// Deletes the unused encryption keys of the store, except the newest.
    ///
    /// # Errors
    /// If a file cannot be deleted.
    pub fn drop_store_keys(&self, unused: impl Fn(&StoreKey) -> bool) -> Result<(), PkiError> {
        let _guard = self.write_lock.lock();
        for key in self.store_keys().iter().skip(1).filter(|key| unused(key)) {
            files::remove(&store_key_file(&self.dir, key.number))?;
        }
        self.reload_store_keys()
    }

    fn reload_store_keys(&self) -> Result<(), PkiError> {
        let keyring = self.current.load().keyring.clone();
        let keys = LoadedKeys::new(keyring, store_keys(&self.dir)?, &self.dir)?;
        self.current.store(Arc::new(keys));
        Ok(())
    }

    /// Creates a new CA, cross-signed by the current one.
    ///
    /// # Errors
    /// If the key or a certificate cannot be created.
    pub fn new_ca(&self) -> Result<CaKey, PkiError> {
        let error = |source| issue_error("the CA", source);
        let key = KeyPair::generate().map_err(error)?;
        let params = ca_params();
        let certificate = params.self_signed(&key).map_err(error)?;
        let cross_signed = params
            .signed_by(&key, &self.current.load().issuer)
            .map_err(error)?;

        Ok(CaKey {
            id: id(certificate.der()),
            certificate: certificate.pem(),
            key: key.serialize_pem(),
            cross_signed: Some(cross_signed.pem()),
        })
    }
}

/// Creates a token signing key.
///
/// # Errors
/// If the key cannot be created.
pub fn new_token_key() -> Result<TokenKey, PkiError> {
    Ok(token_key(&generate_token_key()?)?)
}

/// Creates a P-256 key in PKCS#8 format.
fn generate_token_key() -> Result<Zeroizing<Vec<u8>>, PkiError> {
    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|_| JwtError::Random)?;
    Ok(Zeroizing::new(key.serialize_der()))
}

/// Returns the token signing key for a private key in the format of [`SigningKey::parse`].
///
/// # Errors
/// If the key is invalid.
pub fn token_key(private_key: &[u8]) -> Result<TokenKey, JwtError> {
    let id = SigningKey::parse(private_key, SystemRandom::new())?
        .id()
        .to_owned();
    Ok(TokenKey {
        id,
        private_key: STANDARD.encode(private_key),
    })
}

/// Returns the CA with this certificate and private key (PEM).
///
/// # Errors
/// If the certificate is invalid.
pub fn authority_key(certificate: &str, key: &str) -> Result<CaKey, PkiError> {
    let der = parse_cert(Path::new("the CA certificate"), certificate)?;
    Ok(CaKey {
        id: id(&der),
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        cross_signed: None,
    })
}

// === impl LoadedKeys ===

impl LoadedKeys {
    /// Parses and validates a keyring. `dir` is only used in error messages.
    fn new(
        keyring: Keyring,
        store_keys: Vec<StoreKey>,
        dir: &Path,
    ) -> Result<LoadedKeys, PkiError> {
        let path = keyring_file(dir);
        let current_ca = &keyring.ca.current;
        let key = KeyPair::from_pem(&current_ca.key).map_err(|error| damaged(&path, error))?;
        check_pair(&path, &parse_cert(&path, &current_ca.certificate)?, &key)?;

        let mut trusted_cas = Vec::new();
        for ca in keyring.ca.trusted_keys() {
            trusted_cas.push(parse_cert(&path, &ca.certificate)?);
        }
        let issuer = Issuer::from_ca_cert_pem(&current_ca.certificate, key)
            .map_err(|error| damaged(&path, error))?;

        // Skip the cross-signed certificate of the oldest CA, because its signer is no longer
        // trusted.
        let mut cas_newest_first = vec![current_ca];
        cas_newest_first.extend(keyring.ca.retired.iter().map(|retired| &retired.key));
        cas_newest_first.pop();
        let mut cross_signed = Vec::new();
        for ca in cas_newest_first {
            if let Some(pem) = &ca.cross_signed {
                cross_signed.push(parse_cert(&path, pem)?);
            }
        }

        let mut signing_keys = Vec::new();
        for key in keyring.token_key.trusted_keys() {
            // Error ignored: it could quote the key, and parsing an empty key fails below.
            let private_key = STANDARD.decode(&key.private_key).unwrap_or_default();
            signing_keys.push(SigningKey::parse(&private_key, SystemRandom::new())?);
        }

        let front_proxy = FrontProxyCa::derive(&keyring.ca)
            .map_err(|source| issue_error("the front proxy CA", source))?;
        Ok(LoadedKeys {
            issuer,
            front_proxy,
            trusted_cas,
            cross_signed,
            signing_keys,
            store_keys,
            keyring,
        })
    }
}

fn issue_error(subject: &str, source: rcgen::Error) -> PkiError {
    PkiError::Issue {
        subject: subject.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests;
