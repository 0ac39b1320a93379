//! Syntax of Dockerfiles and of `.dockerignore`, as BuildKit reads them.
//!
//! - [`parse`] splits a Dockerfile into [`Instruction`]s. It does not know what they mean: the caller picks the form of
//!   the arguments, such as [`Instruction::command`] or [`Instruction::key_values`].
//! - [`Expander`] substitutes variables in arguments, and removes quotes.
//! - [`IgnoreRules`] are the patterns of `.dockerignore` and of `COPY --exclude`. A [`Wildcard`] is a source of `COPY`.
//!
//! All input is untrusted. Its size is limited, and no algorithm backtracks.

mod error;
mod expand;
mod heredoc;
mod ignore;
mod instruction;
mod parser;
mod pattern;
mod substring;
mod wildcard;
mod words;

pub use error::{ExpandError, ParseError, PatternError, SyntaxError};
pub use expand::{Expander, Variables};
pub use heredoc::Heredoc;
pub use ignore::{IgnoreRules, MAX_IGNORE_SIZE, clean_path};
pub use instruction::{Command, Instruction};
pub use parser::{Directive, Dockerfile, MAX_DOCKERFILE_SIZE, Warning, parse};
pub use wildcard::{Wildcard, has_wildcards};
