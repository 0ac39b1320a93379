//! Sequences of releases, and their text form.
//!
//! Each line is `deploy: EDIT SERVICE, …` or `undo`. With `after 6s` in front, the command begins so long after the
//! previous one, instead of after its rollout.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result};

use crate::edits::Edit;
use crate::project::Role;

/// Sequence of releases. The first one edits a project that has only a web service.
#[derive(Clone, Debug, Default)]
pub struct Script {
    pub(crate) releases: Vec<Release>,
}

/// One command.
#[derive(Clone, Debug)]
pub struct Release {
    /// Seconds after the previous command. `None` waits for the end of its rollout.
    pub after: Option<u64>,
    /// Edits before `orlop deploy`. `None` stands for `orlop rollout undo`.
    pub edits: Option<Vec<Edit>>,
}

// === impl Script ===

impl Script {
    /// Returns the text of each beginning of the script, up to the whole one.
    pub fn prefixes(&self) -> impl Iterator<Item = String> {
        (1..=self.releases.len()).map(|end| {
            Self {
                releases: self.releases[..end].to_vec(),
            }
            .to_string()
        })
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.releases
            .iter()
            .try_for_each(|release| writeln!(f, "{release}"))
    }
}

impl FromStr for Script {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let releases = lines.map(|line| {
            line.parse()
                .with_context(|| format!("cannot parse {line:?}"))
        });
        Ok(Self {
            releases: releases.collect::<Result<_>>()?,
        })
    }
}

// === impl Release ===

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(seconds) = self.after {
            write!(f, "after {seconds}s ")?;
        }

        let Some(edits) = &self.edits else {
            return f.write_str("undo");
        };
        let edits: Vec<_> = edits
            .iter()
            .map(|edit| format!(" {} {}", edit.kind.name, edit.role))
            .collect();
        write!(f, "deploy:{}", edits.join(","))
    }
}

impl FromStr for Release {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let (after, command) = match line
            .strip_prefix("after ")
            .and_then(|rest| rest.split_once("s "))
        {
            Some((seconds, command)) => (Some(seconds.parse()?), command),
            None => (None, line),
        };
        if command == "undo" {
            return Ok(Self { after, edits: None });
        }

        let edits = command
            .strip_prefix("deploy:")
            .context("expected `deploy:` or `undo`")?;
        let edits = edits
            .split(',')
            .map(str::trim)
            .filter(|edit| !edit.is_empty())
            .map(parse_edit);
        Ok(Self {
            after,
            edits: Some(edits.collect::<Result<_>>()?),
        })
    }
}

fn parse_edit(text: &str) -> Result<Edit> {
    let edit = text
        .split_once(' ')
        .and_then(|(name, role)| Edit::named(name, Role::of(role)?));
    edit.with_context(|| format!("there is no edit {text:?}"))
}
