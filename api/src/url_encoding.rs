//! Percent-encoding of the paths and queries of URLs (RFC 3986, section 2.1).
//!
//! Unlike browsers, Kubernetes rejects a `%` that two hexadecimal digits do not follow. So does the decoding here.

use std::borrow::Cow;

use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode,
};

/// All characters except the unreserved ones.
const COMPONENT: &AsciiSet = &without(NON_ALPHANUMERIC, b"-._~");

/// Characters that are encoded in a segment of a path.
const SEGMENT: &AsciiSet = &without(COMPONENT, b":@!$'()*+,;=");

/// Characters that are encoded in a whole path, which may already contain escapes.
const PATH: &AsciiSet = &without(SEGMENT, b"&/%[]");

/// Encodes all but the unreserved characters. The result is valid in any part of a URL, and in the name of a header.
pub fn encode(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, COMPONENT)
}

/// Encodes a segment of a path. Characters that are valid there, such as the `:` in `system:node`, stay as they are.
pub fn encode_segment(segment: &str) -> PercentEncode<'_> {
    utf8_percent_encode(segment, SEGMENT)
}

/// Encodes the characters that are not valid in a path. Slashes and existing escapes stay as they are.
pub fn encode_path(path: &str) -> PercentEncode<'_> {
    utf8_percent_encode(path, PATH)
}

/// Decodes a segment of a path. Returns `None` if an escape is invalid or the result is not UTF-8.
pub fn decode_segment(segment: &str) -> Option<String> {
    if find_invalid_escape(segment).is_some() {
        return None;
    }
    percent_decode_str(segment)
        .decode_utf8()
        .ok()
        .map(Cow::into_owned)
}

/// Decodes the name or value of a query parameter: like [`decode_segment`], but `+` is a space.
pub fn decode_query_component(text: &str) -> Option<String> {
    if text.contains('+') {
        decode_segment(&text.replace('+', " "))
    } else {
        decode_segment(text)
    }
}

/// Returns the byte offset of the first `%` that two hexadecimal digits do not follow.
pub fn find_invalid_escape(text: &str) -> Option<usize> {
    text.match_indices('%').map(|(at, _)| at).find(|at| {
        let digits = text.as_bytes().get(at + 1..at + 3);
        !digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    })
}

const fn without(set: &AsciiSet, characters: &[u8]) -> AsciiSet {
    match characters {
        [] => set.union(AsciiSet::EMPTY),
        [first, rest @ ..] => without(&set.remove(*first), rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_what_is_not_valid_in_each_part() {
        let text = "a-._~:=+&/%[ ?#é";
        assert_eq!(
            encode(text).to_string(),
            "a-._~%3A%3D%2B%26%2F%25%5B%20%3F%23%C3%A9"
        );
        assert_eq!(
            encode_segment(text).to_string(),
            "a-._~:=+%26%2F%25%5B%20%3F%23%C3%A9"
        );
        assert_eq!(encode_path(text).to_string(), "a-._~:=+&/%[%20%3F%23%C3%A9");
    }

    #[test]
    fn plus_is_a_space_only_in_a_query() {
        assert_eq!(
            decode_segment("a+b%2B%2f%252F").as_deref(),
            Some("a+b+/%2F")
        );
        assert_eq!(
            decode_query_component("a+b%2B%2f%252F").as_deref(),
            Some("a b+/%2F")
        );
    }

    #[test]
    fn rejects_invalid_escapes_and_invalid_utf8() {
        for text in ["%", "a%2", "%zz", "%+1", "%%41", "%é", "%FF"] {
            assert_eq!(
                (decode_segment(text), decode_query_component(text)),
                (None, None),
                "{text}"
            );
        }
    }
}
