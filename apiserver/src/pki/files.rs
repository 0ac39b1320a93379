//! File access for the CA: atomic writes, permissions for the owner only, and checks of the
//! content.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use atomic_file::{Access, Durability};
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use zeroize::Zeroizing;

use super::PkiError;

/// Creates a directory that only its owner can access.
pub(super) fn create_private_dir(dir: &Path) -> Result<(), PkiError> {
    std::fs::create_dir_all(dir)
        .map_err(|source| file_error(dir, "creating the directory", source))?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
        .map_err(|source| file_error(dir, "setting the mode", source))
}

/// Reads a private key, or creates it. Returns an error if the certificate exists without its key.
pub(super) fn load_or_create_key(path: &Path, certificate: &Path) -> Result<KeyPair, PkiError> {
    if let Some(pem) = read_optional(path)? {
        let pem = Zeroizing::new(utf8(path, pem)?);
        return KeyPair::from_pem(&pem).map_err(|error| damaged(path, error));
    }
    if certificate.exists() {
        return Err(PkiError::KeyMissing {
            path: path.to_owned(),
        });
    }

    let key = KeyPair::generate()
        .map_err(|source| super::issue_error(&path.display().to_string(), source))?;
    write_private(path, Zeroizing::new(key.serialize_pem()).as_bytes())?;
    Ok(key)
}

/// Reads a secret of 32 bytes, or creates it.
pub(super) fn load_or_create_secret(path: &Path) -> Result<Zeroizing<[u8; 32]>, PkiError> {
    if let Some(bytes) = read_optional(path)? {
        return parse_secret(path, &bytes);
    }

    let mut key = Zeroizing::new([0; 32]);
    rand::Rng::fill(&mut rand::rng(), &mut key[..]);
    write_private(path, &key[..])?;
    Ok(key)
}

/// Returns a file's content as a secret of 32 bytes.
pub(super) fn parse_secret(path: &Path, bytes: &[u8]) -> Result<Zeroizing<[u8; 32]>, PkiError> {
    match <[u8; 32]>::try_from(bytes) {
        Ok(key) => Ok(Zeroizing::new(key)),
        Err(_) => Err(damaged(
            path,
            format!("{} bytes instead of 32", bytes.len()),
        )),
    }
}

/// Returns the first certificate in the PEM content of `path`.
pub(super) fn parse_cert(path: &Path, pem: &str) -> Result<CertificateDer<'static>, PkiError> {
    use rustls::pki_types::pem::PemObject as _;
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| damaged(path, error))
}

/// Checks that a certificate belongs to a private key. A mismatch would otherwise only cause
/// failing handshakes.
pub(super) fn check_pair(
    path: &Path,
    cert: &CertificateDer<'_>,
    key: &KeyPair,
) -> Result<(), PkiError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(cert).map_err(|error| damaged(path, error))?;
    if parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw() {
        return Ok(());
    }
    Err(damaged(path, "certificate and private key do not match"))
}

/// Returns the content of a file; `None` if it does not exist.
pub(super) fn read_optional(path: &Path) -> Result<Option<Vec<u8>>, PkiError> {
    atomic_file::if_exists(std::fs::read(path))
        .map_err(|source| file_error(path, "reading", source))
}

/// Deletes a file if it exists.
pub(super) fn remove(path: &Path) -> Result<(), PkiError> {
    atomic_file::ignore_not_found(std::fs::remove_file(path))
        .map_err(|source| file_error(path, "removing", source))
}

/// Writes a file atomically, readable only by its owner.
///
/// # Errors
/// If the file cannot be written.
pub fn write_private(path: &Path, content: &[u8]) -> Result<(), PkiError> {
    // A killed process can leave a key in a temporary file, where it would survive its rotation.
    atomic_file::remove_leftovers(path);
    atomic_file::write(path, content, Access::Owner, Durability::Synced)
        .map_err(|source| file_error(path, "writing", source))
}

pub(super) fn utf8(path: &Path, bytes: Vec<u8>) -> Result<String, PkiError> {
    String::from_utf8(bytes).map_err(|_| damaged(path, "not valid UTF-8"))
}

/// Returns the error for a file with invalid content.
pub(super) fn damaged(path: &Path, reason: impl ToString) -> PkiError {
    PkiError::Damaged {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

fn file_error(path: &Path, action: &'static str, source: std::io::Error) -> PkiError {
    PkiError::File {
        path: path.to_owned(),
        action,
        source,
    }
}
