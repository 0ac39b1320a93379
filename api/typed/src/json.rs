//! JSON of Kubernetes types, compiled once.
//!
//! The code that serde generates for a type such as `Pod` is large, and a generic function that needs it is compiled
//! again in each crate that calls the function. The functions of these traits are not generic, so other crates only
//! link them.

/// Type that can be decoded from JSON.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be decoded from JSON",
    note = "add Kubernetes types to the list in `api/typed/src/builtin.rs`"
)]
pub trait FromJson: Sized {
    /// Decodes an object.
    ///
    /// # Errors
    /// If the text is not valid JSON, or a field has the wrong type.
    fn from_json(json: &str) -> Result<Self, serde_json::Error>;
}

/// Type that can be encoded as JSON.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be encoded as JSON",
    note = "add Kubernetes types to the list in `api/typed/src/builtin.rs`"
)]
pub trait ToJson {
    /// Encodes the object.
    ///
    /// # Errors
    /// If the object cannot be represented in JSON. Kubernetes types always can.
    fn to_json(&self) -> Result<Vec<u8>, serde_json::Error>;
}

/// Decodes the body of a response.
///
/// # Errors
/// See [`FromJson::from_json`]. Also if the body is not UTF-8.
pub fn decode<T: FromJson>(body: &[u8]) -> Result<T, serde_json::Error> {
    T::from_json(text(body)?)
}

/// Converts an object to a JSON document.
///
/// # Errors
/// See [`ToJson::to_json`].
pub fn to_value(object: &impl ToJson) -> Result<serde_json::Value, serde_json::Error> {
    serde_json::from_slice(&object.to_json()?)
}

fn text(body: &[u8]) -> Result<&str, serde_json::Error> {
    std::str::from_utf8(body).map_err(serde::de::Error::custom)
}
