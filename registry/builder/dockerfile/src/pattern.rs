//! Matches compiled patterns without backtracking, in time proportional to the pattern's length times the text's.
//!
//! Texts are bytes, because file names are. A byte that is not UTF-8 counts as one character.

use std::ops::RangeInclusive;

/// Part of a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Token {
    /// This text.
    Literal(String),
    /// One character that is in one of the ranges, or in none of them.
    Class {
        ranges: Vec<RangeInclusive<char>>,
        negated: bool,
    },
    /// Any number of characters other than this one.
    Star(Option<u8>),
    /// Any number of directories: nothing, or a text that ends with `/`.
    Directories,
}

impl Token {
    /// Returns the token for one character other than `separator`.
    pub(crate) fn any_except(separator: char) -> Self {
        Self::Class {
            ranges: vec![separator..=separator],
            negated: true,
        }
    }

    /// Returns the offsets at which this token can end if it begins at one of `starts`. Both are strictly ascending.
    fn advance(&self, text: &[u8], mut starts: Vec<usize>) -> Vec<usize> {
        match self {
            Self::Literal(literal) => {
                starts.retain(|start| text[*start..].starts_with(literal.as_bytes()));
                starts.iter_mut().for_each(|start| *start += literal.len());
                starts
            }
            Self::Class { ranges, negated } => {
                let end = |start: usize| {
                    let (c, length) = first_char(&text[start..])?;
                    (ranges.iter().any(|range| range.contains(&c)) != *negated)
                        .then_some(start + length)
                };
                starts.into_iter().filter_map(end).collect()
            }
            Self::Star(separator) => {
                let mut ends: Vec<usize> = Vec::new();
                for mut at in starts {
                    if ends.last().is_some_and(|last| at <= *last) {
                        continue;
                    }
                    ends.push(at);
                    while let Some((_, length)) = first_char(&text[at..])
                        && Some(text[at]) != *separator
                    {
                        at += length;
                        ends.push(at);
                    }
                }
                ends
            }
            Self::Directories => {
                let first = starts.first().copied().unwrap_or(text.len());
                starts.extend(
                    (first..text.len())
                        .filter(|at| text[*at] == b'/')
                        .map(|at| at + 1),
                );
                starts.sort();
                starts.dedup();
                starts
            }
        }
    }
}

/// Sequence of tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pattern(Vec<Token>);

impl Pattern {
    /// Appends a token.
    pub(crate) fn push(&mut self, token: Token) {
        self.0.push(token);
    }

    /// Appends a character that matches itself.
    pub(crate) fn push_char(&mut self, c: char) {
        if let Some(Token::Literal(literal)) = self.0.last_mut() {
            literal.push(c);
        } else {
            self.0.push(Token::Literal(c.into()));
        }
    }

    /// Returns the lengths of all prefixes of a text that match, in ascending order.
    pub(crate) fn prefixes(&self, text: &[u8]) -> Vec<usize> {
        self.prefixes_within(text, &mut { usize::MAX })
            .unwrap_or_default()
    }

    /// Returns the [prefixes](Self::prefixes) and subtracts the work from `budget`, or `None` if that is not enough.
    pub(crate) fn prefixes_within(&self, text: &[u8], budget: &mut usize) -> Option<Vec<usize>> {
        let mut offsets = vec![0];
        for token in &self.0 {
            // Comparing 16 bytes of a literal takes about as long as any other step.
            let cost = if let Token::Literal(literal) = token {
                1 + literal.len() / 16
            } else {
                1
            };
            *budget = budget.checked_sub(offsets.len().saturating_mul(cost))?;
            offsets = token.advance(text, offsets);
            *budget = budget.checked_sub(offsets.len())?;
            if offsets.is_empty() {
                break;
            }
        }
        Some(offsets)
    }

    /// Returns whether a text that begins with `prefix` may match. If not, none does.
    pub(crate) fn may_match_after(&self, prefix: &[u8]) -> bool {
        let mut offsets = vec![0];
        for token in &self.0 {
            let reaches_end = |at: &usize| match token {
                Token::Literal(literal) => literal.as_bytes().starts_with(&prefix[*at..]),
                Token::Directories => true,
                Token::Class { .. } | Token::Star(_) => *at == prefix.len(),
            };
            if offsets.iter().any(reaches_end) {
                return true;
            }
            offsets = token.advance(prefix, offsets);
        }
        offsets.last() == Some(&prefix.len())
    }
}

/// Returns the first character of a text, and its length in bytes.
fn first_char(text: &[u8]) -> Option<(char, usize)> {
    let first = *text.first()?;
    if first.is_ascii() {
        return Some((first.into(), 1));
    }
    let valid = text[..text.len().min(4)].utf8_chunks().next()?.valid();
    Some(
        valid
            .chars()
            .next()
            .map_or((char::REPLACEMENT_CHARACTER, 1), |c| (c, c.len_utf8())),
    )
}
