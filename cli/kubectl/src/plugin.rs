//! Plugins: programs on the `PATH` whose name starts with `orlop-` or `kubectl-`, and the command `plugin list`.
//!
//! The rules for names come from
//! <https://kubernetes.io/docs/tasks/extend-kubectl/kubectl-plugins/>.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::{Args, Command, Subcommand};

use super::error::{Result, message};
use super::printers::print_line;

/// Prefixes of the names of plugins, in order of precedence.
const PREFIXES: [&str; 2] = ["orlop-", "kubectl-"];
/// The only command to which plugins can add subcommands.
const EXTENSIBLE: &str = "create";

/// Names of all commands of the program, for `plugin list`.
static BUILT_IN: OnceLock<Vec<String>> = OnceLock::new();

/// List the plugins on the PATH: programs named orlop-NAME or kubectl-NAME
#[derive(Args, Debug)]
pub struct PluginArgs {
    #[command(subcommand)]
    action: PluginCommand,
}

#[derive(Subcommand, Debug)]
enum PluginCommand {
    /// List the plugins, and warn of those that cannot be used
    List {
        /// Print file names instead of paths
        #[arg(long)]
        name_only: bool,
    },
}

/// Runs the plugin that `arguments` name, and returns its exit status. On Unix, the plugin replaces this process.
///
/// Returns `None` if `cli` has the command, or if there is no such plugin. The first argument is the program.
pub fn dispatch(cli: &Command, arguments: &[OsString]) -> Option<ExitCode> {
    let arguments = arguments.get(1..)?;
    let words: Vec<&str> = arguments
        .iter()
        .map_while(|word| {
            word.to_str()
                .filter(|word| !word.starts_with('-') && !word.contains(['/', '\\']))
        })
        .collect();
    let first = *words.first()?;
    if first == "plugin" {
        BUILT_IN.get_or_init(|| {
            cli.get_subcommands()
                .map(|command| command.get_name().to_owned())
                .collect()
        });
    }
    let min_words = match cli.find_subcommand(first) {
        None if first != "help" => 1,
        Some(command)
            if first == EXTENSIBLE && command.find_subcommand(words.get(1)?).is_none() =>
        {
            2
        }
        _ => return None,
    };
    let (path, used) = find(&directories(), &words, min_words)?;
    let mut command = std::process::Command::new(&path);
    command.args(arguments.iter().skip(used));
    Some(execute(command).unwrap_or_else(|error| {
        report!("error: cannot run the plugin {}: {error}", path.display());
        ExitCode::FAILURE
    }))
}

/// Runs `plugin`.
pub async fn run(arguments: &PluginArgs) -> Result<()> {
    let PluginCommand::List { name_only } = arguments.action;
    let plugins = list(
        &directories(),
        BUILT_IN.get().map(Vec::as_slice).unwrap_or_default(),
    );
    if plugins.is_empty() {
        return message("unable to find any kubectl plugins in your PATH");
    }
    print_line("The following compatible plugins are available:\n")?;
    for (path, warning) in &plugins {
        let shown = match path.file_name() {
            Some(name) if name_only => name,
            _ => path.as_os_str(),
        };
        print_line(&shown.to_string_lossy())?;
        if let Some(warning) = warning {
            report!("  - warning: {warning}");
        }
    }
    match plugins
        .iter()
        .filter(|(_, warning)| warning.is_some())
        .count()
    {
        0 => Ok(()),
        1 => message("one plugin warning was found"),
        count => message(format!("{count} plugin warnings were found")),
    }
}

/// Returns the directories of the `PATH`. Relative ones are left out: a typo must not run a file of the current directory.
fn directories() -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for directory in std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()) {
        if directory.is_absolute() && !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    directories
}

/// Returns the plugin with the longest name that `words` start with, and the number of words in that name.
fn find(directories: &[PathBuf], words: &[&str], min_words: usize) -> Option<(PathBuf, usize)> {
    (min_words..=words.len()).rev().find_map(|count| {
        let name: Vec<String> = words
            .iter()
            .take(count)
            .map(|word| word.replace('-', "_"))
            .collect();
        let files = PREFIXES
            .map(|prefix| format!("{prefix}{}{}", name.join("-"), std::env::consts::EXE_SUFFIX));
        let mut paths = files.iter().flat_map(|file| {
            directories
                .iter()
                .map(move |directory| directory.join(file))
        });
        paths
            .find(|path| is_executable(path))
            .map(|path| (path, count))
    })
}

/// Returns all plugins in order of precedence, each with the reason why it cannot be used.
fn list(directories: &[PathBuf], built_in: &[String]) -> Vec<(PathBuf, Option<String>)> {
    let mut plugins = Vec::new();
    let mut usable: BTreeMap<String, PathBuf> = BTreeMap::new();
    for prefix in PREFIXES {
        for directory in directories {
            // As in a shell, directories that cannot be read have no programs.
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
            paths.sort();
            for path in paths {
                let name = path
                    .file_name()
                    .and_then(|name| name.to_str()?.strip_prefix(prefix));
                let Some(name) = name.map(str::to_owned) else {
                    continue;
                };
                if path.is_dir() {
                    continue;
                }

                let command = name.split('-').next().unwrap_or_default().replace('_', "-");
                let extends = command == EXTENSIBLE && name != EXTENSIBLE;
                let warning = if !is_executable(&path) {
                    Some(format!(
                        "{} identified as a kubectl plugin, but it is not executable",
                        path.display()
                    ))
                } else if built_in.contains(&command) && !extends {
                    Some(format!(
                        "{prefix}{name} overwrites existing command: \"orlop {command}\""
                    ))
                } else if let Some(other) = usable.get(&name) {
                    Some(format!(
                        "{} is overshadowed by a similarly named plugin: {}",
                        path.display(),
                        other.display()
                    ))
                } else {
                    usable.insert(name, path.clone());
                    None
                };
                plugins.push((path, warning));
            }
        }
    }
    plugins
}

#[cfg(unix)]
fn is_executable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::metadata(path)
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[cfg(not(unix))]
fn is_executable(path: &Path) -> bool {
    path.is_file()
}

#[cfg(unix)]
fn execute(mut command: std::process::Command) -> std::io::Result<ExitCode> {
    Err(std::os::unix::process::CommandExt::exec(&mut command))
}

#[cfg(not(unix))]
fn execute(mut command: std::process::Command) -> std::io::Result<ExitCode> {
    let code = command.status()?.code();
    Ok(ExitCode::from(
        code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1),
    ))
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn longest_name_wins_and_unusable_plugins_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        for name in [
            "kubectl-a",
            "orlop-a",
            "kubectl-a-b_c",
            "kubectl-get",
            "kubectl-text",
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, "").unwrap();
            let mode = if name == "kubectl-text" { 0o644 } else { 0o755 };
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let directories = [directory.path().to_owned()];
        let found = |name: &str, count: usize| Some((directory.path().join(name), count));
        assert_eq!(
            find(&directories, &["a", "b-c", "d"], 1),
            found("kubectl-a-b_c", 2)
        );
        assert_eq!(find(&directories, &["a", "b"], 1), found("orlop-a", 1));
        assert_eq!(find(&directories, &["text"], 1), None);
        let warnings: Vec<String> = list(&directories, &["get".to_owned()])
            .into_iter()
            .filter_map(|(_, warning)| warning)
            .collect();
        assert_eq!(warnings.len(), 3);
        for (warning, word) in
            warnings
                .iter()
                .zip(["overshadowed", "existing command", "not executable"])
        {
            assert!(warning.contains(word), "{warning}");
        }
    }
}
