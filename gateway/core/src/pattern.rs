//! Regular expressions of routes. They have a bounded size, and match in linear time.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::bytes::{Regex, RegexBuilder};

use crate::path;
use crate::route_error::RouteError;

/// Maximum size of a compiled regular expression, and of its cache in each thread, in bytes.
const SIZE_LIMIT: usize = 256 << 10;

/// Compiles a regular expression, without implied anchors.
pub(crate) fn compile(pattern: &str) -> Result<Regex, RouteError> {
    // Paths are ASCII. With Unicode, a few `\w` would exceed the size limit.
    let mut builder = RegexBuilder::new(pattern);
    builder.unicode(false).size_limit(SIZE_LIMIT).dfa_size_limit(SIZE_LIMIT);
    builder.build().map_err(|_| RouteError::Regex(pattern.to_owned()))
}

/// Translates an expression for decoded paths into one for their normal form, in which characters such as a space are
/// percent-encoded. A character class that lists such a character is an error, because it could never match it.
pub(crate) fn for_normal_path(pattern: &str) -> Result<String, RouteError> {
    let (mut translated, mut characters) = (String::new(), pattern.chars().peekable());
    // Nesting depth of character classes, and whether the outermost is negated.
    let (mut depth, mut is_negated) = (0_usize, false);
    while let Some(first) = characters.next() {
        let escaped = characters.next_if(|_| first == '\\');
        let literal = match (first, escaped) {
            (_, Some('s')) if depth == 0 => Some(' '),
            (_, Some(it)) => Some(it).filter(|it| *it != '%'),
            ('[', None) => {
                is_negated = if depth == 0 { characters.peek() == Some(&'^') } else { is_negated };
                depth += 1;
                None
            }
            (']', None) => {
                depth = depth.saturating_sub(1);
                None
            }
            _ => Some(first).filter(|it| !"%<>?^{|}".contains(*it)),
        };
        match literal.filter(|it| path::is_always_encoded(*it)) {
            Some(it) if depth == 0 => {
                translated.push_str("(?:");
                translated.extend(utf8_percent_encode(&it.to_string(), NON_ALPHANUMERIC));
                translated.push(')');
            }
            Some(_) if !is_negated => return Err(RouteError::Regex(pattern.to_owned())),
            _ => translated.extend([first].into_iter().chain(escaped)),
        }
    }
    Ok(translated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_get_the_escapes_of_the_normal_form() {
        for (pattern, expected) in [
            ("/bü?ro 1", Some("/b(?:%C3%BC)?ro(?:%20)1")),
            (r"/a\[\s\.%20", Some(r"/a(?:%5B)(?:%20)\.%20")),
            (r"^/(?P<a>[^ \]]{1,2}|[[:alpha:]]\d);$", Some(r"^/(?P<a>[^ \]]{1,2}|[[:alpha:]]\d);$")),
            ("/[a-z ]", None),
        ] {
            assert_eq!(for_normal_path(pattern).ok().as_deref(), expected);
        }
    }
}
