//! `ONBUILD`.

use dockerfile_core::Instruction;

use super::Operation;
use crate::error::{PlanError, refuse};
use crate::flags::Flags;

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let trigger = instruction.trigger()?;
    check_trigger(&trigger)?;
    let text = trigger.text();
    let operation = Operation::new(move |stage| {
        stage.state.image.config.on_build.push(text.clone());
        stage.grow(text.len())
    });
    Ok(Operation {
        trigger: Some(Box::new(trigger)),
        ..operation
    })
}

/// Refuses the instructions that cannot follow `ONBUILD`.
pub(super) fn check_trigger(trigger: &Instruction) -> Result<(), PlanError> {
    if ["FROM", "MAINTAINER", "ONBUILD"].contains(&trigger.keyword.as_str()) {
        refuse!("{} cannot follow ONBUILD", trigger.keyword);
    }
    Ok(())
}
