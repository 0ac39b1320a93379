//! Splits the arguments of an instruction into flags and words.

/// Returns whether a character separates the keyword and the fields of an instruction. Unlike between words, other
/// whitespace of Unicode does not.
pub(crate) fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\x0b' | '\x0c' | '\r')
}

/// Splits off the first field. The second part is empty if there is only one.
pub(crate) fn split_field(text: &str) -> (&str, &str) {
    let (first, rest) = text.split_once(is_blank).unwrap_or((text, ""));
    (first, rest.trim_start_matches(is_blank))
}

/// Returns the flags at the start of a text, without quotes and escape tokens, and the rest. `--` ends the flags.
pub(crate) fn split_flags(text: &str, escape: char) -> (Vec<String>, &str) {
    let mut flags = Vec::new();
    let mut rest = text.trim();
    while rest.starts_with("--") {
        let mut flag = String::new();
        let mut quote = None;
        let mut chars = rest.chars();
        while let Some(c) = chars.next() {
            match quote {
                None if c.is_whitespace() => break,
                None if c == '"' || c == '\'' => quote = Some(c),
                Some(open) if c == open => quote = None,
                _ if c == escape => flag.extend(chars.next()),
                _ => flag.push(c),
            }
        }
        rest = chars.as_str().trim_start();
        if flag == "--" {
            break;
        }
        flags.push(flag);
    }
    (flags, rest)
}

/// Splits a text at whitespace that is neither quoted nor escaped. Quotes and escape tokens stay for the expansion.
pub(crate) fn split_words(text: &str, escape: char) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == escape && quote != Some('\'') {
            word.extend(chars.next().into_iter().flat_map(|escaped| [c, escaped]));
        } else if c.is_whitespace() && quote.is_none() {
            words.extend((!word.is_empty()).then(|| std::mem::take(&mut word)));
        } else {
            if quote == Some(c) {
                quote = None;
            } else if quote.is_none() && (c == '"' || c == '\'') {
                quote = Some(c);
            }
            word.push(c);
        }
    }
    words.extend((!word.is_empty()).then_some(word));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_lose_their_quotes() {
        let check = |text, flags: &[&str], rest| {
            let (actual_flags, actual_rest) = split_flags(text, '\\');
            assert_eq!(actual_flags, flags, "{text}");
            assert_eq!(actual_rest, rest, "{text}");
        };
        check(
            "--link  --from=base a --b",
            &["--link", "--from=base"],
            "a --b",
        );
        check(
            r#"--exclude="à b" --chown='x y'\ z ."#,
            &["--exclude=à b", "--chown=x y z"],
            ".",
        );
        check("--link -- --file .", &["--link"], "--file .");
        check("--open=\"a b", &["--open=a b"], "");
        check("-x", &[], "-x");
    }

    #[test]
    fn words_keep_their_quotes() {
        assert_eq!(
            split_words(r#" a="b \" c"  d='e\' f\ g \"#, '\\'),
            [r#"a="b \" c""#, r"d='e\'", r"f\ g"]
        );
        assert_eq!(
            split_words(r#"c:\ a` b "" "it's open"#, '`'),
            [r"c:\", "a` b", "\"\"", "\"it's open"]
        );
    }
}
