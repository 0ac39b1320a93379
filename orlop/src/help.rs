//! Grouped list of commands in `orlop --help`.

use clap::builder::{StyledStr, Styles};
use clap::{Command, Subcommand};
use kubectl::KubectlCommand;

use crate::admin::AdminCommand;
use crate::app_commands::AppCommand;
#[cfg(runs_clusters)]
use crate::cluster_commands::{ClusterCommand, ComponentCommand};
use crate::images::ImagesCommand;

/// Function that adds the subcommands of a group.
type AddCommands = fn(Command) -> Command;

/// Groups of `orlop --help` with their headings.
pub const GROUPS: &[(&str, AddCommands)] = &[
    #[cfg(runs_clusters)]
    ("Cluster", ClusterCommand::augment_subcommands),
    ("Applications", AppCommand::augment_subcommands),
    ("Images", ImagesCommand::augment_subcommands),
    ("Administration", AdminCommand::augment_subcommands),
    ("Kubernetes", KubectlCommand::augment_subcommands),
    #[cfg(runs_clusters)]
    ("Components", ComponentCommand::augment_subcommands),
];

/// Makes the help of `cli` show its commands in groups. clap has no headings for subcommands.
pub fn group_commands(cli: Command) -> Command {
    let header = *Styles::styled().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{header}Options:{header:#}\n{{options}}\n\n\
         Use `orlop COMMAND --help` for more information about a command.\n",
        command_list()
    );
    cli.help_template(template)
}

/// Returns the commands with their descriptions, below the headings of their groups.
fn command_list() -> String {
    let styles = Styles::styled();
    let header = *styles.get_header();
    let literal = *styles.get_literal();
    let groups: Vec<_> = GROUPS
        .iter()
        .map(|(heading, add_commands)| (heading, add_commands(Command::new("orlop"))))
        .collect();
    let commands = groups.iter().flat_map(|(_, group)| group.get_subcommands());
    let width = commands
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or(0);
    let mut out = String::new();
    for (heading, group) in &groups {
        out.push_str(&format!("{header}{heading}:{header:#}\n"));
        for command in group.get_subcommands() {
            let name = command.get_name();
            let about = command
                .get_about()
                .map(StyledStr::to_string)
                .unwrap_or_default();
            out.push_str(&format!(
                "  {literal}{name:width$}{literal:#}  {}\n",
                first_sentence(&about)
            ));
        }
        out.push('\n');
    }
    out
}

/// Returns a text up to the end of its first sentence.
pub fn first_sentence(text: &str) -> &str {
    text.split_once(". ").map_or(text, |(first, _)| first)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_visible_command_is_in_a_group() {
        let names = |command: Command| -> BTreeSet<String> {
            let visible = command
                .get_subcommands()
                .filter(|command| !command.is_hide_set());
            visible
                .map(|command| command.get_name().to_owned())
                .collect()
        };
        let grouped = GROUPS
            .iter()
            .fold(Command::new("orlop"), |cli, (_, add_commands)| {
                add_commands(cli)
            });
        assert_eq!(names(grouped), names(crate::Cli::command()));
    }

    #[test]
    fn command_list_fits_into_100_columns() {
        let help = group_commands(crate::Cli::command())
            .render_help()
            .to_string();
        for heading in GROUPS
            .iter()
            .map(|(heading, _)| format!("{heading}:"))
            .chain(["Options:".to_owned()])
        {
            assert!(help.lines().any(|line| line == heading), "{heading} {help}");
        }
        assert!(
            help.lines().all(|line| line.chars().count() <= 100),
            "{help}"
        );
    }
}
