//! Splits a Dockerfile into parser directives and instructions.

use crate::error::{ParseError, SyntaxError};
use crate::heredoc::Heredoc;
use crate::instruction::Instruction;

/// Maximum size of a Dockerfile in bytes.
pub const MAX_DOCKERFILE_SIZE: usize = 1 << 20;

/// Parsed Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dockerfile {
    /// Directive `syntax`, which names the image of a frontend.
    pub syntax: Option<Directive>,
    /// Directive `check`, which configures BuildKit's linter.
    pub check: Option<Directive>,
    /// Escape token: a backslash, unless the directive `escape` selects a backtick.
    pub escape: char,
    /// Instructions. There is at least one.
    pub instructions: Vec<Instruction>,
    /// Deprecated syntax that was accepted.
    pub warnings: Vec<Warning>,
}

/// Parser directive: a comment `# name=value` at the top of a Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Text after `=`, without surrounding whitespace.
    pub value: String,
    /// Line, counted from 1.
    pub line: u32,
}

/// Warning about deprecated syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// Line, counted from 1.
    pub line: u32,
    /// Description of the deprecated syntax.
    pub message: String,
}

/// Parses a Dockerfile. Keywords and arguments are checked by those who read the [`Instruction`]s.
///
/// # Errors
/// If the file is too large or has no instructions, a directive is invalid, a heredoc does not end, or anything but a
/// comment is not UTF-8.
pub fn parse(source: impl AsRef<[u8]>) -> Result<Dockerfile, ParseError> {
    let source = source.as_ref();
    if source.len() > MAX_DOCKERFILE_SIZE {
        return Err(ParseError {
            line: 1,
            kind: SyntaxError::TooLarge(MAX_DOCKERFILE_SIZE),
        });
    }
    let mut lines = Lines {
        rest: source.strip_prefix("\u{feff}".as_bytes()).unwrap_or(source),
        number: 0,
    };
    let mut dockerfile = read_directives(lines.clone())?;
    while let Some(first) = lines.next_code()? {
        if !first.trim().is_empty() {
            let instruction = read_instruction(first.trim_start(), &mut lines, &mut dockerfile)?;
            dockerfile.instructions.extend(instruction);
        }
    }
    if dockerfile.instructions.is_empty() {
        return Err(ParseError {
            line: lines.number.max(1),
            kind: SyntaxError::NoInstructions,
        });
    }
    Ok(dockerfile)
}

/// Returns a Dockerfile that has only the directives. They end at the first line that is not a known directive.
fn read_directives(mut lines: Lines) -> Result<Dockerfile, ParseError> {
    let has_shebang = lines.rest.starts_with(b"#!");
    if has_shebang {
        lines.next_bytes();
    }
    let mut syntax = None;
    let mut check = None;
    let mut escape = None;
    while let Some(line) = lines.next_bytes() {
        let line = String::from_utf8_lossy(line);
        let Some((name, value)) = line
            .trim_start()
            .strip_prefix('#')
            .and_then(|comment| comment.split_once('='))
        else {
            break;
        };
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim();
        let directive = match name.as_str() {
            _ if value.is_empty() => break,
            "syntax" => &mut syntax,
            "check" => &mut check,
            "escape" => &mut escape,
            _ => break,
        };
        if directive
            .replace(Directive {
                value: value.to_owned(),
                line: lines.number,
            })
            .is_some()
        {
            return Err(ParseError {
                line: lines.number,
                kind: SyntaxError::DuplicateDirective(name),
            });
        }
    }
    // After a shebang, BuildKit reads the other directives, but `escape` is a comment.
    let directive = if has_shebang { None } else { escape };
    let escape = match directive {
        None => '\\',
        Some(Directive { value, line }) => match value.as_str() {
            "\\" => '\\',
            "`" => '`',
            _ => {
                return Err(ParseError {
                    line,
                    kind: SyntaxError::InvalidEscape(value),
                });
            }
        },
    };
    Ok(Dockerfile {
        syntax,
        check,
        escape,
        instructions: Vec::new(),
        warnings: Vec::new(),
    })
}

/// Reads the continuation lines and heredocs that follow the line `first`. Returns `None` if all of them are blank.
fn read_instruction(
    first: &str,
    lines: &mut Lines,
    dockerfile: &mut Dockerfile,
) -> Result<Option<Instruction>, ParseError> {
    let start = lines.number;
    let escape = dockerfile.escape;
    let mut text = String::new();
    let mut empty_line = None;
    let mut continues = append(&mut text, first, escape);
    while continues && let Some(line) = lines.next_code()? {
        if line.trim().is_empty() {
            empty_line.get_or_insert(lines.number);
        } else {
            continues = append(&mut text, line, escape);
        }
    }
    if let Some(line) = empty_line {
        let message =
            "empty continuation lines are deprecated; remove the line or make it a comment"
                .to_owned();
        dockerfile.warnings.push(Warning { line, message });
    }
    if text.trim().is_empty() {
        return Ok(None);
    }
    let mut instruction = Instruction::new(text, start, lines.number, escape);
    if instruction.allows_heredocs() {
        instruction.heredocs = Heredoc::opened_by(&instruction.original);
    }
    for heredoc in &mut instruction.heredocs {
        loop {
            let Some(line) = lines.next_text()? else {
                return Err(ParseError {
                    line: start,
                    kind: SyntaxError::UnterminatedHeredoc(heredoc.name.clone()),
                });
            };
            if heredoc.ends_at(line) {
                break;
            }
            heredoc.content.push_str(line);
        }
    }
    instruction.end_line = lines.number;
    Ok(Some(instruction))
}

/// Appends a line to an instruction. Returns whether the instruction continues: if the line ends with one escape token.
fn append(text: &mut String, line: &str, escape: char) -> bool {
    let continued = line
        .trim_end_matches([' ', '\t'])
        .strip_suffix(escape)
        .filter(|text| !text.ends_with(escape));
    text.push_str(continued.unwrap_or(line));
    continued.is_some()
}

/// Lines that are not read yet.
#[derive(Clone)]
struct Lines<'a> {
    rest: &'a [u8],
    /// Number of the last line that was read.
    number: u32,
}

impl<'a> Lines<'a> {
    /// Returns the next line with its line end.
    fn next_bytes(&mut self) -> Option<&'a [u8]> {
        let line = self.rest.split_inclusive(|byte| *byte == b'\n').next()?;
        self.rest = &self.rest[line.len()..];
        self.number += 1;
        Some(line)
    }

    /// Returns the next line with its line end, as text.
    fn next_text(&mut self) -> Result<Option<&'a str>, ParseError> {
        self.next_bytes().map(|line| self.decode(line)).transpose()
    }

    /// Returns the next line that is not a comment, without its line end. Comments may have any encoding.
    fn next_code(&mut self) -> Result<Option<&'a str>, ParseError> {
        while let Some(line) = self.next_bytes() {
            if !String::from_utf8_lossy(line).trim_start().starts_with('#') {
                return Ok(Some(self.decode(line)?.trim_end_matches(['\r', '\n'])));
            }
        }
        Ok(None)
    }

    fn decode(&self, line: &'a [u8]) -> Result<&'a str, ParseError> {
        str::from_utf8(line).map_err(|_| ParseError {
            line: self.number,
            kind: SyntaxError::NotUtf8,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the instructions, each as `FIRST-LAST KEYWORD rest`.
    fn check(source: impl AsRef<[u8]>, expected: &[&str]) {
        let describe =
            |it: &Instruction| format!("{}-{} {} {}", it.line, it.end_line, it.keyword, it.rest);
        assert_eq!(
            Vec::from_iter(parse(source).unwrap().instructions.iter().map(describe)),
            expected
        );
    }

    fn check_error(source: impl AsRef<[u8]>, line: u32, kind: SyntaxError) {
        assert_eq!(parse(source), Err(ParseError { line, kind }));
    }

    #[test]
    fn comments_and_line_ends() {
        check(
            "\u{feff}from a\r\n\r\n  # b \\\r\n\tRUN c # d\r\n",
            &["1-1 FROM a", "4-4 RUN c # d"],
        );
        check(b"# caf\xe9\nFROM a", &["2-2 FROM a"]);
        check_error(b"FROM a\nRUN caf\xe9", 2, SyntaxError::NotUtf8);
    }

    #[test]
    fn continuations() {
        check(
            "RUN a \\ \t\r\n  # b\n  c\\\nd\nUSER e\\",
            &["1-4 RUN a   cd", "5-5 USER e"],
        );
        check("RUN a\\\\\nRUN b", &["1-1 RUN a\\\\", "2-2 RUN b"]);
        check("\\\nRU\\\nN a\n\\", &["1-3 RUN a"]);
    }

    #[test]
    fn empty_continuation_lines_warn() {
        let dockerfile = parse("RUN a \\\n# b\n c \\\n \n\n d").unwrap();
        assert_eq!(dockerfile.instructions[0].original, "RUN a  c  d");
        assert_eq!(
            Vec::from_iter(dockerfile.warnings.iter().map(|it| it.line)),
            [4]
        );
    }

    #[test]
    fn directives() {
        let source = "#Syntax = a/b:1 \n# escape=`\n# check=skip=all\nWORKDIR c:\\\nRUN a `\nb";
        check(source, &["4-4 WORKDIR c:\\", "5-6 RUN a b"]);
        let dockerfile = parse(source).unwrap();
        assert_eq!(
            dockerfile.syntax,
            Some(Directive {
                value: "a/b:1".into(),
                line: 1
            })
        );
        assert_eq!(
            dockerfile.check,
            Some(Directive {
                value: "skip=all".into(),
                line: 3
            })
        );
        for before in ["", "# text", "# other=1", "# syntax=", "FROM a"] {
            let dockerfile = parse(format!("{before}\n# syntax=b\n# escape=`\nFROM a")).unwrap();
            assert_eq!(
                (dockerfile.syntax, dockerfile.escape),
                (None, '\\'),
                "{before}"
            );
        }
        let dockerfile = parse("#!/bin/build\n# escape=`\n# syntax=b\nFROM a").unwrap();
        assert_eq!(
            (dockerfile.syntax.unwrap().line, dockerfile.escape),
            (3, '\\')
        );
        check_error(
            "# escape=`\n# ESCAPE=`\n",
            2,
            SyntaxError::DuplicateDirective("escape".into()),
        );
        check_error("# escape=^\n", 1, SyntaxError::InvalidEscape("^".into()));
    }

    #[test]
    fn heredocs_are_verbatim() {
        let source = "RUN cat <<A \\\n 3<<-'B'\n# a \\\r\n\n\tA\nA\r\n\t\tb\tc\n\tB\nUSER d";
        check(source, &["1-8 RUN cat <<A  3<<-'B'", "9-9 USER d"]);
        let heredocs = &parse(source).unwrap().instructions[0].heredocs;
        assert_eq!(
            Vec::from_iter(heredocs.iter().map(Heredoc::text)),
            ["# a \\\r\n\n\tA\n", "b\tc\n"]
        );
        assert_eq!(heredocs[1].content, "\t\tb\tc\n");
        check_error(
            "FROM a\nCOPY <<A /\n A\n",
            2,
            SyntaxError::UnterminatedHeredoc("A".into()),
        );
    }

    #[test]
    fn other_instructions_have_no_heredocs() {
        let expected = [
            "1-1 CMD <<A",
            "2-2 RUN [ \"a\", \"<<A\" ]",
            "3-3 ONBUILD ENV a <<A",
        ];
        check(
            "CMD <<A\nRUN [ \"a\", \"<<A\" ]\nONBUILD ENV a <<A",
            &expected,
        );
    }

    #[test]
    fn the_text_of_a_trigger_has_its_heredocs() {
        let trigger = parse("ONBUILD RUN <<A <<-B\na\nA\n\tB")
            .unwrap()
            .instructions[0]
            .trigger()
            .unwrap();
        assert_eq!(trigger.text(), "RUN <<A <<-B\na\nA\nB");
        assert_eq!(
            parse(trigger.text()).unwrap().instructions[0].heredocs,
            trigger.heredocs
        );
    }

    #[test]
    fn limits() {
        check_error("", 1, SyntaxError::NoInstructions);
        check_error("# a\n\n", 2, SyntaxError::NoInstructions);
        check_error(
            vec![b'a'; MAX_DOCKERFILE_SIZE + 1],
            1,
            SyntaxError::TooLarge(MAX_DOCKERFILE_SIZE),
        );
        assert!(parse("ONBUILD ".repeat(20_000)).is_ok());
        assert!(parse(format!("RUN <<A {}", "${a:-".repeat(20_000))).is_ok());
    }
}
