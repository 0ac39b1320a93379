//! Instructions that can follow `FROM`.
//!
//! Each has a function that checks its arguments, which happens for every stage, and returns an [`Operation`]. That is
//! applied only if the build needs the stage: it expands variables, and refuses what is not supported.

mod arg;
mod command;
mod copy;
mod env;
mod expose;
mod healthcheck;
mod label;
mod mount;
mod onbuild;
mod run;
mod stop_signal;
mod user;
mod volume;
mod workdir;

use dockerfile_core::Instruction;

pub(crate) use self::arg::{declarations, is_proxy_variable};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::progress;
use crate::stage_builder::{Position, StageBuilder};

type Parse = fn(&Instruction, &Flags<'_>) -> Result<Operation, PlanError>;
type Apply = dyn Fn(&mut StageBuilder<'_, '_>) -> Result<(), PlanError>;

/// Keyword, flags and parser of each instruction.
const INSTRUCTIONS: &[(&str, &[&str], Parse)] = &[
    ("ADD", copy::ADD_FLAGS, copy::parse),
    ("ARG", &[], arg::parse),
    ("CMD", &[], command::parse_cmd),
    ("COPY", copy::COPY_FLAGS, copy::parse),
    ("ENTRYPOINT", &[], command::parse_entrypoint),
    ("ENV", &[], env::parse),
    ("EXPOSE", &[], expose::parse),
    ("HEALTHCHECK", healthcheck::FLAGS, healthcheck::parse),
    ("LABEL", &[], label::parse_label),
    ("MAINTAINER", &[], label::parse_maintainer),
    ("ONBUILD", &[], onbuild::parse),
    ("RUN", run::FLAGS, run::parse),
    ("SHELL", &[], command::parse_shell),
    ("STOPSIGNAL", &[], stop_signal::parse),
    ("USER", &[], user::parse),
    ("VOLUME", &[], volume::parse),
    ("WORKDIR", &[], workdir::parse),
];

/// Instruction whose arguments have the right form.
pub(crate) struct Operation {
    pub position: Position,
    /// Stages and images that it reads, as they are written.
    pub reads: Vec<String>,
    /// Instruction that it leaves for the stages that are based on its stage.
    pub trigger: Option<Box<Instruction>>,
    apply: Box<Apply>,
}

impl Operation {
    /// Checks an instruction.
    pub fn parse(instruction: &Instruction) -> Result<Self, PlanError> {
        let line = instruction.line as usize;
        let Some((_, flags, parse)) = INSTRUCTIONS
            .iter()
            .find(|(keyword, ..)| *keyword == instruction.keyword)
        else {
            return Err(PlanError::new(format!(
                "unknown instruction {}",
                progress::shorten(&instruction.keyword)
            ))
            .at(line));
        };
        let operation =
            Flags::parse(instruction, flags).and_then(|flags| parse(instruction, &flags));
        let position = Position {
            line,
            text: instruction.original.clone(),
            is_trigger: false,
        };
        Ok(Self {
            position,
            ..operation.map_err(|error| error.at(line))?
        })
    }

    /// Checks an `ONBUILD` trigger of the base of the stage that begins at `line`.
    pub fn parse_trigger(instruction: &Instruction, line: usize) -> Result<Self, PlanError> {
        let operation = onbuild::check_trigger(instruction)
            .and_then(|()| Self::parse(instruction))
            .map_err(|error| {
                PlanError::new(format!(
                    "ONBUILD {}: {}",
                    progress::shorten(&instruction.original),
                    error.message
                ))
                .at(line)
            })?;
        Ok(Self {
            position: Position {
                line,
                is_trigger: true,
                ..operation.position
            },
            ..operation
        })
    }

    pub fn apply(&self, stage: &mut StageBuilder<'_, '_>) -> Result<(), PlanError> {
        stage.apply(&self.position, &self.apply)
    }

    fn new(apply: impl Fn(&mut StageBuilder<'_, '_>) -> Result<(), PlanError> + 'static) -> Self {
        Self {
            position: Position::default(),
            reads: Vec::new(),
            trigger: None,
            apply: Box::new(apply),
        }
    }
}

/// Returns the arguments of an instruction that must have some.
fn arguments(instruction: &Instruction) -> Result<String, PlanError> {
    if instruction.rest.is_empty() {
        refuse!("{} needs an argument", instruction.keyword);
    }
    Ok(instruction.rest.clone())
}

/// Checks the value of `--from`, which must be known before the variables of the stage are.
fn check_from(from: &str) -> Result<(), PlanError> {
    if from.contains('$') {
        refuse!(
            "variables are not expanded in from={from}; add a stage `FROM {from} AS name`, and use its name"
        );
    }
    Ok(())
}
