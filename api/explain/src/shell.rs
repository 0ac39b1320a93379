//! Quotes texts for commands that users paste into a shell.

/// Returns a text as one word of a POSIX shell, or of fish.
pub fn quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./:=,@".contains(&byte));
    if is_plain {
        return word.to_owned();
    }
    let mut quoted = String::from("'");
    for character in word.chars() {
        match character {
            // In fish, a backslash escapes within single quotes too.
            '\'' | '\\' => quoted.extend(['\'', '\\', character, '\'']),
            other => quoted.push(other),
        }
    }
    quoted + "'"
}

#[test]
fn a_quoted_word_cannot_end_its_quotes() {
    assert_eq!(quote("a'; reboot"), r"'a'\''; reboot'");
    assert_eq!(quote(r"a\"), r"'a'\\''");
}
