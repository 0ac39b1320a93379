//! Conventions of the JSON that Go programs write.

use serde::{Deserialize, Deserializer};

/// Deserializes `null` as the default value: Go writes it for empty lists and maps.
pub fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Returns whether Go's `omitempty` leaves a value out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
