//! `config`: shows and changes the kubeconfig.

use std::io::Write as _;

use clap::{Args, Subcommand};
use serde_json::Value;

use super::client_config::{GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::print_flags::PrintArgs;
use super::printers::{OutputFormat, print_line};
use super::{flag_help, kubeconfig_file as file, tabwriter};

mod change;
mod entries;
mod property;

/// Show and change the kubeconfig
#[derive(Args, Debug)]
pub struct ConfigArgs {
    #[command(subcommand)]
    action: ConfigCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// Display the merged kubeconfig
    View {
        /// Include certificates, keys and tokens
        #[arg(long)]
        raw: bool,
        /// Show only the current context, with its cluster and user
        #[arg(long)]
        minify: bool,
        /// Like --raw, and embed the files of certificates and keys, so that the result works on another host
        #[arg(long)]
        flatten: bool,
        #[command(flatten)]
        print: PrintArgs,
    },
    /// Display the current context
    CurrentContext,
    /// Display the contexts
    GetContexts {
        /// Contexts to display; default is all
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        #[arg(short, long, value_name = "FORMAT", help = flag_help::OUTPUT_NAME)]
        output: Option<String>,
        #[arg(long, help = flag_help::NO_HEADERS)]
        no_headers: bool,
    },
    /// Display the names of the clusters
    GetClusters,
    /// Display the names of the users
    GetUsers,
    #[command(flatten)]
    Change(change::ChangeCommand),
}

/// Runs `config`.
pub async fn run(arguments: &ConfigArgs) -> Result<()> {
    let connection = &arguments.connection;
    match &arguments.action {
        ConfigCommand::View {
            raw,
            minify,
            flatten,
            print,
        } => view(connection, *raw, *minify, *flatten, print),
        ConfigCommand::CurrentContext => match current(&merged(connection)?) {
            "" => message("current-context is not set"),
            name => print_line(name),
        },
        ConfigCommand::GetContexts {
            names,
            output,
            no_headers,
        } => get_contexts(connection, names, output.as_deref(), *no_headers),
        ConfigCommand::GetClusters => print_names(connection, "clusters"),
        ConfigCommand::GetUsers => print_names(connection, "users"),
        ConfigCommand::Change(command) => change::run(command, connection),
    }
}

/// Returns the merged kubeconfig as a JSON value.
fn merged(connection: &GlobalArgs) -> Result<Value> {
    let config = connection.read()?.unwrap_or_default();
    let mut value = serde_json::to_value(&config).map_err(std::io::Error::from)?;
    api::json::remove_nulls(&mut value);
    for list in ["clusters", "contexts", "users"] {
        if let Some(Value::Array(entries)) = value.get_mut(list) {
            entries.sort_by(|left, right| text_at(left, "/name").cmp(text_at(right, "/name")));
        }
    }
    Ok(value)
}

fn current(config: &Value) -> &str {
    text_at(config, "/current-context")
}

fn view(
    connection: &GlobalArgs,
    raw: bool,
    minify: bool,
    flatten: bool,
    print: &PrintArgs,
) -> Result<()> {
    let mut output = print.printer()?;
    if output.is_table() {
        output.format = OutputFormat::Yaml;
    }
    let mut config = merged(connection)?;
    if minify {
        let name = connection
            .context
            .clone()
            .unwrap_or_else(|| current(&config).to_owned());
        minify_config(&mut config, &name)?;
    }
    if flatten {
        embed_files(&mut config)?;
    } else if !raw {
        redact(&mut config);
    }
    if let Value::Object(map) = &mut config {
        map.entry("apiVersion").or_insert_with(|| Value::from("v1"));
        map.entry("kind").or_insert_with(|| Value::from("Config"));
    }
    output.print(config)
}

/// Replaces the paths of certificates and keys by their content.
fn embed_files(config: &mut Value) -> Result<()> {
    use base64::Engine as _;
    for (list, section, field) in [
        ("clusters", "cluster", "certificate-authority"),
        ("users", "user", "client-certificate"),
        ("users", "user", "client-key"),
    ] {
        for entry in config
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let Some(Value::Object(fields)) = entry.get_mut(section) else {
                continue;
            };
            let Some(Value::String(path)) = fields.remove(field) else {
                continue;
            };
            let bytes = std::fs::read(&path)
                .or_else(|error| message(format!("cannot read {path}: {error}")))?;
            let data = base64::engine::general_purpose::STANDARD.encode(bytes);
            fields
                .entry(format!("{field}-data"))
                .or_insert(Value::String(data));
        }
    }
    Ok(())
}

/// Removes everything except one context with its cluster and user.
fn minify_config(config: &mut Value, name: &str) -> Result<()> {
    let found = file::entries(config, "contexts")
        .iter()
        .find(|context| text_at(context, "/name") == name)
        .cloned();
    let Some(context) = found else {
        return message("current-context must exist in order to minify");
    };
    let retained = [
        ("contexts", name),
        ("clusters", text_at(&context, "/context/cluster")),
        ("users", text_at(&context, "/context/user")),
    ];
    for (list, name) in retained {
        if let Some(Value::Array(all)) = config.get_mut(list) {
            all.retain(|one| text_at(one, "/name") == name);
        }
    }
    config["current-context"] = Value::from(name);
    Ok(())
}

fn redact(value: &mut Value) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                match name.as_str() {
                    "certificate-authority-data"
                    | "client-certificate-data"
                    | "client-key-data" => {
                        *value = Value::from("DATA+OMITTED");
                    }
                    "token" | "password" => *value = Value::from("REDACTED"),
                    _ => redact(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        _ => {}
    }
}

fn get_contexts(
    connection: &GlobalArgs,
    names: &[String],
    output: Option<&str>,
    no_headers: bool,
) -> Result<()> {
    let config = merged(connection)?;
    let current = current(&config);
    let mut text = String::new();
    if !no_headers {
        text.push_str("CURRENT\tNAME\tCLUSTER\tAUTHINFO\tNAMESPACE\n");
    }
    let all = file::entries(&config, "contexts");
    for context in all {
        let name = text_at(context, "/name");
        if !names.is_empty() && !names.iter().any(|wanted| wanted == name) {
            continue;
        }
        if output == Some("name") {
            print_line(name)?;
            continue;
        }
        let mark = if name == current { "*" } else { "" };
        let cells = ["cluster", "user", "namespace"]
            .map(|field| text_at(context, &format!("/context/{field}")));
        text.push_str(&format!("{mark}\t{name}\t{}\n", cells.join("\t")));
    }
    if output != Some("name") {
        std::io::stdout().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
    }
    let unknown = names
        .iter()
        .filter(|name| !all.iter().any(|context| context["name"] == name.as_str()));
    Error::all(
        unknown
            .map(|name| Error::Message(format!("context {name} not found")))
            .collect(),
    )
}

fn print_names(connection: &GlobalArgs, list: &str) -> Result<()> {
    let config = merged(connection)?;
    let names = file::entries(&config, list)
        .iter()
        .map(|entry| text_at(entry, "/name"));
    ["NAME"].into_iter().chain(names).try_for_each(print_line)
}
