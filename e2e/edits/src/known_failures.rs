//! Scripts that fail today, and the releases that trigger the same faults.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::facts::Facts;
use crate::script::Script;
use crate::violation::{Promise, Violation};

/// A file of `known-failures`.
#[derive(Debug)]
pub struct KnownFailure {
    /// Name of the file.
    pub name: String,
    /// Script that must fail.
    pub script: Script,
    /// Violation of the script. Those of other scripts are the same if their text begins with this one.
    pub expected: Violation,
    /// Conditions for releases that are not generated.
    avoid: Vec<String>,
    /// Conditions for releases in which the expected violation is ignored.
    tolerate: Vec<String>,
}

impl KnownFailure {
    /// Reads all files of a directory.
    ///
    /// # Errors
    /// If a file cannot be read or parsed.
    pub fn read_all(directory: &Path) -> Result<Vec<Self>> {
        // Git has no empty directories.
        if !directory.exists() {
            return Ok(Vec::new());
        }

        let mut all = Vec::new();
        for entry in std::fs::read_dir(directory).context("cannot list the known failures")? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let text = std::fs::read_to_string(entry.path())
                .with_context(|| format!("cannot read {name}"))?;
            all.push(Self::parse(&name, &text).with_context(|| format!("cannot parse {name}"))?);
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Returns whether a violation is the expected one.
    pub fn is(&self, violation: &Violation) -> bool {
        violation.promise == self.expected.promise
            && violation.text.starts_with(&self.expected.text)
    }

    pub(crate) fn avoids(&self, facts: &Facts) -> bool {
        self.avoid.iter().any(|condition| facts.satisfy(condition))
    }

    pub(crate) fn tolerates(&self, violation: &Violation, facts: &Facts) -> bool {
        self.is(violation)
            && self
                .tolerate
                .iter()
                .any(|condition| facts.satisfy(condition))
    }

    fn parse(name: &str, text: &str) -> Result<Self> {
        let (header, script) = text
            .split_once("\n\n")
            .context("expected an empty line before the script")?;
        // An indented line continues the previous one.
        let header = header.replace("\n  ", " ");
        let fields = header
            .lines()
            .map(|line| line.split_once(": ").context("expected KEY: VALUE"));
        let fields: Vec<(&str, &str)> = fields.collect::<Result<_>>()?;
        let keys = ["promise", "text", "cause", "avoid", "tolerate"];
        if let Some((key, _)) = fields.iter().find(|(key, _)| !keys.contains(key)) {
            bail!("the key {key} is unknown");
        }

        let all = |key: &str| {
            Vec::from_iter(
                fields
                    .iter()
                    .filter(|it| it.0 == key)
                    .map(|it| it.1.to_owned()),
            )
        };
        let one = |key: &str| all(key).pop().with_context(|| format!("{key} is missing"));
        one("cause")?;
        let promise = one("promise")?;
        let promise = Promise::ALL
            .into_iter()
            .find(|it| format!("{it:?}") == promise);
        Ok(Self {
            name: name.to_owned(),
            script: script.parse()?,
            expected: promise
                .context("the promise is unknown")?
                .violated(one("text")?),
            avoid: all("avoid"),
            tolerate: all("tolerate"),
        })
    }
}
