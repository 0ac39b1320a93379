//! An instruction of a Dockerfile, and the forms that its arguments can have.

use serde_json::Value;

use crate::error::{ParseError, SyntaxError};
use crate::heredoc::Heredoc;
use crate::words::{is_blank, split_field, split_flags, split_words};

/// Instruction with any keyword. Its variables are not expanded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instruction {
    /// First word, in upper case.
    pub keyword: String,
    /// Flags before the arguments, such as `--from=base`, without quotes and escape tokens.
    pub flags: Vec<String>,
    /// Text after the flags, without surrounding whitespace.
    pub rest: String,
    /// Heredocs, in the order of their operators.
    pub heredocs: Vec<Heredoc>,
    /// Whole instruction as one line: without continuations, comments and the content of heredocs.
    pub original: String,
    /// First line, counted from 1.
    pub line: u32,
    /// Last line, including heredocs.
    pub end_line: u32,
    /// Escape token of the Dockerfile.
    pub escape: char,
}

/// Arguments of `RUN`, `CMD`, `ENTRYPOINT`, `SHELL` and `HEALTHCHECK CMD`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Exec form: a JSON array, which may be empty.
    Exec(Vec<String>),
    /// Shell form: any other text. It is empty if the instruction has no arguments.
    Shell(String),
}

impl Instruction {
    /// Splits a line whose continuations are joined. The heredocs that it opens have no content yet.
    pub(crate) fn new(original: String, line: u32, end_line: u32, escape: char) -> Self {
        let (keyword, arguments) = split_field(original.trim());
        let (flags, rest) = split_flags(arguments, escape);
        let keyword = keyword.to_ascii_uppercase();
        let rest = rest.to_owned();
        Self {
            keyword,
            flags,
            rest,
            heredocs: Vec::new(),
            original,
            line,
            end_line,
            escape,
        }
    }

    /// Returns whether `<<` in this instruction opens a heredoc.
    pub(crate) fn allows_heredocs(&self) -> bool {
        let allows = |instruction: &Self| {
            matches!(instruction.keyword.as_str(), "RUN" | "COPY" | "ADD")
                && matches!(instruction.json(&instruction.rest), Ok(None))
        };
        if self.keyword == "ONBUILD" {
            self.trigger().is_ok_and(|trigger| allows(&trigger))
        } else {
            allows(self)
        }
    }

    /// Returns the instruction with its heredocs. For a [trigger](Self::trigger), an image's `OnBuild` stores this.
    pub fn text(&self) -> String {
        let mut text = self.original.clone();
        for heredoc in &self.heredocs {
            text.extend(["\n", &heredoc.content, &heredoc.name]);
        }
        text
    }

    /// Splits the arguments at blanks, regardless of quotes: the form of `FROM` and `EXPOSE`.
    pub fn fields(&self) -> Vec<String> {
        self.rest
            .split(is_blank)
            .filter(|field| !field.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Splits the arguments at whitespace outside of quotes: the form of `ARG`. Quotes and escape tokens stay.
    pub fn words(&self) -> Vec<String> {
        split_words(&self.rest, self.escape)
    }

    /// Reads the arguments in exec form or shell form. Text that is not valid JSON is in shell form.
    ///
    /// # Errors
    /// If a JSON array has an element that is not a string.
    pub fn command(&self) -> Result<Command, ParseError> {
        self.command_in(&self.rest)
    }

    /// Reads the arguments as a JSON array, or else as [fields](Self::fields): the form of `COPY`, `ADD` and `VOLUME`.
    ///
    /// # Errors
    /// If a JSON array has an element that is not a string.
    pub fn list(&self) -> Result<Vec<String>, ParseError> {
        Ok(self.json(&self.rest)?.unwrap_or_else(|| self.fields()))
    }

    /// Reads `name=value …`, or the legacy `name value with spaces`: the forms of `ENV` and `LABEL`. Quotes and escape
    /// tokens stay. Without arguments, there are no pairs.
    ///
    /// # Errors
    /// If a name has no value.
    pub fn key_values(&self) -> Result<Vec<(String, String)>, ParseError> {
        let words = self.words();
        if words.first().is_some_and(|word| !word.contains('=')) {
            return match split_field(&self.rest) {
                (_, "") => Err(self.error(SyntaxError::MissingValue(self.keyword.clone()))),
                (name, value) => Ok(vec![(name.to_owned(), value.to_owned())]),
            };
        }
        let pair = |word: String| match word.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => Err(self.error(SyntaxError::MissingEquals(word))),
        };
        words.into_iter().map(pair).collect()
    }

    /// Reads the arguments of `HEALTHCHECK`: the type in upper case (`CMD` or `NONE`, if it is valid) and the command.
    ///
    /// # Errors
    /// If a JSON array has an element that is not a string.
    pub fn health_check(&self) -> Result<(String, Command), ParseError> {
        let (kind, command) = split_field(&self.rest);
        Ok((kind.to_ascii_uppercase(), self.command_in(command)?))
    }

    /// Reads the arguments of `ONBUILD`: an instruction, which gets the heredocs and the lines of this one.
    ///
    /// # Errors
    /// If there are no arguments.
    pub fn trigger(&self) -> Result<Self, ParseError> {
        if self.rest.is_empty() {
            return Err(self.error(SyntaxError::MissingTrigger));
        }
        let trigger = Self::new(self.rest.clone(), self.line, self.end_line, self.escape);
        Ok(Self {
            heredocs: self.heredocs.clone(),
            ..trigger
        })
    }

    fn command_in(&self, text: &str) -> Result<Command, ParseError> {
        Ok(self
            .json(text)?
            .map_or_else(|| Command::Shell(text.to_owned()), Command::Exec))
    }

    /// Returns the elements of a text that is a JSON array.
    fn json(&self, text: &str) -> Result<Option<Vec<String>>, ParseError> {
        // `[ -f file ]` is a command of the shell, so invalid JSON is not an error.
        let Ok(elements) = serde_json::from_str::<Vec<Value>>(text) else {
            return Ok(None);
        };
        let string = |element| match element {
            Value::String(string) => Ok(string),
            _ => Err(self.error(SyntaxError::NotStrings)),
        };
        elements
            .into_iter()
            .map(string)
            .collect::<Result<_, _>>()
            .map(Some)
    }

    fn error(&self, kind: SyntaxError) -> ParseError {
        ParseError {
            line: self.line,
            kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instruction(text: &str) -> Instruction {
        Instruction::new(text.to_owned(), 7, 7, '\\')
    }

    fn exec(arguments: &[&str]) -> Command {
        Command::Exec(arguments.iter().map(|it| it.to_string()).collect())
    }

    #[test]
    fn commands() {
        let command = |text| instruction(text).command();
        assert_eq!(
            command(r#"cmd [ "a b", "\u00e9\n" ] "#),
            Ok(exec(&["a b", "é\n"]))
        );
        assert_eq!(command("CMD []"), Ok(exec(&[])));
        for shell in [
            "",
            "[ -f a ]",
            "['a']",
            r#"["a",]"#,
            r#"["a"] b"#,
            "null",
            "a  'b'",
        ] {
            assert_eq!(
                instruction(&format!("RUN {shell}")).command(),
                Ok(Command::Shell(shell.into()))
            );
        }
        assert_eq!(
            command(r#"CMD ["sleep", 1]"#),
            Err(ParseError {
                line: 7,
                kind: SyntaxError::NotStrings
            })
        );
    }

    #[test]
    fn lists() {
        assert_eq!(
            instruction(r#"COPY --link ["a b", "c"]"#).list().unwrap(),
            ["a b", "c"]
        );
        assert_eq!(
            instruction("COPY \"a b\"\t c").list().unwrap(),
            ["\"a", "b\"", "c"]
        );
        assert!(instruction("VOLUME").list().unwrap().is_empty());
    }

    #[test]
    fn key_values() {
        let pairs = |text| {
            let pairs = instruction(text).key_values().map_err(|error| error.kind)?;
            Ok(
                Vec::from_iter(pairs.iter().map(|(name, value)| format!("{name}>{value}")))
                    .join("|"),
            )
        };
        assert_eq!(
            pairs(r#"ENV a=1 b="x y" c= d=e=f"#),
            Ok(r#"a>1|b>"x y"|c>|d>e=f"#.to_owned())
        );
        assert_eq!(pairs("ENV a   x  y=z"), Ok("a>x  y=z".to_owned()));
        assert_eq!(pairs("ENV"), Ok(String::new()));
        assert_eq!(
            pairs("label a"),
            Err(SyntaxError::MissingValue("LABEL".into()))
        );
        assert_eq!(
            pairs("ENV a=x y"),
            Err(SyntaxError::MissingEquals("y".into()))
        );
    }

    #[test]
    fn health_checks() {
        let check = instruction(r#"HEALTHCHECK --retries=2 cmd  ["true"]"#);
        assert_eq!(check.flags, ["--retries=2"]);
        assert_eq!(check.health_check(), Ok(("CMD".into(), exec(&["true"]))));
        let none = instruction("HEALTHCHECK NONE").health_check();
        assert_eq!(none, Ok(("NONE".into(), Command::Shell(String::new()))));
    }

    #[test]
    fn triggers() {
        assert_eq!(
            instruction("ONBUILD copy --link a b").trigger(),
            Ok(instruction("copy --link a b"))
        );
        assert_eq!(
            instruction("ONBUILD").trigger().unwrap_err().kind,
            SyntaxError::MissingTrigger
        );
    }
}
