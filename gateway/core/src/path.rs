//! Forms of a path: the normal one, which routes match, and the others in which a backend may understand it.

use std::borrow::Cow;
use std::collections::BTreeSet;

/// Characters besides letters and digits that mean the same to backends whether they are percent-encoded or not.
const ORDINARY: &[u8] = b"-._~!$&'()*+,=:@";
/// Characters that separate the parts of a path, but only on some backends if they are percent-encoded.
const SEPARATORS: &[u8] = b"/;";

/// Beginnings of what some backends cut off a segment: parameters, a query, a fragment and white space.
const IGNORED_SUFFIXES: [&str; 8] = [";", "%3B", "%3F", "%23", "%20", "%09", "%0A", "%0D"];

/// Maximum number of readings. Only a path with many kinds of irregular spellings has more.
pub(crate) const MAX_READINGS: usize = 32;

/// Texts of which a path must have one for a function to change it, and that function.
type Step = (&'static [&'static str], fn(&str) -> String);

/// Steps with which some backends interpret a path and others do not, in the order in which they take them.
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
    let hides_parent = decoded
        .split('/')
        .any(|segment| segment != ".." && names_parent(segment));
    (!hides_parent).then(|| Cow::Owned(resolve_dot_segments(&merge_slashes(&decoded))))
}

/// Whether a path is in normal form, and has no other reading.
pub(crate) fn is_plain(path: &str) -> bool {
    let is_plain = |pair: &[u8]| match pair {
        [b'/', b'/' | b'.'] => false,
        [_, byte] => *byte == b'/' || is_ordinary(*byte),
        _ => true,
    };
    path.as_bytes().windows(2).all(is_plain)
}

/// Returns all paths as which backends may understand a valid path. If these are more than [`MAX_READINGS`], so is the
/// result, but it can be incomplete.
pub(crate) fn readings(path: &str) -> BTreeSet<String> {
    let mut readings = BTreeSet::from_iter(normalize_escapes(path));
    for (triggers, step) in OPTIONAL_STEPS {
        let affected = readings
            .iter()
            .filter(|reading| triggers.iter().any(|it| reading.contains(it)));
        let more: Vec<String> = affected.map(|reading| step(reading)).collect();
        readings.extend(more);
        if readings.len() > MAX_READINGS {
            break;
        }
    }
    readings
}

/// Whether the meaning of `..` in a valid path is open to more doubts than [`readings`] covers: it leaves the root, or is
/// combined with other irregular spellings, which backends resolve in any order.
pub(crate) fn has_irregular_parent(path: &str) -> bool {
    let mut depth = Some(0_usize);
    for segment in path.split('/').skip(1).filter(|segment| *segment != ".") {
        depth = depth.and_then(|it| {
            if segment == ".." {
                it.checked_sub(1)
            } else {
                Some(it + 1)
            }
        });
    }
    has_parent_segment(path)
        && (depth.is_none() || path.contains(['%', ';']) || path.contains("//"))
}

/// Whether a backend may find the segment `..` in a path.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    !is_plain(path) && normalize_escapes(path).is_some_and(|path| path.split('/').any(names_parent))
}

/// Returns a path without the differences that lenient backends ignore: case, a trailing slash, dots and white space
/// around a segment, and all that follows an encoded `?` or `#`. The escapes of `path` must be normalized.
pub(crate) fn fold(path: &str) -> String {
    let path = path
        .split("%3F")
        .next()
        .and_then(|it| it.split("%23").next())
        .unwrap_or(path);
    let mut folded = String::with_capacity(path.len());
    for segment in path.split('/') {
        let text = percent_encoding::percent_decode_str(segment).decode_utf8_lossy();
        let is_padding = |character: char| character.is_whitespace() || character.is_control();
        let text = text
            .trim_start_matches(is_padding)
            .trim_end_matches(|it| it == '.' || is_padding(it));
        if text.is_empty() {
            continue;
        }
        folded.push('/');
        if text.is_ascii() {
            text.bytes()
                .for_each(|byte| push_encoded(&mut folded, byte.to_ascii_lowercase()));
        } else {
            // Through upper case, because Java and .NET take letters such as the dotless `ı` for those of ASCII.
            text.to_uppercase()
                .to_lowercase()
                .bytes()
                .for_each(|byte| push_encoded(&mut folded, byte));
        }
    }
    if folded.is_empty() {
        "/".to_owned()
    } else {
        folded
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

/// Decodes ordinary characters, keeps separators as they are, and encodes other bytes with upper-case digits.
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

fn names_parent(segment: &str) -> bool {
    let mut parts = segment.split("%2F").flat_map(|part| part.split("%5C"));
    let is_ignored =
        |rest: &str| rest.is_empty() || IGNORED_SUFFIXES.iter().any(|it| rest.starts_with(it));
    parts.any(|part| part.strip_prefix("..").is_some_and(is_ignored))
}

/// Parsers of URLs take what follows two leading slashes for a host.
fn remove_authority(path: &str) -> String {
    match path.strip_prefix("//") {
        Some(rest) => format!(
            "/{}",
            rest.trim_start_matches('/')
                .split_once('/')
                .map_or("", |it| it.1)
        ),
        None => path.to_owned(),
    }
}

/// Servlet containers ignore `;` and the rest of its segment.
fn remove_parameters(path: &str) -> String {
    let names = path
        .split('/')
        .map(|segment| segment.split_once(';').map_or(segment, |it| it.0));
    Vec::from_iter(names).join("/")
}

/// A further proxy and the application behind it may each decode the path.
fn decode_again(path: &str) -> String {
    let mut parts = path.split("%25");
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let escape = part
            .get(..2)
            .and_then(|digits| normalize_escapes(&format!("%{digits}")));
        let rest = if escape.is_some() { &part[2..] } else { part };
        decoded.extend([escape.as_deref().unwrap_or("%25"), rest]);
    }
    decoded
}

fn merge_slashes(path: &str) -> String {
    let mut previous = None;
    path.chars()
        .filter(|character| previous.replace(*character) != Some('/') || *character != '/')
        .collect()
}

/// Implements RFC 3986, section 5.2.4.
fn resolve_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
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
