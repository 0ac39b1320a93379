//! Flags of an instruction, such as `--from=base`.

use dockerfile_core::Instruction;

use crate::error::{PlanError, refuse};

/// Names and values of the flags of an instruction, in order. Variables are not expanded.
pub(crate) struct Flags<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Flags<'a> {
    /// Reads the flags of an instruction, and refuses those that are not `known`.
    pub fn parse(instruction: &'a Instruction, known: &[&str]) -> Result<Self, PlanError> {
        let mut flags = Vec::new();
        for flag in &instruction.flags {
            let flag = flag.strip_prefix("--").unwrap_or(flag);
            let (name, value) = flag
                .split_once('=')
                .map_or((flag, None), |(name, value)| (name, Some(value)));
            if !known.contains(&name) {
                let known = if known.is_empty() {
                    "no flags".to_owned()
                } else {
                    format!("--{}", known.join(", --"))
                };
                refuse!("unknown flag --{name}: {} has {known}", instruction.keyword);
            }
            flags.push((name, value));
        }
        Ok(Self(flags))
    }

    /// Returns whether a flag is present.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(flag, _)| *flag == name)
    }

    /// Returns the values of a flag that can be repeated.
    pub fn values(&self, name: &str) -> Result<Vec<String>, PlanError> {
        let values = self.0.iter().filter(|(flag, _)| *flag == name);
        let missing = || PlanError::new(format!("--{name} needs a value: write --{name}=VALUE"));
        values
            .map(|(_, value)| value.map(str::to_owned).ok_or_else(missing))
            .collect()
    }

    /// Returns the value of a flag. It is empty if the flag is not present.
    pub fn value(&self, name: &str) -> Result<String, PlanError> {
        self.single(name)?;
        Ok(self.values(name)?.pop().unwrap_or_default())
    }

    /// Returns the value of a flag that is written as `--name`, `--name=true` or `--name=false`.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>, PlanError> {
        match self.single(name)? {
            None => Ok(None),
            Some(None) => Ok(Some(true)),
            Some(Some(value)) => match value.to_ascii_lowercase().parse() {
                Ok(value) => Ok(Some(value)),
                Err(_) => refuse!("invalid --{name}={value}: expected true or false"),
            },
        }
    }

    fn single(&self, name: &str) -> Result<Option<Option<&'a str>>, PlanError> {
        let mut values = self
            .0
            .iter()
            .filter(|(flag, _)| *flag == name)
            .map(|(_, value)| *value);
        let first = values.next();
        if values.next().is_some() {
            refuse!("--{name} is given more than once");
        }
        Ok(first)
    }
}
