//! `ARG`, and the build arguments that need no declaration.

use dockerfile_core::Instruction;

use super::{Operation, arguments};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;

const PROXY_VARIABLES: [&str; 5] = [
    "ALL_PROXY",
    "FTP_PROXY",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
];

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let declarations = declarations(instruction)?;
    Ok(Operation::new(move |stage| {
        let mut created_by = "ARG".to_owned();
        for (name, default) in &declarations {
            let value = match (stage.shared.options.build_args.get(name), default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(default)) => Some(stage.expand(default)?),
                (None, None) => stage.shared.global_args.get(name).cloned(),
            };
            stage.declare_arg(name)?;
            created_by.extend([" ", name]);
            if let Some(value) = value {
                stage.set_variable(name, &value)?;
                created_by.extend(["=", &value]);
            }
        }
        stage.record(created_by)
    }))
}

/// Returns the names that an `ARG` declares, and their defaults.
pub(crate) fn declarations(
    instruction: &Instruction,
) -> Result<Vec<(String, Option<String>)>, PlanError> {
    arguments(instruction)?;
    let declaration = |word: String| match word.split_once('=') {
        Some(("", _)) => refuse!("ARG needs a name before ="),
        Some((name, default)) => Ok((name.to_owned(), Some(default.to_owned()))),
        None => Ok((word, None)),
    };
    instruction.words().into_iter().map(declaration).collect()
}

/// Returns whether `RUN` gets a build argument even if no `ARG` declares it.
pub(crate) fn is_proxy_variable(name: &str) -> bool {
    PROXY_VARIABLES
        .iter()
        .any(|proxy| proxy.eq_ignore_ascii_case(name))
}
