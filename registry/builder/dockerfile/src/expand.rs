//! Expands variables in the arguments of instructions, and removes quotes and escape tokens.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::ExpandError;
use crate::substring::{self, Trim};

/// Maximum length of an expanded text in bytes.
const MAX_LENGTH: usize = 1 << 20;
/// Maximum number of substitutions within each other.
const MAX_DEPTH: usize = 32;
/// Work that an [`Expander`] does in its lifetime: bytes that it copies, and steps of matching patterns.
const BUDGET: usize = 32 << 20;

/// Source of the values of variables.
pub trait Variables {
    /// Returns the value of a variable, if it is set.
    fn get(&self, name: &str) -> Option<&str>;
}

impl Variables for BTreeMap<String, String> {
    fn get(&self, name: &str) -> Option<&str> {
        BTreeMap::get(self, name).map(String::as_str)
    }
}

/// Expands `$name` and `${name}`, with the modifiers `-`, `+` and `?` (each also after a colon), `#`, `##`, `%`, `%%`,
/// `/` and `//`. A variable that is not set is empty.
///
/// Use one expander for a whole Dockerfile: it limits the total of its work and of its results.
#[derive(Debug)]
pub struct Expander {
    escape: char,
    budget: AtomicUsize,
}

impl Expander {
    /// Returns an expander for a Dockerfile with this escape token.
    pub fn new(escape: char) -> Self {
        Self {
            escape,
            budget: AtomicUsize::new(BUDGET),
        }
    }

    /// Expands a text into one word, which keeps its whitespace.
    ///
    /// # Errors
    /// If the syntax is invalid, a required variable has no value, or a limit is exceeded.
    pub fn word(&self, text: &str, variables: &dyn Variables) -> Result<String, ExpandError> {
        Ok(self
            .expand(text, Some(variables), self.escape, Quoting::Remove)?
            .text)
    }

    /// Expands a text, and splits the result at whitespace that is neither quoted nor escaped. No word is empty.
    ///
    /// # Errors
    /// As [`word`](Self::word).
    pub fn words(&self, text: &str, variables: &dyn Variables) -> Result<Vec<String>, ExpandError> {
        Ok(self
            .expand(text, Some(variables), self.escape, Quoting::Remove)?
            .into_words())
    }

    /// Expands the content of a heredoc. Quotes are ordinary characters, and the escape token is always a backslash.
    ///
    /// # Errors
    /// As [`word`](Self::word).
    pub fn heredoc(&self, text: &str, variables: &dyn Variables) -> Result<String, ExpandError> {
        Ok(self
            .expand(text, Some(variables), '\\', Quoting::Ignore)?
            .text)
    }

    fn expand(
        &self,
        text: &str,
        variables: Option<&dyn Variables>,
        escape: char,
        quoting: Quoting,
    ) -> Result<Output, ExpandError> {
        let budget = self.budget.load(Ordering::Relaxed);
        let mut lexer = Lexer {
            chars: text.chars().peekable(),
            variables,
            escape,
            quoting,
            depth: 0,
            budget,
        };
        let output = lexer.read_until(None, quoting == Quoting::KeepAll);
        self.budget.store(lexer.budget, Ordering::Relaxed);
        output
    }
}

/// Splits a text into words as a shell does, and leaves its substitutions in place.
pub(crate) fn split_unexpanded(text: &str, quoting: Quoting) -> Result<Vec<String>, ExpandError> {
    Ok(Expander::new('\\')
        .expand(text, None, '\\', quoting)?
        .into_words())
}

/// Treatment of quotes and escape tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quoting {
    /// Both take effect, and are removed.
    Remove,
    /// Both take effect. Quotes stay in the result.
    KeepQuotes,
    /// Both take effect, and stay in the result.
    KeepAll,
    /// Quotes are ordinary characters. Escape tokens take effect, and are removed.
    Ignore,
}

/// Expanded text.
#[derive(Default)]
struct Output {
    text: String,
    /// Offsets of the whitespace that separates words.
    separators: Vec<usize>,
}

impl Output {
    fn into_words(self) -> Vec<String> {
        let mut words = Vec::new();
        let mut start = 0;
        for end in self.separators.into_iter().chain([self.text.len()]) {
            if start < end {
                words.push(self.text[start..end].to_owned());
            }
            start = end + self.text[end..].chars().next().map_or(0, char::len_utf8);
        }
        words
    }
}

/// State of one expansion.
struct Lexer<'a> {
    chars: Peekable<Chars<'a>>,
    /// Without variables, substitutions stay in the result.
    variables: Option<&'a dyn Variables>,
    escape: char,
    quoting: Quoting,
    depth: usize,
    budget: usize,
}

impl<'a> Lexer<'a> {
    /// Expands up to the character `stop`, which it consumes, or up to the end of the text.
    fn read_until(
        &mut self,
        stop: Option<char>,
        keep_escapes: bool,
    ) -> Result<Output, ExpandError> {
        let mut output = Output::default();
        loop {
            let Some(c) = self.chars.next() else {
                return stop.map_or(Ok(output), |stop| Err(ExpandError::Unterminated(stop)));
            };
            let start = output.text.len();
            let text = &mut output.text;
            let mut splits = false;
            match c {
                _ if Some(c) == stop => return Ok(output),
                '\'' | '"' if self.quoting != Quoting::Ignore => {
                    self.read_quoted(c, text, keep_escapes)?
                }
                '$' => {
                    text.push_str(&self.read_substitution()?);
                    splits = true;
                }
                // `<< EOF` is one word.
                '<' if self.chars.next_if_eq(&'<').is_some() => {
                    text.push_str("<<");
                    text.push_str(&self.read_while(|c| matches!(c, ' ' | '\t' | '\r')));
                }
                _ if c == self.escape => text.extend(
                    keep_escapes
                        .then_some(c)
                        .into_iter()
                        .chain(self.chars.next()),
                ),
                _ => {
                    text.push(c);
                    splits = true;
                }
            }
            check_length(text.len())?;
            self.spend(text.len() - start)?;
            if splits {
                let spaces = text[start..].match_indices(char::is_whitespace);
                output.separators.extend(spaces.map(|(at, _)| start + at));
            }
        }
    }

    /// Appends the text after an opening quote. Nothing is special within single quotes.
    fn read_quoted(
        &mut self,
        quote: char,
        text: &mut String,
        keep_escapes: bool,
    ) -> Result<(), ExpandError> {
        let kept_quote = (self.quoting != Quoting::Remove).then_some(quote);
        text.extend(kept_quote);
        loop {
            match self.chars.next().ok_or(ExpandError::Unterminated(quote))? {
                c if c == quote => break,
                '$' if quote == '"' => text.push_str(&self.read_substitution()?),
                c if c == self.escape && quote == '"' => {
                    text.extend(keep_escapes.then_some(c));
                    text.push(
                        self.chars
                            .next_if(|next| ['"', '$', c].contains(next))
                            .unwrap_or(c),
                    );
                }
                c => text.push(c),
            }
            check_length(text.len())?;
        }
        text.extend(kept_quote);
        Ok(())
    }

    /// Returns the value of what follows a `$`.
    fn read_substitution(&mut self) -> Result<String, ExpandError> {
        if self.chars.next_if_eq(&'{').is_none() {
            let name = self.read_name();
            if name.is_empty() || self.variables.is_none() {
                return Ok(format!("${name}"));
            }
            return Ok(self.value(&name)?.unwrap_or_default().to_owned());
        }
        if self.depth == MAX_DEPTH {
            return Err(ExpandError::TooDeep(MAX_DEPTH));
        }
        if matches!(self.chars.peek(), Some('{' | '}' | ':')) {
            return Err(ExpandError::MissingName);
        }
        let name = self.read_name();
        self.depth += 1;
        let value = match self.chars.next().ok_or(ExpandError::Unterminated('}'))? {
            '}' if self.variables.is_none() => Ok(format!("${{{name}}}")),
            '}' => Ok(self.value(&name)?.unwrap_or_default().to_owned()),
            ':' => match self.chars.next().ok_or(ExpandError::Unterminated('}'))? {
                modifier @ ('-' | '+' | '?') => self.read_alternative(name, ":", modifier),
                other => Err(ExpandError::UnsupportedModifier(format!(":{other}"))),
            },
            modifier @ ('-' | '+' | '?') => self.read_alternative(name, "", modifier),
            modifier @ ('#' | '%') => self.read_trim(&name, modifier),
            '/' => self.read_replacement(&name),
            other => Err(ExpandError::UnsupportedModifier(other.into())),
        };
        self.depth -= 1;
        value
    }

    /// Reads the rest of `${name-word}`, `${name+word}` or `${name?word}`. With a colon, an empty value is not set.
    fn read_alternative(
        &mut self,
        name: String,
        colon: &str,
        modifier: char,
    ) -> Result<String, ExpandError> {
        let word = self.read_until(Some('}'), false)?.text;
        if self.variables.is_none() {
            return Ok(format!("${{{name}{colon}{modifier}{word}}}"));
        }
        let value = self.value(&name)?;
        match (
            modifier,
            value.filter(|value| colon.is_empty() || !value.is_empty()),
        ) {
            ('+', Some(_)) | ('-', None) => Ok(word),
            ('+', None) => Ok(String::new()),
            (_, Some(value)) => Ok(value.to_owned()),
            (_, None) => {
                let state = if value.is_some() { "empty" } else { "unset" };
                let message = if word.is_empty() {
                    format!("is not allowed to be {state}")
                } else {
                    word
                };
                Err(ExpandError::Required { name, message })
            }
        }
    }

    /// Reads the rest of `${name#pattern}` or `${name%pattern}`. A doubled modifier removes the longest match.
    fn read_trim(&mut self, name: &str, modifier: char) -> Result<String, ExpandError> {
        let word = self.read_until(Some('}'), true)?.text;
        if self.variables.is_none() {
            return Ok(format!("${{{name}{modifier}{word}}}"));
        }
        let (longest, pattern) = word
            .strip_prefix(modifier)
            .map_or((false, word.as_str()), |rest| (true, rest));
        let value = self.value(name)?.unwrap_or_default();
        substring::trim(
            value,
            pattern,
            Trim {
                suffix: modifier == '%',
                longest,
            },
            &mut self.budget,
        )
    }

    /// Reads the rest of `${name/pattern/text}`. With `//`, it replaces all matches.
    fn read_replacement(&mut self, name: &str) -> Result<String, ExpandError> {
        let (modifier, limit) = if self.chars.next_if_eq(&'/').is_some() {
            ("//", usize::MAX)
        } else {
            ("/", 1)
        };
        let pattern = self.read_until(Some('/'), true)?.text;
        let replacement = self.read_until(Some('}'), true)?.text;
        if self.variables.is_none() {
            return Ok(format!("${{{name}{modifier}{pattern}/{replacement}}}"));
        }
        let value = self.value(name)?.unwrap_or_default();
        let parts = substring::split(value, &pattern, limit, &mut self.budget)?;
        check_length(replacement.len().saturating_mul(parts.len() - 1))?;
        Ok(parts.join(&replacement))
    }

    /// Reads a name, a number, or a special parameter of the shell such as `$`. Returns nothing if none follows.
    fn read_name(&mut self) -> String {
        if let Some(special) = self.chars.next_if(|c| "@*#?-$!".contains(*c)) {
            special.into()
        } else if self.chars.peek().is_some_and(char::is_ascii_digit) {
            self.read_while(|c| c.is_ascii_digit())
        } else {
            self.read_while(|c| c.is_alphanumeric() || c == '_')
        }
    }

    fn read_while(&mut self, accept: fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.chars.next_if(|c| accept(*c))).collect()
    }

    /// Returns the value of a variable, and pays for reading it.
    fn value(&mut self, name: &str) -> Result<Option<&'a str>, ExpandError> {
        let value = self.variables.and_then(|variables| variables.get(name));
        self.spend(value.map_or(0, str::len))?;
        Ok(value)
    }

    fn spend(&mut self, work: usize) -> Result<(), ExpandError> {
        self.budget = self
            .budget
            .checked_sub(work)
            .ok_or(ExpandError::TooExpensive)?;
        Ok(())
    }
}

fn check_length(length: usize) -> Result<(), ExpandError> {
    if length > MAX_LENGTH {
        Err(ExpandError::TooLong(MAX_LENGTH))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables() -> BTreeMap<String, String> {
        let pairs = [
            ("a", "1"),
            ("empty", ""),
            ("file", "src/é/x.tar.gz"),
            ("list", " b  c"),
        ];
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        pairs
            .into_iter()
            .chain([("big".to_owned(), "x".repeat(MAX_LENGTH / 2))])
            .collect()
    }

    fn word(text: &str) -> Result<String, ExpandError> {
        Expander::new('\\').word(text, &variables())
    }

    fn check(text: &str, expected: &str) {
        assert_eq!(word(text).as_deref(), Ok(expected), "{text}");
    }

    #[test]
    fn names() {
        check("$a.${a}b $ab|$unset|", "1.1b ||");
        check("$12a $$a $. 5$", "a a $. 5$");
    }

    #[test]
    fn quotes_and_escapes() {
        check(r#"'$a\' "$a '\$a\" \n" \$a\n\"#, r#"$a\ 1 '$a" \n $an"#);
        assert_eq!(
            Expander::new('`').word(r"c:\$a `$a", &variables()).unwrap(),
            r"c:\1 $a"
        );
        assert_eq!(
            Expander::new('`')
                .heredoc("it's \"$a\" \\$a\n", &variables())
                .unwrap(),
            "it's \"1\" $a\n"
        );
    }

    #[test]
    fn alternatives() {
        check("${a:-x}|${empty:-x}|${empty-x}|${unset-x}", "1|x||x");
        check("${a:+x}|${empty:+x}|${empty+x}|${unset+x}", "x||x|");
        check("${a:?x}|${empty?x}|${unset:-${empty:-'}'$a}}", "1||}1");
        assert_eq!(
            word("${empty:?}").unwrap_err().to_string(),
            "empty: is not allowed to be empty"
        );
        assert_eq!(
            word("${unset?set it to $a}").unwrap_err().to_string(),
            "unset: set it to 1"
        );
    }

    #[test]
    fn trimming() {
        check(
            "${file#*/} ${file##*/} ${file%.*} ${file%%.*}",
            "é/x.tar.gz x.tar.gz src/é/x.tar src/é/x",
        );
        check(
            r"${file#src/?/} ${file%/?/*} ${a#\*} ${a#[1]} ${unset%x}",
            "x.tar.gz src 1 1 ",
        );
    }

    #[test]
    fn replacement() {
        check(
            r"${file/./-} ${file//\//$a} ${file/\/*./}",
            "src/é/x-tar.gz src1é1x.tar.gz srcgz",
        );
        check("${file//*/x} ${a/2/x} ${a//$empty/-}", "x 1 -1-");
    }

    #[test]
    fn splitting() {
        let words = Expander::new('\\').words(
            "a$list \"$list\" '' d\\ e\u{2003}f${unset:-g h}",
            &variables(),
        );
        assert_eq!(words.unwrap(), ["a", "b", "c", " b  c", "d e", "fg", "h"]);
    }

    #[test]
    fn syntax_errors() {
        for (text, missing) in [
            ("'a", '\''),
            ("\"a", '"'),
            ("${", '}'),
            ("${a:-b", '}'),
            ("${a/b}", '/'),
        ] {
            assert_eq!(
                word(text),
                Err(ExpandError::Unterminated(missing)),
                "{text}"
            );
        }
        assert_eq!(word("${}"), Err(ExpandError::MissingName));
        assert_eq!(
            word("${a:1}"),
            Err(ExpandError::UnsupportedModifier(":1".into()))
        );
        assert_eq!(
            word("${a^^}"),
            Err(ExpandError::UnsupportedModifier("^".into()))
        );
        assert_eq!(
            word(r"${a#\x}"),
            Err(ExpandError::InvalidPattern(r"\x".into()))
        );
    }

    #[test]
    fn limits() {
        assert_eq!(
            word(&"${a:-\"".repeat(10_000)),
            Err(ExpandError::TooDeep(MAX_DEPTH))
        );
        for text in ["\"$big$big$a\"", "\"$big$big\"x", "${file//?/\"$big\"}"] {
            assert_eq!(word(text), Err(ExpandError::TooLong(MAX_LENGTH)), "{text}");
        }
    }

    #[test]
    fn the_budget_is_shared() {
        let expander = Expander::new('\\');
        let variables = variables();
        let results = Vec::from_iter((0..100).map(|_| expander.word("${big:+x}", &variables)));
        assert_eq!(
            (&results[0], &results[99]),
            (&Ok("x".into()), &Err(ExpandError::TooExpensive))
        );
        let expander = Expander {
            escape: '\\',
            budget: AtomicUsize::new(MAX_LENGTH),
        };
        assert_eq!(
            expander.word("${big//*y/}", &variables),
            Err(ExpandError::TooExpensive)
        );
    }
}
