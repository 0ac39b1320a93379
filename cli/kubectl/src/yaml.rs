//! Reads and writes YAML 1.1, like kubectl.

use serde_json::Value;

mod write;

pub use write::to_string;

/// Maximum size of a file.
const MAX_BYTES: usize = 64 << 20;

/// Syntax error in YAML or JSON.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub struct ParseError {
    /// Line, starting at 1.
    pub line: u64,
    /// Column, starting at 1.
    pub column: u64,
    /// Description of the error.
    pub reason: String,
}

/// Parses all documents of a file, and skips empty ones.
pub fn parse(bytes: &[u8]) -> Result<Vec<Value>, ParseError> {
    let error_at_start = |reason: String| ParseError {
        line: 1,
        column: 1,
        reason,
    };
    if bytes.len() > MAX_BYTES {
        return Err(error_at_start(format!("more than {} MiB", MAX_BYTES >> 20)));
    }
    let text =
        std::str::from_utf8(bytes).map_err(|error| utf8_error(bytes, error.valid_up_to()))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.trim_start().starts_with('{')
        && let Some(documents) = json_documents(text)
    {
        return Ok(documents);
    }
    parse_within(text, 2_000_000, MAX_BYTES)
}

/// Like [`parse`], with limits for the number of nodes and the size of all scalars, also of those that aliases repeat.
pub fn parse_within(
    text: &str,
    max_nodes: usize,
    max_bytes: usize,
) -> Result<Vec<Value>, ParseError> {
    let budget = serde_saphyr::budget! {
        max_nodes: max_nodes,
        max_events: 4 * max_nodes,
        max_documents: 10_000,
        max_depth: 256,
        max_total_scalar_bytes: max_bytes,
    };
    let options = serde_saphyr::options! {
        budget: budget,
        legacy_octal_numbers: true,
        strict_booleans: false,
        with_snippet: false,
    };
    let documents =
        formats::yaml::parse_documents(text, options).map_err(|error| parse_error(&error))?;
    Ok(documents
        .into_iter()
        .filter(|document| !document.is_null())
        .collect())
}

/// Parses concatenated JSON documents. Returns `None` for invalid JSON: the YAML parser then reports the error.
fn json_documents(text: &str) -> Option<Vec<Value>> {
    let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(text)
        .into_iter()
        .collect();
    // Error ignored: the text is then parsed as YAML.
    documents.ok()
}

fn parse_error(error: &serde_saphyr::Error) -> ParseError {
    let error = error.without_snippet();
    let (line, column) = error
        .location()
        .map_or((1, 1), |location| (location.line(), location.column()));
    let mut reason = error.to_string();
    // `ParseError` already shows the location, so remove it from the reason.
    for location in [
        format!(" at line {line}, column {column}"),
        format!("error: line {line} column {column}: "),
    ] {
        reason = reason.replace(&location, "");
    }
    ParseError {
        line,
        column,
        reason: reason.lines().next().unwrap_or_default().trim().to_owned(),
    }
}

fn utf8_error(bytes: &[u8], offset: usize) -> ParseError {
    let before = bytes.get(..offset).unwrap_or_default();
    let line = before.iter().filter(|byte| **byte == b'\n').count() as u64 + 1;
    let column = before
        .iter()
        .rev()
        .take_while(|byte| **byte != b'\n')
        .count() as u64
        + 1;
    ParseError {
        line,
        column,
        reason: "not UTF-8".to_owned(),
    }
}

#[cfg(test)]
mod tests;
