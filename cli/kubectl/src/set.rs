//! `set`: changes images, environment variables or resources of a workload.

use api_typed::app::template_pointer;
use clap::{Args, Subcommand};
use client::core::writes::PatchType;
use serde_json::{Map, Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::flag_help;
use super::print_flags::PrintArgs;
use super::resource_builder::{DryRun, ResourceArgs};

mod env;
mod fields;

/// Help text of `--containers`.
const CONTAINERS: &str = "Container names; * matches any characters";

/// Change images, environment variables or resources of a workload
#[derive(Args, Debug)]
pub struct SetArgs {
    #[command(subcommand)]
    action: SetCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum SetCommand {
    /// Set container images: CONTAINER=IMAGE, or *=IMAGE for all containers
    #[command(mut_arg("words", |arg| arg.help("Resources as TYPE NAME or TYPE/NAME, then CONTAINER=IMAGE")))]
    #[command(mut_arg("containers", |arg| arg.hide(true)))]
    Image(AssignmentArgs),
    /// Set (NAME=VALUE) or remove (NAME-) environment variables
    #[command(mut_arg("words", |arg| arg.help("Resources as TYPE NAME or TYPE/NAME, then NAME=VALUE or NAME-")))]
    Env {
        #[command(flatten)]
        change: AssignmentArgs,
        #[command(flatten)]
        sources: env::EnvArgs,
    },
    /// Set resource requests and limits
    Resources {
        #[command(flatten)]
        selection: ResourceArgs,
        /// Resource requests, such as cpu=100m,memory=64Mi
        #[arg(long, value_delimiter = ',')]
        requests: Vec<String>,
        /// Resource limits, such as cpu=100m,memory=64Mi
        #[arg(long, value_delimiter = ',')]
        limits: Vec<String>,
        #[arg(short, long, default_value = "*", help = CONTAINERS)]
        containers: String,
        #[command(flatten)]
        options: ChangeOptions,
    },
    #[command(flatten)]
    Field(fields::FieldCommand),
}

/// Arguments of subcommands whose changes are positional arguments, such as `NAME=VALUE`.
#[derive(Args, Debug)]
struct AssignmentArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[arg(short, long, default_value = "*", help = CONTAINERS)]
    containers: String,
    #[command(flatten)]
    options: ChangeOptions,
}

/// Flags of the subcommands that change containers.
#[derive(Args, Debug)]
struct ChangeOptions {
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, help = flag_help::LOCAL)]
    local: bool,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-set")]
    field_manager: String,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
}

/// Runs `set`.
pub async fn run(arguments: &SetArgs) -> Result<()> {
    match &arguments.action {
        SetCommand::Image(change) => {
            let (selection, pairs) = change.selection.split_changes(|word| word.contains('='));
            if pairs.is_empty() {
                return message("at least one image update is required");
            }
            let session = change.options.open(&arguments.connection).await?;
            patch_each(
                &session,
                &selection,
                &change.options,
                "image updated",
                |object| image_patch(object, &pairs),
            )
            .await
        }
        SetCommand::Env { change, sources } => {
            env::run(change, sources, &arguments.connection).await
        }
        SetCommand::Field(command) => fields::run(command, &arguments.connection).await,
        SetCommand::Resources {
            selection,
            requests,
            limits,
            containers,
            options,
        } => {
            if requests.is_empty() && limits.is_empty() {
                return message(
                    "you must specify an update to requests or limits (in the form of --requests/--limits)",
                );
            }
            let requests = parse_quantities(requests)?;
            let limits = parse_quantities(limits)?;
            let session = options.open(&arguments.connection).await?;
            patch_each(
                &session,
                selection,
                options,
                "resource requirements updated",
                |object| {
                    let patch = containers_patch(object, |container| {
                        is_selected(containers, text_at(container, "/name"))
                            .then(|| json!({"resources": {"requests": requests, "limits": limits}}))
                    });
                    if patch.is_none() {
                        return message(format!("unable to find container named {containers}"));
                    }
                    Ok(patch)
                },
            )
            .await
        }
    }
}

// === impl ChangeOptions ===

impl ChangeOptions {
    async fn open(&self, connection: &GlobalArgs) -> Result<CliSession> {
        CliSession::open_unless_local(connection, &self.field_manager, self.local).await
    }
}

fn parse_quantities(pairs: &[String]) -> Result<Map<String, Value>> {
    pairs
        .iter()
        .map(|pair| match pair.split_once('=') {
            Some((name, amount)) if amount.parse::<api::quantity::Quantity>().is_ok() => {
                Ok((name.to_owned(), json!(amount)))
            }
            _ => message(format!(
                "invalid argument syntax {pair}, expected <resource>=<value>"
            )),
        })
        .collect()
}

/// Patches each selected object for which `change` returns a patch. `done` is the end of the message.
async fn patch_each(
    session: &CliSession,
    selection: &ResourceArgs,
    options: &ChangeOptions,
    done: &str,
    change: impl Fn(&Value) -> Result<Option<Value>>,
) -> Result<()> {
    let output = options.print.printer()?;
    let dry_run = options.dry_run;
    let mut errors = Vec::new();
    for found in selection.find(session).await? {
        let result = async {
            let Some(body) = change(&found.value)? else {
                return Ok(None);
            };
            found
                .patch(session, &dry_run.patch(PatchType::Strategic, body), dry_run)
                .await
                .map(Some)
        }
        .await;
        match result {
            Ok(Some(object)) => {
                output.print_result(object, &format!("{done}{}", dry_run.suffix()))?
            }
            // A pipeline must not lose the objects that are already up to date.
            Ok(None) if !output.is_table() => output.print(found.value)?,
            Ok(None) => {}
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    Error::all(errors)
}

/// Returns the JSON pointer and value of the pod spec in a pod, workload or CronJob.
fn pod_spec(object: &Value) -> Option<(String, &Value)> {
    let pointer = format!("{}/spec", template_pointer(object)?);
    let spec = object.pointer(&pointer)?;
    Some((pointer, spec))
}

/// Returns a strategic merge patch with the containers for which `change` returns one.
fn containers_patch(object: &Value, change: impl Fn(&Value) -> Option<Value>) -> Option<Value> {
    let (pointer, spec) = pod_spec(object)?;
    let mut patch = Map::new();
    for kind in ["initContainers", "containers"] {
        let containers = spec
            .get(kind)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let changes: Vec<Value> = containers
            .filter_map(|container| {
                let mut change = change(container)?;
                change["name"] = container.get("name").cloned().unwrap_or_default();
                Some(change)
            })
            .collect();
        if !changes.is_empty() {
            patch.insert(kind.to_owned(), Value::Array(changes));
        }
    }
    if patch.is_empty() {
        return None;
    }
    let segments = pointer.trim_start_matches('/').rsplit('/');
    Some(segments.fold(Value::Object(patch), |inner, name| json!({ name: inner })))
}

fn is_selected(pattern: &str, name: &str) -> bool {
    pattern.split(',').any(|one| matches_wildcards(one, name))
}

fn matches_wildcards(pattern: &str, name: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else {
        return pattern == name;
    };
    name.strip_prefix(prefix).is_some_and(|rest| {
        (0..=rest.len())
            .filter_map(|start| rest.get(start..))
            .any(|rest| matches_wildcards(pattern, rest))
    })
}

fn image_patch(object: &Value, pairs: &[String]) -> Result<Option<Value>> {
    if pod_spec(object).is_none() {
        return message("the object has no pod template");
    }
    let names: Vec<&str> = env::containers(object, "*")
        .map(|container| text_at(container, "/name"))
        .collect();
    let mut images = Vec::new();
    for pair in pairs {
        let (name, image) = pair.split_once('=').unwrap_or((pair, ""));
        if image.is_empty() {
            return message(format!(
                "invalid image of container {name}: it must not be empty"
            ));
        }
        if name != "*" && !names.contains(&name) {
            return message(format!("unable to find container named \"{name}\""));
        }
        images.push((name, image));
    }
    Ok(containers_patch(object, |container| {
        let name = text_at(container, "/name");
        let matches = |(pattern, _): &&(&str, &str)| *pattern == name || *pattern == "*";
        let (_, image) = images.iter().rfind(matches)?;
        (text_at(container, "/image") != *image).then(|| json!({"image": image}))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment() -> Value {
        json!({"spec": {"template": {"spec": {
            "initContainers": [{"name": "i", "image": "i:1"}],
            "containers": [{"name": "a", "image": "a:1"}, {"name": "b", "image": "b:1"}]}}}})
    }

    fn check(pairs: &[&str], expected: Value) {
        let pairs: Vec<String> = pairs.iter().map(|pair| (*pair).to_owned()).collect();
        let containers = image_patch(&deployment(), &pairs)
            .expect("a patch")
            .map(|patch| patch["spec"]["template"]["spec"].clone());
        assert_eq!(containers.unwrap_or_default(), expected);
    }

    #[test]
    fn image_patch_changes_named_or_all_containers() {
        check(
            &["a=a:2"],
            json!({"containers": [{"name": "a", "image": "a:2"}]}),
        );
        check(
            &["*=x", "i=i:2"],
            json!({"initContainers": [{"name": "i", "image": "i:2"}], "containers": [{"name": "a", "image": "x"}, {"name": "b", "image": "x"}]}),
        );
        check(
            &["*=b:1"],
            json!({"initContainers": [{"name": "i", "image": "b:1"}], "containers": [{"name": "a", "image": "b:1"}]}),
        );
        check(&["a=a:1"], Value::Null);
        image_patch(&deployment(), &["c=x".to_owned()]).expect_err("no such container");
    }

    #[test]
    fn containers_are_selected_with_wildcards() {
        assert!(
            is_selected("*", "web") && is_selected("db,w*b", "web") && is_selected("*e*", "web")
        );
        assert!(!is_selected("we", "web") && !is_selected("*e", "web"));
    }
}
