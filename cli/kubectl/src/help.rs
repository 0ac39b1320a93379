//! Usage examples in help texts.

use clap::builder::Styles;

/// Formats usage examples for the end of a help text. Each has a description and a command.
pub fn examples(examples: &[(&str, &str)]) -> String {
    let header = *Styles::styled().get_header();
    let examples: Vec<String> = examples
        .iter()
        .map(|(description, command)| format!("  # {description}\n  {command}"))
        .collect();
    format!("{header}Examples:{header:#}\n{}", examples.join("\n\n"))
}
