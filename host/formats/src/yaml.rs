//! Parses YAML to JSON values.
//!
//! The deserializer of serde-saphyr is large and generic, so each crate that calls it compiles a copy of its own. These
//! functions are not generic, and all their callers share one copy.

use serde_json::Value;
pub use serde_saphyr::{Error, Options};

/// Parses a text with one document.
///
/// # Errors
/// If the text is not YAML, has several documents, or exceeds a limit of `options`. The error has line and column.
/// Its message quotes the text, which may contain secrets; the message of
/// [`Error::without_snippet`] does not.
pub fn parse(text: &str, options: Options) -> Result<Value, Box<Error>> {
    serde_saphyr::from_str_with_options(text, options).map_err(Box::new)
}

/// Parses a text with any number of documents, and skips empty ones.
///
/// # Errors
/// Returns the first error in any document, like [`parse`].
pub fn parse_documents(text: &str, options: Options) -> Result<Vec<Value>, Box<Error>> {
    serde_saphyr::from_multiple_with_options(text, options).map_err(Box::new)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn empty_documents_are_skipped() {
        let documents = parse_documents("a: 1\n---\n---\n- b\n", Options::default()).unwrap();

        assert_eq!(documents, [json!({"a": 1}), json!(["b"])]);
    }

    #[test]
    fn errors_have_the_line_without_its_text() {
        let error = parse("a: secret\na: secret\n", Options::default()).unwrap_err();
        let message = error.without_snippet().to_string();

        assert!(
            message.contains("line 2") && !message.contains("secret"),
            "{message}"
        );
    }
}
