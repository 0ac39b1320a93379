//! Splits a command that is written as one string into its arguments.

/// Splits a command like Compose, which knows quotes and `\` but runs no shell. The command ends at
/// the first `;`, `&`, `|`, `<` or `>` outside of quotes. Returns `None` if a quote is not closed,
/// or a parenthesis is not quoted.
pub fn split_words(text: &str) -> Option<Vec<String>> {
    split_until_operator(text).map(|(words, _)| words)
}

/// Like [`split_words`], and also returns the operator at which the command ends.
pub(crate) fn split_until_operator(text: &str) -> Option<(Vec<String>, Option<char>)> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    // `quote` is removed from the word. `substitution` is the end of `$(…)` or of backticks, which
    // stay in it.
    let mut quote = None;
    let mut substitution = None;
    let mut operator = None;
    let mut characters = text.chars();
    while let Some(mut character) = characters.next() {
        match (character, quote, substitution) {
            ('\\', None | Some('"'), _) => {
                character = match characters.next()? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                };
            }
            (' ' | '\t' | '\r' | '\n', None, None) => {
                words.extend(word.take());
                continue;
            }
            ('"' | '\'', _, None | Some('`')) if quote.is_none_or(|quote| quote == character) => {
                quote = quote.xor(Some(character));
                word.get_or_insert_default();
                continue;
            }
            (_, None, Some(end)) if character == end => substitution = None,
            ('`', None, None) => substitution = Some('`'),
            ('(', None, None) if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                substitution = Some(')')
            }
            ('(' | ')', None, None | Some(')')) => return None,
            (';' | '&' | '|' | '<' | '>', None, None) => {
                // In `2>file`, the number is part of the operator.
                word.take_if(|word| {
                    character == '>' && word.starts_with(|first: char| first.is_ascii_digit())
                });
                operator = Some(character);
                break;
            }
            _ => {}
        }
        word.get_or_insert_default().push(character);
    }
    words.extend(word);
    (quote.is_none() && substitution.is_none()).then_some((words, operator))
}
