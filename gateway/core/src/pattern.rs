//! Regular expressions of routes. They have a bounded size, and match in linear time.

use regex::bytes::{Regex, RegexBuilder};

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
