//! Configuration file of servers and agents, in k3s' format: its keys are the long flags of the command.
//!
//! The file is turned into flags inside this process, so clap validates both in the same way, and `ps` shows none of it.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command};
use serde_json::Value;

/// File that is read without `--config`, if it exists.
pub const DEFAULT_FILE: &str = "/etc/orlop/config.yaml";
/// Environment variable with the value of `--config`.
const VARIABLE: &str = "ORLOP_CONFIG";
/// Name of the flag with the path of the file.
const CONFIG: &str = "config";
/// The only key that also applies to commands without `--config`, such as `orlop reset`.
const DATA_DIR: &str = "data-dir";

/// Flag of the commands that read a configuration file.
#[derive(Args, Clone, Debug)]
pub struct ConfigFileArgs {
    /// YAML file with flags as its keys. The command line and the environment take precedence. Default:
    /// /etc/orlop/config.yaml, if it exists
    #[arg(long, value_name = "FILE", env = VARIABLE)]
    pub config: Option<PathBuf>,
}

/// Result of [`parse`].
#[derive(Debug)]
pub struct Parsed {
    /// Flags of the command line, the environment and the file.
    pub matches: ArgMatches,
    /// Keys of the file that were ignored, as messages for the user.
    pub warnings: Vec<String>,
}

/// Keys of a configuration file with their values.
struct ConfigFile {
    path: PathBuf,
    values: BTreeMap<String, Value>,
}

/// Parses a command line, and adds the flags of the configuration file. `default_file` is usually [`DEFAULT_FILE`].
///
/// # Errors
/// When the command line or the file is invalid, and when help is requested.
pub fn parse(
    cli: Command,
    mut arguments: Vec<OsString>,
    default_file: &Path,
) -> Result<Parsed, clap::Error> {
    let mut command = &cli;
    let mut depth = 1;
    while let Some(subcommand) = arguments
        .get(depth)
        .and_then(|name| command.find_subcommand(name))
    {
        (command, depth) = (subcommand, depth + 1);
    }
    let given = given_flags(command, arguments.get(depth..).unwrap_or_default());
    let file = given
        .as_ref()
        .map(|given| ConfigFile::of(command, given, default_file))
        .transpose()?
        .flatten();
    let (Some(given), Some(mut file)) = (given, file) else {
        return Ok(Parsed {
            matches: cli.try_get_matches_from(arguments)?,
            warnings: Vec::new(),
        });
    };
    let mut flags = Vec::new();
    let mut warnings = Vec::new();
    for (key, value) in std::mem::take(&mut file.values) {
        let Some(flag) = flag_for_key(command, &key) else {
            let has_key = |other: &&Command| {
                find_flag(other, CONFIG).is_some() && flag_for_key(other, &key).is_some()
            };
            let Some(other) = cli.get_subcommands().find(has_key) else {
                let name = command.get_name();
                return Err(file.error(&format!(
                    "unknown key {key:?}; the keys are the flags of `orlop {name} --help`, without --config"
                )));
            };
            warnings.push(format!(
                "{}: {key} ignored: only `orlop {}` has it",
                file.path.display(),
                other.get_name()
            ));
            continue;
        };
        let converted = to_flags(&key, flag, &value)
            .map_err(|error| file.invalid_value(&key, &error.to_string()))?;
        if matches!(
            given.value_source(flag.get_id().as_str()),
            None | Some(ValueSource::DefaultValue)
        ) {
            flags.extend(converted.into_iter().map(OsString::from));
            file.values.insert(key, value);
        }
    }
    arguments.splice(depth..depth, flags);
    let matches = cli
        .try_get_matches_from(arguments)
        .map_err(|error| file.explain(error))?;
    Ok(Parsed { matches, warnings })
}

/// Returns the flag that a key of the file sets. A file cannot set `--config`.
fn flag_for_key<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    if key == CONFIG {
        return None;
    }
    find_flag(command, key)
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|flag| flag.get_long() == Some(name))
}

/// Returns the flags of the command line and the environment. `None` if they are invalid, or no file applies to the
/// command: `orlop up`, whose data directory has no fixed default, does not use the file of this
/// host's server.
fn given_flags(command: &Command, arguments: &[OsString]) -> Option<ArgMatches> {
    let data_dir =
        find_flag(command, DATA_DIR).filter(|flag| !flag.get_default_values().is_empty());
    find_flag(command, CONFIG).or(data_dir)?;
    let command = command.clone().no_binary_name(true);
    match command.clone().try_get_matches_from(arguments) {
        // The file may have the missing flag.
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => command
            .ignore_errors(true)
            .try_get_matches_from(arguments)
            .ok(),
        parsed => parsed.ok(),
    }
}

/// Why a value in the file cannot be turned into a flag.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("it is empty")]
    Empty,
    #[error("expected a single value, as on the command line")]
    NotScalar,
    #[error("expected true or false")]
    NotBoolean,
}

/// Returns the flags for a key: one for each item of a list.
fn to_flags(key: &str, flag: &Arg, value: &Value) -> Result<Vec<String>, ValueError> {
    let single = |value: &Value| match value {
        Value::String(text) => Ok(format!("--{key}={text}")),
        Value::Bool(_) | Value::Number(_) => Ok(format!("--{key}={value}")),
        Value::Null => Err(ValueError::Empty),
        Value::Array(_) | Value::Object(_) => Err(ValueError::NotScalar),
    };

    match (flag.get_action(), value) {
        (ArgAction::SetTrue, _) => {
            let is_set = value
                .as_bool()
                .or_else(|| value.as_str()?.parse().ok())
                .ok_or(ValueError::NotBoolean)?;
            if is_set {
                Ok(vec![format!("--{key}")])
            } else {
                Ok(Vec::new())
            }
        }
        (ArgAction::Append, Value::Array(items)) => items.iter().map(single).collect(),
        _ => Ok(vec![single(value)?]),
    }
}

// === impl ConfigFile ===

impl ConfigFile {
    /// Reads the part of the file that applies to `command`. Returns `None` if there is no file.
    fn of(
        command: &Command,
        given: &ArgMatches,
        default_file: &Path,
    ) -> Result<Option<ConfigFile>, clap::Error> {
        let has_flag = find_flag(command, CONFIG).is_some();
        let chosen = if has_flag {
            given.get_one::<PathBuf>(CONFIG).cloned()
        } else {
            std::env::var_os(VARIABLE).map(PathBuf::from)
        };
        let is_default = chosen.is_none();
        let mut file = ConfigFile {
            path: chosen.unwrap_or_else(|| default_file.to_owned()),
            values: BTreeMap::new(),
        };
        let text = match std::fs::read_to_string(&file.path) {
            Ok(text) => text,
            Err(error) if is_default && error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // Such a user cannot read the data directory of the file either.
            Err(error) if !has_flag && error.kind() == io::ErrorKind::PermissionDenied => {
                return Ok(None);
            }
            Err(error) => return Err(file.error(&format!("cannot read the file: {error}"))),
        };
        // Only the first line of the error: the others quote the file, which may contain a token.
        let documents = formats::yaml::parse_documents(&text, formats::yaml::Options::default())
            .map_err(|error| file.error(error.to_string().lines().next().unwrap_or_default()))?;
        match &documents[..] {
            [] | [Value::Null] => {}
            [Value::Object(values)] => file.values.extend(values.clone()),
            _ => {
                return Err(
                    file.error("expected one YAML document with lines such as `node-name: host-1`")
                );
            }
        }
        file.values.retain(|key, _| has_flag || key == DATA_DIR);
        Ok(Some(file))
    }

    fn error(&self, message: &str) -> clap::Error {
        clap::Error::raw(
            ErrorKind::InvalidValue,
            format!("{}: {message}\n", self.path.display()),
        )
    }

    fn invalid_value(&self, key: &str, why: &str) -> clap::Error {
        self.error(&format!("invalid value of {key}: {why}"))
    }

    /// Names this file and the key in an error of clap, if one of its values has caused it.
    fn explain(&self, error: clap::Error) -> clap::Error {
        let flag = error
            .get(ContextKind::InvalidArg)
            .map(ToString::to_string)
            .unwrap_or_default();
        let key = flag
            .trim_start_matches('-')
            .split([' ', '=', '['])
            .next()
            .unwrap_or_default();
        if matches!(
            error.kind(),
            ErrorKind::ValueValidation | ErrorKind::InvalidValue
        ) && self.values.contains_key(key)
        {
            // Not clap's message, which contains the value: it may be a token.
            let choices = error
                .get(ContextKind::ValidValue)
                .map(ToString::to_string)
                .filter(|choices| !choices.is_empty());
            let why = error
                .source()
                .map(ToString::to_string)
                .or(choices.map(|choices| format!("expected one of {choices}")));
            return self.invalid_value(key, why.as_deref().unwrap_or("it is empty"));
        }
        let text = error.to_string();
        self.error(&format!(
            "with the flags of this file: {}",
            text.trim_start_matches("error: ").trim_end()
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches, Parser};

    use super::*;

    #[derive(Debug, Parser)]
    enum Cli {
        Server {
            #[arg(long, default_value_t = 1)]
            port: u16,
            #[arg(long, requires = "port")]
            san: Vec<String>,
            #[arg(long)]
            quiet: bool,
            #[arg(long, env = "CARGO_PKG_NAME")]
            name: Option<String>,
            #[arg(long)]
            data_dir: Option<String>,
            #[command(flatten)]
            file: ConfigFileArgs,
        },
        Agent(ConfigFileArgs),
        Reset {
            #[arg(long, default_value = "/default")]
            data_dir: String,
        },
    }

    /// Checks that the parsed flags with the warnings, or the error, contain `expected`. Returns them.
    #[track_caller]
    fn check(line: &str, file: &str, expected: &str) -> String {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.yaml");
        std::fs::write(&path, file).unwrap();
        let arguments = format!("orlop {line}")
            .split(' ')
            .map(OsString::from)
            .collect();
        let found = match parse(Cli::command(), arguments, &path) {
            Ok(Parsed { matches, warnings }) => {
                format!(
                    "{:?} {warnings:?}",
                    Cli::from_arg_matches(&matches).unwrap()
                )
            }
            Err(error) => error.to_string(),
        };
        assert!(found.contains(expected), "{found}");
        found
    }

    #[test]
    fn file_has_the_flags_that_the_command_line_and_the_environment_lack() {
        let file = "port: 2\nsan: [a, -b]\nquiet: true\nname: file\ndata-dir: /file\n";
        check("server", file, r#"port: 2, san: ["a", "-b"], quiet: true"#);
        check("server --san c", file, r#"port: 2, san: ["c"]"#);
        check(
            "server --port 3",
            "port: 2\nsan: a\nquiet: false",
            r#"port: 3, san: ["a"], quiet: false"#,
        );
        if let Ok(name) = std::env::var("CARGO_PKG_NAME") {
            check("server", file, &name);
        }
        check("server --config /dev/null", file, "port: 1");
        check("server", "# empty\n", "port: 1");
        check("reset", file, "/file");
        check("reset --data-dir /flag", file, "/flag");
        check(
            "agent",
            "port: 2",
            "port ignored: only `orlop server` has it",
        );
    }

    #[test]
    fn errors_name_the_file_and_the_key_but_no_value() {
        check("server", "prot: 1", "config.yaml: unknown key \"prot\"");
        check("server", "config: /dev/null", "unknown key \"config\"");
        check(
            "server",
            "port: [1, 2]",
            "config.yaml: invalid value of port: expected a single value",
        );
        check("server", "port:", "invalid value of port: it is empty");
        check(
            "server",
            "quiet: 3",
            "invalid value of quiet: expected true or false",
        );
        check("server", "port: 1\nport: 2", "duplicate");
        check("server", "- port", "expected one YAML document");
        check("server --config /no/file", "", "/no/file: cannot read");
        check(
            "server --port x",
            "port: 2",
            "invalid value 'x' for '--port",
        );
        check("server --help", "prot: 1", "Usage");
        for (file, expected) in [
            ("port: secret", "invalid value of port: invalid digit"),
            ("name: secret\nport: [", "config.yaml: "),
        ] {
            assert!(!check("server", file, expected).contains("secret"));
        }
    }
}
