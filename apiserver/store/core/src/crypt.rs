//! Encryption at rest. Each file has its own cipher, derived from the key that its header names.
//!
//! The cipher is AES-256-GCM. Its key is derived with HMAC-SHA256 from the encryption key, the
//! magic number of the file type, and a random salt. Nonces therefore have to be unique only within
//! one file. The header also holds a *key check*, derived in the same way, which tells a wrong key
//! from damaged data.

use std::ops::Range;

use bytes::Bytes;
use rand::RngCore;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::hmac;
use zeroize::Zeroizing;

/// Length of the file header in bytes.
pub const HEADER_LEN: usize = 64;
/// Length of the authentication tag that follows encrypted data.
pub const TAG_LEN: usize = 16;

// Positions of the fields in a file header. Numbers are little-endian.
const MAGIC_FIELD: Range<usize> = 0..8;
const VERSION_FIELD: Range<usize> = 8..12;
/// CRC-32 of the whole header, calculated with zeros in this field.
const CHECKSUM_FIELD: Range<usize> = 12..16;
const KEY_ID_FIELD: Range<usize> = 16..24;
const NUMBER_FIELD: Range<usize> = 24..32;
const SALT_FIELD: Range<usize> = 32..48;
const KEY_CHECK_FIELD: Range<usize> = 48..64;

/// Encryption key with the id that file headers refer to.
#[derive(Clone, derive_more::Debug)]
#[debug("Key {{ id: {id}, .. }}")]
pub struct EncryptionKey {
    id: u64,
    material: Zeroizing<[u8; 32]>,
}

/// Active key for new files, and retired keys that older files may still need.
#[derive(Clone, Debug)]
pub struct EncryptionKeys {
    active: EncryptionKey,
    retired: Vec<EncryptionKey>,
}

/// File header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// Magic number of the file type.
    pub magic: [u8; 8],
    /// Format version.
    pub version: u32,
    /// Id of the encryption key.
    pub key_id: u64,
    /// Number of the file: the segment number, or the applied index of a checkpoint.
    pub number: u64,
    salt: [u8; 16],
    check: [u8; 16],
}

/// Encrypts and decrypts the parts of one file. Each part needs its own number, which is the nonce.
#[derive(derive_more::Debug)]
#[debug("Cipher {{ .. }}")]
pub struct FileCipher {
    key: LessSafeKey,
}

/// Errors of encryption, and of file headers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CryptError {
    /// The header is corrupt, or the file has another type.
    #[error("invalid file header")]
    Header,
    /// The file was written by a newer release.
    #[error(
        "unsupported file format version {found} (this version supports up to {known}); use a \
         newer orlop"
    )]
    Version {
        /// Version in the file header.
        found: u32,
        /// Newest supported version.
        known: u32,
    },
    /// This release cannot write the requested format version.
    #[error("cannot write format version {version}; supported: {oldest} to {newest}")]
    UnsupportedWriteVersion {
        /// Requested version.
        version: u32,
        /// Oldest supported version.
        oldest: u32,
        /// Newest supported version.
        newest: u32,
    },
    /// The key that the file needs is missing.
    #[error("encryption key {id} is missing")]
    UnknownKey {
        /// Key id.
        id: u64,
    },
    /// The file was encrypted with another key of the same id.
    #[error("wrong encryption key {id}")]
    WrongKey {
        /// Key id.
        id: u64,
    },
    /// The data was modified, although its checksum is correct.
    #[error("decryption failed: the data was modified")]
    AuthenticationFailed,
    /// The cipher rejected a key or a length.
    #[error("cannot initialize the cipher")]
    Cipher,
}

// === impl EncryptionKey ===

impl EncryptionKey {
    /// Creates a key.
    pub fn new(id: u64, material: [u8; 32]) -> Self {
        Self {
            id,
            material: Zeroizing::new(material),
        }
    }

    /// Returns the key id.
    pub fn id(&self) -> u64 {
        self.id
    }

    fn derive(&self, purpose: &[u8], magic: &[u8; 8], salt: &[u8; 16]) -> Zeroizing<[u8; 32]> {
        let mut context =
            hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.material[..]));
        context.update(purpose);
        context.update(magic);
        context.update(salt);
        let mut derived = Zeroizing::new([0; 32]);
        derived.copy_from_slice(context.sign().as_ref());
        derived
    }
}

// === impl EncryptionKeys ===

impl EncryptionKeys {
    /// Creates a key set. New files are encrypted with `active`; files encrypted with a retired key
    /// can still be read.
    pub fn new(active: EncryptionKey, retired: Vec<EncryptionKey>) -> Self {
        Self { active, retired }
    }

    /// Returns a key set with a new active key. The previous active key is retired.
    pub fn with_active(&self, key: EncryptionKey) -> Self {
        let mut retired = self.retired.clone();
        retired.push(self.active.clone());
        retired.retain(|retired_key| retired_key.id != key.id);
        Self {
            active: key,
            retired,
        }
    }

    /// Returns the id of the active key.
    pub fn active_id(&self) -> u64 {
        self.active.id
    }

    /// Returns the header and the cipher of a new file.
    ///
    /// # Errors
    /// Returns an error if the cipher cannot be initialized.
    pub fn create(
        &self,
        magic: [u8; 8],
        version: u32,
        number: u64,
        rng: &mut impl RngCore,
    ) -> Result<(FileHeader, FileCipher), CryptError> {
        let mut salt = [0; 16];
        rng.fill_bytes(&mut salt);
        let key_id = self.active.id;
        let check = key_check(&self.active, &magic, &salt);
        let header = FileHeader {
            magic,
            version,
            key_id,
            number,
            salt,
            check,
        };
        Ok((header, FileCipher::new(&self.active, &header)?))
    }

    /// Returns the cipher of an existing file.
    ///
    /// # Errors
    /// Returns an error if the key that the header names is missing, or is not the key that
    /// encrypted the file.
    pub fn open(&self, header: &FileHeader) -> Result<FileCipher, CryptError> {
        let id = header.key_id;
        let mut keys = std::iter::once(&self.active).chain(&self.retired);
        let key = keys
            .find(|key| key.id == id)
            .ok_or(CryptError::UnknownKey { id })?;
        if key_check(key, &header.magic, &header.salt) != header.check {
            return Err(CryptError::WrongKey { id });
        }
        FileCipher::new(key, header)
    }
}

fn key_check(key: &EncryptionKey, magic: &[u8; 8], salt: &[u8; 16]) -> [u8; 16] {
    let mut check = [0; 16];
    check.copy_from_slice(&key.derive(b"orlop key check", magic, salt)[..16]);
    check
}

// === impl FileHeader ===

impl FileHeader {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[MAGIC_FIELD].copy_from_slice(&self.magic);
        out[VERSION_FIELD].copy_from_slice(&self.version.to_le_bytes());
        out[KEY_ID_FIELD].copy_from_slice(&self.key_id.to_le_bytes());
        out[NUMBER_FIELD].copy_from_slice(&self.number.to_le_bytes());
        out[SALT_FIELD].copy_from_slice(&self.salt);
        out[KEY_CHECK_FIELD].copy_from_slice(&self.check);

        let crc = crc32fast::hash(&out);
        out[CHECKSUM_FIELD].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header of a file with this magic number. `max_version` is the newest supported
    /// version.
    ///
    /// # Errors
    /// Returns an error if the header is truncated or corrupt, or has another magic number or a
    /// newer version.
    pub fn decode(data: &[u8], magic: &[u8; 8], max_version: u32) -> Result<Self, CryptError> {
        let data: &[u8; HEADER_LEN] = data.first_chunk().ok_or(CryptError::Header)?;
        let mut without_checksum = *data;
        without_checksum[CHECKSUM_FIELD].fill(0);
        let crc = crc32fast::hash(&without_checksum).to_le_bytes();
        if data[MAGIC_FIELD] != magic[..] || data[CHECKSUM_FIELD] != crc {
            return Err(CryptError::Header);
        }

        let version = le_u32(&data[VERSION_FIELD]);
        if version > max_version {
            return Err(CryptError::Version {
                found: version,
                known: max_version,
            });
        }

        let mut header = Self {
            magic: *magic,
            version,
            key_id: le_u64(&data[KEY_ID_FIELD]),
            number: le_u64(&data[NUMBER_FIELD]),
            salt: [0; 16],
            check: [0; 16],
        };
        header.salt.copy_from_slice(&data[SALT_FIELD]);
        header.check.copy_from_slice(&data[KEY_CHECK_FIELD]);
        Ok(header)
    }
}

/// Returns the key id of a file of any type, or `None` if the data does not start with a file
/// header.
pub fn key_id(data: &[u8]) -> Option<u64> {
    let magic = data.first_chunk()?;
    // Error ignored: this only probes for a header.
    FileHeader::decode(data, magic, u32::MAX)
        .ok()
        .map(|header| header.key_id)
}

/// Decodes the first four bytes as a little-endian number; missing bytes count as zero.
pub(crate) fn le_u32(data: &[u8]) -> u32 {
    le_u64(&data[..data.len().min(4)]) as u32
}

/// Decodes the first eight bytes as a little-endian number; missing bytes count as zero.
pub(crate) fn le_u64(data: &[u8]) -> u64 {
    data.iter()
        .take(8)
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

// === impl FileCipher ===

impl FileCipher {
    fn new(key: &EncryptionKey, header: &FileHeader) -> Result<Self, CryptError> {
        let derived = key.derive(b"orlop file key", &header.magic, &header.salt);
        let key = UnboundKey::new(&AES_256_GCM, &derived[..]).map_err(|_| CryptError::Cipher)?;
        Ok(Self {
            key: LessSafeKey::new(key),
        })
    }

    /// Encrypts `text` in place and returns the tag, which must follow the encrypted data.
    /// `context` is authenticated, but not encrypted.
    ///
    /// # Errors
    /// Returns an error if `text` is too long for the cipher.
    pub fn seal(
        &self,
        number: u64,
        context: &[u8],
        text: &mut [u8],
    ) -> Result<[u8; TAG_LEN], CryptError> {
        let sealed = self
            .key
            .seal_in_place_separate_tag(nonce(number), Aad::from(context), text);
        let tag: Tag = sealed.map_err(|_| CryptError::Cipher)?;
        let mut out = [0; TAG_LEN];
        out.copy_from_slice(tag.as_ref());
        Ok(out)
    }

    /// Decrypts data with its tag in place. Returns the length of the plaintext.
    ///
    /// # Errors
    /// Returns an error if the data, `number` or `context` differs from what was sealed.
    pub fn open(
        &self,
        number: u64,
        context: &[u8],
        sealed: &mut [u8],
    ) -> Result<usize, CryptError> {
        let opened = self
            .key
            .open_in_place(nonce(number), Aad::from(context), sealed);
        opened
            .map(|text| text.len())
            .map_err(|_| CryptError::AuthenticationFailed)
    }

    /// Decrypts owned data with its tag.
    ///
    /// # Errors
    /// Returns an error if the data, `number` or `context` differs from what was sealed.
    pub fn open_owned(
        &self,
        number: u64,
        context: &[u8],
        mut sealed: Vec<u8>,
    ) -> Result<Bytes, CryptError> {
        let len = self.open(number, context, &mut sealed)?;
        sealed.truncate(len);
        Ok(sealed.into())
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
