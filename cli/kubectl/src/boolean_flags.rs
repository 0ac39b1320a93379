//! Accepts `--flag=true` and `--flag=false` for flags without a value, as kubectl does.

use std::ffi::OsString;

use clap::{ArgAction, Command, Subcommand as _};

use crate::KubectlCommand;
use crate::completion::{find_flag, value_follows};

/// Replaces `--flag=true` by `--flag`, and removes `--flag=false`. The first argument is the program.
///
/// Commands that kubectl does not have stay as they are: there, a missing flag can come from a
/// configuration file.
pub fn normalize(cli: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let name = arguments.get(1).and_then(|name| name.to_str());
    if !name.is_some_and(KubectlCommand::has_subcommand) {
        return arguments;
    }
    let mut arguments = arguments.into_iter();
    let mut out: Vec<OsString> = arguments.next().into_iter().collect();
    let mut commands = vec![cli];
    let mut given = Vec::new();
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        if text == "--" {
            out.push(argument);
            break;
        }
        let Some(flag) = commands
            .iter()
            .rev()
            .copied()
            .find_map(|command| find_flag(command, &text))
        else {
            let subcommand = commands
                .last()
                .copied()
                .and_then(|command| command.find_subcommand(&text));
            commands.extend(subcommand);
            out.push(argument);
            continue;
        };
        // A repeated flag keeps its value, which is an error: `--force --force=false` must not force.
        let is_plain =
            matches!(flag.get_action(), ArgAction::SetTrue) && !given.contains(&flag.get_id());
        match text
            .split_once('=')
            .filter(|(name, _)| is_plain && name.starts_with("--"))
        {
            Some((_, "false" | "False" | "FALSE" | "f" | "F" | "0")) => continue,
            Some((name, "true" | "True" | "TRUE" | "t" | "T" | "1")) => out.push(name.into()),
            _ => out.push(argument),
        }
        given.push(flag.get_id());
        if value_follows(flag, &text) {
            out.extend(arguments.next());
        }
    }
    out.extend(arguments);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, expected: &str) {
        let cli = KubectlCommand::augment_subcommands(Command::new("orlop"));
        let found = normalize(&cli, line.split(' ').map(OsString::from).collect());
        assert_eq!(
            found.join(std::ffi::OsStr::new(" ")),
            OsString::from(expected)
        );
    }

    #[test]
    fn only_flags_without_a_value_are_changed() {
        check(
            "orlop delete --force=true --now=false --wait=false",
            "orlop delete --force --wait=false",
        );
        check(
            "orlop config view --raw=false --minify=1",
            "orlop config view --minify",
        );
        check(
            "orlop create cm a --save-config=true",
            "orlop create cm a --save-config",
        );
        for line in [
            "orlop delete --force --force=false",
            "orlop delete --force=maybe",
            "orlop exec a -- sh --stdin=false",
            "orlop run a --env --quiet=false",
            "orlop up --force=false",
        ] {
            check(line, line);
        }
    }
}
