//! `LABEL` and `MAINTAINER`.

use dockerfile_core::Instruction;

use super::{Operation, arguments, env};
use crate::error::PlanError;
use crate::flags::Flags;
use crate::stage_builder::ELEMENT_SIZE;

pub(super) fn parse_label(
    instruction: &Instruction,
    _: &Flags<'_>,
) -> Result<Operation, PlanError> {
    let pairs = env::parse_pairs(instruction)?;
    Ok(Operation::new(move |stage| {
        stage.grow(pairs.len() * ELEMENT_SIZE)?;
        let mut created_by = "LABEL".to_owned();
        for (name, value) in env::expand_pairs(stage, &pairs)? {
            created_by.extend([" ", &name, "=", &value]);
            stage.state.image.config.labels.insert(name, value);
        }
        stage.record(created_by)
    }))
}

pub(super) fn parse_maintainer(
    instruction: &Instruction,
    _: &Flags<'_>,
) -> Result<Operation, PlanError> {
    let author = arguments(instruction)?;
    Ok(Operation::new(move |stage| {
        stage.state.image.author.clone_from(&author);
        stage.record(format!("MAINTAINER {author}"))
    }))
}
