//! Renders an answer as plain text for a terminal.

use std::fmt::Write as _;

use crate::finding::{Finding, Verdict};
use crate::fix::{Confidence, Fix, Risk};
use crate::object_id::ObjectId;
use crate::review::{Answer, MAX_FIXES, Problem};

/// Maximum number of lines of an answer.
pub const MAX_LINES: usize = 25;
/// Maximum number of characters of a line that is no command.
const MAX_LINE_CHARS: usize = 700;
/// Maximum number of lines with the changes of one fix.
const MAX_CHANGES: usize = 6;
/// Maximum number of names in an enumeration.
const MAX_NAMES: usize = 4;

/// Line of an answer. If there are too many, those with the greatest rank are left out.
struct Line {
    rank: usize,
    text: String,
}

/// Returns an answer in at most [`MAX_LINES`] lines, each with a line break.
pub fn render(answer: &Answer) -> String {
    let mut lines = match &answer.subject {
        Some(subject) => explanation(answer, subject),
        None => problem_list(answer),
    };
    lines.extend(gaps(answer).into_iter().map(|text| Line { rank: 0, text }));
    fit(lines)
        .into_iter()
        .map(|line| printable(&line, usize::MAX) + "\n")
        .collect()
}

/// Returns the lines of a fix: what it does, how sure it is, its risks, its changes, and its command.
pub fn fix_lines(fix: &Fix) -> Vec<String> {
    let confidence = match fix.confidence {
        Confidence::Simulated => "simulated on a copy of the cluster",
        Confidence::Observed => "matches an observation",
        Confidence::Guess => "a guess",
    };
    let caveat = if fix.caveat.is_empty() {
        String::new()
    } else {
        format!("; {}", fix.caveat)
    };
    let mut headline = format!("Fix ({confidence}{caveat}): {}.", fix.summary);
    for risk in fix.risks.iter().rev() {
        headline.push_str(match risk {
            Risk::DeletesData => " This DELETES DATA.",
            Risk::WeakensSecurity => " This WEAKENS SECURITY: it allows more than before.",
            Risk::SkipsCleanup => " This SKIPS THE CLEANUP that a finalizer waits for.",
            Risk::AffectsOthers => " This affects other applications.",
            Risk::RestartsPods => " This replaces pods.",
        });
    }

    let mut details = fix.changes.clone();
    if details.len() > MAX_CHANGES {
        let omitted = details.split_off(MAX_CHANGES - 1).len();
        details.push(format!("and {omitted} more changes"));
    }
    details.extend((!fix.command.is_empty()).then(|| fix.command.clone()));

    let details = details.into_iter().map(|line| format!("  {line}"));
    std::iter::once(headline)
        .chain(details)
        .map(|line| printable(&line, usize::MAX))
        .collect()
}

/// Returns a text as one line that cannot control a terminal (CVE-2021-25743), cut after `max_chars` characters.
pub fn printable(text: &str, max_chars: usize) -> String {
    let mut line = String::new();
    for (index, character) in text.trim_end().chars().enumerate() {
        if index == max_chars {
            line.push_str("...");
            break;
        }
        // Writing to a string cannot fail.
        let _ = match character {
            '\n' | '\t' => line.write_char(' '),
            control if control.is_control() => write!(line, "\\x{:02x}", u32::from(control)),
            // These break lines, or change the direction of the text.
            '\u{61c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                write!(line, "\\u{:04x}", u32::from(character))
            }
            other => line.write_char(other),
        };
    }
    line
}

/// Returns a root cause and its effects in one line.
pub fn problem_line(problem: &Problem) -> String {
    let line = format!(
        "{}: {} {}",
        label(problem.verdict),
        name(&problem.cause.object, ""),
        problem_text(problem)
    );
    printable(&line, MAX_LINE_CHARS)
}

/// Returns what [`problem_line`] says after the verdict and the object.
pub fn problem_text(problem: &Problem) -> String {
    let cause = &problem.cause;
    let others = problem.affected.iter().filter(|id| **id != cause.object);
    let others: Vec<String> = others.map(|id| name(id, &cause.object.namespace)).collect();
    let mut text = predicate(cause);
    if !others.is_empty() {
        text = format!(
            "{text} Affects {}.",
            enumerate(&others, problem.omitted_affected)
        );
    }
    printable(&text, MAX_LINE_CHARS)
}

/// Returns the line that names the namespaces that were not checked completely, if there are any.
pub fn unchecked_line(namespaces: &[String]) -> Option<String> {
    let describe = |name: &String| {
        if name.is_empty() {
            "the cluster scope".to_owned()
        } else {
            format!("namespace {name}")
        }
    };
    let names: Vec<String> = namespaces.iter().map(describe).collect();
    (!names.is_empty()).then(|| {
        format!(
            "Not everything was checked: there is too much in {}; ask about one namespace or object.",
            enumerate(&names, 0)
        )
    })
}

/// Returns the lines that say what could not be checked.
pub fn gaps(answer: &Answer) -> Vec<String> {
    let mut lines = Vec::from_iter(unchecked_line(&answer.unchecked_namespaces));
    let shown = answer.findings.iter().flat_map(Finding::all);
    let shown: Vec<&str> = shown.map(|finding| finding.message.as_str()).collect();
    let mut permissions: Vec<String> = answer
        .missing_permissions
        .iter()
        .map(ToString::to_string)
        .collect();
    permissions.retain(|permission| !shown.iter().any(|message| message.contains(permission)));
    // Those in a namespace are the ones that the caller can hope to get.
    permissions.sort_by_key(|permission| {
        (
            !permission.contains("/log"),
            !permission.contains(" in namespace "),
        )
    });
    if !permissions.is_empty() {
        lines.push(format!(
            "Not everything was checked: you may not {}.",
            enumerate(&permissions, 0)
        ));
    }
    if let Some((first, others)) = answer.missing_observations.split_first() {
        let more = if others.is_empty() {
            String::new()
        } else {
            format!(" (and {} more)", others.len())
        };
        lines.push(format!("Not observed: {first}{more}."));
    }
    lines
        .iter()
        .map(|line| printable(line, MAX_LINE_CHARS))
        .collect()
}

fn explanation(answer: &Answer, subject: &ObjectId) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut chains = 0;
    for finding in &answer.findings {
        push_finding(&mut lines, finding, &subject.namespace, 0, &mut chains);
    }
    let fixes = answer.recommended_fixes();
    for (index, fix) in fixes.iter().take(MAX_FIXES).enumerate() {
        lines.extend(fix_lines(fix).into_iter().map(|text| Line {
            rank: index * 4,
            text,
        }));
    }
    let all = answer
        .findings
        .iter()
        .flat_map(Finding::all)
        .flat_map(|finding| &finding.fixes);
    let mut alternatives =
        all.filter(|fix| !fixes.iter().any(|shown| shown.summary == fix.summary));
    if fixes.len() < MAX_FIXES
        && let Some(fix) = alternatives.next()
    {
        let texts = fix_lines(fix)
            .into_iter()
            .map(|text| text.replacen("Fix (", "Other fix (", 1));
        lines.extend(texts.map(|text| Line { rank: 9, text }));
    }
    lines
}

/// Adds a finding and its causes. `chains` counts the root causes so far: earlier chains are more important.
fn push_finding(
    lines: &mut Vec<Line>,
    finding: &Finding,
    namespace: &str,
    depth: usize,
    chains: &mut usize,
) {
    let indent = "  ".repeat(depth);
    let is_root = finding.causes.is_empty();
    let start = if depth == 0 {
        format!("{}:", label(finding.verdict))
    } else {
        "because".to_owned()
    };
    let rank = *chains * 2;
    let text = printable(
        &format!("{indent}{start} {}", statement(finding, namespace)),
        MAX_LINE_CHARS,
    );
    lines.push(Line { rank, text });
    for (index, evidence) in finding.evidence.iter().enumerate() {
        let rank = rank + 1 + index + if is_root { 0 } else { 2 };
        lines.push(Line {
            rank,
            text: format!("{indent}  - {evidence}"),
        });
    }
    for cause in &finding.causes {
        push_finding(lines, cause, namespace, depth + 1, chains);
    }
    if finding.omitted_causes > 0 {
        lines.push(Line {
            rank: *chains * 2,
            text: format!("{indent}  and {} more causes", finding.omitted_causes),
        });
    }
    *chains += usize::from(is_root);
}

fn problem_list(answer: &Answer) -> Vec<Line> {
    let count = answer.problems.len() + answer.omitted_problems;
    let headline = match (count, answer.verdict) {
        (0, Verdict::Healthy) => "No problems found.".to_owned(),
        (0, Verdict::Starting) => "No problems found; some objects are still starting.".to_owned(),
        (0, _) => "No problems found in what could be checked.".to_owned(),
        (1, _) => "1 problem:".to_owned(),
        _ => format!("{count} problems, by root cause:"),
    };
    let mut lines = vec![Line {
        rank: 0,
        text: headline,
    }];
    for (index, problem) in answer.problems.iter().enumerate() {
        lines.push(Line {
            rank: 1 + index,
            text: problem_line(problem),
        });
        if let Some(id) = problem.affected.first() {
            let text = format!("  details and fix: orlop why {}", id.arguments());
            lines.push(Line {
                rank: if index == 0 { 1 } else { 1 + count + index },
                text,
            });
        }
    }
    lines
}

/// Leaves out the least important lines. Lines of equal rank, such as a fix and its command, go together.
fn fit(mut lines: Vec<Line>) -> Vec<String> {
    let total = lines.len();
    if total > MAX_LINES {
        let mut ranks: Vec<usize> = lines.iter().map(|line| line.rank).collect();
        ranks.sort_unstable();
        let limit = ranks[MAX_LINES - 1].max(1);
        lines.retain(|line| line.rank < limit);
        // The start of a very long chain matters less than its end.
        let excess = lines.len().saturating_sub(MAX_LINES - 1);
        lines.drain(..excess);
        let text = format!(
            "({} more lines; -o json shows everything)",
            total - lines.len()
        );
        lines.push(Line { rank: 0, text });
    }
    lines.into_iter().map(|line| line.text).collect()
}

fn label(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Healthy => "Healthy",
        Verdict::Starting => "Still starting",
        Verdict::Notice => "Notice",
        Verdict::Unknown => "Unknown",
        Verdict::Broken => "Broken",
    }
}

fn statement(finding: &Finding, namespace: &str) -> String {
    format!(
        "{} {}",
        name(&finding.object, namespace),
        predicate(finding)
    )
}

/// Returns the part of a statement that follows its object.
fn predicate(finding: &Finding) -> String {
    let similar = if finding.similar == 0 {
        String::new()
    } else {
        format!("(and {} more) ", finding.similar)
    };
    let field = if finding.field.is_empty() {
        String::new()
    } else {
        format!(" ({})", finding.field)
    };
    format!("{similar}{}{field}.", finding.message.trim_end_matches('.'))
}

/// Names an object, with its namespace unless that is `namespace`.
fn name(id: &ObjectId, namespace: &str) -> String {
    if id.namespace.is_empty() || id.namespace == namespace {
        id.to_string()
    } else {
        format!("{id} in namespace {}", id.namespace)
    }
}

fn enumerate(names: &[String], omitted: usize) -> String {
    let shown = names[..names.len().min(MAX_NAMES)].join(", ");
    match names.len().saturating_sub(MAX_NAMES) + omitted {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_answer_keeps_its_root_cause_and_its_fix() {
        let id = |name: &str| ObjectId::new("", "Service", "shop", name);
        let cause = |number: usize| {
            let finding = Finding::broken("Wrong", id(&format!("s{number}")), "is wrong");
            let finding = (0..20).fold(finding, |finding, line| {
                finding.evidence(format!("line {line}"))
            });
            finding.fix(
                Fix::guess(format!("repair s{number}")).command(format!("orlop repair s{number}")),
            )
        };
        let findings =
            vec![Finding::broken("Down", id("web"), "is down").because((0..20).map(cause))];
        let text = render(&Answer {
            subject: Some(id("web")),
            findings,
            ..Answer::default()
        });
        assert!(text.lines().count() <= MAX_LINES, "{text}");
        let start = "Broken: service/web is down.\n  because service/s0 is wrong.\n    - line 0\n";
        assert!(text.starts_with(start), "{text}");
        assert!(
            text.contains("Fix (a guess): repair s0.\n  orlop repair s0\n"),
            "{text}"
        );
        assert!(
            text.ends_with("more lines; -o json shows everything)\n"),
            "{text}"
        );
    }

    #[test]
    fn no_text_controls_the_terminal_or_starts_a_line() {
        assert_eq!(
            printable("a\x1b[2J\r\nb\u{9b}\u{202e}", 100),
            r"a\x1b[2J\x0d b\x9b\u202e"
        );
        assert_eq!(printable("äöü", 2), "äö...");
    }
}
