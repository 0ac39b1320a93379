//! Compact UIDs. Caches store one for each object, and nearly all of them are 128-bit numbers.

use uuid::Uuid;

/// UID of an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display)]
#[debug("{self}")]
pub struct Uid(UidRepr);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
enum UidRepr {
    /// UUID in the lower-case format of [RFC 9562](https://www.rfc-editor.org/rfc/rfc9562). Stored as bytes, which
    /// need no alignment.
    #[display("{}", Uuid::from_bytes(*_0).hyphenated())]
    Number([u8; 16]),
    /// Any other string.
    Text(Box<str>),
}

// === impl Uid ===

impl From<&str> for Uid {
    fn from(text: &str) -> Self {
        let number = Uuid::try_parse(text).ok();
        let is_exact = |number: &Uuid| {
            let mut written = Uuid::encode_buffer();
            *number.hyphenated().encode_lower(&mut written) == *text
        };
        Self(match number.filter(is_exact) {
            Some(number) => UidRepr::Number(number.into_bytes()),
            None => UidRepr::Text(text.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_uid_is_preserved() {
        for text in [
            "6f1e0f3a-8a3b-4c59-9f0e-2f9d8f4b7c11",
            "6F1E0F3A-8A3B-4C59-9F0E-2F9D8F4B7C11",
            "{6f1e0f3a-8a3b-4c59-9f0e-2f9d8f4b7c11}",
            "6f1e0f3a8a3b4c599f0e2f9d8f4b7c11",
            "00000000-0000-0000-0000-000000000000",
            "u-web",
            "",
        ] {
            assert_eq!(Uid::from(text).to_string(), text);
        }
        assert!(std::mem::size_of::<Uid>() <= 24);
    }
}
