//! `wait`: waits until resources have a condition or a field value, or until they are created or deleted.

use std::time::Duration;

use api::flag_duration::parse_duration;
use api::json_path::{Template, text_of};
use clap::Args;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::print_flags::PrintArgs;
use super::printers::print_line;
use super::resource_builder::ResourceArgs;
use super::watch_until;
use crate::help::examples;

/// Timeout for negative values of `--timeout`, as in kubectl.
const ONE_WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

/// Wait for a condition of one or many resources
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Wait until a pod is ready", "orlop wait pod/web-7d4b9 --for condition=Ready --timeout 2m"),
    ("Wait until a pod is running", "orlop wait pod/web-7d4b9 --for jsonpath={.status.phase}=Running"),
    ("Wait until all pods of an application are deleted", "orlop wait pods -l app=web --for delete"),
]))]
pub struct WaitArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    /// Condition to wait for: create, delete, condition=NAME[=VALUE] or jsonpath=PATH[=VALUE]
    #[arg(long = "for", value_name = "CONDITION")]
    condition: String,
    /// Time to wait before giving up; negative means one week
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        allow_hyphen_values = true
    )]
    timeout: String,
    #[command(flatten)]
    print: PrintArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Parsed value of `--for`.
#[derive(Clone, Debug, PartialEq)]
enum WaitCondition {
    /// The object is deleted.
    Deleted,
    /// The object exists.
    Created,
    /// A status condition has this status.
    Condition(String, String),
    /// A field exists, or has this value.
    Path(Template, Option<String>),
}

/// Runs `wait`.
pub async fn run(arguments: &WaitArgs) -> Result<()> {
    let condition = parse(&arguments.condition)?;
    let timeout = if arguments.timeout.starts_with('-') {
        ONE_WEEK
    } else {
        parse_duration(&arguments.timeout).map_err(|error| Error::Message(error.to_string()))?
    };
    let output = arguments.print.printer()?;
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let targets = arguments.selection.targets(&session).await?;
    if targets.is_empty() {
        if condition == WaitCondition::Deleted {
            return Ok(());
        }
        return message("no matching resources found");
    }
    let deadline = tokio::time::Instant::now() + timeout;
    let mut errors = Vec::new();
    for (api, target) in targets {
        let remaining = deadline.saturating_duration_since(tokio::time::Instant::now());
        let name = format!("{}/{}", api.qualified_kind(), target.key.name);
        match session.client.get_object(&target).await {
            // The object was already deleted: print nothing, like kubectl.
            Err(error) if error.is_not_found() && condition == WaitCondition::Deleted => continue,
            Err(error) if error.is_not_found() && condition == WaitCondition::Created => {}
            Err(error) => {
                errors.push(session.connection_error(error.into()));
                continue;
            }
            Ok(_) => {}
        }
        let met = watch_until::watch_until(
            &session.client,
            &target,
            Some(remaining.max(Duration::from_millis(200))),
            |object| {
                condition
                    .met(object)
                    .map(|met| met.then(|| object.cloned()))
            },
        );
        match met.await {
            Ok(Some(Some(object))) if !output.is_table() => output.print(object)?,
            Ok(Some(_)) if condition == WaitCondition::Deleted => {
                print_line(&format!("{name} deleted"))?
            }
            Ok(Some(_)) if condition == WaitCondition::Created => {
                print_line(&format!("{name} created"))?
            }
            Ok(Some(_)) => print_line(&format!("{name} condition met"))?,
            Ok(None) => {
                let plural = &target.resource.plural;
                errors.push(Error::Message(format!(
                    "timed out waiting for the condition on {plural}/{}",
                    target.key.name
                )));
            }
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    Error::all(errors)
}

fn parse(text: &str) -> Result<WaitCondition> {
    if text.eq_ignore_ascii_case("delete") {
        return Ok(WaitCondition::Deleted);
    }
    if text.eq_ignore_ascii_case("create") {
        return Ok(WaitCondition::Created);
    }
    if let Some(condition) = text.strip_prefix("condition=") {
        let (name, value) = condition.split_once('=').unwrap_or((condition, "true"));
        return Ok(WaitCondition::Condition(name.to_owned(), value.to_owned()));
    }
    if let Some(rest) = text.strip_prefix("jsonpath=") {
        // The value follows the brace that closes the path, or the last equals sign.
        let (path, value) = match rest
            .find("}=")
            .or_else(|| rest.find("}'=").map(|at| at + 1))
        {
            Some(at) => rest.split_at(at + 1),
            None if rest.ends_with('}') => (rest, ""),
            None => rest.rfind('=').map_or((rest, ""), |at| rest.split_at(at)),
        };
        let value = value
            .strip_prefix('=')
            .map(|value| value.trim_matches(['"', '\'']).to_owned());
        if value.as_deref() == Some("") {
            return message("jsonpath wait has to have a value after equal sign");
        }
        return Ok(WaitCondition::Path(
            Template::relaxed(path.trim_matches('\''))?,
            value,
        ));
    }
    message(format!("unrecognized condition: \"{text}\""))
}

// === impl WaitCondition ===

impl WaitCondition {
    fn met(&self, object: Option<&Value>) -> Result<bool> {
        let Some(object) = object else {
            return Ok(*self == Self::Deleted);
        };
        match self {
            Self::Deleted => Ok(false),
            Self::Created => Ok(true),
            Self::Condition(name, value) => {
                let generation = object
                    .pointer("/metadata/generation")
                    .and_then(Value::as_i64)
                    .unwrap_or(0);
                let mut conditions =
                    api::json::fields::items(&object["status"]["conditions"]).iter();
                let condition = conditions
                    .find(|condition| text_at(condition, "/type").eq_ignore_ascii_case(name));
                let Some(condition) = condition else {
                    return Ok(false);
                };
                let observed = condition
                    .get("observedGeneration")
                    .or_else(|| object.pointer("/status/observedGeneration"))
                    .and_then(Value::as_i64);
                let up_to_date = observed.is_none_or(|observed| observed >= generation);
                Ok(up_to_date && text_at(condition, "/status").eq_ignore_ascii_case(value))
            }
            Self::Path(path, value) => match (path.find(object), value) {
                (Err(_), _) => Ok(false),
                (Ok(found), None) => Ok(!found.is_empty()),
                (Ok(found), Some(value)) => match found.as_slice() {
                    [] => Ok(false),
                    [one] => Ok(text_of(one) == *value),
                    _ => message("given jsonpath expression matches more than one value"),
                },
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(condition: &str, object: Option<Value>, expected: bool) {
        let condition = parse(condition).expect(condition);
        assert_eq!(
            condition.met(object.as_ref()).expect("decided"),
            expected,
            "{condition:?}"
        );
    }

    #[test]
    fn conditions_are_parsed_and_checked() {
        let pod = json!({"metadata": {"generation": 2}, "status": {"phase": "Running", "observedGeneration": 2, "conditions": [{"type": "Ready", "status": "True"}]}});
        let stale = json!({"metadata": {"generation": 3}, "status": {"observedGeneration": 2, "conditions": [{"type": "Ready", "status": "True"}]}});
        check("condition=Ready", Some(pod.clone()), true);
        check("condition=ready=false", Some(pod.clone()), false);
        check("condition=Ready", Some(stale), false);
        check("condition=Other", Some(pod.clone()), false);
        check("jsonpath={.status.phase}=Running", Some(pod.clone()), true);
        check(
            "jsonpath='{.status.phase}'=Pending",
            Some(pod.clone()),
            false,
        );
        check("jsonpath=.status.phase=Running", Some(pod.clone()), true);
        check("jsonpath={.status.phase}", Some(pod.clone()), true);
        check("jsonpath={.status.nothing}", Some(pod.clone()), false);
        check("delete", Some(pod.clone()), false);
        check("delete", None, true);
        check("create", Some(pod), true);
        check("condition=Ready", None, false);
        parse("nonsense").expect_err("no such condition");
    }
}
