//! Parses the files from which `fileKeyRef` takes environment variables (KEP-3721).
//!
//! A line is empty, a comment, or `NAME='value'`. The value is literal and can span lines. Unlike
//! the kubelet since 1.35, the parser also accepts `NAME=value`, where the value is the rest of the
//! line.

/// Maximum size of all files that one container uses, in bytes.
pub const MAX_FILE_BYTES: usize = 1 << 20;
const MAX_VALUE_BYTES: usize = 64 << 10;

/// Invalid line. The error quotes none of the content, which can be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct SyntaxError {
    line: usize,
    problem: Problem,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("expected NAME='value'")]
    NoAssignment,
    #[error("expected a name directly before =")]
    NoName,
    #[error("the value is longer than 64 KiB")]
    ValueTooLong,
    #[error("the closing quote is missing")]
    UnclosedQuote,
    #[error("only a comment can follow the closing quote")]
    TextAfterQuote,
    #[error("use single quotes instead of double quotes")]
    DoubleQuotes,
}

/// Returns the first value of a variable, or `None` if the file does not define it.
///
/// # Errors
/// If that definition, or a line before it, is invalid.
pub fn find<'a>(file: &'a [u8], key: &str) -> Result<Option<&'a [u8]>, SyntaxError> {
    let mut rest = file.trim_ascii_start();
    while !rest.is_empty() {
        let start = file.len() - rest.len();
        let error = |problem| SyntaxError {
            line: file[..start].split(|byte| *byte == b'\n').count(),
            problem,
        };

        let (line, next_lines) = split_line(rest);
        if line.starts_with(b"#") {
            rest = next_lines.trim_ascii_start();
            continue;
        }
        let (name, _) = split_at_byte(line, b'=').ok_or_else(|| error(Problem::NoAssignment))?;
        if name.last().is_none_or(u8::is_ascii_whitespace) {
            return Err(error(Problem::NoName));
        }

        let (value, remainder) = split_value(&rest[name.len() + 1..]).map_err(error)?;
        if name == key.as_bytes() {
            if value.len() > MAX_VALUE_BYTES {
                return Err(error(Problem::ValueTooLong));
            }
            return Ok(Some(value));
        }
        rest = remainder.trim_ascii_start();
    }
    Ok(None)
}

/// Returns the value at the start of `text`, and the lines after it.
fn split_value(text: &[u8]) -> Result<(&[u8], &[u8]), Problem> {
    match text {
        [b'\'', quoted @ ..] => {
            let (value, remainder) = split_at_byte(quoted, b'\'').ok_or(Problem::UnclosedQuote)?;
            let (trailer, rest) = split_line(remainder);
            match trailer.trim_ascii_start() {
                [] | [b'#', ..] => Ok((value, rest)),
                _ => Err(Problem::TextAfterQuote),
            }
        }
        [b'"', ..] => Err(Problem::DoubleQuotes),
        // As in a shell, the value ends at the space.
        [b' ' | b'\t', ..] => {
            let (_, rest) = split_line(text);
            Ok((&[], rest))
        }
        _ => {
            let (line, rest) = split_line(text);
            Ok((line.trim_ascii_end(), rest))
        }
    }
}

fn split_line(text: &[u8]) -> (&[u8], &[u8]) {
    split_at_byte(text, b'\n').unwrap_or((text, &text[..0]))
}

fn split_at_byte(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_first_definition() {
        for (file, expected) in [
            (
                "# it's A='0'\n\n  A='$x \"y\"' # note\nA='2'",
                Ok(Some("$x \"y\"")),
            ),
            ("B='\nA=1\n'\r\nA='two\nlines'\r\n", Ok(Some("two\nlines"))),
            ("A=a=b\r\n", Ok(Some("a=b"))),
            ("A= 'x'", Ok(Some(""))),
            ("AB='1'\n", Ok(None)),
            ("B='1'\nA='x", Err(2)),
            ("A ='x'", Err(1)),
            ("A='x'y", Err(1)),
            ("A=\"x\"", Err(1)),
            ("secret\nA='x'", Err(1)),
        ] {
            let found = find(file.as_bytes(), "A").map_err(|error| error.line);
            assert_eq!(
                found,
                expected.map(|value| value.map(str::as_bytes)),
                "{file}"
            );
        }
    }
}
