//! All visible commands with their flags and help texts, in Markdown.

use clap::{Arg, ArgAction, Args, Command};
use kubectl::client_config::GlobalArgs;

use super::table;
use crate::help::{GROUPS, first_sentence};

/// Returns the flags that clients share, and a section for each group of `orlop --help`.
pub fn all() -> String {
    let mut shared = GlobalArgs::augment_args(Command::new("orlop"));
    shared.build();
    let shared = visible_arguments(&shared);
    let mut text = format!("## Connection flags\n\n{}", argument_table(&shared));
    for (heading, add_commands) in GROUPS {
        let mut group = add_commands(Command::new("orlop")).disable_help_subcommand(true);
        group.build();
        text.push_str(&format!(
            "## {heading}\n\n{}{}",
            index(&group),
            sections(&group, &shared)
        ));
    }
    text
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
}

fn visible_arguments(command: &Command) -> Vec<&Arg> {
    command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && argument.get_id() != "help")
        .collect()
}

/// Returns a table that links to the subcommands.
fn index(command: &Command) -> String {
    let rows = visible_subcommands(command).map(|command| {
        let anchor = command.get_bin_name().unwrap().replace(' ', "-");
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        (
            format!("[`{}`](#{anchor})", command.get_name()),
            escape(first_sentence(&about)),
        )
    });
    table(["Command", "Description"], rows)
}

/// Returns a section for each subcommand, and for theirs. `shared` are the connection flags.
fn sections(parent: &Command, shared: &[&Arg]) -> String {
    let mut text = String::new();
    for command in visible_subcommands(parent) {
        text.push_str(&format!("### `{}`\n\n", command.get_bin_name().unwrap()));
        if let Some(about) = command.get_long_about().or(command.get_about()) {
            text.push_str(&format!("{}\n\n", escape(&about.to_string())));
        }
        let usage = command.clone().render_usage().to_string();
        let usage: Vec<&str> = usage
            .trim_start_matches("Usage:")
            .lines()
            .map(str::trim)
            .collect();
        text.push_str(&format!("```text\n{}\n```\n\n", usage.join("\n")));

        let mut arguments = visible_arguments(command);
        if shared
            .iter()
            .all(|flag| arguments.iter().any(|argument| row(argument) == row(flag)))
        {
            arguments.retain(|argument| !shared.contains(argument));
            text.push_str("Also has the [connection flags](#connection-flags).\n\n");
        }
        text.push_str(&argument_table(&arguments));
        if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
            text.push_str(&format!(
                "```text\n{}\n```\n\n",
                examples.to_string().trim_end()
            ));
        }
        text.push_str(&index(command));
        text.push_str(&sections(command, shared));
    }
    text
}

fn argument_table(arguments: &[&Arg]) -> String {
    table(
        ["Argument", "Description"],
        arguments.iter().map(|argument| row(argument)),
    )
}

/// Returns the syntax and the description of an argument.
fn row(argument: &Arg) -> (String, String) {
    let short = argument
        .get_long()
        .and(argument.get_short())
        .map(|short| format!("-{short}, "));
    let help = argument
        .get_long_help()
        .or(argument.get_help())
        .map(ToString::to_string)
        .unwrap_or_default();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut sentences = vec![escape(help.trim_end_matches('.'))];
    let mut add = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            sentences.push(format!("{label}: `{}`", values.join("`, `")));
        }
    };
    if matches!(argument.get_action(), ArgAction::Set | ArgAction::Append) {
        if !argument.is_hide_possible_values_set() {
            let values = argument
                .get_possible_values()
                .into_iter()
                .filter(|value| !value.is_hide_set());
            add(
                "Values",
                values.map(|value| value.get_name().to_owned()).collect(),
            );
        }
        if !argument.is_hide_default_value_set() {
            let values = argument
                .get_default_values()
                .iter()
                .filter(|value| !value.is_empty());
            add(
                "Default",
                values.map(|value| value.display().to_string()).collect(),
            );
        }
    }
    add(
        "Environment variable",
        argument
            .get_env()
            .iter()
            .map(|name| name.display().to_string())
            .collect(),
    );
    sentences.retain(|sentence| !sentence.is_empty());
    (
        format!("`{}{argument}`", short.unwrap_or_default()),
        sentences.join(". "),
    )
}

/// Escapes the characters that Markdown would interpret, except in backticks.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for letter in text.chars() {
        is_code ^= letter == '`';
        if !is_code && "\\<[*~".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    escaped
}
