//! Parses JSONPath templates.

use serde_json::Value;

use super::{Operand, PathSegment, TemplateNode};

/// Maximum nesting of ranges and filters, because the parser is recursive.
const MAX_DEPTH: usize = 32;

/// Longer operators come first, because the first match counts.
const OPERATORS: [&str; 6] = ["==", "!=", "<=", ">=", "<", ">"];

/// Reason why a template or a path cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("unclosed action")]
    UnclosedAction,
    #[error("not in range, nothing to end")]
    EndWithoutRange,
    #[error("too many nested ranges")]
    TooManyRanges,
    #[error("unclosed range: {{end}} is missing")]
    UnclosedRange,
    #[error("unrecognized text in action: {0:?}")]
    TrailingText(String),
    #[error("unrecognized character in action: U+{code:04X} '{character}'")]
    UnrecognizedCharacter { character: char, code: u32 },
    #[error("a field name is missing")]
    MissingFieldName,
    #[error("unterminated quoted string")]
    UnterminatedString,
    #[error("unterminated array")]
    UnterminatedArray,
    #[error("too many nested filters")]
    TooManyFilters,
    #[error("unterminated filter")]
    UnterminatedFilter,
    #[error("unrecognized identifier {0:?}")]
    UnrecognizedIdentifier(String),
    #[error("invalid array index {0}")]
    InvalidIndex(String),
    #[error("step must be > 0")]
    InvalidStep,
}

pub(super) fn template(text: &str) -> Result<Vec<TemplateNode>, SyntaxError> {
    // Ranges without `{end}` so far: their path, and the nodes before them.
    let mut open: Vec<(Vec<PathSegment>, Vec<TemplateNode>)> = Vec::new();
    let mut nodes = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let Some(start) = rest.find('{') else {
            nodes.push(TemplateNode::Text(rest.to_owned()));
            break;
        };
        let (before, action) = rest.split_at(start);
        if !before.is_empty() {
            nodes.push(TemplateNode::Text(before.to_owned()));
        }
        let end = action_end(action).ok_or(SyntaxError::UnclosedAction)?;
        let inside = action.get(1..end).unwrap_or_default();
        rest = action.get(end + 1..).unwrap_or_default();
        match inside.trim() {
            "end" => {
                let (steps, outer) = open.pop().ok_or(SyntaxError::EndWithoutRange)?;
                let body = std::mem::replace(&mut nodes, outer);
                nodes.push(TemplateNode::Range(steps, body));
            }
            word if word == "range" || word.starts_with("range ") => {
                if open.len() >= MAX_DEPTH {
                    return Err(SyntaxError::TooManyRanges);
                }
                let steps = path(word.get(5..).unwrap_or_default())?;
                open.push((steps, std::mem::take(&mut nodes)));
            }
            _ => nodes.append(&mut action_nodes(inside)?),
        }
    }
    if open.is_empty() {
        Ok(nodes)
    } else {
        Err(SyntaxError::UnclosedRange)
    }
}

/// Parses a text that is one path.
pub(super) fn path(text: &str) -> Result<Vec<PathSegment>, SyntaxError> {
    let mut cursor = Cursor::new(text, 0);
    let steps = cursor.path()?;
    cursor.expect_end()?;
    Ok(steps)
}

/// Returns the position of the brace that closes the action at the start of `text`. Ignores braces in quotes.
fn action_end(text: &str) -> Option<usize> {
    unquoted(text).find(|(_, c)| *c == '}').map(|(at, _)| at)
}

/// Iterates over the characters that are neither quoted nor escaped, with their positions.
fn unquoted(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut quote = None;
    let mut escaped = false;
    text.char_indices().filter(move |&(_, c)| {
        match (quote, c) {
            _ if escaped => escaped = false,
            (_, '\\') => escaped = true,
            (Some(open), c) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, _) => return true,
        }
        false
    })
}

/// Parses the quoted texts and paths of one action.
fn action_nodes(inside: &str) -> Result<Vec<TemplateNode>, SyntaxError> {
    let mut cursor = Cursor::new(inside, 0);
    let mut nodes = Vec::new();
    loop {
        cursor.skip_blanks();
        match cursor.peek() {
            None => return Ok(nodes),
            Some('"' | '\'') => nodes.push(TemplateNode::Text(cursor.quoted()?)),
            Some(_) => nodes.push(TemplateNode::Path(cursor.path()?)),
        }
    }
}

struct Cursor<'a> {
    rest: &'a str,
    depth: usize,
}

// === impl Cursor ===

impl<'a> Cursor<'a> {
    fn new(rest: &'a str, depth: usize) -> Self {
        Self { rest, depth }
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn consume(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn expect_end(&mut self) -> Result<(), SyntaxError> {
        self.skip_blanks();
        let rest = self.rest;
        if rest.is_empty() {
            Ok(())
        } else {
            Err(SyntaxError::TrailingText(rest.to_owned()))
        }
    }

    /// Parses a path up to a blank or an operator.
    fn path(&mut self) -> Result<Vec<PathSegment>, SyntaxError> {
        self.skip_blanks();
        let mut steps = Vec::new();
        let rooted = self.consume("$") || self.consume("@");
        loop {
            if self.consume("..") {
                steps.push(PathSegment::Recursive);
                if self.peek().is_some_and(|c| c != '[') {
                    steps.push(self.field()?);
                }
            } else if self.consume(".") {
                // A dot without a field name is the value itself.
                if self.peek().is_some_and(|c| !terminates(c)) {
                    steps.push(self.field()?);
                }
            } else if self.peek() == Some('[') {
                steps.push(self.bracket()?);
            } else {
                break;
            }
        }
        match self.peek() {
            Some(c) if steps.is_empty() && !rooted && !terminates(c) => {
                Err(SyntaxError::UnrecognizedCharacter {
                    character: c,
                    code: u32::from(c),
                })
            }
            _ => Ok(steps),
        }
    }

    fn field(&mut self) -> Result<PathSegment, SyntaxError> {
        let mut name = String::new();
        let mut rest = self.rest.char_indices();
        let mut end = self.rest.len();
        while let Some((at, c)) = rest.next() {
            match c {
                '\\' => name.extend(rest.next().map(|(_, c)| c)),
                c if terminates(c) => {
                    end = at;
                    break;
                }
                c => name.push(c),
            }
        }
        self.rest = self.rest.get(end..).unwrap_or_default();
        match &*name {
            "" => Err(SyntaxError::MissingFieldName),
            "*" => Ok(PathSegment::Wildcard),
            _ => Ok(PathSegment::Field(name)),
        }
    }

    fn quoted(&mut self) -> Result<String, SyntaxError> {
        let quote = self.peek().ok_or(SyntaxError::UnterminatedString)?;
        let mut text = String::new();
        let mut rest = self.rest.char_indices().skip(1);
        while let Some((at, c)) = rest.next() {
            match c {
                c if c == quote => {
                    self.rest = self.rest.get(at + 1..).unwrap_or_default();
                    return Ok(text);
                }
                '\\' => match rest.next().map(|(_, c)| c) {
                    Some('n') => text.push('\n'),
                    Some('t') => text.push('\t'),
                    Some('r') => text.push('\r'),
                    Some(c) => text.push(c),
                    None => break,
                },
                c => text.push(c),
            }
        }
        Err(SyntaxError::UnterminatedString)
    }

    fn bracket(&mut self) -> Result<PathSegment, SyntaxError> {
        if self.rest.starts_with("[?(") {
            return self.filter();
        }
        let end = bracket_end(self.rest).ok_or(SyntaxError::UnterminatedArray)?;
        let inside = self.rest.get(1..end).unwrap_or_default();
        self.rest = self.rest.get(end + 1..).unwrap_or_default();
        let parts = split_commas(inside)
            .into_iter()
            .map(|part| subscript(part, self.depth));
        let mut steps = parts.collect::<Result<Vec<PathSegment>, SyntaxError>>()?;
        Ok(if steps.len() == 1 {
            steps.remove(0)
        } else {
            PathSegment::Union(steps)
        })
    }

    fn filter(&mut self) -> Result<PathSegment, SyntaxError> {
        if self.depth >= MAX_DEPTH {
            return Err(SyntaxError::TooManyFilters);
        }
        let end = bracket_end(self.rest).ok_or(SyntaxError::UnterminatedFilter)?;
        let inside = self.rest.get(3..end).unwrap_or_default();
        let inside = inside
            .trim_end()
            .strip_suffix(')')
            .ok_or(SyntaxError::UnterminatedFilter)?;
        self.rest = self.rest.get(end + 1..).unwrap_or_default();
        let mut cursor = Cursor::new(inside, self.depth + 1);
        let left = cursor.operand()?;
        cursor.skip_blanks();
        let Some(operator) = OPERATORS
            .into_iter()
            .find(|operator| cursor.consume(operator))
        else {
            cursor.expect_end()?;
            return Ok(PathSegment::Filter(left, None));
        };
        let right = cursor.operand()?;
        cursor.expect_end()?;
        Ok(PathSegment::Filter(left, Some((operator, right))))
    }

    fn operand(&mut self) -> Result<Operand, SyntaxError> {
        self.skip_blanks();
        match self.peek() {
            Some('"' | '\'') => self
                .quoted()
                .map(|text| Operand::Literal(Value::String(text))),
            Some('@' | '$' | '.' | '[') => self.path().map(Operand::Path),
            _ => {
                let end = self
                    .rest
                    .find(|c: char| c.is_whitespace() || "=!<>".contains(c))
                    .unwrap_or(self.rest.len());
                let (word, rest) = self.rest.split_at(end);
                self.rest = rest;
                // Error ignored: the next line returns a syntax error.
                let literal: Option<Value> = serde_json::from_str(word).ok();
                literal
                    .map(Operand::Literal)
                    .ok_or_else(|| SyntaxError::UnrecognizedIdentifier(word.to_owned()))
            }
        }
    }
}

fn terminates(c: char) -> bool {
    c.is_whitespace() || ".,[]$@{}=!<>()\"'".contains(c)
}

/// Returns the position of the bracket that closes the one at the start of `text`.
fn bracket_end(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, c) in unquoted(text) {
        match c {
            '[' => depth += 1,
            ']' if depth == 1 => return Some(at),
            ']' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn split_commas(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (at, _) in unquoted(text).filter(|(_, c)| *c == ',') {
        parts.push(text.get(start..at).unwrap_or_default());
        start = at + 1;
    }
    parts.push(text.get(start..).unwrap_or_default());
    parts
}

/// Parses one part of `[…]`: an index, a slice, a quoted field name or `*`.
fn subscript(text: &str, depth: usize) -> Result<PathSegment, SyntaxError> {
    let text = text.trim();
    let invalid = || SyntaxError::InvalidIndex(text.to_owned());
    if text == "*" {
        return Ok(PathSegment::Wildcard);
    }
    if text.starts_with(['"', '\'']) {
        let mut cursor = Cursor::new(text, depth);
        let name = cursor.quoted()?;
        cursor.expect_end()?;
        return Ok(PathSegment::Field(name));
    }
    let number = |part: &str| match part.trim() {
        "" => Ok(None),
        part => part.parse::<i64>().map(Some).map_err(|_| invalid()),
    };
    let parts: Vec<&str> = text.split(':').collect();
    match parts.as_slice() {
        [one] => number(one)?.map(PathSegment::Index).ok_or_else(invalid),
        [from, to] => Ok(PathSegment::Slice(number(from)?, number(to)?, 1)),
        [from, to, step] => match number(step)?.unwrap_or(1) {
            step if step > 0 => Ok(PathSegment::Slice(number(from)?, number(to)?, step)),
            _ => Err(SyntaxError::InvalidStep),
        },
        _ => Err(invalid()),
    }
}
