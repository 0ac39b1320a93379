//! `CMD`, `ENTRYPOINT` and `SHELL`.

use dockerfile_core::{Command, Instruction};

use super::Operation;
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::{ELEMENT_SIZE, StageBuilder};

pub(super) fn parse_cmd(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let command = instruction.command()?;
    Ok(Operation::new(move |stage| {
        let args = record(stage, "CMD", &command)?;
        let config = &mut stage.state.image.config;
        config.cmd = args;
        config.args_escaped = true;
        Ok(())
    }))
}

pub(super) fn parse_entrypoint(
    instruction: &Instruction,
    _: &Flags<'_>,
) -> Result<Operation, PlanError> {
    let command = instruction.command()?;
    Ok(Operation::new(move |stage| {
        stage.state.image.config.entrypoint = record(stage, "ENTRYPOINT", &command)?;
        // The command of the base was meant for another entrypoint.
        if !stage.seen.contains("CMD") {
            stage.state.image.config.cmd.clear();
        }
        Ok(())
    }))
}

pub(super) fn parse_shell(
    instruction: &Instruction,
    _: &Flags<'_>,
) -> Result<Operation, PlanError> {
    let shell = match instruction.command()? {
        Command::Exec(shell) if !shell.is_empty() => shell,
        _ => refuse!(r#"SHELL needs a JSON array, such as ["/bin/bash", "-c"]"#),
    };
    Ok(Operation::new(move |stage| {
        stage.grow(shell.len() * ELEMENT_SIZE)?;
        stage.state.image.config.shell.clone_from(&shell);
        stage.record(format!("SHELL [{}]", shell.join(" ")))
    }))
}

/// Adds `CMD` or `ENTRYPOINT` to the history, and returns its arguments.
fn record(
    stage: &mut StageBuilder<'_, '_>,
    keyword: &'static str,
    command: &Command,
) -> Result<Vec<String>, PlanError> {
    stage.expect_once(keyword);
    let args = match command {
        Command::Exec(args) => args.clone(),
        Command::Shell(text) => stage.with_shell(text.clone()),
    };
    stage.grow(args.len() * ELEMENT_SIZE)?;
    let quoted: Vec<String> = args.iter().map(|arg| format!("{arg:?}")).collect();
    stage.record(format!("{keyword} [{}]", quoted.join(" ")))?;
    Ok(args)
}
