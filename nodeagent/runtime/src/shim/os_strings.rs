//! Encodes arguments and environment variables in JSON: as strings if they are UTF-8, or else as
//! arrays of bytes.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Encoded {
    Text(String),
    Bytes(Vec<u8>),
}

/// Encodes a list, for `#[serde(with)]`.
///
/// # Errors
/// If the serializer fails.
pub fn serialize<S: Serializer>(values: &[OsString], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(values.iter().map(|value| match value.to_str() {
        Some(text) => Encoded::Text(text.to_owned()),
        None => Encoded::Bytes(value.as_bytes().to_vec()),
    }))
}

/// Decodes a list, for `#[serde(with)]`.
///
/// # Errors
/// If the input is not a list of strings and byte arrays.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<OsString>, D::Error> {
    let decode = |value| match value {
        Encoded::Text(text) => text.into(),
        Encoded::Bytes(bytes) => OsString::from_vec(bytes),
    };
    Ok(Vec::deserialize(deserializer)?
        .into_iter()
        .map(decode)
        .collect())
}
