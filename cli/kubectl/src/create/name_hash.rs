//! `--append-hash`: gives a ConfigMap or Secret the same name as kubectl does for its content.

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::client_config::text_at;

/// Digits of the hash: hexadecimal ones, without those that could form words.
const DIGITS: &[u8; 16] = b"gh2k456789mbcdtf";

/// Appends a hash of the kind, name, type and data to the name.
pub fn append(object: &mut Value) {
    let name = text_at(object, "/metadata/name").to_owned();
    let data = object.get("data").cloned().unwrap_or_else(|| json!({}));
    let mut content = json!({"kind": object["kind"], "name": name, "data": data});
    if object["kind"] == "Secret" {
        content["type"] = json!(text_at(object, "/type"));
    }
    if let Some(binary) = object.get("binaryData") {
        content["binaryData"] = binary.clone();
    }
    let digest = Sha256::digest(go_json(&content));
    let nibbles = digest
        .iter()
        .take(5)
        .flat_map(|byte| [byte >> 4, byte & 15]);
    let hash: String = nibbles
        .map(|nibble| char::from(DIGITS[usize::from(nibble)]))
        .collect();
    object["metadata"]["name"] = json!(format!("{name}-{hash}"));
}

/// Returns compact JSON with the escapes of Go's `encoding/json`, on which the hash depends.
pub fn go_json(value: &Value) -> String {
    let escape = |text: String, c: char| text.replace(c, &format!("\\u{:04x}", u32::from(c)));
    ['<', '>', '&', '\u{2028}', '\u{2029}']
        .into_iter()
        .fold(value.to_string(), escape)
}
