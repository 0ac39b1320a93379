//! CEL (Common Expression Language) with Kubernetes' CEL libraries.
//!
//! `parser` builds the syntax tree, `type_checker` checks it against the declared variables, `cost_estimate` computes
//! the worst-case cost, and `interpreter` evaluates it within a cost limit. `functions` has the function tables. ADR
//! 011 explains why Orlop does not use a library for this.
//!
//! ```
//! use api::cel::{DeclType, Environment, CelType, CelValue};
//!
//! let environment = Environment::new().with("count", DeclType::plain(CelType::Int));
//! let program = environment.compile("count + 1 < 10").unwrap();
//! let (result, _cost) = program.evaluate([CelValue::Int(3)].as_slice(), 100);
//! assert!(matches!(result, Ok(CelValue::Bool(true))));
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

pub use decl_types::resource_decl_type;
pub(crate) use decl_types::schema_decl_type;
pub use device::DeviceSelector;
pub(crate) use device::is_version;
pub use functions::{AccessAttributes, AccessChecker, AccessDecision};
pub use interpreter::Activation;
pub use types::{CelObjectType, CelType, DeclType};
pub use value::{CelValue, EvalError, EvalResult};

mod ast;
mod checked_ast;
mod cost_estimate;
mod decl_types;
mod device;
mod functions;
mod interpreter;
mod json_values;
mod lexer;
mod parser;
mod type_checker;
mod types;
mod value;

#[cfg(test)]
mod tests;

/// Maximum cost of one evaluation (`PerCallLimit` in Kubernetes).
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// Maximum cost of all evaluations for one object (`RuntimeCELCostBudget` in Kubernetes).
pub const RUNTIME_COST_BUDGET: u64 = 10_000_000;

/// Declared variables and types that expressions can use.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: Vec<(Box<str>, Arc<DeclType>)>,
    /// Types that expressions can construct.
    structs: Vec<&'static str>,
}

/// Compiled expression.
#[derive(Debug)]
pub struct Program {
    root: checked_ast::CheckedExpr,
    result: CelType,
    used_variables: BTreeSet<usize>,
    max_cost: u64,
}

/// Syntax or type errors of an expression, each with its line and column, in Kubernetes' wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{issues}")]
pub struct CompileError {
    issues: String,
}

// === impl CompileError ===

impl CompileError {
    fn new(text: &str, issues: &[ast::Issue]) -> CompileError {
        CompileError {
            issues: ast::render(text, issues),
        }
    }
}

// === impl Environment ===

impl Environment {
    /// Creates an environment without variables.
    pub fn new() -> Environment {
        Environment::default()
    }

    /// Adds a variable. The name may contain dots.
    #[must_use]
    pub fn with(mut self, name: &str, decl_type: impl Into<Arc<DeclType>>) -> Environment {
        self.variables.push((name.into(), decl_type.into()));
        self
    }

    /// Allows expressions to construct values of a type and of the types below it: `Object` also allows
    /// `Object.spec`.
    #[must_use]
    pub fn with_struct(mut self, name: &'static str) -> Environment {
        self.structs.push(name);
        self
    }

    /// Parses and checks an expression.
    ///
    /// # Errors
    ///
    /// Returns the compile errors, in Kubernetes' wording.
    pub fn compile(&self, text: &str) -> Result<Program, CompileError> {
        let expr = parser::parse(text).map_err(|error| CompileError::new(text, &[error]))?;
        let (mut root, used_variables) =
            type_checker::check(self, &expr).map_err(|errors| CompileError::new(text, &errors))?;
        let max_cost = cost_estimate::max_cost(self, &root);
        let result = root.result.clone();
        root.forget_types();
        Ok(Program {
            root,
            result,
            used_variables,
            max_cost,
        })
    }
}

// === impl Program ===

impl Program {
    /// Returns the type of the result.
    pub fn result(&self) -> &CelType {
        &self.result
    }

    /// Returns the worst-case cost.
    pub fn max_cost(&self) -> u64 {
        self.max_cost
    }

    /// Whether the expression uses the variable with this index.
    pub fn uses_variable(&self, index: usize) -> bool {
        self.used_variables.contains(&index)
    }

    /// Evaluates the expression and returns the result and its cost. Fails when the cost exceeds `limit`.
    pub fn evaluate<'a, B: Activation<'a> + ?Sized>(
        &self,
        globals: &B,
        limit: u64,
    ) -> (EvalResult<'a>, u64) {
        let globals = &globals as &dyn Activation<'a>;
        let mut evaluator = interpreter::Evaluator {
            globals,
            locals: Vec::new(),
            cost: 0,
            limit,
        };
        let result = evaluator.value(&self.root);
        (result, evaluator.cost)
    }
}
