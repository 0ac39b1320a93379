//! User, directory and variables of an exec'd process. The API of Kubernetes has no parameters for them.
//!
//! They are the first two words of the command: [`ExecOptions::PROGRAM`], and the options as JSON. So admission policies
//! and the audit log see them, and a node that does not know them fails, instead of running the command as another user.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Settings in which an exec'd process differs from the first process of its container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExecOptions {
    /// `USER` or `USER:GROUP`, each a name in the container or a number. `runAsNonRoot` stays binding.
    pub user: Option<String>,
    /// Working directory, which that user must be able to enter.
    pub workdir: Option<String>,
    /// Variables to add or replace.
    pub env: BTreeMap<String, String>,
}

impl ExecOptions {
    /// First word of a command with options.
    pub const PROGRAM: &str = "/orlop.dev/exec";

    /// Returns the words that precede a command. The default options need none.
    pub fn to_words(&self) -> Vec<String> {
        if *self == Self::default() {
            return Vec::new();
        }
        vec![
            Self::PROGRAM.to_owned(),
            serde_json::json!(self).to_string(),
        ]
    }

    /// Returns the options of a command, and its other words.
    ///
    /// # Errors
    /// If the options are invalid.
    pub fn split(command: &[String]) -> Result<(Self, &[String]), serde_json::Error> {
        match command {
            [first, options, rest @ ..] if first == Self::PROGRAM => {
                Ok((serde_json::from_str(options)?, rest))
            }
            _ => Ok((Self::default(), command)),
        }
    }
}
