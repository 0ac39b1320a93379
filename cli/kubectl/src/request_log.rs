//! Prints the warnings of the API server, and with `-v` each request, to stderr.

use std::collections::BTreeSet;
use std::time::Duration;

use http::{Method, Response, Uri, header};
use parking_lot::Mutex;

use crate::error::{Result, message};

/// Lowest `-v` that prints each request, as in kubectl.
const REQUESTS_LEVEL: u8 = 6;
/// Lowest `-v` that also prints the headers of responses.
const HEADERS_LEVEL: u8 = 8;
/// Maximum number of warnings that are remembered, to print each only once.
const MAX_REMEMBERED_WARNINGS: usize = 1000;

/// Settings and warnings of the process, which runs one command.
struct RequestLog {
    verbosity: u8,
    warnings_as_errors: bool,
    warnings: BTreeSet<String>,
}

static LOG: Mutex<RequestLog> = Mutex::new(RequestLog {
    verbosity: 0,
    warnings_as_errors: false,
    warnings: BTreeSet::new(),
});

/// Sets the values of `-v` and `--warnings-as-errors`.
pub fn configure(verbosity: u8, warnings_as_errors: bool) {
    let mut log = LOG.lock();
    log.verbosity = verbosity;
    log.warnings_as_errors = warnings_as_errors;
}

/// Prints what the user wants to see of a request. Request headers and bodies are never printed: they have credentials.
pub fn observe<B>(method: &Method, uri: &Uri, response: Option<&Response<B>>, elapsed: Duration) {
    let mut log = LOG.lock();
    if log.verbosity >= REQUESTS_LEVEL {
        let status = response.map_or_else(
            || "failed".to_owned(),
            |response| response.status().to_string(),
        );
        report!(
            "{method} {uri} {status} in {} milliseconds",
            elapsed.as_millis()
        );
    }
    let Some(headers) = response.map(Response::headers) else {
        return;
    };
    if log.verbosity >= HEADERS_LEVEL {
        for (name, value) in headers
            .iter()
            .filter(|(name, _)| **name != header::SET_COOKIE)
        {
            report!("    {name}: {}", String::from_utf8_lossy(value.as_bytes()));
        }
    }
    for value in headers.get_all(header::WARNING) {
        for text in warning_texts(&String::from_utf8_lossy(value.as_bytes())) {
            if log.warnings.contains(&text) {
                continue;
            }
            report!("Warning: {text}");
            if log.warnings.len() < MAX_REMEMBERED_WARNINGS {
                log.warnings.insert(text);
            }
        }
    }
}

/// Fails if there were warnings and `--warnings-as-errors` is set.
pub fn check_warnings() -> Result<()> {
    let log = LOG.lock();
    match log.warnings.len() {
        1 if log.warnings_as_errors => message("1 warning received"),
        count @ 2.. if log.warnings_as_errors => message(format!("{count} warnings received")),
        _ => Ok(()),
    }
}

/// Returns the texts with code 299 in a `Warning` header (RFC 7234, section 5.5). Proxies can join several headers.
fn warning_texts(header: &str) -> Vec<String> {
    let mut texts = Vec::new();
    let mut chars = header.chars();
    loop {
        let head: String = chars.by_ref().take_while(|c| *c != '"').collect();
        if head.is_empty() {
            return texts;
        }
        let mut text = String::new();
        while let Some(c) = chars.next().filter(|c| *c != '"') {
            text.extend(if c == '\\' { chars.next() } else { Some(c) });
        }
        if head.trim_start_matches([',', ' ']).starts_with("299 ") && !text.is_empty() {
            texts.push(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_headers_are_parsed() {
        assert_eq!(
            warning_texts(r#"299 - "a \"b\", c", 110 - "stale", 299 - "d""#),
            ["a \"b\", c", "d"]
        );
        assert!(warning_texts("299 - ").is_empty());
    }
}
