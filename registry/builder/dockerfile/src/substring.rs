//! Removes and replaces parts of a value, for `${name#pattern}`, `${name%pattern}` and `${name/pattern/text}`.
//!
//! As in BuildKit, only `*` and `?` are special in these patterns, and they do not match a line feed.

use crate::error::ExpandError;
use crate::pattern::{Pattern, Token};

/// Part of a value that a pattern removes.
#[derive(Clone, Copy)]
pub(crate) struct Trim {
    /// Whether it is a suffix, and not a prefix.
    pub(crate) suffix: bool,
    /// Whether it is the longest match, and not the shortest.
    pub(crate) longest: bool,
}

/// Returns a value without the prefix or suffix that matches a pattern.
pub(crate) fn trim(
    value: &str,
    pattern: &str,
    part: Trim,
    budget: &mut usize,
) -> Result<String, ExpandError> {
    // A suffix is a prefix of the reversed value.
    let text: String = if part.suffix {
        value.chars().rev().collect()
    } else {
        value.to_owned()
    };
    let lengths = prefixes(&compile(pattern, part.suffix)?, &text, budget)?;
    let length = if part.longest {
        lengths.last()
    } else {
        lengths.first()
    }
    .copied()
    .unwrap_or(0);
    Ok(if part.suffix {
        &value[..value.len() - length]
    } else {
        &value[length..]
    }
    .to_owned())
}

/// Returns the parts of a value around the first `limit` matches of a pattern. Each match is the longest at its offset.
pub(crate) fn split<'a>(
    value: &'a str,
    pattern: &str,
    limit: usize,
    budget: &mut usize,
) -> Result<Vec<&'a str>, ExpandError> {
    let pattern = compile(pattern, false)?;
    let mut parts = Vec::new();
    let mut end = 0;
    for at in value.char_indices().map(|(at, _)| at).chain([value.len()]) {
        if parts.len() == limit {
            break;
        }
        if at >= end
            && let Some(length) = prefixes(&pattern, &value[at..], budget)?.pop()
            // An empty match does not count directly after another match.
            && (length > 0 || at > end || parts.is_empty())
        {
            parts.push(&value[end..at]);
            end = at + length;
        }
    }
    parts.push(&value[end..]);
    Ok(parts)
}

fn prefixes(pattern: &Pattern, text: &str, budget: &mut usize) -> Result<Vec<usize>, ExpandError> {
    pattern
        .prefixes_within(text.as_bytes(), budget)
        .ok_or(ExpandError::TooExpensive)
}

fn compile(text: &str, reversed: bool) -> Result<Pattern, ExpandError> {
    // Each character, and whether it is escaped.
    let mut elements = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == '\\' {
            let escaped = chars
                .next()
                .filter(|next| matches!(next, '*' | '?' | '\\' | '/' | '}'));
            elements.push((
                escaped.ok_or_else(|| ExpandError::InvalidPattern(text.to_owned()))?,
                true,
            ));
        } else {
            elements.push((c, false));
        }
    }
    if reversed {
        elements.reverse();
    }
    let mut pattern = Pattern::default();
    for element in elements {
        match element {
            ('*', false) => pattern.push(Token::Star(Some(b'\n'))),
            ('?', false) => pattern.push(Token::any_except('\n')),
            (c, _) => pattern.push_char(c),
        }
    }
    Ok(pattern)
}
