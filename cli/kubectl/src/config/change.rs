//! The subcommands of `config` that change the kubeconfig. An entry is changed in the first file that has it.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::{Map, Value, json};

use super::entries::{SetClusterArgs, SetCredentialsArgs, set_text};
use super::file::{self, choose, has_entry, modify};
use super::property::Property;
use crate::client_config::{GlobalArgs, text_at};
use crate::error::{Result, message};
use crate::printers::print_line;

/// Subcommands that change the kubeconfig.
#[derive(Subcommand, Debug)]
pub enum ChangeCommand {
    /// Set the current context
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Add or change a context, with --cluster, --user and --namespace
    SetContext {
        /// Name of the context
        name: Option<String>,
        /// Change the current context
        #[arg(long)]
        current: bool,
    },
    /// Add or change a cluster, with --server, --certificate-authority, --insecure-skip-tls-verify and --tls-server-name
    SetCluster(SetClusterArgs),
    /// Add or change a user, with --client-certificate, --client-key, --token, --username and --password
    SetCredentials(Box<SetCredentialsArgs>),
    /// Set one field
    Set {
        /// Path of the field, such as clusters.NAME.server
        property: String,
        /// Value; base64 for fields that end with -data
        value: String,
        /// Encode the value of such a field as base64
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        set_raw_bytes: Option<bool>,
    },
    /// Remove one field or entry
    Unset {
        /// Path of the field, such as contexts.NAME.namespace
        property: String,
    },
    /// Rename a context
    RenameContext {
        /// Name of the context
        name: String,
        /// Its next name
        new_name: String,
    },
    /// Delete a context
    DeleteContext {
        /// Name of the context
        name: String,
    },
    /// Delete a cluster
    DeleteCluster {
        /// Name of the cluster
        name: String,
    },
    /// Delete a user
    DeleteUser {
        /// Name of the user
        name: String,
    },
}

/// Runs a subcommand.
pub fn run(command: &ChangeCommand, flags: &GlobalArgs) -> Result<()> {
    let files = &flags.files();
    match command {
        ChangeCommand::UseContext { name } => {
            if !exists(files, "contexts", name)? {
                return message(format!("no context exists with the name: \"{name}\""));
            }
            // The first file takes precedence.
            modify(choose(files, |_| false)?, |config| {
                Property::parse("current-context")?.set(config, name, false)
            })?;
            print_line(&format!("Switched to context \"{name}\"."))
        }
        ChangeCommand::SetContext { name, current } => {
            set_context(flags, name.as_deref(), *current)
        }
        ChangeCommand::SetCluster(arguments) => {
            change_entry(files, "clusters", &arguments.name, |cluster| {
                arguments.apply(flags, cluster)
            })?;
            print_line(&format!("Cluster \"{}\" set.", arguments.name))
        }
        ChangeCommand::SetCredentials(arguments) => {
            change_entry(files, "users", &arguments.name, |user| {
                arguments.apply(flags, user)
            })?;
            print_line(&format!("User \"{}\" set.", arguments.name))
        }
        ChangeCommand::Set {
            property,
            value,
            set_raw_bytes,
        } => {
            let parsed = Property::parse(property)?;
            let is_raw = *set_raw_bytes == Some(true);
            modify(choose(files, |config| parsed.is_in(config))?, |config| {
                parsed.set(config, value, is_raw)
            })?;
            print_line(&format!("Property \"{property}\" set."))
        }
        ChangeCommand::Unset { property } => {
            let parsed = Property::parse(property)?;
            modify(choose(files, |config| parsed.is_in(config))?, |config| {
                parsed.unset(config)
            })?;
            print_line(&format!("Property \"{property}\" unset."))
        }
        ChangeCommand::RenameContext { name, new_name } => rename_context(files, name, new_name),
        ChangeCommand::DeleteContext { name } => delete(files, "contexts", name),
        ChangeCommand::DeleteCluster { name } => delete(files, "clusters", name),
        ChangeCommand::DeleteUser { name } => delete(files, "users", name),
    }
}

fn exists(files: &[PathBuf], list: &str, name: &str) -> Result<bool> {
    let has = |config: &Value| has_entry(config, list, name);
    Ok(has(&file::read(choose(files, has)?)?))
}

fn current_context(files: &[PathBuf]) -> Result<String> {
    let path = choose(files, |config| {
        !text_at(config, "/current-context").is_empty()
    })?;
    Ok(text_at(&file::read(path)?, "/current-context").to_owned())
}

fn change_entry(
    files: &[PathBuf],
    list: &str,
    name: &str,
    change: impl FnOnce(&mut Map<String, Value>) -> Result<()>,
) -> Result<()> {
    if name.is_empty() {
        return message("you must specify a non-empty name");
    }
    modify(
        choose(files, |config| has_entry(config, list, name))?,
        |config| change(file::entry(config, list, name)?),
    )
}

fn set_context(flags: &GlobalArgs, name: Option<&str>, is_current: bool) -> Result<()> {
    let files = &flags.files();
    let name = match (name, is_current) {
        (Some(name), false) => name.to_owned(),
        (None, true) => current_context(files)?,
        (Some(_), true) => return message("you cannot specify both a context name and --current"),
        (None, false) => return message("you must specify a non-empty context name or --current"),
    };
    if name.is_empty() && is_current {
        return message("no current context is set");
    }
    let done = if exists(files, "contexts", &name)? {
        "modified"
    } else {
        "created"
    };
    change_entry(files, "contexts", &name, |context| {
        for (field, flag) in [("cluster", &flags.cluster), ("user", &flags.user)] {
            context.extend(flag.as_ref().map(|text| (field.to_owned(), json!(text))));
        }
        set_text(context, "namespace", flags.namespace.as_deref());
        Ok(())
    })?;
    print_line(&format!("Context \"{name}\" {done}."))
}

fn rename_context(files: &[PathBuf], name: &str, new_name: &str) -> Result<()> {
    let path = choose(files, |config| has_entry(config, "contexts", name))?;
    let failure = format!("cannot rename the context \"{name}\"");
    let shown = path.display();
    if !exists(files, "contexts", name)? {
        return message(format!("{failure}, it's not in {shown}"));
    }
    if new_name.is_empty() || exists(files, "contexts", new_name)? {
        return message(format!(
            "{failure}, the context \"{new_name}\" already exists in {shown}"
        ));
    }
    let rename = |config: &mut Value| {
        let contexts = config
            .get_mut("contexts")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for context in contexts.filter(|context| context["name"] == name) {
            context["name"] = json!(new_name);
        }
        if config["current-context"] == name {
            config["current-context"] = json!(new_name);
        }
        Ok(())
    };
    modify(path, rename)?;
    // Another file may name the context as the current one.
    if current_context(files)? == name {
        modify(
            choose(files, |config| config["current-context"] == name)?,
            rename,
        )?;
    }
    print_line(&format!("Context \"{name}\" renamed to \"{new_name}\"."))
}

fn delete(files: &[PathBuf], list: &str, name: &str) -> Result<()> {
    let path = choose(files, |config| has_entry(config, list, name))?;
    let noun = list.trim_end_matches('s');
    modify(path, |config| {
        if file::remove_entry(config, list, name) {
            Ok(())
        } else {
            message(format!(
                "cannot delete {noun} {name}, not in {}",
                path.display()
            ))
        }
    })?;
    if list == "contexts" && current_context(files)? == name {
        report!(
            "warning: this removed your active context, use \"orlop config use-context\" to select a different one"
        );
    }
    print_line(&format!("deleted {noun} {name} from {}", path.display()))
}
