//! `VOLUME`.

use dockerfile_core::Instruction;
use serde_json::json;

use super::Operation;
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::ELEMENT_SIZE;

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let written = instruction.list()?;
    if written.is_empty() {
        refuse!("VOLUME needs an argument");
    }
    Ok(Operation::new(move |stage| {
        stage.grow(written.len() * ELEMENT_SIZE)?;
        let paths = written
            .iter()
            .map(|path| stage.expand(path.trim()))
            .collect::<Result<Vec<_>, _>>()?;
        if paths.iter().any(String::is_empty) {
            refuse!("a path of VOLUME is empty");
        }
        stage.record(format!("VOLUME [{}]", paths.join(" ")))?;
        stage
            .state
            .image
            .config
            .volumes
            .extend(paths.into_iter().map(|path| (path, json!({}))));
        Ok(())
    }))
}
