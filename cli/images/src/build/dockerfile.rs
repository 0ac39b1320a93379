//! The Dockerfile of a build, its `.dockerignore`, and excerpts for errors.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use dockerfile_core::{IgnoreRules, MAX_DOCKERFILE_SIZE, MAX_IGNORE_SIZE};

/// Names of the Dockerfile in a context, in the order in which they are tried.
const DEFAULT_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];
/// Number of lines that an excerpt shows before and after an instruction.
const SURROUNDING_LINES: usize = 2;
/// Maximum number of lines of the instruction in an excerpt.
const MAX_MARKED_LINES: usize = 40;

/// A Dockerfile that was read.
#[derive(Clone, Debug, Default)]
pub struct Dockerfile {
    /// Name for messages.
    pub name: String,
    /// Content.
    pub text: String,
    /// Path of the file, unless it came from stdin.
    pub path: Option<PathBuf>,
}

/// Reads at most `limit` bytes, and fails if there are more.
pub fn read_at_most(reader: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::other(format!("it has more than {limit} bytes")));
    }
    Ok(bytes)
}

// === impl Dockerfile ===

impl Dockerfile {
    /// Returns the path of the Dockerfile in a context, if it has one.
    pub fn find(context: &Path) -> Option<PathBuf> {
        DEFAULT_NAMES
            .iter()
            .map(|name| context.join(name))
            .find(|path| path.exists())
    }

    /// Reads `file`, which is `-` for stdin. The default is the Dockerfile in the context.
    ///
    /// # Errors
    /// If the file cannot be read, is too large or is not UTF-8.
    pub fn read(context: &Path, file: Option<&Path>) -> Result<Self> {
        let missing = || format!("{} has no Dockerfile; name one with -f", context.display());
        let file = file
            .map(Path::to_owned)
            .or_else(|| Self::find(context))
            .with_context(missing)?;
        let path = Some(file).filter(|file| file != Path::new("-"));
        let (name, bytes) = match &path {
            Some(path) => {
                let bytes =
                    File::open(path).and_then(|file| read_at_most(file, MAX_DOCKERFILE_SIZE));
                (
                    path.strip_prefix(".").unwrap_or(path).display().to_string(),
                    bytes,
                )
            }
            None => (
                "stdin".to_owned(),
                read_at_most(io::stdin().lock(), MAX_DOCKERFILE_SIZE),
            ),
        };
        let bytes = bytes.with_context(|| format!("cannot read {name}"))?;
        ensure!(
            !bytes.starts_with(&[0xff, 0xfe]),
            "{name} is encoded in UTF-16; save it as UTF-8"
        );
        let text = String::from_utf8(bytes).with_context(|| format!("{name} is not UTF-8"))?;
        Ok(Self { name, text, path })
    }

    /// Returns the files that may have the ignore rules, in the order in which they are tried.
    pub(super) fn ignore_files(&self, context: &Path) -> Vec<PathBuf> {
        let own = self
            .path
            .as_ref()
            .map(|path| path.with_added_extension("dockerignore"));
        own.into_iter()
            .chain([context.join(".dockerignore")])
            .collect()
    }

    /// Returns the rules of `DOCKERFILE.dockerignore` or `.dockerignore`, followed by further patterns.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub fn ignore_rules_with(&self, context: &Path, more: &[&str]) -> Result<IgnoreRules> {
        for path in self.ignore_files(context) {
            let bytes = match File::open(&path).and_then(|file| read_at_most(file, MAX_IGNORE_SIZE))
            {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                read => read.with_context(|| format!("cannot read {}", path.display()))?,
            };
            let rules = IgnoreRules::parse(&format!(
                "{}\n{}",
                String::from_utf8_lossy(&bytes),
                more.join("\n")
            ));
            return rules.with_context(|| format!("invalid {}", path.display()));
        }
        Ok(IgnoreRules::parse(&more.join("\n"))?)
    }

    /// Returns the instruction in a line with the lines around it, in the format of BuildKit.
    pub(super) fn excerpt(&self, line: usize) -> Vec<String> {
        let instructions = dockerfile_core::parse(&self.text)
            .map(|file| file.instructions)
            .unwrap_or_default();
        let mut ranges = instructions
            .iter()
            .map(|instruction| instruction.line as usize..=instruction.end_line as usize);
        let marked = ranges
            .find(|range| range.contains(&line))
            .unwrap_or(line..=line);
        let last = (*marked.end()).min(line + MAX_MARKED_LINES) + SURROUNDING_LINES;
        let shown = marked.start().saturating_sub(SURROUNDING_LINES)..=last;
        let rule = "-".repeat(20);
        let mut lines = vec![format!("{}:{line}", self.name), rule.clone()];
        for (number, text) in (1..)
            .zip(self.text.lines())
            .filter(|(number, _)| shown.contains(number))
        {
            let mark = if marked.contains(&number) {
                ">>>"
            } else {
                "   "
            };
            lines.push(format!("{number:4} | {mark} {text}").trim_end().to_owned());
        }
        lines.push(rule);
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_marks_all_lines_of_the_instruction() {
        let text = "FROM a\nENV a=1\n\nENV b=2\nRUN x \\\n  y\nCMD z\n".to_owned();
        let excerpt = Dockerfile {
            name: "Dockerfile".into(),
            text,
            path: None,
        }
        .excerpt(5);
        let lines = [
            "   3 |",
            "   4 |     ENV b=2",
            "   5 | >>> RUN x \\",
            "   6 | >>>   y",
            "   7 |     CMD z",
        ];
        assert_eq!(excerpt[0], "Dockerfile:5");
        assert_eq!(excerpt[2..excerpt.len() - 1], lines);
    }
}
