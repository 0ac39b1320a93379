//! Syntax tree of an expression, and rendering of compile errors.

use std::fmt::Write as _;
use std::sync::Arc;

use super::value::CelValue;

/// Expression node.
#[derive(Clone, Debug)]
pub(super) struct Expr {
    /// Byte offset in the source, for error messages.
    pub at: usize,
    pub kind: ExprKind,
    /// Nesting depth.
    pub depth: usize,
}

#[derive(Clone, Debug)]
pub(super) enum ExprKind {
    Literal(CelValue<'static>),
    Ident(Arc<str>),
    Select {
        operand: Box<Expr>,
        name: Arc<str>,
        access: Access,
    },
    Call {
        name: Arc<str>,
        target: Option<Box<Expr>>,
        arguments: Vec<Expr>,
    },
    List(Vec<LiteralItem>),
    Map(Vec<(LiteralItem, Expr)>),
    Struct {
        name: Arc<str>,
        fields: Vec<(Arc<str>, LiteralItem)>,
    },
    /// Operands of a chain of `||` (`is_or`) or `&&`.
    Logic {
        is_or: bool,
        terms: Vec<Expr>,
    },
    /// `condition ? a : b`.
    Conditional(Box<[Expr; 3]>),
    Comprehension(Box<Comprehension>),
    /// `optMap` and `optFlatMap`.
    OptionalMap {
        operand: Box<Expr>,
        variable: Arc<str>,
        body: Box<Expr>,
        flat: bool,
    },
}

/// Kind of a field access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// `a.b`.
    Value,
    /// `a.?b`.
    Optional,
    /// `has(a.b)`.
    Presence,
}

/// Element of a list, map or struct literal. An optional element (`?a`) is left out if it has no value.
#[derive(Clone, Debug)]
pub(super) struct LiteralItem {
    pub optional: bool,
    pub value: Expr,
}

/// Comprehension macro over a list or a map.
#[derive(Clone, Debug)]
pub(super) struct Comprehension {
    pub kind: ComprehensionKind,
    pub range: Expr,
    pub variable: Arc<str>,
    /// Second variable, if there are two: index and element, or key and value.
    pub second: Option<Arc<str>>,
    pub filter: Option<Expr>,
    pub body: Expr,
}

/// Kind of comprehension macro.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    /// `map` and `transformList`: a list of the results.
    Map,
    Filter,
    /// `sortBy`: the elements in the order of the results.
    SortBy,
    /// `transformMap`: a map with the same keys.
    TransformMap,
    /// `transformMapEntry`: a map of the entries that the body returns.
    TransformMapEntry,
}

/// Compile error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Issue {
    pub at: usize,
    pub message: String,
}

/// Formats compile errors like cel-go: with line, column and a marker below the position.
pub(super) fn render(text: &str, issues: &[Issue]) -> String {
    let mut out = String::new();
    for issue in issues {
        let before = text.get(..issue.at).unwrap_or(text);
        let number = before.matches('\n').count();
        let start = before.rfind('\n').map_or(0, |at| at + 1);
        let column = before[start..].chars().count();
        let line = text.lines().nth(number).unwrap_or_default();
        let newline = if out.is_empty() { "" } else { "\n" };
        // Writing to a `String` cannot fail.
        let _ = write!(
            out,
            "{newline}ERROR: <input>:{}:{}: {}\n | {line}\n | {}^",
            number + 1,
            column + 1,
            issue.message,
            ".".repeat(column)
        );
    }
    out
}

// === impl Expr ===

impl Expr {
    pub fn new(at: usize, kind: ExprKind) -> Expr {
        let depth = 1 + kind.depth();
        Expr { at, kind, depth }
    }

    /// Returns the qualified name if the expression consists only of names, such as `a.b.c`.
    pub fn qualified(&self) -> Option<String> {
        match &self.kind {
            ExprKind::Ident(name) => Some(name.to_string()),
            ExprKind::Select {
                operand,
                name,
                access: Access::Value,
            } => Some(format!("{}.{name}", operand.qualified()?)),
            _ => None,
        }
    }
}

// === impl ExprKind ===

impl ExprKind {
    fn depth(&self) -> usize {
        fn deepest<'e>(exprs: impl IntoIterator<Item = &'e Expr>) -> usize {
            exprs.into_iter().map(|expr| expr.depth).max().unwrap_or(0)
        }
        match self {
            ExprKind::Literal(_) | ExprKind::Ident(_) => 0,
            ExprKind::Select { operand, .. } => operand.depth,
            ExprKind::Call {
                target, arguments, ..
            } => deepest(target.as_deref().into_iter().chain(arguments)),
            ExprKind::List(items) => deepest(items.iter().map(|item| &item.value)),
            ExprKind::Map(entries) => {
                deepest(entries.iter().flat_map(|(key, value)| [&key.value, value]))
            }
            ExprKind::Struct { fields, .. } => deepest(fields.iter().map(|(_, item)| &item.value)),
            ExprKind::Logic { terms, .. } => deepest(terms),
            ExprKind::Conditional(operands) => deepest(operands.iter()),
            ExprKind::Comprehension(comprehension) => deepest(
                [&comprehension.range, &comprehension.body]
                    .into_iter()
                    .chain(&comprehension.filter),
            ),
            ExprKind::OptionalMap { operand, body, .. } => deepest([&**operand, &**body]),
        }
    }
}
