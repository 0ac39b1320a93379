//! Normalization of paths, so that the gateway and a backend agree on what a request is for.

use std::borrow::Cow;

/// Returns the normal form of an absolute path (RFC 3986, section 6.2.2), in which adjacent slashes are also merged.
///
/// Returns `None` for a path that is malformed, or that leads to a parent directory on some backends only: those that
/// decode `%2F`, take a backslash as a separator, or ignore `;` and what follows it in a segment.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    if is_plain(path) {
        return Some(Cow::Borrowed(path));
    }
    let decoded = normalize_escapes(path)?;
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ if hides_dot_segment(segment) => return None,
            _ => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    Some(Cow::Owned(format!("/{}", segments.join("/"))))
}

/// Whether a path has nothing that normalization could change or reject.
fn is_plain(path: &str) -> bool {
    let is_special = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | b'\\' | 0x80..]);
    !path.as_bytes().windows(2).any(is_special)
}

/// Decodes unreserved characters, and encodes other bytes with upper-case digits if they were encoded or are not ASCII.
fn normalize_escapes(path: &str) -> Option<String> {
    let mut normal = String::with_capacity(path.len());
    let mut bytes = path.bytes();
    while let Some(first) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        let (byte, is_encoded) = match first {
            b'%' => (u8::try_from(digit()? * 16 + digit()?).ok()?, true),
            b'\\' => return None,
            _ => (first, !first.is_ascii()),
        };
        if byte == 0 {
            return None;
        }
        if is_encoded && !byte.is_ascii_alphanumeric() && !b"-._~".contains(&byte) {
            normal.push_str(percent_encoding::percent_encode_byte(byte));
        } else {
            normal.push(char::from(byte));
        }
    }
    Some(normal)
}

fn hides_dot_segment(segment: &str) -> bool {
    let mut parts = segment.split("%2F").flat_map(|part| part.split("%5C"));
    parts.any(|part| part == ".." || part.starts_with("..;") || part.starts_with("..%3B"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes() {
        for (path, expected) in [
            ("/", "/"),
            ("/a/b.txt", "/a/b.txt"),
            ("//a///b//", "/a/b/"),
            ("/a/./b/../c", "/a/c"),
            ("/a/b/..", "/a/"),
            ("/../../etc", "/etc"),
            ("/..", "/"),
            ("/public/%2e%2E/%61dmin", "/admin"),
            ("/.well-known/..x", "/.well-known/..x"),
            ("/group%2fproject/%20", "/group%2Fproject/%20"),
            ("/%252e%252e/a", "/%252e%252e/a"),
            ("/é", "/%C3%A9"),
        ] {
            assert_eq!(normalize(path).as_deref(), Some(expected), "{path}");
            assert_eq!(normalize(expected).as_deref(), Some(expected), "{expected}");
        }
    }

    #[test]
    fn rejects_malformed_and_ambiguous_paths() {
        for path in
            ["", "*", "/%", "/%4", "/%zz", "/a%00", "/a\\b", "/a/..%2fb", "/a%5c%2e%2e%5cb", "/a/..;x/b"]
        {
            assert_eq!(normalize(path), None, "{path}");
        }
    }
}
