//! Text format of `orlop status`.

use kubectl::tabwriter;
use kubectl::terminal_text::escape_cell;

use super::report::{Finding, Health, NamedSection, Report};

/// Maximum number of findings to show per section.
const MAX_FINDINGS: usize = 20;
/// Maximum number of characters to show of a message.
const MAX_MESSAGE_CHARS: usize = 400;

/// Formats a report, with colours if it is printed to a terminal.
pub fn format(report: &Report, colors: bool) -> String {
    let mut out: String = report
        .sections
        .iter()
        .map(|named| section(named, colors))
        .collect();
    let health = report.health();
    let worst = report
        .sections
        .iter()
        .filter(|named| named.section.health() == health);
    let titles: Vec<&str> = worst.map(|named| named.title).collect();
    let summary = match health {
        Health::Healthy => health.to_string(),
        _ => format!("{health} ({})", titles.join(", ")),
    };
    out.push_str(&headline("Health", &summary, colors.then_some(health)));
    out
}

/// Formats one section.
pub fn section(NamedSection { title, section, .. }: &NamedSection, colors: bool) -> String {
    let mark = if colors { section.mark() } else { None };
    let mut out = headline(title, &section.summary, mark);
    out.push_str(&table(&section.table));
    let is_in_summary =
        |finding: &Finding| finding.kind.is_empty() && section.summary.ends_with(&finding.message);
    let findings: Vec<&Finding> = section
        .findings
        .iter()
        .filter(|finding| !is_in_summary(finding))
        .collect();
    out.push_str(&table(
        &findings
            .iter()
            .copied()
            .take(MAX_FINDINGS)
            .map(row)
            .collect::<Vec<_>>(),
    ));
    if findings.len() > MAX_FINDINGS {
        out.push_str(&format!(
            "  and {} more; -o json lists all\n",
            findings.len() - MAX_FINDINGS
        ));
    }
    out
}

fn headline(title: &str, summary: &str, color: Option<Health>) -> String {
    let summary = escape_cell(summary);
    let code = match color {
        None => return format!("{title:<14}{summary}\n"),
        Some(Health::Healthy) => 32,
        Some(Health::Warning | Health::Progressing) => 33,
        Some(Health::Unknown | Health::Problem) => 31,
    };
    format!("{title:<14}\x1b[{code}m{summary}\x1b[0m\n")
}

fn row(finding: &Finding) -> Vec<String> {
    let Finding {
        health,
        kind,
        namespace,
        name,
        message,
        ..
    } = finding;
    let object = match (kind.to_lowercase().as_str(), namespace.as_str()) {
        ("", _) => None,
        (kind, "") => Some(format!("{kind}/{name}")),
        (kind, namespace) => Some(format!("{kind}/{name} ({namespace})")),
    };
    [Some(health.to_string()), object, Some(message.clone())]
        .into_iter()
        .flatten()
        .collect()
}

fn table(rows: &[Vec<String>]) -> String {
    let cell = |text: &String| match text.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}...", escape_cell(&text[..end])),
        None => escape_cell(text),
    };
    let line = |row: &Vec<String>| {
        format!(
            "  {}\n",
            row.iter().map(cell).collect::<Vec<_>>().join("\t")
        )
    };
    tabwriter::align(&rows.iter().map(line).collect::<String>(), tabwriter::TABLE)
}
