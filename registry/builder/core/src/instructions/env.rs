//! `ENV`.

use dockerfile_core::Instruction;

use super::{Operation, arguments};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::{StageBuilder, split_variable};

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let pairs = parse_pairs(instruction)?;
    Ok(Operation::new(move |stage| {
        let mut created_by = "ENV".to_owned();
        for (name, value) in expand_pairs(stage, &pairs)? {
            if name.contains('=') {
                refuse!("the name of the variable {name:?} contains =");
            }
            stage.set_variable(&name, &value)?;
            let entry = format!("{name}={value}");
            created_by.extend([" ", &entry]);
            let env = &mut stage.state.image.config.env;
            // Of several entries with one name in a base image, the last one counts.
            match env
                .iter_mut()
                .rfind(|existing| split_variable(existing).0 == name)
            {
                Some(existing) => *existing = entry,
                None => env.push(entry),
            }
        }
        stage.record(created_by)
    }))
}

/// Reads the names and values of `ENV` or `LABEL`.
pub(super) fn parse_pairs(instruction: &Instruction) -> Result<Vec<(String, String)>, PlanError> {
    arguments(instruction)?;
    let pairs = instruction.key_values()?;
    if pairs.iter().any(|(name, _)| name.is_empty()) {
        refuse!("{} needs a name before =", instruction.keyword);
    }
    Ok(pairs)
}

/// Expands all names and values, with the variables as they are before the instruction.
pub(super) fn expand_pairs(
    stage: &mut StageBuilder<'_, '_>,
    pairs: &[(String, String)],
) -> Result<Vec<(String, String)>, PlanError> {
    let expand = |(written, value): &(String, String)| {
        let name = stage.expand(written)?;
        if name.is_empty() {
            refuse!("the name {written} is empty");
        }
        Ok((name, stage.expand(value)?))
    };
    pairs.iter().map(expand).collect()
}
