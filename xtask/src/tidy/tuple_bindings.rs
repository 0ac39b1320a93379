//! Finds statements that pack several bindings into one `let` with a tuple on both sides.

use crate::sources::Source;
use crate::syntax;

/// Returns all violations in a file, one line each.
pub fn check(source: &Source) -> Vec<String> {
    let code = syntax::without_literals(&source.text);
    let packed =
        syntax::occurrences(&code, "let").filter(|at| is_packed(&code[at + "let".len()..]));

    let describe = |at: usize| {
        let line = code[..at].matches('\n').count() + 1;
        format!(
            "{}:{line}: write one binding per `let`, not a tuple on both sides",
            source.path
        )
    };
    packed.map(describe).collect()
}

/// Whether the code after a `let` assigns a tuple expression to a tuple pattern. With `if`, `while` or `else`, no
/// semicolon follows the tuple: these test several values at once, and are allowed.
fn is_packed(code: &str) -> bool {
    if !code.trim_start().starts_with('(') {
        return false;
    }

    let pattern_end = syntax::find_outside_brackets(code, 0, b"=;");
    let Some(value) = code[pattern_end..].strip_prefix('=').map(str::trim_start) else {
        return false;
    };
    if !value.starts_with('(') {
        return false;
    }

    let close = syntax::block_end(value, 0);
    let has_comma = syntax::find_outside_brackets(value, 1, b",") < close;
    has_comma
        && value
            .get(close + 1..)
            .is_some_and(|rest| rest.trim_start().starts_with(';'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_text(text: &str) -> Vec<String> {
        check(&Source {
            path: "a/src/b.rs".to_owned(),
            text: text.to_owned(),
        })
    }

    #[test]
    fn packed_bindings_are_found() {
        for text in [
            "\nlet (a, b) = (x, y);",
            "\nlet (mut a, _, (c, d)) = (\"text\", f(1, 2), pair());",
            "\nlet (a, b): (u8, Vec<u8>) =\n    (\n        x, // Comment.\n        y,\n    );",
        ] {
            let expected = "a/src/b.rs:2: write one binding per `let`, not a tuple on both sides";
            assert_eq!(check_text(text), [expected], "{text}");
        }
    }

    #[test]
    fn other_tuples_are_allowed() {
        for text in [
            "let pair = (x, y);",
            "let (a, b) = channel(x, y);",
            "let (a, b) = (self.split)(x, y);",
            "let (a, b) = (x, y).into();",
            "let (a, b) = if c { (x, y) } else { (y, x) };",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "if let (Some(a), Some(b)) = (x, y) {}",
            "// let (a, b) = (x, y);",
        ] {
            assert!(check_text(text).is_empty(), "{text}");
        }
    }
}
