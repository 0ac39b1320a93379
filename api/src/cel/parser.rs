//! Parser for CEL's grammar and macros.

use std::sync::Arc;

use super::ast::{Access, Comprehension, ComprehensionKind, Expr, ExprKind, Issue, LiteralItem};
use super::lexer::{CelToken, TokenKind, tokens};
use super::value::CelValue;

/// Maximum nesting depth; far below what would overflow a thread's stack.
const MAX_DEPTH: usize = 100;
/// Maximum length of an expression in characters.
const MAX_LENGTH: usize = 100_000;
/// Expected tokens at the start of an operand, in the wording of CEL's own parser.
const OPERAND: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
/// Reserved words, besides the literals and operators that are words.
pub(super) const RESERVED: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Parses an expression.
pub(super) fn parse(text: &str) -> Result<Expr, Issue> {
    let length = text.chars().count();
    if length > MAX_LENGTH {
        let message =
            format!("expression code point size exceeds limit: size: {length}, limit {MAX_LENGTH}");
        return Err(Issue { at: 0, message });
    }
    let mut parser = Parser {
        tokens: tokens(text)?,
        next: 0,
        depth: 0,
    };
    let expr = parser.expression()?;
    match parser.peek() {
        TokenKind::End => Ok(expr),
        _ => Err(parser.mismatch("<EOF>")),
    }
}

struct Parser {
    tokens: Vec<CelToken>,
    next: usize,
    /// Nesting depth at the current position.
    depth: usize,
}

type Parsed = Result<Expr, Issue>;

// === impl Parser ===

impl Parser {
    fn token(&self) -> &CelToken {
        // Never moves past `End`, which is the last token.
        &self.tokens[self.next.min(self.tokens.len() - 1)]
    }

    fn peek(&self) -> &TokenKind {
        &self.token().kind
    }

    /// Returns the token after the next one.
    fn peek_second(&self) -> Option<&TokenKind> {
        self.tokens.get(self.next + 1).map(|token| &token.kind)
    }

    fn at(&self) -> usize {
        self.token().at
    }

    fn peek_is(&self, symbol: &str) -> bool {
        matches!(self.peek(), TokenKind::Symbol(found) if *found == symbol)
    }

    /// Consumes the next token if it is this symbol.
    fn accept(&mut self, symbol: &str) -> bool {
        let found = self.peek_is(symbol);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Issue> {
        if self.accept(symbol) {
            Ok(())
        } else {
            Err(self.mismatch(&format!("'{symbol}'")))
        }
    }

    fn mismatch(&self, expected: &str) -> Issue {
        let found = match self.peek() {
            TokenKind::End => "<EOF>".to_owned(),
            TokenKind::Ident(word) => word.to_string(),
            TokenKind::Symbol(symbol) => (*symbol).to_owned(),
            TokenKind::Literal(value) => value.to_string(),
        };
        Issue {
            at: self.at(),
            message: format!("Syntax error: mismatched input '{found}' expecting {expected}"),
        }
    }

    /// Creates an expression unless it is nested too deeply.
    fn new_expr(&self, at: usize, kind: ExprKind) -> Parsed {
        let expr = Expr::new(at, kind);
        if expr.depth > MAX_DEPTH {
            Err(too_deep(at))
        } else {
            Ok(expr)
        }
    }

    fn expression(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(too_deep(self.at()));
        }
        let condition = self.binary(0)?;
        let at = self.at();
        let expr = if self.accept("?") {
            let yes = self.binary(0)?;
            self.expect(":")?;
            let no = self.expression()?;
            self.new_expr(at, ExprKind::Conditional(Box::new([condition, yes, no])))?
        } else {
            condition
        };
        self.depth -= 1;
        Ok(expr)
    }

    /// Parses operands and operators of at least this precedence.
    fn binary(&mut self, min_precedence: u8) -> Parsed {
        let mut left = self.unary()?;
        loop {
            let at = self.at();
            let &TokenKind::Symbol(symbol) = self.peek() else {
                return Ok(left);
            };
            let Some(precedence) = precedence(symbol).filter(|found| *found >= min_precedence)
            else {
                return Ok(left);
            };
            self.next += 1;
            let right = self.binary(precedence + 1)?;
            left = self.binary_expr(at, symbol, left, right)?;
        }
    }

    fn binary_expr(&self, at: usize, symbol: &str, left: Expr, right: Expr) -> Parsed {
        let is_or = symbol == "||";
        match (symbol, left.kind) {
            // Flatten chains of the same operator, so that many operands do not increase the depth.
            (
                "||" | "&&",
                ExprKind::Logic {
                    is_or: known,
                    mut terms,
                },
            ) if known == is_or => {
                terms.push(right);
                self.new_expr(left.at, ExprKind::Logic { is_or, terms })
            }
            ("||" | "&&", kind) => {
                let terms = vec![Expr { kind, ..left }, right];
                self.new_expr(at, ExprKind::Logic { is_or, terms })
            }
            (_, kind) => {
                let name = if symbol == "in" {
                    "@in".into()
                } else {
                    format!("_{symbol}_").into()
                };
                let arguments = vec![Expr { kind, ..left }, right];
                self.new_expr(
                    at,
                    ExprKind::Call {
                        name,
                        target: None,
                        arguments,
                    },
                )
            }
        }
    }

    fn unary(&mut self) -> Parsed {
        let at = self.at();
        let mut count = 0;
        let symbol = if self.peek_is("!") { "!" } else { "-" };
        while self.peek_is(symbol) {
            let is_number = matches!(
                self.peek_second(),
                Some(TokenKind::Literal(CelValue::Int(_) | CelValue::Double(_)))
            );
            if symbol == "-" && is_number {
                break;
            }
            self.next += 1;
            count += 1;
        }
        let operand = self.member()?;
        if count % 2 == 0 {
            return Ok(operand);
        }
        self.new_expr(
            at,
            operator(if symbol == "!" { "!_" } else { "-_" }, vec![operand]),
        )
    }

    fn member(&mut self) -> Parsed {
        let mut expr = self.primary()?;
        loop {
            let at = self.at();
            if self.accept(".") {
                let optional = self.accept("?");
                let name = self.name(true)?;
                let open = self.at();
                expr = if !optional && self.accept("(") {
                    let arguments = self.items(")", Parser::expression)?;
                    self.call(open, name, Some(expr), arguments)?
                } else {
                    let access = if optional {
                        Access::Optional
                    } else {
                        Access::Value
                    };
                    self.new_expr(
                        at,
                        ExprKind::Select {
                            operand: Box::new(expr),
                            name,
                            access,
                        },
                    )?
                };
            } else if self.accept("[") {
                let name = if self.accept("?") { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                expr = self.new_expr(at, operator(name, vec![expr, index]))?;
            } else if self.peek_is("{") && expr.qualified().is_some() {
                let name = expr.qualified().unwrap_or_default().into();
                self.next += 1;
                expr = self.struct_literal(at, name)?;
            } else {
                return Ok(expr);
            }
        }
    }

    fn primary(&mut self) -> Parsed {
        let at = self.at();
        match self.peek().clone() {
            TokenKind::Literal(CelValue::Int(i64::MIN)) => Err(Issue {
                at,
                message: "invalid int literal".into(),
            }),
            TokenKind::Literal(value) => {
                self.next += 1;
                self.new_expr(at, ExprKind::Literal(value))
            }
            TokenKind::Symbol("-") => {
                self.next += 1;
                let value = match self.peek() {
                    TokenKind::Literal(CelValue::Int(value)) => CelValue::Int(value.wrapping_neg()),
                    TokenKind::Literal(CelValue::Double(value)) => CelValue::Double(-value),
                    _ => return Err(self.mismatch(OPERAND)),
                };
                self.next += 1;
                self.new_expr(at, ExprKind::Literal(value))
            }
            TokenKind::Ident(_) => {
                let name = self.name(false)?;
                let open = self.at();
                if self.accept("(") {
                    let arguments = self.items(")", Parser::expression)?;
                    self.call(open, name, None, arguments)
                } else {
                    self.new_expr(at, ExprKind::Ident(name))
                }
            }
            // A leading dot refers to the root scope, which is the only one.
            TokenKind::Symbol(".") if matches!(self.peek_second(), Some(TokenKind::Ident(_))) => {
                self.next += 1;
                self.primary()
            }
            TokenKind::Symbol("(") => {
                self.next += 1;
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            TokenKind::Symbol("[") => {
                self.next += 1;
                let items = self.items("]", |parser| parser.item())?;
                self.new_expr(at, ExprKind::List(items))
            }
            TokenKind::Symbol("{") => {
                self.next += 1;
                let entries = self.items("}", |parser| {
                    let key = parser.item()?;
                    parser.expect(":")?;
                    Ok((key, parser.expression()?))
                })?;
                self.new_expr(at, ExprKind::Map(entries))
            }
            _ => Err(self.mismatch(OPERAND)),
        }
    }

    fn name(&mut self, after_dot: bool) -> Result<Arc<str>, Issue> {
        let at = self.at();
        match self.peek().clone() {
            TokenKind::Ident(word) if !after_dot && RESERVED.contains(&&*word) => Err(Issue {
                at,
                message: format!("reserved identifier: {word}"),
            }),
            TokenKind::Ident(word) => {
                self.next += 1;
                Ok(word)
            }
            _ => Err(self.mismatch("IDENTIFIER")),
        }
    }

    /// Parses comma-separated elements up to the closing bracket.
    fn items<T>(
        &mut self,
        closing: &str,
        parse_item: impl Fn(&mut Parser) -> Result<T, Issue>,
    ) -> Result<Vec<T>, Issue> {
        let mut items = Vec::new();
        while !self.accept(closing) {
            items.push(parse_item(self)?);
            if !self.peek_is(closing) {
                self.expect(",")?;
            }
        }
        Ok(items)
    }

    fn item(&mut self) -> Result<LiteralItem, Issue> {
        let optional = self.accept("?");
        Ok(LiteralItem {
            optional,
            value: self.expression()?,
        })
    }

    fn struct_literal(&mut self, at: usize, name: Arc<str>) -> Parsed {
        let fields = self.items("}", |parser| {
            let optional = parser.accept("?");
            let field = match parser.peek().clone() {
                // Field names that are not identifiers are quoted.
                TokenKind::Literal(CelValue::String(text)) => {
                    parser.next += 1;
                    Arc::from(&*text)
                }
                _ => parser.name(true)?,
            };
            parser.expect(":")?;
            Ok((
                field,
                LiteralItem {
                    optional,
                    value: parser.expression()?,
                },
            ))
        })?;
        self.new_expr(at, ExprKind::Struct { name, fields })
    }

    /// Creates a call, or expands a macro.
    fn call(
        &mut self,
        at: usize,
        name: Arc<str>,
        target: Option<Expr>,
        mut arguments: Vec<Expr>,
    ) -> Parsed {
        let kind = match (&*name, target) {
            ("has", None) if arguments.len() == 1 => {
                let argument = arguments.remove(0);
                let ExprKind::Select {
                    operand,
                    name,
                    access: Access::Value,
                } = argument.kind
                else {
                    return Err(Issue {
                        at: argument.at,
                        message: "invalid argument to has() macro".into(),
                    });
                };
                ExprKind::Select {
                    operand,
                    name,
                    access: Access::Presence,
                }
            }
            (
                "bind",
                Some(Expr {
                    kind: ExprKind::Ident(namespace),
                    ..
                }),
            ) if &*namespace == "cel" && arguments.len() == 3 => self.bind(at, arguments)?,
            (_, Some(target)) => {
                match (comprehension_kind(&name, arguments.len()), arguments.len()) {
                    (Some(kind), _) => ExprKind::Comprehension(Box::new(comprehension(
                        kind, &name, target, arguments,
                    )?)),
                    (None, 2) if matches!(&*name, "optMap" | "optFlatMap") => {
                        let body = Box::new(arguments.remove(1));
                        let variable = variable(&arguments[0])?;
                        let flat = &*name == "optFlatMap";
                        ExprKind::OptionalMap {
                            operand: Box::new(target),
                            variable,
                            body,
                            flat,
                        }
                    }
                    _ => ExprKind::Call {
                        name,
                        target: Some(Box::new(target)),
                        arguments,
                    },
                }
            }
            (_, None) => ExprKind::Call {
                name,
                target: None,
                arguments,
            },
        };
        self.new_expr(at, kind)
    }

    /// Expands `cel.bind(name, value, body)` to `[value].map(name, body)[0]`.
    fn bind(&self, at: usize, mut arguments: Vec<Expr>) -> Result<ExprKind, Issue> {
        let value = LiteralItem {
            optional: false,
            value: arguments.remove(1),
        };
        let values = self.new_expr(at, ExprKind::List(vec![value]))?;
        let map = comprehension(ComprehensionKind::Map, "map", values, arguments)?;
        let results = self.new_expr(at, ExprKind::Comprehension(Box::new(map)))?;
        let first = self.new_expr(at, ExprKind::Literal(CelValue::Int(0)))?;
        Ok(operator("_[_]", vec![results, first]))
    }
}

/// Returns the call of an operator, such as `_[_]`.
fn operator(name: &str, arguments: Vec<Expr>) -> ExprKind {
    ExprKind::Call {
        name: name.into(),
        target: None,
        arguments,
    }
}

/// Returns the precedence of a binary operator.
fn precedence(symbol: &str) -> Option<u8> {
    Some(match symbol {
        "||" => 0,
        "&&" => 1,
        "==" | "!=" | "<=" | ">=" | "<" | ">" | "in" => 2,
        "+" | "-" => 3,
        "*" | "/" | "%" => 4,
        _ => return None,
    })
}

fn too_deep(at: usize) -> Issue {
    Issue {
        at,
        message: format!("expression recursion limit exceeded: {MAX_DEPTH}"),
    }
}

/// Returns the kind of a comprehension macro, given its name and number of arguments.
fn comprehension_kind(name: &str, arguments: usize) -> Option<ComprehensionKind> {
    Some(match (name, arguments) {
        ("all", 2 | 3) => ComprehensionKind::All,
        ("exists", 2 | 3) => ComprehensionKind::Exists,
        ("exists_one" | "existsOne", 2 | 3) => ComprehensionKind::ExistsOne,
        ("map", 2 | 3) | ("transformList", 3 | 4) => ComprehensionKind::Map,
        ("sortBy", 2) => ComprehensionKind::SortBy,
        ("filter", 2) => ComprehensionKind::Filter,
        ("transformMap", 3 | 4) => ComprehensionKind::TransformMap,
        ("transformMapEntry", 3 | 4) => ComprehensionKind::TransformMapEntry,
        _ => return None,
    })
}

fn comprehension(
    kind: ComprehensionKind,
    name: &str,
    range: Expr,
    arguments: Vec<Expr>,
) -> Result<Comprehension, Issue> {
    // With three or more arguments the second one is a variable, except for `map(x, filter, body)`.
    let two_variables = arguments.len() > 2 && name != "map";
    let mut arguments = arguments.into_iter();
    let mut next = || {
        arguments.next().ok_or(Issue {
            at: range.at,
            message: "argument is missing".into(),
        })
    };
    let first = variable(&next()?)?;
    let second = if two_variables {
        Some(variable(&next()?)?)
    } else {
        None
    };
    if second.as_ref() == Some(&first) {
        let message = format!("duplicate variable name: {first}");
        return Err(Issue {
            at: range.at,
            message,
        });
    }
    let body = next()?;
    let (filter, body) = match next() {
        Ok(last) => (Some(body), last),
        Err(_) => (None, body),
    };
    Ok(Comprehension {
        kind,
        range,
        variable: first,
        second,
        filter,
        body,
    })
}

fn variable(expr: &Expr) -> Result<Arc<str>, Issue> {
    match &expr.kind {
        ExprKind::Ident(name) => Ok(name.clone()),
        _ => Err(Issue {
            at: expr.at,
            message: "argument must be a simple name".into(),
        }),
    }
}
