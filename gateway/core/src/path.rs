//! The forms in which the gateway and its backends can understand a path.
//!
//! - The *normal form* ([`normalize`]) is what routes match. For `/a//./%62` it is `/a/b`.
//! - A *reading* ([`readings`]) is a path that some backend may understand. For example, a servlet
//!   container reads `/a;x/b` as `/a/b`.
//! - The *folded form* ([`fold`]) omits the differences that lenient backends ignore. For
//!   `/Admin./` it is `/admin`.
//!
//! [`crate::spelling`] uses these forms to keep clients from bypassing a protected route.

use std::borrow::Cow;
use std::collections::BTreeSet;

/// Characters besides letters and digits that mean the same to backends whether they are
/// percent-encoded or not.
const ORDINARY: &[u8] = b"-._~!$&'()*+,=:@";
/// Characters that separate the parts of a path, but only on some backends if they are
/// percent-encoded.
const SEPARATORS: &[u8] = b"/;";

/// Beginnings of what some backends cut off a segment: parameters, a query, a fragment and white
/// space.
const IGNORED_SUFFIXES: [&str; 8] = [";", "%3B", "%3F", "%23", "%20", "%09", "%0A", "%0D"];

/// Maximum number of readings. Only a path with many kinds of irregular spellings has more.
pub(crate) const MAX_READINGS: usize = 32;

/// Transformation of a path: the substrings that trigger it, and the function that applies it.
type Step = (&'static [&'static str], fn(&str) -> String);

/// Steps with which some backends interpret a path and others do not, in the order in which they
/// take them.
const OPTIONAL_STEPS: [Step; 8] = [
    (&["//"], remove_authority),
    (&[";"], remove_parameters),
    (&["%25"], decode_again),
    (&["%2F"], |path| path.replace("%2F", "/")),
    (&["%5C"], |path| path.replace("%5C", "/")),
    (&[";", "%3B"], |path| {
        remove_parameters(&path.replace("%3B", ";"))
    }),
    (&["//"], merge_slashes),
    (&["/."], resolve_dot_segments),
];

/// Returns the normal form of an absolute path (RFC 3986, section 6.2.2), in which adjacent slashes
/// are also merged.
///
/// Returns `None` for a path that is malformed, or that leads to a parent directory on some
/// backends only: those that decode `%2F`, take a backslash as a separator, or ignore `;` and what
/// follows it in a segment.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    if is_plain(path) {
        return Some(Cow::Borrowed(path));
    }

    let decoded = normalize_escapes(path)?;
    let hides_parent = decoded
        .split('/')
        .any(|segment| segment != ".." && may_mean_parent(segment));
    if hides_parent {
        return None;
    }
    Some(Cow::Owned(resolve_dot_segments(&merge_slashes(&decoded))))
}

/// Whether a path is in normal form, and has no other reading.
pub(crate) fn is_plain(path: &str) -> bool {
    let is_plain_pair = |pair: &[u8]| match pair {
        [b'/', b'/' | b'.'] => false,
        [_, byte] => *byte == b'/' || is_ordinary(*byte),
        _ => true,
    };
    path.as_bytes().windows(2).all(is_plain_pair)
}

/// Returns all readings of a valid path. The search stops early once it has found more than
/// [`MAX_READINGS`], so such a result can be incomplete.
pub(crate) fn readings(path: &str) -> BTreeSet<String> {
    let Some(path) = normalize_escapes(path) else {
        return BTreeSet::new();
    };

    // A backend may take or skip each step, so keep both results.
    let mut readings = BTreeSet::from([path]);
    for (triggers, step) in OPTIONAL_STEPS {
        let affected = readings
            .iter()
            .filter(|reading| triggers.iter().any(|trigger| reading.contains(trigger)));
        let new_readings: Vec<String> = affected.map(|reading| step(reading)).collect();
        readings.extend(new_readings);
        if readings.len() > MAX_READINGS {
            break;
        }
    }
    readings
}

/// Returns whether a valid path uses `..` in a way that [`readings`] does not cover. That is the
/// case if `..` leaves the root, or is combined with other irregular spellings, which backends
/// resolve in any order.
pub(crate) fn has_irregular_parent(path: &str) -> bool {
    has_parent_segment(path)
        && (leaves_root(path) || path.contains(['%', ';']) || path.contains("//"))
}

fn leaves_root(path: &str) -> bool {
    let mut depth = 0_usize;
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." if depth == 0 => return true,
            ".." => depth -= 1,
            _ => depth += 1,
        }
    }
    false
}

/// Whether a backend may find the segment `..` in a path.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    !is_plain(path)
        && normalize_escapes(path).is_some_and(|path| path.split('/').any(may_mean_parent))
}

/// Returns a path without the differences that lenient backends ignore: case, a trailing slash,
/// dots and white space around a segment, and all that follows an encoded `?` or `#`. The escapes
/// of `path` must be normalized.
pub(crate) fn fold(path: &str) -> String {
    let path = text_before(path, "%3F");
    let path = text_before(path, "%23");

    let mut folded = String::with_capacity(path.len());
    for segment in path.split('/') {
        let text = percent_encoding::percent_decode_str(segment).decode_utf8_lossy();
        let is_padding = |character: char| character.is_whitespace() || character.is_control();
        let text = text
            .trim_start_matches(is_padding)
            .trim_end_matches(|character| character == '.' || is_padding(character));
        if text.is_empty() {
            continue;
        }

        folded.push('/');
        if text.is_ascii() {
            for byte in text.bytes() {
                push_encoded(&mut folded, byte.to_ascii_lowercase());
            }
        } else {
            // Convert to upper case first, because Java and .NET treat letters such as the dotless
            // `ı` as equal to ASCII letters.
            for byte in text.to_uppercase().to_lowercase().bytes() {
                push_encoded(&mut folded, byte);
            }
        }
    }

    if folded.is_empty() {
        "/".to_owned()
    } else {
        folded
    }
}

/// Returns the text before the first `delimiter`, or the whole text if there is no delimiter.
fn text_before<'a>(text: &'a str, delimiter: &str) -> &'a str {
    match text.split_once(delimiter) {
        Some((start, _)) => start,
        None => text,
    }
}

/// Whether the normal form has a character only with percent-encoding.
pub(crate) fn is_always_encoded(character: char) -> bool {
    !u8::try_from(character).is_ok_and(|byte| is_ordinary(byte) || SEPARATORS.contains(&byte))
}

fn is_ordinary(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || ORDINARY.contains(&byte)
}

fn push_encoded(path: &mut String, byte: u8) {
    if is_ordinary(byte) {
        path.push(char::from(byte));
    } else {
        path.push_str(percent_encoding::percent_encode_byte(byte));
    }
}

/// Decodes ordinary characters, keeps separators as they are, and encodes other bytes with
/// upper-case digits. Returns `None` for a malformed escape, a NUL byte or a literal backslash.
fn normalize_escapes(path: &str) -> Option<String> {
    let mut normal = String::with_capacity(path.len());
    let mut bytes = path.bytes();
    while let Some(first) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        match first {
            b'%' => match u8::try_from(digit()? * 16 + digit()?).ok()? {
                0 => return None,
                byte => push_encoded(&mut normal, byte),
            },
            b'\\' | 0 => return None,
            _ if SEPARATORS.contains(&first) => normal.push(char::from(first)),
            _ => push_encoded(&mut normal, first),
        }
    }
    Some(normal)
}

/// Returns whether some backend finds `..` in a segment, as in `..;x` or `a%2F..`.
fn may_mean_parent(segment: &str) -> bool {
    let mut parts = segment.split("%2F").flat_map(|part| part.split("%5C"));
    let is_ignored = |rest: &str| {
        rest.is_empty()
            || IGNORED_SUFFIXES
                .iter()
                .any(|suffix| rest.starts_with(suffix))
    };
    parts.any(|part| part.strip_prefix("..").is_some_and(is_ignored))
}

/// Turns `//host/a` into `/a`, as URL parsers do.
fn remove_authority(path: &str) -> String {
    let Some(rest) = path.strip_prefix("//") else {
        return path.to_owned();
    };
    match rest.trim_start_matches('/').split_once('/') {
        Some((_host, path)) => format!("/{path}"),
        None => "/".to_owned(),
    }
}

/// Removes `;` and the rest of its segment, as servlet containers do.
fn remove_parameters(path: &str) -> String {
    let segments: Vec<_> = path
        .split('/')
        .map(|segment| text_before(segment, ";"))
        .collect();
    segments.join("/")
}

/// Decodes a path a second time, so that `%2561` becomes `a`. This happens if a further proxy and
/// the application behind it both decode the path.
fn decode_again(path: &str) -> String {
    let mut parts = path.split("%25");
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let escape = part
            .get(..2)
            .and_then(|digits| normalize_escapes(&format!("%{digits}")));
        match escape {
            Some(escape) => decoded.extend([escape.as_str(), &part[2..]]),
            None => decoded.extend(["%25", part]),
        }
    }
    decoded
}

fn merge_slashes(path: &str) -> String {
    let mut merged = String::with_capacity(path.len());
    for character in path.chars() {
        let is_repeated_slash = character == '/' && merged.ends_with('/');
        if !is_repeated_slash {
            merged.push(character);
        }
    }
    merged
}

/// Resolves the segments `.` and `..` (RFC 3986, section 5.2.4).
fn resolve_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }

    // A final dot segment names a directory, so the result ends with a slash.
    if matches!(path.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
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
            ("/%40a%3ab/[c];d%3b", "/@a:b/%5Bc%5D;d%3B"),
        ] {
            assert_eq!(normalize(path).as_deref(), Some(expected), "{path}");
            assert_eq!(normalize(expected).as_deref(), Some(expected), "{expected}");
        }
    }

    #[test]
    fn rejects_malformed_and_ambiguous_paths() {
        for path in [
            "",
            "*",
            "/%",
            "/%4",
            "/%zz",
            "/a%00",
            "/a\\b",
            "/a/..%2fb",
            "/a%5c%2e%2e%5cb",
            "/a/..;x/b",
            "/a/..%20/b",
        ] {
            assert_eq!(normalize(path), None, "{path}");
        }
    }

    #[test]
    fn gives_up_on_too_many_readings() {
        let count = readings("//h/a;x/%2541/%2F/%5C/%3Bx//./a").len();
        assert!(
            (MAX_READINGS + 1..=2 * MAX_READINGS).contains(&count),
            "{count}"
        );
    }

    #[test]
    fn lists_the_readings() {
        for (path, expected) in [
            ("/a/100%25", "/a/100%25"),
            ("/a%2fb", "/a%2Fb /a/b"),
            ("/a%252fb", "/a%252fb /a%2Fb /a/b"),
            ("//a/b", "//a/b /a/b /b"),
            ("/a;x%2Fb/c", "/a/b/c /a/c /a;x%2Fb/c /a;x/b/c"),
            ("/a/../b", "/a/../b /b"),
        ] {
            assert_eq!(Vec::from_iter(readings(path)).join(" "), expected, "{path}");
        }
    }
}
