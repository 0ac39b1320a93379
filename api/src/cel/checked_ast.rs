//! Type-checked expression tree: names are resolved to variables, and calls to candidate overloads.

use std::sync::Arc;

use super::ast::{Access, ComprehensionKind};
use super::functions::Overload;
use super::types::CelType;
use super::value::{CelKey, CelValue};

/// Type-checked expression.
#[derive(Debug)]
pub(super) struct CheckedExpr {
    pub kind: CheckedExprKind,
    pub result: CelType,
}

#[derive(Debug)]
pub(super) enum CheckedExprKind {
    Literal(CelValue<'static>),
    /// Index of a variable of the environment.
    Global(usize),
    /// Index of a comprehension variable, counted from the outermost comprehension.
    Local(usize),
    Select {
        operand: Box<CheckedExpr>,
        key: CelKey,
        access: Access,
    },
    Call {
        overloads: Vec<&'static Overload>,
        arguments: Vec<CheckedExpr>,
    },
    /// Whether the element is optional, and its expression.
    List(Vec<(bool, CheckedExpr)>),
    Map(Vec<(bool, CheckedExpr, CheckedExpr)>),
    Struct {
        name: Arc<str>,
        fields: Vec<(Arc<str>, bool, CheckedExpr)>,
    },
    Logic {
        is_or: bool,
        terms: Vec<CheckedExpr>,
    },
    Conditional(Box<[CheckedExpr; 3]>),
    Comprehension(Box<CheckedComprehension>),
    OptionalMap {
        operand: Box<CheckedExpr>,
        body: Box<CheckedExpr>,
        flat: bool,
    },
}

/// Type-checked comprehension. Its variables follow the variables of the enclosing comprehensions.
#[derive(Debug)]
pub(super) struct CheckedComprehension {
    pub kind: ComprehensionKind,
    pub range: CheckedExpr,
    pub two_variables: bool,
    pub filter: Option<CheckedExpr>,
    pub body: CheckedExpr,
}

// === impl CheckedExpr ===

impl CheckedExpr {
    /// Clears the types: evaluation does not need them, and the types of large schemas use much memory.
    pub fn forget_types(&mut self) {
        self.result = CelType::Dyn;
        self.children()
            .into_iter()
            .for_each(CheckedExpr::forget_types);
    }

    fn children(&mut self) -> Vec<&mut CheckedExpr> {
        match &mut self.kind {
            CheckedExprKind::Literal(_)
            | CheckedExprKind::Global(_)
            | CheckedExprKind::Local(_) => Vec::new(),
            CheckedExprKind::Select { operand, .. } => vec![&mut **operand],
            CheckedExprKind::Call { arguments, .. } => arguments.iter_mut().collect(),
            CheckedExprKind::List(items) => items.iter_mut().map(|(_, item)| item).collect(),
            CheckedExprKind::Map(entries) => entries
                .iter_mut()
                .flat_map(|(_, key, value)| [key, value])
                .collect(),
            CheckedExprKind::Struct { fields, .. } => {
                fields.iter_mut().map(|(_, _, field)| field).collect()
            }
            CheckedExprKind::Logic { terms, .. } => terms.iter_mut().collect(),
            CheckedExprKind::Conditional(operands) => operands.iter_mut().collect(),
            CheckedExprKind::Comprehension(comprehension) => {
                let CheckedComprehension {
                    range,
                    filter,
                    body,
                    ..
                } = &mut **comprehension;
                [range, body].into_iter().chain(filter).collect()
            }
            CheckedExprKind::OptionalMap { operand, body, .. } => vec![&mut **operand, &mut **body],
        }
    }
}
