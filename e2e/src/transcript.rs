//! Transcripts: text files with shell commands and their expected output.
//!
//! ```text
//! # a remark
//! $ kubectl get pod none
//! Error from server (NotFound): pods "none" not found
//! [1]
//!
//! $ (1.24-1.29) eventually kubectl get pod web -o name
//! pod/…
//! ```
//!
//! - A command begins with `$ ` and continues on lines that begin with `> `.
//! - A range such as `(1.24-1.29)`, `(1.24-)` or `(-1.29)` limits the command to these versions of kubectl.
//! - `eventually` repeats the command until its output matches.
//! - `wait_until 'CONDITION'` is a shell function that waits within a command.
//! - `ORLOP_TIMEOUT_FACTOR` multiplies the timeouts of both, and those of [`wait::scale_timeouts`].
//! - The output is standard output and standard error together. Several spaces count as one.
//! - `…` matches any text within a line. A line with only `…` matches any number of lines.
//! - Log lines of client-go are left out: whether a cancelled watch or a throttled request is logged depends on timing.
//! - An exit status other than 0 follows the output in square brackets.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, bail};
use preconditions::timeouts::default_timeout;

use crate::wait;

/// Wildcard for any text or any lines.
const ANYTHING: &str = "…";
/// Shell function that repeats a command until it succeeds, for at most `$WAIT_SECONDS`.
const WAIT_UNTIL: &str = r#"wait_until() { local end=$((SECONDS + WAIT_SECONDS)); until eval "$1"; do ((SECONDS < end)) || return; sleep 0.1; done; }"#;

/// Version of kubectl: major and minor.
pub type Version = (u32, u32);

/// Command with its expected output.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    /// Line number in the transcript.
    pub line: usize,
    /// First and last version of kubectl for which the command runs.
    pub versions: (Version, Version),
    /// Whether to repeat the command until the output matches.
    pub eventually: bool,
    /// Shell command.
    pub command: String,
    /// Expected lines of output.
    pub expected: Vec<String>,
}

/// Environment in which the commands of a transcript run.
pub struct TranscriptEnv<'a> {
    /// Working directory.
    pub folder: &'a Path,
    /// All environment variables.
    pub environment: &'a [(&'a str, String)],
    /// Version of the kubectl on `PATH`.
    pub version: Version,
    /// Output lines with this prefix are ignored.
    pub ignored: &'a str,
}

/// Parses a transcript.
///
/// # Errors
/// If a line is invalid.
pub fn parse(text: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    // Whether the next line can belong to the last command or its output.
    let mut in_step = false;
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(rest) = line.strip_prefix("$ ") {
            steps.push(parse_command(number, rest).with_context(|| format!("line {number}"))?);
            in_step = true;
        } else if line.is_empty() || line.starts_with("# ") {
            in_step = false;
        } else {
            let step = steps
                .last_mut()
                .filter(|_| in_step)
                .with_context(|| format!("line {number}: no command"))?;
            match line.strip_prefix("> ").filter(|_| step.expected.is_empty()) {
                Some(more) => step.command.extend(["\n", more]),
                None => step.expected.push(line.to_owned()),
            }
        }
    }
    Ok(steps)
}

/// Parses the first line of a command, without the `$ `.
fn parse_command(line: usize, rest: &str) -> Result<Step> {
    let mut command = rest;
    let mut versions = ((0, 0), (u32::MAX, u32::MAX));
    let is_range = |range: &str| {
        range
            .chars()
            .all(|c| c.is_ascii_digit() || matches!(c, '.' | '-'))
    };
    if let Some((range, after)) = rest
        .strip_prefix('(')
        .and_then(|rest| rest.split_once(") "))
        && let Some((low, high)) = range.split_once('-').filter(|_| is_range(range))
    {
        if !low.is_empty() {
            versions.0 = version(low)?;
        }
        if !high.is_empty() {
            versions.1 = version(high)?;
        }
        command = after;
    }
    let repeated = command.strip_prefix("eventually ");
    Ok(Step {
        line,
        versions,
        eventually: repeated.is_some(),
        command: repeated.unwrap_or(command).to_owned(),
        expected: Vec::new(),
    })
}

/// Parses a version such as `1.20` or `v1.20.2`.
///
/// # Errors
/// If the text is not a version.
pub fn version(text: &str) -> Result<Version> {
    let mut numbers = text.trim_start_matches('v').split('.');
    let mut next = || numbers.next().and_then(|number| number.parse().ok());
    next()
        .zip(next())
        .with_context(|| format!("{text:?} is not a version"))
}

/// Whether the lines `found` match the expected ones.
fn matches(expected: &[String], found: &[&str]) -> bool {
    match (expected.split_first(), found.split_first()) {
        (None, None) => true,
        (Some((first, rest)), _) if first == ANYTHING => {
            (0..=found.len()).any(|skipped| matches(rest, &found[skipped..]))
        }
        (Some((first, rest)), Some((line, found))) => {
            line_matches(first, line) && matches(rest, found)
        }
        _ => false,
    }
}

fn line_matches(expected: &str, found: &str) -> bool {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let expected = normalize(expected);
    let found = normalize(found);
    let mut parts = expected.split(ANYTHING);
    let Some(mut rest) = parts.next().and_then(|first| found.strip_prefix(first)) else {
        return false;
    };
    let parts: Vec<&str> = parts.collect();
    let Some((last, between)) = parts.split_last() else {
        return rest.is_empty();
    };
    for part in between {
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

/// Whether a line has klog's header, such as `E1225 04:25:27.985583    3400 reflector.go:227]`.
fn is_klog_line(line: &str) -> bool {
    line.starts_with(['I', 'W', 'E'])
        && line
            .get(1..5)
            .is_some_and(|date| date.bytes().all(|byte| byte.is_ascii_digit()))
        && line
            .split_whitespace()
            .nth(3)
            .is_some_and(|source| source.contains(".go:"))
}

// === impl Step ===

impl Step {
    /// Whether the command runs with this version of kubectl.
    pub fn is_for(&self, version: Version) -> bool {
        (self.versions.0..=self.versions.1).contains(&version)
    }

    /// Runs the command and compares its output.
    ///
    /// # Errors
    /// If the output does not match.
    pub fn run(&self, env: &TranscriptEnv<'_>) -> Result<()> {
        if self.eventually {
            wait::eventually(&self.command, || self.run_once(env))
        } else {
            self.run_once(env)
        }
    }

    fn run_once(&self, env: &TranscriptEnv<'_>) -> Result<()> {
        let command = wait::scale_timeouts(&self.command);
        // One pipe for standard output and standard error preserves the order of the lines.
        let output = Command::new("bash")
            .args(["-c", &format!("exec 2>&1; {WAIT_UNTIL}\n{command}")])
            .current_dir(env.folder)
            .env_clear()
            .env("WAIT_SECONDS", default_timeout().as_secs().to_string())
            .envs(env.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .output()
            .context("starting a shell")?;
        let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            let code = output.status.code().unwrap_or(-1);
            let newline = if text.is_empty() || text.ends_with('\n') {
                ""
            } else {
                "\n"
            };
            text = format!("{text}{newline}[{code}]\n");
        }
        let is_ignored = |line: &&str| {
            is_klog_line(line) || (!env.ignored.is_empty() && line.starts_with(env.ignored))
        };
        // Transcripts cannot contain empty lines of output: an empty line ends the output.
        let found: Vec<&str> = text
            .lines()
            .filter(|line| !line.trim().is_empty() && !is_ignored(line))
            .collect();
        if matches(&self.expected, &found) {
            return Ok(());
        }
        bail!(
            "$ {}\n--- expected\n{}\n--- found\n{}",
            self.command,
            self.expected.join("\n"),
            found.join("\n")
        )
    }
}

/// Runs all commands of a transcript that are for this version of kubectl, and returns their number.
///
/// # Errors
/// If the output of a command does not match. The other commands run anyway; the error lists all that failed.
pub fn run(text: &str, env: &TranscriptEnv<'_>) -> Result<usize> {
    let steps = parse(text)?;
    let mut failed = Vec::new();
    let mut count = 0;
    for step in steps.iter().filter(|step| step.is_for(env.version)) {
        count += 1;
        if let Err(error) = step.run(env) {
            failed.push(format!("line {}: {error:#}", step.line));
        }
    }
    if failed.is_empty() {
        Ok(count)
    } else {
        Err(anyhow!(
            "{} of {count} commands failed:\n{}",
            failed.len(),
            failed.join("\n\n")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_env() -> TranscriptEnv<'static> {
        TranscriptEnv {
            folder: Path::new("/"),
            environment: &[],
            version: (1, 30),
            ignored: "remark",
        }
    }

    #[track_caller]
    fn check(expected: &str, found: &str, result: bool) {
        let expected: Vec<String> = expected.lines().map(str::to_owned).collect();
        let found: Vec<&str> = found.lines().collect();
        assert_eq!(matches(&expected, &found), result);
    }

    #[test]
    fn output_matches_pattern() {
        check("a b\nc", "a   b\nc", true);
        check("a b\nc", "a b", false);
        check("a b", "a b\nc", false);
        check("pod/… made …", "pod/x made now", true);
        check("pod/… made", "pod/x made now", false);
        check("a…a", "a", false);
        check("a\n…\nz", "a\nb\nc\nz", true);
        check("a\n…", "a", true);
        check("…\nz", "a\nb", false);
        check("", "", true);
    }

    #[test]
    fn log_lines_of_client_go_are_left_out() {
        let text = "$ echo 'E1225 04:25:27.985583    3400 reflector.go:227] Failed to watch'; echo Error\nError\n";
        assert_eq!(run(text, &test_env()).unwrap(), 1);
    }

    #[test]
    fn wait_until_repeats_a_condition() {
        let text = "$ wait_until '((++attempts == 2))'; echo $attempts\n2\n\n$ WAIT_SECONDS=0 wait_until false\n[1]\n";
        assert_eq!(run(text, &test_env()).unwrap(), 2);
    }

    #[test]
    fn parses_transcript() {
        let steps =
            parse("# title\n$ (1.24-) one <<'END'\n> two\n> END\nout\n\n$ eventually three\n")
                .unwrap();
        assert_eq!(steps[0].command, "one <<'END'\ntwo\nEND");
        assert_eq!(steps[0].expected, ["out"]);
        assert_eq!(
            [(1, 23), (1, 24), (1, 40)].map(|version| steps[0].is_for(version)),
            [false, true, true]
        );
        assert!(steps[1].eventually && steps[1].command == "three" && steps[1].is_for((1, 20)));
        assert!(parse("out").is_err());
        assert_eq!(
            parse("$ (cd x-y; ls) | sort").unwrap()[0].command,
            "(cd x-y; ls) | sort"
        );
    }

    #[test]
    fn runs_commands_and_reports_differences() {
        let text = "$ echo a; echo remark; echo b >&2; exit 3\na\nb\n[3]\n\n$ (-1.29) echo never\n";
        assert_eq!(run(text, &test_env()).unwrap(), 1);
        let wrong = run("$ echo a\nb\n\n$ true\n", &test_env())
            .unwrap_err()
            .to_string();
        assert!(
            wrong.starts_with("1 of 2 commands failed:\nline 1: $ echo a\n--- expected\nb"),
            "{wrong}"
        );
    }
}
