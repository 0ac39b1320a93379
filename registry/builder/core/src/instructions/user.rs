//! `USER`.

use dockerfile_core::Instruction;

use super::{Operation, arguments};
use crate::error::PlanError;
use crate::flags::Flags;

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let user = arguments(instruction)?;
    Ok(Operation::new(move |stage| {
        let user = stage.expand(&user)?;
        stage.record(format!("USER {user}"))?;
        stage.state.image.config.user = user;
        Ok(())
    }))
}
