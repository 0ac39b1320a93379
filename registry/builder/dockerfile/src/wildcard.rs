//! Wildcards in the sources of `COPY` and `ADD`, with the syntax of Go's `filepath.Match`.

use std::iter::Peekable;
use std::str::Chars;

use crate::error::PatternError;
use crate::pattern::{Pattern, Token};

/// Maximum length of a pattern for paths: the maximum length of a path on Linux.
const MAX_LENGTH: usize = 4096;

/// Pattern for a whole name or path.
///
/// `*` matches any characters except `/`, and `?` one of them. `[a-z_]` and `[^a-z_]` are classes of characters. A
/// backslash escapes the next character.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wildcard(Pattern);

impl Wildcard {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// If it is too long, has a malformed class, or ends with a backslash.
    pub fn new(pattern: &str) -> Result<Self, PatternError> {
        compile(pattern, false).map(Self)
    }

    /// Returns whether the whole of a name or path matches.
    pub fn matches(&self, path: impl AsRef<[u8]>) -> bool {
        let path = path.as_ref();
        self.0.prefixes(path).last() == Some(&path.len())
    }
}

/// Returns whether a path has a `*`, `?` or `[` that is not escaped.
pub fn has_wildcards(path: &str) -> bool {
    let mut chars = path.chars();
    while let Some(c) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if matches!(c, '*' | '?' | '[') {
            return true;
        }
    }
    false
}

/// Compiles a pattern for paths. With `recursive`, `**` matches any number of directories.
pub(crate) fn compile(text: &str, recursive: bool) -> Result<Pattern, PatternError> {
    if text.len() > MAX_LENGTH {
        return Err(PatternError::TooLarge(MAX_LENGTH));
    }
    let invalid = |reason| PatternError::Invalid {
        pattern: text.to_owned(),
        reason,
    };
    let mut pattern = Pattern::default();
    let mut chars = text.chars().peekable();
    // Docker compares the end of the path if only plain text follows a leading `**`: `**.log` matches `a/b.log`.
    let is_suffix =
        |rest: &str| !rest.starts_with('/') && !rest.contains(['*', '?', '[', ']', '\\']);
    let is_suffix = text.strip_prefix("**").is_some_and(is_suffix);
    while let Some(c) = chars.next() {
        match c {
            '*' if recursive && chars.next_if_eq(&'*').is_some() => {
                chars.next_if_eq(&'/');
                let matches_all = is_suffix || chars.peek().is_none();
                pattern.push(if matches_all {
                    Token::Star(None)
                } else {
                    Token::Directories
                });
            }
            '*' => pattern.push(Token::Star(Some(b'/'))),
            '?' => pattern.push(Token::any_except('/')),
            '[' => pattern.push(read_class(&mut chars, recursive).ok_or_else(|| {
                invalid("malformed character class; write \\[ to match a bracket")
            })?),
            '\\' => pattern.push_char(
                chars
                    .next()
                    .ok_or_else(|| invalid("it ends with a backslash"))?,
            ),
            _ => pattern.push_char(c),
        }
    }
    Ok(pattern)
}

/// Reads a class after its `[`. It has at least one character, and `-` and `]` must be escaped. With
/// `is_strict`, a range such as `z-a` is an error, as it is in `.dockerignore`; otherwise it matches nothing.
fn read_class(chars: &mut Peekable<Chars>, is_strict: bool) -> Option<Token> {
    let member = |chars: &mut Peekable<Chars>| match chars.next()? {
        '-' | ']' => None,
        '\\' => chars.next(),
        c => Some(c),
    };
    let negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    loop {
        let first = member(chars)?;
        let last = if chars.next_if_eq(&'-').is_some() {
            member(chars)?
        } else {
            first
        };
        if is_strict && last < first {
            return None;
        }
        ranges.push(first..=last);
        if chars.next_if_eq(&']').is_some() {
            return Some(Token::Class { ranges, negated });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pattern: &str, matching: &[&str], others: &[&str]) {
        let wildcard = Wildcard::new(pattern).unwrap();
        for path in matching.iter().chain(others) {
            assert_eq!(
                wildcard.matches(path),
                matching.contains(path),
                "{pattern} {path}"
            );
        }
    }

    #[test]
    fn matching() {
        check("*.rs", &["a.rs", ".rs", "a.rs.rs"], &["a.rss", "src/a.rs"]);
        check("src/**", &["src/a"], &["src/a/b"]);
        check("?.?", &["é.ü"], &["/.a", "ab.c", ".a"]);
        check("v[0-9_é]", &["v7", "v_", "vé"], &["v", "va", "v77"]);
        check(r"[^\]a-c][!x]", &["d!", "dx"], &["]x", "bx", "dy"]);
        check(r"\*[[]", &["*["], &["a["]);
        check("", &[""], &["a"]);
        assert!(Wildcard::new("a??b").unwrap().matches(b"a\xe2\x82b"));
    }

    #[test]
    fn invalid_patterns() {
        for pattern in [
            "[",
            "[]",
            "[^]",
            "x*[a",
            "[a-]",
            "[-a]",
            "a\\",
            &"a".repeat(MAX_LENGTH + 1),
        ] {
            assert!(Wildcard::new(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn many_stars_do_not_backtrack() {
        check(&format!("{}b", "*a".repeat(100)), &[], &[&"a".repeat(255)]);
    }

    #[test]
    fn detection() {
        assert!(["a*", "a?", "[a]", r"\\*"].into_iter().all(has_wildcards));
        assert!(!["a", r"a\*", "]", "\\"].into_iter().any(has_wildcards));
    }
}
