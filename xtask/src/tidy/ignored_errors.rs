//! Finds errors of decodings and of requests that become a default or `None`, without a log line or a stated reason.
//!
//! Types are not known here: a decoding is recognized by the name of its function, and a request by `.await`.

use std::collections::BTreeMap;

use crate::sources::{self, Source};
use crate::syntax;

/// Start of the comment that says why ignoring an error is correct.
const MARKER: &str = "// Error ignored: ";

/// Folders that contain no code of the product.
const EXEMPT_FOLDERS: &[&str] = &["e2e/", "xtask/"];

/// Calls that drop the error of a result.
const DISCARDS: &[&str] = &[
    ".map_or(",
    ".map_or_else(|_|",
    ".ok()",
    ".unwrap_or(",
    ".unwrap_or_default()",
    ".unwrap_or_else(|_|",
];

/// Methods that pass an error on. `inspect_err` is not among them, because it handles the error.
const ADAPTERS: &[&str] = &[
    "and_then",
    "as_deref",
    "as_ref",
    "cloned",
    "context",
    "map",
    "map_err",
    "transpose",
    "with_context",
];

/// Ends of the paths of functions that decode.
const DECODERS: &[&str] = &[
    "decode",
    "decode_response",
    "deserialize",
    "from_json",
    "from_pem_slice",
    "from_reader",
    "from_slice",
    "from_value",
    "parse_x509",
    "parse_x509_certificate",
    "parse_x509_pem",
    "pem::parse_many",
    "serde_json::from_str",
    "serde_saphyr::from_str",
    "yaml::parse",
];

/// Functions that are awaited, but make no request.
const LOCAL_WAITS: &[&str] = &[
    "acquire",
    "acquire_owned",
    "changed",
    "kill",
    "next",
    "readable",
    "recv",
    "shutdown",
    "spawn_blocking",
    "wait_for",
];

/// Last call, field or variable of an expression.
struct Tail<'a> {
    /// Code before the name.
    before: &'a str,
    /// Name or path, without type arguments at its end.
    name: &'a str,
    /// For a call, the code up to the end of its last argument.
    up_to_arguments: Option<&'a str>,
}

/// Returns all violations, one line each.
pub fn check(sources: &[Source]) -> Vec<String> {
    let is_product = |source: &&Source| {
        !EXEMPT_FOLDERS
            .iter()
            .any(|folder| source.path.starts_with(*folder))
    };
    sources::without_tests(sources)
        .into_iter()
        .filter(is_product)
        .flat_map(violations)
        .collect()
}

fn violations(source: &Source) -> Vec<String> {
    let code = syntax::code(&source.text);
    let mut origins = BTreeMap::new();
    for (at, discard) in DISCARDS
        .iter()
        .flat_map(|discard| code.match_indices(*discard))
    {
        let stays_an_error = code[at + discard.len()..].trim_start().starts_with("Err(");
        if !stays_an_error && let Some(what) = origin(&code[..at]) {
            origins.insert(code[..at].matches('\n').count(), what);
        }
    }

    let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
    let describe = |(index, what): (usize, &str)| {
        format!(
            "{}:{}: the error of a {what} is dropped; return it, log it with `inspect_err`, or write `{MARKER}REASON` above",
            source.path,
            index + 1
        )
    };
    origins
        .into_iter()
        .filter(|(index, _)| !has_reason(&lines, *index))
        .map(describe)
        .collect()
}

/// Returns "decoding" or "request" if the expression at the end of `code` is the result of one.
fn origin(code: &str) -> Option<&'static str> {
    let Tail {
        before,
        name,
        up_to_arguments,
    } = tail(code);
    match (before.strip_suffix('.'), up_to_arguments) {
        (Some(future), None) if name == "await" => is_request(future).then_some("request"),
        (None, None) => origin(up_to_value(before, name)?),
        (_, Some(_)) if is_one_of(name, DECODERS) => Some("decoding"),
        (Some(receiver), Some(closure)) if name == "and_then" => {
            origin(closure).or_else(|| origin(receiver))
        }
        (Some(receiver), Some(_)) if ADAPTERS.contains(&name) => origin(receiver),
        _ => None,
    }
}

/// Whether the future at the end of `code` may be a request.
fn is_request(code: &str) -> bool {
    let future = tail(code);
    match future.up_to_arguments {
        Some(inner) if is_one_of(future.name, &["timeout"]) => is_request(inner),
        _ => !is_one_of(future.name, LOCAL_WAITS),
    }
}

/// Returns `code` up to the end of the last value that the current function has bound to a variable.
fn up_to_value<'a>(code: &'a str, variable: &str) -> Option<&'a str> {
    let function = code.rfind("fn ").unwrap_or(0);
    let binding = function + code[function..].rfind(&format!("let {variable} ="))?;
    let end = syntax::find_outside_brackets(code, binding, b";");
    code[end..].starts_with(';').then(|| &code[..end])
}

fn tail(code: &str) -> Tail<'_> {
    let mut code = code.trim_end();
    let up_to_arguments = code.strip_suffix(')');
    if up_to_arguments.is_some() {
        let mut depth = 0;
        let open = code.rfind(|letter: char| {
            depth += i32::from(letter == ')') - i32::from(letter == '(');
            depth == 0
        });
        code = &code[..open.unwrap_or(0)];
    }
    if code.ends_with('>') {
        code = &code[..code.rfind("::<").unwrap_or(code.len())];
    }

    let before = code
        .trim_end_matches(|letter: char| letter.is_alphanumeric() || matches!(letter, '_' | ':'));
    Tail {
        before,
        name: &code[before.len()..],
        up_to_arguments,
    }
}

fn is_one_of(path: &str, ends: &[&str]) -> bool {
    ends.iter()
        .filter_map(|end| path.strip_suffix(*end))
        .any(|rest| rest.is_empty() || rest.ends_with("::"))
}

/// Whether a comment with the [`MARKER`] is directly above a line, or above a line that it continues.
fn has_reason(lines: &[&str], index: usize) -> bool {
    let mut current = lines[index];
    for &above in lines[..index].iter().rev() {
        if above.starts_with(MARKER) {
            return true;
        }
        if above.starts_with("//") {
            continue;
        }
        if !current.starts_with('.') && !above.ends_with('=') {
            return false;
        }
        current = above;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_count(path: &str, text: &str, expected: usize) {
        let found = check(&[Source {
            path: path.to_owned(),
            text: text.to_owned(),
        }]);
        assert_eq!(found.len(), expected, "{text}: {found:?}");
    }

    #[test]
    fn dropped_errors_are_found_in_the_product() {
        for text in FOUND {
            check_count("a/src/b.rs", text, 1);
            check_count("a/tests/b.rs", text, 0);
            check_count("e2e/src/b.rs", text, 0);
        }
    }

    #[test]
    fn handled_errors_and_other_results_are_allowed() {
        for text in ALLOWED {
            check_count("a/src/b.rs", text, 0);
        }
    }

    const FOUND: &[&str] = &[
        "serde_json::from_slice(&bytes).ok()",
        "serde_json::from_str::<Vec<(u8, u8)>>(text(a))\n    .map(f)\n    .unwrap_or_default()",
        "Pod::deserialize(object).unwrap_or_else(|_| Pod::default())",
        "STANDARD.decode(text).map_or(0, |bytes| bytes.len())",
        "read(path).and_then(|bytes| Pod::from_json(&bytes)).ok()",
        "client.list::<Pod>(None).await.unwrap_or(Vec::new())",
        "timeout(LIMIT, client.get(name)).await.ok()?.ok()",
        "fn f() { let pods = client.list().await; g(); pods.as_ref().ok() }",
        "// It does not matter.\nrequest.await.ok()",
        "// Error ignored: \nrequest.await.ok()",
        "// Error ignored: it is a probe.\nfirst.await.ok();\nsecond.await.ok();",
    ];

    const ALLOWED: &[&str] = &[
        "serde_json::from_slice(&bytes).inspect_err(|error| warn!(%error)).ok()",
        "request.await.unwrap_or_else(|error| fallback(error))",
        "timeout(LIMIT, request).await.unwrap_or(Err(Error::Timeout))",
        "// Error ignored: it is a probe,\n// which is repeated.\nrequest.await.ok()",
        "// Error ignored: it is a probe.\nlet pod =\n    request\n        .await\n        .ok();",
        "request.await?.name.unwrap_or_default()",
        "timeout(LIMIT, events.recv()).await.ok()",
        "text.parse::<u16>().ok()",
        "HeaderValue::from_str(text).ok()",
        "fn f() { let pods = list().await; }\nfn g(pods: Option<u8>) { pods.unwrap_or_default() }",
        "#[cfg(test)]\nfn f() { request.await.ok() }",
    ];
}
