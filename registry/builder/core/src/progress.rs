//! Names of steps in the progress output and in errors.

/// Maximum length of a name in bytes, before the ellipsis.
const MAX_LENGTH: usize = 1000;

/// Returns the prefix of step `number` of `total`: `[build  2/12] `.
pub(crate) fn prefix(stage: Option<&str>, number: usize, total: usize) -> String {
    let stage = stage.map(|name| format!("{name} ")).unwrap_or_default();
    let width = total.to_string().len();
    format!("[{stage}{number:width$}/{total}] ")
}

/// Returns an instruction with its keyword in upper case, and with the values of the variables that are written as
/// `$name` or `${name}` and are set. Long instructions are cut.
pub(crate) fn describe<'a>(
    instruction: &str,
    variable: impl Fn(&str) -> Option<&'a str>,
) -> String {
    let instruction = instruction.trim();
    let (keyword, mut rest) = instruction.split_at(
        instruction
            .find(char::is_whitespace)
            .unwrap_or(instruction.len()),
    );
    let mut text = keyword.to_ascii_uppercase();
    let mut quote = None;
    let mut is_escaped = false;
    while text.len() <= MAX_LENGTH
        && let Some(c) = rest.chars().next()
    {
        rest = &rest[c.len_utf8()..];
        let is_literal = is_escaped || quote == Some('\'');
        let reference = if c == '$' && !is_literal {
            split_name(rest)
        } else {
            None
        };
        if let Some((value, after)) =
            reference.and_then(|(name, after)| Some((variable(name)?, after)))
        {
            text.extend(value.chars().take(MAX_LENGTH));
            rest = after;
            continue;
        }
        if !is_escaped && quote == Some(c) {
            quote = None;
        } else if !is_escaped && quote.is_none() && matches!(c, '"' | '\'') {
            quote = Some(c);
        }
        is_escaped = c == '\\' && !is_literal;
        text.push(c);
    }
    shorten(&text)
}

/// Returns the first line of a heredoc.
pub(crate) fn summarize(content: &str) -> String {
    let mut lines = content.trim().lines();
    format!(
        "{}{}",
        lines.next().unwrap_or_default(),
        if lines.next().is_some() { "..." } else { "" }
    )
}

/// Cuts a long text, and replaces characters that would control a terminal.
pub(crate) fn shorten(text: &str) -> String {
    let kept = text
        .char_indices()
        .take_while(|(offset, _)| *offset < MAX_LENGTH);
    let mut short: String = kept
        .map(|(_, c)| if c.is_control() { ' ' } else { c })
        .collect();
    if text.len() > MAX_LENGTH {
        short.push_str("...");
    }
    short
}

/// Splits the text after a `$` into the name of the variable and what follows it.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = |text: &str| {
        text.find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(text.len())
    };
    match text.strip_prefix('{') {
        Some(braced) => {
            let (name, rest) = braced.split_at(end(braced));
            Some((name, rest.strip_prefix('}')?))
        }
        None => Some(text.split_at(end(text))),
    }
}
