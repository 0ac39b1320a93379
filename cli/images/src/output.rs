//! The flag `-o json`, and the results of commands on stdout.

use std::io::Write as _;

use clap::{Args, ValueEnum};
use kubectl::error::Result;
use kubectl::printers::{print_line, write_json};
use kubectl::tabwriter;
use kubectl::terminal_text::escape_cell;
use oci::{Digest, ImageName};
use serde_json::{Value, json};

/// Flag that selects the format of a result.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_name = "FORMAT")]
    output: Option<Format>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    Json,
}

/// What a command prints to stdout. It prints this even if it fails later, so that the user sees what was done.
#[derive(Debug, Default)]
pub struct Report {
    /// The result for people.
    pub lines: Vec<String>,
    /// The result for `-o json`, which prints an array.
    pub items: Vec<Value>,
}

// === impl OutputArgs ===

impl OutputArgs {
    /// Returns whether JSON was requested.
    pub fn is_json(self) -> bool {
        matches!(self.output, Some(Format::Json))
    }

    /// Prints a result: as JSON if that was requested, else as lines.
    pub fn print(self, json: &Value, lines: &[String]) -> Result<()> {
        if !self.is_json() {
            return lines.iter().try_for_each(|line| print_line(line));
        }
        let mut out = std::io::stdout().lock();
        write_json(json, &mut out)?;
        Ok(out.flush()?)
    }
}

// === impl Report ===

impl Report {
    /// Adds an image that was stored under a name.
    pub fn stored(&mut self, name: &impl ToString, digest: &Digest) {
        self.items
            .push(json!({"name": name.to_string(), "digest": digest}));
        self.lines.push(name.to_string());
    }

    /// Adds a table, whose first row has the headings.
    pub fn table(&mut self, rows: Vec<Vec<String>>) {
        let line = |row: &Vec<String>| {
            row.iter()
                .map(|cell| escape_cell(cell))
                .collect::<Vec<_>>()
                .join("\t")
                + "\n"
        };
        let text = tabwriter::align(&rows.iter().map(line).collect::<String>(), tabwriter::TABLE);
        self.lines
            .extend(text.lines().map(|line| line.trim_end().to_owned()));
    }
}

/// Returns the name of a repository with only this digest.
pub fn by_digest(name: &ImageName, digest: &Digest) -> ImageName {
    ImageName {
        tag: None,
        digest: Some(digest.clone()),
        ..name.clone()
    }
}
