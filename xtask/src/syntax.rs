//! As much of Rust's syntax as the code rules need: literals, comments, brackets, and items for tests.

use std::ops::Range;

/// Attribute of items that only tests use.
const CFG_TEST: &str = "#[cfg(test)]";

/// Returns a text in which comments and literals are replaced by spaces. Offsets and line numbers stay the same.
pub fn without_literals(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        let length = literal_length(rest);
        let (part, after) = rest.split_at(length.unwrap_or(letter.len_utf8()));
        if length.is_some() {
            out.push_str(&blank(part));
        } else {
            out.push(letter);
        }
        rest = after;
    }
    out
}

/// Like [`without_literals`], and also without the items for tests.
pub fn code(text: &str) -> String {
    let mut code = without_literals(text);
    for item in test_items(&code) {
        let spaces = blank(&code[item.clone()]);
        code.replace_range(item, &spaces);
    }
    code
}

fn blank(text: &str) -> String {
    text.bytes()
        .map(|byte| if byte == b'\n' { '\n' } else { ' ' })
        .collect()
}

/// Returns the length of the comment, string or character at the start of a text, if there is one.
fn literal_length(text: &str) -> Option<usize> {
    let until = |from: usize, end: &str| {
        text[from..]
            .find(end)
            .map_or(text.len(), |at| from + at + end.len())
    };
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(until(2, "\n")),
        [b'/', b'*', ..] => Some(until(2, "*/")),
        [b'r', b'"' | b'#', ..] => {
            let hashes = text[1..].bytes().take_while(|byte| *byte == b'#').count();
            let is_string = text[1 + hashes..].starts_with('"');
            is_string.then(|| until(2 + hashes, &format!("\"{}", "#".repeat(hashes))))
        }
        bytes @ [b'"', ..] => {
            let mut at = 1;
            while let Some(byte) = bytes.get(at).filter(|byte| **byte != b'"') {
                at += if *byte == b'\\' { 2 } else { 1 };
            }
            Some(text.len().min(at + 1))
        }
        [b'\'', b'\\', escaped, ..] if escaped.is_ascii() => Some(until(3, "'")),
        // Without a closing quote, this is a lifetime.
        [b'\'', ..] => text
            .char_indices()
            .nth(2)
            .filter(|(_, letter)| *letter == '\'')
            .map(|(at, _)| at + 1),
        _ => None,
    }
}

/// Returns the items, fields and statements that have `#[cfg(test)]`, in a text without literals.
pub fn test_items(code: &str) -> Vec<Range<usize>> {
    let item = |(start, _): (usize, &str)| {
        let from = start + CFG_TEST.len();
        // A comma ends a field or variant, but not the generics or bounds of an item.
        let head = &code[from..find_outside_brackets(code, from, b",;{")];
        let is_item = words(head)
            .any(|word| matches!(word, "fn" | "impl" | "struct" | "enum" | "const" | "type"));
        let end = find_outside_brackets(code, from, if is_item { b";{" } else { b",;{" });
        let end = if code[end..].starts_with('{') {
            block_end(code, end)
        } else {
            end
        };
        start..code.len().min(end + 1)
    };
    code.match_indices(CFG_TEST).map(item).collect()
}

/// Returns the offset of the first of `wanted` after `from` that is not in brackets, or of the bracket that closes the
/// surrounding block, or the length of the text. Angle brackets do not count.
pub fn find_outside_brackets(code: &str, from: usize, wanted: &[u8]) -> usize {
    let mut depth = 0;
    for (at, byte) in code.bytes().enumerate().skip(from) {
        match byte {
            _ if depth == 0 && wanted.contains(&byte) => return at,
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' if depth == 0 => return at,
            b')' | b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    code.len()
}

/// Returns the offset of the bracket that closes the one at `open`.
pub fn block_end(code: &str, open: usize) -> usize {
    find_outside_brackets(code, open + 1, b"")
}

/// Returns the bodies of the items with a keyword, such as `mod` or `trait`.
pub fn blocks(code: &str, keyword: &str) -> Vec<Range<usize>> {
    let ends = occurrences(code, keyword).map(|at| find_outside_brackets(code, at, b";{"));
    ends.filter(|at| code[*at..].starts_with('{'))
        .map(|open| open..block_end(code, open))
        .collect()
}

/// Returns the offsets at which a word occurs, not as part of a longer one.
pub fn occurrences<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    let is_whole = move |at: &usize| {
        !code[..*at].ends_with(is_in_word) && !code[at + word.len()..].starts_with(is_in_word)
    };
    code.match_indices(word).map(|(at, _)| at).filter(is_whole)
}

/// Returns the identifiers, keywords and numbers of a text.
pub fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter| !is_in_word(letter))
        .filter(|word| !word.is_empty())
}

/// Returns the names of the modules that a text declares and that have a file of their own.
pub fn file_modules(code: &str) -> impl Iterator<Item = &str> {
    let declarations =
        occurrences(code, "mod").map(|at| (at, find_outside_brackets(code, at, b";{")));
    declarations
        .filter(|(_, end)| code[*end..].starts_with(';'))
        .filter_map(|(at, end)| words(&code[at..end]).nth(1))
}

fn is_in_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &str) {
        let code = code(text);
        assert_eq!(
            (code.len(), code.lines().count()),
            (text.len(), text.lines().count())
        );
        assert_eq!(words(&code).collect::<Vec<_>>().join(" "), expected);
    }

    #[test]
    fn literals_and_comments_are_not_code() {
        check("a // b\nc /* d */ e", "a c e");
        check(r##"a "b\"ü" c r#"d"e"# f r"\" g r#type"##, "a c f g r type");
        check(r#"a '"' b '\'' c &'d e 'ü' f"#, "a b c d e f");
    }

    #[test]
    fn code_continues_after_an_item_for_tests() {
        check("#[cfg(test)]\nmod tests;\nuse a;", "use a");
        check(
            "#[cfg(test)]\nmod tests { const A: char = '}'; fn b() {} }\nuse c;",
            "use c",
        );
        check(
            "#[cfg(test)]\n#[inline]\nfn a<B, C>(d: [u8; 1]) -> E<B, C> { f }\nuse g;",
            "use g",
        );
        check("struct A { #[cfg(test)] b: u8, c: u8 }", "struct A c u8");
    }
}
