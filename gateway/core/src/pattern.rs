//! Regular expressions of routes. They have a bounded size, and match in linear time.

use std::collections::BTreeMap;
use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ast::{self, Ast, RepetitionKind, RepetitionRange};
use regex_syntax::hir::translate::TranslatorBuilder;

use crate::path;
use crate::route_error::RouteError;

/// Maximum [`size`] of a regular expression. It is far below the limit of the crate `regex`, so
/// that whatever passes [`check`] can be compiled.
const MAX_SIZE: u64 = 5000;
/// Maximum number of capture groups. A search needs memory for each group in each state.
const MAX_GROUPS: usize = 32;
/// Cost of a compiled expression besides its [`size`].
const BASE_COST: u64 = 50;
/// Maximum size of the cache of a regular expression in each thread, in bytes.
const CACHE_LIMIT: usize = 256 << 10;

/// Compiled regular expressions of a configuration, by their text.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    compiled: BTreeMap<String, Arc<Regex>>,
    /// Expressions of the previous configuration that this configuration has not needed so far.
    reusable: BTreeMap<String, Arc<Regex>>,
    /// Whether expressions are only validated. See [`Patterns::for_validation`].
    is_validation_only: bool,
}

// === impl Patterns ===

impl Patterns {
    /// Returns an instance that finds all errors, but compiles the empty expression in place of
    /// each valid expression. This saves time, because controllers validate all routes in each
    /// reconcile.
    pub(crate) fn for_validation() -> Patterns {
        Patterns {
            is_validation_only: true,
            ..Patterns::default()
        }
    }

    /// Returns an instance that reuses the expressions of `previous`, until [`Self::finish`].
    pub(crate) fn reusing(previous: &Patterns) -> Patterns {
        Patterns {
            reusable: previous.compiled.clone(),
            ..Patterns::default()
        }
    }

    /// Releases the expressions that only the previous configuration has.
    pub(crate) fn finish(&mut self) {
        self.reusable.clear();
    }

    /// Compiles a regular expression, without implied anchors. Equal expressions share one `Arc`,
    /// because each clone of a `Regex` would allocate its own caches.
    pub(crate) fn compile(&mut self, pattern: &str) -> Result<Arc<Regex>, RouteError> {
        if let Some(known) = self.compiled.get(pattern) {
            return Ok(Arc::clone(known));
        }

        let regex = if let Some(known) = self.reusable.remove(pattern) {
            known
        } else {
            check(pattern)?;
            // Paths are ASCII. With Unicode, each `\w` would need tens of kilobytes.
            let mut builder = RegexBuilder::new(if self.is_validation_only { "" } else { pattern });
            builder.unicode(false).dfa_size_limit(CACHE_LIMIT);
            Arc::new(
                builder
                    .build()
                    .map_err(|_| RouteError::Regex(pattern.to_owned()))?,
            )
        };
        self.compiled.insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

/// Checks the syntax and the size of a regular expression, without compiling it.
pub(crate) fn check(pattern: &str) -> Result<(), RouteError> {
    let invalid = || RouteError::Regex(pattern.to_owned());

    let tree = parse(pattern).ok_or_else(invalid)?;
    if size(&tree) > MAX_SIZE {
        return Err(invalid());
    }

    let mut translator = TranslatorBuilder::new().unicode(false).utf8(false).build();
    let translated = translator
        .translate(pattern, &tree)
        .map_err(|_| invalid())?;
    if translated.properties().explicit_captures_len() > MAX_GROUPS {
        return Err(invalid());
    }
    Ok(())
}

/// Returns a measure of the time and memory that a node needs to compile a regular expression: 50,
/// and about 1 for each character after repetitions are written out.
pub fn cost(pattern: &str) -> u64 {
    // An expression for a path is compiled in its translated form, which can be larger.
    let mut size = capped_size(pattern);
    if let Ok(translated) = for_normal_path(pattern)
        && translated != pattern
    {
        size = size.max(capped_size(&translated));
    }
    BASE_COST + size
}

/// Returns the [`size`] of an expression, or [`MAX_SIZE`] if it is larger or invalid.
fn capped_size(pattern: &str) -> u64 {
    match parse(pattern) {
        Some(tree) => size(&tree).min(MAX_SIZE),
        None => MAX_SIZE,
    }
}

fn parse(pattern: &str) -> Option<Ast> {
    ast::parse::Parser::new().parse(pattern).ok()
}

/// Estimates the number of states of an expression. With the Unicode flag, the result exceeds every
/// limit. The recursion is bounded, because the parser limits the nesting depth.
fn size(tree: &Ast) -> u64 {
    let is_unicode = |flags: &ast::Flags| flags.flag_state(ast::Flag::Unicode) == Some(true);
    let sum = |parts: &[Ast]| parts.iter().map(size).fold(0, u64::saturating_add);
    match tree {
        Ast::Flags(set) if is_unicode(&set.flags) => u64::MAX,
        Ast::Group(group) if group.flags().is_some_and(is_unicode) => u64::MAX,
        Ast::Group(group) => size(&group.ast).saturating_add(2 * u64::from(group.is_capturing())),
        Ast::Concat(concat) => sum(&concat.asts),
        Ast::Alternation(alternation) => sum(&alternation.asts).saturating_add(1),
        Ast::ClassBracketed(class) => {
            // A long class counts as one more state for each 16 bytes of its text.
            1 + (class.span.end.offset - class.span.start.offset) as u64 / 16
        }
        Ast::Repetition(repetition) => {
            let copies = match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(count)
                    | RepetitionRange::AtLeast(count)
                    | RepetitionRange::Bounded(_, count),
                ) => count.max(1),
                _ => 1,
            };
            size(&repetition.ast)
                .saturating_add(1)
                .saturating_mul(u64::from(copies))
        }
        _ => 1,
    }
}

/// Returns the text of an expression that is only plain text, followed by any number of `.*`.
pub(crate) fn literal_prefix(pattern: &str) -> Option<&str> {
    let start = pattern.trim_end_matches(".*");
    let is_plain = start
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_~".contains(&byte));
    if is_plain { Some(start) } else { None }
}

/// Translates an expression for decoded paths into one for their normal form, in which characters
/// such as a space are percent-encoded. A character class that lists such a character is an error,
/// because it could never match it.
pub(crate) fn for_normal_path(pattern: &str) -> Result<String, RouteError> {
    let mut translated = String::new();
    let mut characters = pattern.chars().peekable();
    // Nesting depth of character classes, and whether the outermost is negated.
    let mut class_depth = 0_usize;
    let mut is_negated = false;

    while let Some(first) = characters.next() {
        let escaped = if first == '\\' {
            characters.next()
        } else {
            None
        };

        // Determine which character this token matches literally, if any.
        let literal = match (first, escaped) {
            (_, Some('s')) if class_depth == 0 => Some(' '),
            // `%` already starts an escape in the normal form, so it stays as it is.
            (_, Some('%')) => None,
            (_, Some(character)) => Some(character),
            ('[', None) => {
                if class_depth == 0 {
                    is_negated = characters.peek() == Some(&'^');
                }
                class_depth += 1;
                None
            }
            (']', None) => {
                class_depth = class_depth.saturating_sub(1);
                None
            }
            ('%' | '<' | '>' | '?' | '^' | '{' | '|' | '}', None) => None,
            (character, None) => Some(character),
        };

        match literal.filter(|character| path::is_always_encoded(*character)) {
            Some(character) if class_depth == 0 => {
                translated.push_str("(?:");
                translated.extend(utf8_percent_encode(
                    &character.to_string(),
                    NON_ALPHANUMERIC,
                ));
                translated.push(')');
            }
            Some(_) if !is_negated => return Err(RouteError::Regex(pattern.to_owned())),
            _ => {
                translated.push(first);
                if let Some(escaped) = escaped {
                    translated.push(escaped);
                }
            }
        }
    }
    Ok(translated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_accepts_what_can_be_compiled() {
        for (pattern, is_valid) in [
            (r"(?i)/api/[^/]+/\w{1,255}(/|$)(.*)", true),
            (r"\w{1,2400}", true),
            (r"\b\B", true),
            ("(a{1,100}){1,100}", false),
            (r"(?u)\w", false),
            (r"\pL", false),
            ("(?!a)", false),
        ] {
            for mut patterns in [Patterns::for_validation(), Patterns::default()] {
                assert_eq!(patterns.compile(pattern).is_ok(), is_valid, "{pattern}");
            }
        }
    }

    #[test]
    fn capture_groups_are_limited() {
        assert!(check(&"(.?)".repeat(32)).is_ok() && check(&"(?:.?)".repeat(33)).is_ok());
        assert!(check(&"(.?)".repeat(33)).is_err());
    }

    #[test]
    fn cost_counts_repetitions_in_every_reading() {
        assert_eq!((cost("/a.*"), cost("(a{1,30}){1,20}")), (54, 1310));
        assert!(cost("(?x)#a{1000}") > 2000 && cost(")a{1000}(") > 2000);
    }

    #[test]
    fn uses_of_an_expression_share_it() {
        let mut patterns = Patterns::default();
        assert!(Arc::ptr_eq(
            &patterns.compile("a+").unwrap(),
            &patterns.compile("a+").unwrap()
        ));
    }

    #[test]
    fn unchanged_expressions_are_reused_and_others_released() {
        let mut first = Patterns::default();
        assert!(first.compile("a+").is_ok() && first.compile("b+").is_ok());
        let mut second = Patterns::reusing(&first);
        assert!(second.compile("a+").is_ok());
        second.finish();
        assert!(Arc::ptr_eq(&first.compiled["a+"], &second.compiled["a+"]));
        assert_eq!(Arc::strong_count(&first.compiled["b+"]), 1);
    }

    #[test]
    fn literals_get_the_escapes_of_the_normal_form() {
        for (pattern, expected) in [
            ("/bü?ro 1", Some("/b(?:%C3%BC)?ro(?:%20)1")),
            (r"/a\[\s\.%20", Some(r"/a(?:%5B)(?:%20)\.%20")),
            (
                r"^/(?P<a>[^ \]]{1,2}|[[:alpha:]]\d);$",
                Some(r"^/(?P<a>[^ \]]{1,2}|[[:alpha:]]\d);$"),
            ),
            ("/[a-z ]", None),
        ] {
            assert_eq!(for_normal_path(pattern).ok().as_deref(), expected);
        }
    }
}
