//! Sequences of steps, and their text form.
//!
//! Each line is one [`Action`]. With `after 6s` in front, the step begins so long after the previous
//! step, instead of when the cluster has settled.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail};

use crate::edits::Edit;
use crate::image::Role;

/// Sequence of steps. The first step edits a project that has only a web service.
#[derive(Clone, Debug, Default)]
pub struct Script {
    pub(crate) steps: Vec<Step>,
}

/// One line of a script.
#[derive(Clone, Debug)]
pub struct Step {
    /// Seconds after the previous step. `None` waits until the cluster has settled.
    pub after: Option<u64>,
    pub action: Action,
}

/// A command of the developer, or an incident.
#[derive(Clone, Debug)]
pub enum Action {
    /// `deploy: EDIT SERVICE, …`: edits, and then `orlop deploy`.
    Deploy(Vec<Edit>),
    /// `undo`: `orlop rollout undo`. The developer also reverts the files.
    Undo,
    /// `restart SERVICE`: `orlop compose restart`.
    Restart(Role),
    /// `evict SERVICE`: a drain removes the pods.
    Evict(Role),
    /// `quit SERVICE`: the program exits with 0 by itself.
    Quit(Role),
    /// `fail SERVICE`: the program crashes once.
    Fail(Role),
}

// === impl Script ===

impl Script {
    /// Returns the text of each beginning of the script, including the whole script.
    pub fn prefixes(&self) -> Vec<String> {
        let mut text = String::new();
        let mut prefixes = Vec::new();
        for step in &self.steps {
            text = format!("{text}{step}\n");
            prefixes.push(text.clone());
        }
        prefixes
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<String> = self.steps.iter().map(Step::to_string).collect();
        f.write_str(&steps.join("; "))
    }
}

impl FromStr for Script {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut steps = Vec::new();
        for line in text.trim().split(['\n', ';']).map(str::trim) {
            steps.push(
                line.parse::<Step>()
                    .with_context(|| format!("cannot parse {line:?}"))?,
            );
        }
        Ok(Self { steps })
    }
}

// === impl Step ===

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(seconds) = self.after {
            write!(f, "after {seconds}s ")?;
        }

        match &self.action {
            Action::Deploy(edits) => {
                let edits: Vec<_> = edits
                    .iter()
                    .map(|edit| format!(" {} {}", edit.kind.name, edit.role))
                    .collect();
                write!(f, "deploy:{}", edits.join(","))
            }
            Action::Undo => f.write_str("undo"),
            Action::Restart(role) => write!(f, "restart {role}"),
            Action::Evict(role) => write!(f, "evict {role}"),
            Action::Quit(role) => write!(f, "quit {role}"),
            Action::Fail(role) => write!(f, "fail {role}"),
        }
    }
}

impl FromStr for Step {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let delayed = line
            .strip_prefix("after ")
            .and_then(|rest| rest.split_once("s "));
        let (after, text) = match delayed {
            Some((seconds, text)) => (Some(seconds.parse()?), text),
            None => (None, line),
        };

        let (verb, rest) = text.split_once(' ').unwrap_or((text, ""));
        let action = match verb {
            "deploy:" => Action::Deploy(
                rest.split_terminator(", ")
                    .map(parse_edit)
                    .collect::<Result<_>>()?,
            ),
            "undo" => Action::Undo,
            "restart" => Action::Restart(parse_role(rest)?),
            "evict" => Action::Evict(parse_role(rest)?),
            "quit" => Action::Quit(parse_role(rest)?),
            "fail" => Action::Fail(parse_role(rest)?),
            _ => bail!("expected deploy:, undo, restart, evict, quit or fail"),
        };
        Ok(Self { after, action })
    }
}

// === impl Action ===

impl Action {
    /// Returns the role that an incident hits, or `None` for a command.
    pub fn victim(&self) -> Option<Role> {
        match self {
            Self::Evict(role) | Self::Quit(role) | Self::Fail(role) => Some(*role),
            Self::Deploy(_) | Self::Undo | Self::Restart(_) => None,
        }
    }

    /// Returns whether the action starts a service that has exited (rule 1).
    pub fn starts(&self, role: Role) -> bool {
        match self {
            Self::Deploy(_) => true,
            Self::Restart(named) => *named == role,
            _ => false,
        }
    }
}

fn parse_role(text: &str) -> Result<Role> {
    Role::from_name(text).with_context(|| format!("there is no service {text:?}"))
}

fn parse_edit(text: &str) -> Result<Edit> {
    let (name, role) = text.split_once(' ').context("expected EDIT SERVICE")?;
    Edit::named(name, parse_role(role)?).with_context(|| format!("there is no edit {text:?}"))
}
