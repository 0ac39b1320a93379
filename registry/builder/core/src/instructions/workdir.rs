//! `WORKDIR`.

use dockerfile_core::Instruction;

use super::{Operation, arguments};
use crate::error::PlanError;
use crate::flags::Flags;
use crate::step::{Action, Mkdir};

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let written = arguments(instruction)?;
    Ok(Operation::new(move |stage| {
        let expanded = stage.expand(&written)?;
        let path = stage.resolve(&expanded);
        let working_dir = if expanded.starts_with('/') {
            expanded
        } else {
            path.clone()
        };
        let created_by = format!("WORKDIR {working_dir}");
        stage.set_working_dir(working_dir);
        if path == "/" {
            return stage.record(created_by);
        }
        let chown = Some(stage.state.image.config.user.clone()).filter(|user| !user.is_empty());
        stage.add_step(
            &stage.describe(&[]),
            Action::Mkdir(Mkdir { path, chown }),
            created_by,
        )
    }))
}
