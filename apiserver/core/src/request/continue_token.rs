//! Continue token of a paged list: the revision of the first page, and the key of the next object.

use api::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use crate::errors::ApiError;
use crate::response::Response;

/// Returns the 410 error for a list whose revision has been compacted. If the request has a
/// continue token, the error contains a new token that continues at the latest revision.
pub fn expired(token: &str) -> ApiError {
    let Some(token) = ContinueToken::parse(token) else {
        return Status::expired("The resourceVersion for the provided list is too old.").into();
    };

    let at_latest_revision = ContinueToken {
        revision: 0,
        remaining: None,
        ..token
    };
    let mut status = Status::expired(api::status::CONTINUE_EXPIRED).to_json();
    status["metadata"]["continue"] = at_latest_revision.encode().into();
    Box::new(Response::document(http::StatusCode::GONE, &status))
}

/// Position in a paged list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContinueToken {
    /// Revision of all pages; 0 for an inconsistent list, which continues at the latest revision.
    pub revision: u64,
    /// Key of the first object of the next page, relative to the list's prefix.
    pub start: String,
    /// Number of remaining objects, if known.
    pub remaining: Option<u64>,
}

// === impl ContinueToken ===

impl ContinueToken {
    /// Encodes the token for clients.
    pub fn encode(&self) -> String {
        let remaining = self
            .remaining
            .map(|count| count.to_string())
            .unwrap_or_default();
        BASE64.encode(format!(
            "v1\n{}\n{remaining}\n{}",
            self.revision, self.start
        ))
    }

    /// Parses a token that [`ContinueToken::encode`] returned.
    pub fn parse(text: &str) -> Option<ContinueToken> {
        // Error ignored: the caller refuses an invalid token.
        let bytes = BASE64.decode(text).ok()?;
        let text = String::from_utf8(bytes).ok()?;
        let mut parts = text.splitn(4, '\n');
        if parts.next() != Some("v1") {
            return None;
        }

        let revision = parts.next()?.parse().ok()?;
        let remaining = match parts.next()? {
            "" => None,
            count => Some(count.parse().ok()?),
        };

        // The client controls the token, so accept only a key that is relative to the prefix.
        let start = parts.next()?;
        if start.starts_with('/') || start.split('/').any(|part| part == "..") {
            return None;
        }
        Some(ContinueToken {
            revision,
            start: start.to_owned(),
            remaining,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_token_is_replaced_by_an_inconsistent_one() {
        let token = ContinueToken {
            revision: 17,
            start: "b".into(),
            remaining: Some(3),
        };
        let status = crate::object::parse(&expired(&token.encode()).body.to_bytes()).expect("JSON");
        let next = status["metadata"]["continue"]
            .as_str()
            .and_then(ContinueToken::parse);
        assert_eq!(
            next,
            Some(ContinueToken {
                revision: 0,
                start: "b".into(),
                remaining: None
            })
        );
    }

    #[test]
    fn tokens_round_trip_and_invalid_ones_are_rejected() {
        for remaining in [None, Some(3)] {
            let token = ContinueToken {
                revision: 17,
                start: "default/web-1".into(),
                remaining,
            };
            assert_eq!(ContinueToken::parse(&token.encode()), Some(token));
        }
        assert_eq!(ContinueToken::parse("nonsense!"), None);
        assert_eq!(
            ContinueToken::parse(&BASE64.encode("v1\n3\n\n/secrets/x")),
            None
        );
    }
}
