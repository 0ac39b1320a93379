//! Parses Go templates.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Control, Error, GoTemplate, Node, Operand, Pipeline, Term, functions};

/// Maximum nesting of actions and parentheses.
const MAX_DEPTH: usize = 64;

/// Action that ends a list of nodes.
#[derive(PartialEq, Eq)]
enum ListEnd {
    Input,
    End,
    /// `else`; the rest of its action is not yet read.
    Else,
}

struct Parser<'a> {
    rest: &'a str,
    definitions: BTreeMap<String, Vec<Node>>,
    depth: usize,
    /// Number of enclosing `range` actions.
    ranges: usize,
}

pub(super) fn template(text: &str) -> Result<GoTemplate, Error> {
    let mut parser = Parser {
        rest: text,
        definitions: BTreeMap::new(),
        depth: 0,
        ranges: 0,
    };
    match parser.list()? {
        (nodes, ListEnd::Input) => Ok(GoTemplate {
            nodes,
            definitions: parser.definitions,
        }),
        (_, ListEnd::End) => error("unexpected {{end}}"),
        (_, ListEnd::Else) => error("unexpected {{else}}"),
    }
}

fn error<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::Message(format!(
        "error parsing template: {}",
        text.into()
    )))
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

// === impl Parser ===

impl<'a> Parser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self
            .rest
            .split_at(self.rest.find(|c| !belongs(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn unexpected<T>(&self) -> Result<T, Error> {
        match self.rest.chars().next() {
            Some(c) => error(format!("unexpected {c:?} in action")),
            None => error("unclosed action"),
        }
    }

    fn descend(&mut self) -> Result<(), Error> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            error("the template is nested too deeply")
        } else {
            Ok(())
        }
    }

    /// Reads the end of an action.
    fn close(&mut self) -> Result<(), Error> {
        self.skip_blanks();
        if self.eat("-}}") {
            self.skip_blanks();
        } else if !self.eat("}}") {
            return self.unexpected();
        }
        Ok(())
    }

    fn list(&mut self) -> Result<(Vec<Node>, ListEnd), Error> {
        let mut nodes = Vec::new();
        loop {
            let Some((text, action)) = self.rest.split_once("{{") else {
                nodes.push(Node::Text(std::mem::take(&mut self.rest).to_owned()));
                return Ok((nodes, ListEnd::Input));
            };
            let trimmed = action
                .strip_prefix('-')
                .filter(|rest| rest.starts_with(char::is_whitespace));
            nodes.push(Node::Text(
                if trimmed.is_some() {
                    text.trim_end()
                } else {
                    text
                }
                .to_owned(),
            ));
            let action = trimmed.unwrap_or(action).trim_start();
            self.rest = action;
            if self.eat("/*") {
                let Some((_, rest)) = self.rest.split_once("*/") else {
                    return error("unclosed comment");
                };
                self.rest = rest;
                self.close()?;
                continue;
            }
            match self.take_while(is_name) {
                "end" => return self.close().map(|()| (nodes, ListEnd::End)),
                "else" => return Ok((nodes, ListEnd::Else)),
                "if" => nodes.push(self.control(Control::If)?),
                "with" => nodes.push(self.control(Control::With)?),
                "range" => nodes.push(self.control(Control::Range)?),
                word @ ("break" | "continue") => {
                    if self.ranges == 0 {
                        return error(format!("{word} outside of range"));
                    }
                    self.close()?;
                    nodes.push(if word == "break" {
                        Node::Break
                    } else {
                        Node::Continue
                    });
                }
                word @ ("define" | "template" | "block") => {
                    nodes.extend(self.named_template(word)?)
                }
                _ => {
                    self.rest = action;
                    nodes.push(Node::Action(self.pipeline()?));
                    self.close()?;
                }
            }
        }
    }

    fn list_to_end(&mut self) -> Result<Vec<Node>, Error> {
        match self.list()? {
            (nodes, ListEnd::End) => Ok(nodes),
            _ => error("missing {{end}}"),
        }
    }

    fn control(&mut self, control: Control) -> Result<Node, Error> {
        self.descend()?;
        let pipeline = self.pipeline()?;
        self.close()?;
        let ranges = usize::from(control == Control::Range);
        self.ranges += ranges;
        let (body, end) = self.list()?;
        self.ranges -= ranges;
        let otherwise = match end {
            ListEnd::Input => return error("missing {{end}}"),
            ListEnd::End => Vec::new(),
            ListEnd::Else => {
                self.skip_blanks();
                match self.take_while(is_name) {
                    "if" => vec![self.control(Control::If)?],
                    "with" => vec![self.control(Control::With)?],
                    "" => {
                        self.close()?;
                        self.list_to_end()?
                    }
                    word => return error(format!("unexpected {word:?} after else")),
                }
            }
        };
        self.depth -= 1;
        Ok(Node::Control(control, pipeline, body, otherwise))
    }

    /// Reads the rest of `define`, `template` or `block`. Returns the call, if there is one.
    fn named_template(&mut self, keyword: &str) -> Result<Option<Node>, Error> {
        self.skip_blanks();
        let Term::Literal(Value::String(name)) = self.term()? else {
            return error(format!("{keyword} needs a name in quotes"));
        };
        let argument = if self.command_ends() {
            None
        } else {
            Some(self.pipeline()?)
        };
        self.close()?;
        if keyword != "template" {
            self.descend()?;
            let ranges = std::mem::take(&mut self.ranges);
            let body = self.list_to_end()?;
            self.ranges = ranges;
            self.depth -= 1;
            self.definitions.insert(name.clone(), body);
        }
        Ok((keyword != "define").then_some(Node::Template(name, argument)))
    }

    fn command_ends(&mut self) -> bool {
        self.skip_blanks();
        ["}}", "-}}", "|", ")"]
            .iter()
            .any(|end| self.rest.starts_with(end))
    }

    fn pipeline(&mut self) -> Result<Pipeline, Error> {
        self.descend()?;
        let mut pipeline = self.declaration();
        loop {
            let mut command = Vec::new();
            while !self.command_ends() {
                command.push(self.operand()?);
            }
            if command.is_empty() {
                return error("missing value for command");
            }
            pipeline.commands.push(command);
            if !self.eat("|") {
                self.depth -= 1;
                return Ok(pipeline);
            }
        }
    }

    /// Reads `$a :=`, `$a =` or `$a, $b :=`, if the pipeline starts with it.
    fn declaration(&mut self) -> Pipeline {
        let start = self.rest;
        let mut variables = Vec::new();
        self.skip_blanks();
        while variables.len() < 2 && self.eat("$") {
            variables.push(self.take_while(is_name).to_owned());
            self.skip_blanks();
            let assigns = self.eat("=");
            if assigns || self.eat(":=") {
                return Pipeline {
                    variables,
                    assigns,
                    commands: Vec::new(),
                };
            }
            if !self.eat(",") {
                break;
            }
            self.skip_blanks();
        }
        self.rest = start;
        Pipeline::default()
    }

    fn operand(&mut self) -> Result<Operand, Error> {
        let term = self.term()?;
        let mut fields = Vec::new();
        while self.eat(".") {
            match self.take_while(is_name) {
                "" => return self.unexpected(),
                name => fields.push(name.to_owned()),
            }
        }
        if self.rest.starts_with(char::is_whitespace) || self.command_ends() {
            return Ok(Operand { term, fields });
        }
        if self.rest.starts_with(['-', '/']) {
            return error(
                "bad character in a field name; use (index . \"some-name\") for such keys",
            );
        }
        self.unexpected()
    }

    fn term(&mut self) -> Result<Term, Error> {
        if let Some(after) = self.rest.strip_prefix('.')
            && !after.starts_with(|c: char| c.is_ascii_digit())
        {
            // The dot of `.name` belongs to the field.
            if !after.starts_with(is_name) {
                self.rest = after;
            }
            return Ok(Term::Dot);
        }
        if self.eat("$") {
            return Ok(Term::Variable(self.take_while(is_name).to_owned()));
        }
        if self.eat("(") {
            let pipeline = self.pipeline()?;
            return if self.eat(")") {
                Ok(Term::Pipeline(pipeline))
            } else {
                error("unclosed left paren")
            };
        }
        if self.eat("`") {
            let text = self.take_while(|c| c != '`');
            return if self.eat("`") {
                Ok(Term::Literal(text.into()))
            } else {
                error("unterminated raw string")
            };
        }
        if self.eat("\"") {
            return Ok(Term::Literal(self.quoted('"')?.into()));
        }
        if self.eat("'") {
            let character = self
                .quoted('\'')?
                .parse::<char>()
                .or_else(|_| error("malformed character constant"))?;
            return Ok(Term::Literal(u32::from(character).into()));
        }
        if self
            .rest
            .starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'))
        {
            let text = self.take_while(|c| is_name(c) || matches!(c, '+' | '-' | '.'));
            let Some(number) = number(text) else {
                return error(format!("bad number {text:?}"));
            };
            return Ok(Term::Literal(number));
        }
        match self.take_while(is_name) {
            "" => self.unexpected(),
            "nil" => Ok(Term::Literal(Value::Null)),
            word @ ("true" | "false") => Ok(Term::Literal(Value::Bool(word == "true"))),
            name if functions::NAMES.contains(&name) => Ok(Term::Function(name.to_owned())),
            name => error(format!("function {name:?} not defined")),
        }
    }

    /// Reads the rest of a quoted string, with Go's escape sequences.
    fn quoted(&mut self, quote: char) -> Result<String, Error> {
        let mut text = String::new();
        let mut chars = self.rest.chars();
        loop {
            match chars.next() {
                None | Some('\n') => return error("unterminated quoted string"),
                Some('\\') => match unescape(&mut chars) {
                    Some(c) => text.push(c),
                    None => return error("invalid escape sequence in a quoted string"),
                },
                Some(c) if c == quote => break,
                Some(c) => text.push(c),
            }
        }
        self.rest = chars.as_str();
        Ok(text)
    }
}

/// Reads an escape sequence after its backslash.
fn unescape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    let (mut digits, count, radix) = match chars.next()? {
        'x' => (String::new(), 2, 16),
        'u' => (String::new(), 4, 16),
        'U' => (String::new(), 8, 16),
        digit @ '0'..='3' => (digit.to_string(), 2, 8),
        c @ ('\\' | '"' | '\'') => return Some(c),
        // These letters stand for the characters 7 to 13.
        letter => return char::from_u32(7 + u32::try_from("abtnvfr".find(letter)?).ok()?),
    };
    digits.extend(chars.take(count));
    char::from_u32(u32::from_str_radix(&digits, radix).ok()?)
}

fn number(text: &str) -> Option<Value> {
    let text = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)] {
        if let Some(Ok(integer)) = text
            .strip_prefix(prefix)
            .map(|digits| i64::from_str_radix(digits, radix))
        {
            return Some(integer.into());
        }
    }
    serde_json::Number::from_f64(text.parse().ok()?).map(Value::Number)
}
