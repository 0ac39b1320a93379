//! Plans connections to pods: finds the node, and validates all parameters.

use api::field_error::FieldError;
use api::json::fields::items;
use api::status::Status;
use cri::ExecOptions;
use http::StatusCode;
use serde_json::Value;

use crate::admission::{Admission, check_existing_pod};
use crate::authz::{self, AuthzAttributes};
use crate::errors::{self, ApiError};
use crate::object::meta;
use crate::plan_types::connect_plan::{ConnectKind, ConnectPlan, PodLogOptions, StdioFlags};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::{ParsedRequest, RequestVerb};
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::verbs::create;

pub(crate) mod connect_options;
mod log_search;

/// Plans log, exec, attach and port-forward requests.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    if call.subresource() == "log"
        && let Some(query) = call.request.info.param(api_typed::log_search::PARAMETER)
    {
        let stream = ConnectKind::LogSearch(Box::new(log_search::plan(call, query)?));
        // A search goes to all nodes, so the plan names neither a node nor the UID of a pod.
        return Ok(connect(call, "", "", stream));
    }

    check_create_permission(call)?;
    let Some(request) = admit_connect(call)? else {
        return plan_connect(call);
    };
    plan_connect(&RequestContext {
        request: &request,
        ..*call
    })
}

/// Runs policies and webhooks on a connection. Returns the request with the changed options if they
/// changed any.
fn admit_connect(call: &RequestContext<'_>) -> PlanResult<Option<ParsedRequest>> {
    if call.subresource() == "log" {
        return Ok(None);
    }
    let options = connect_options::from_request(call);
    let changed = admit_options(call, options.clone())?;
    if changed == options {
        return Ok(None);
    }
    Ok(Some(connect_options::into_request(call, &changed)))
}

/// Runs policies and webhooks on the options of a connection. Returns the resulting options.
/// Warnings are dropped, because streams cannot transfer them.
pub(crate) fn admit_options(call: &RequestContext<'_>, mut options: Value) -> PlanResult<Value> {
    Admission::connect(call).admit(&mut options)?;
    Ok(options)
}

fn plan_connect(call: &RequestContext<'_>) -> PlanResult {
    let (_, pod) = call.stored()?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    let stream = match call.subresource() {
        "log" => {
            let logs = log_options(call, &pod)?;
            // A pod without a node has no log yet.
            if node.is_empty() {
                return Ok(RequestPlan::Respond(Response::text(StatusCode::OK, "")));
            }
            ConnectKind::Logs(logs)
        }
        "exec" => {
            check_not_completed(&pod, "exec into")?;
            let container = requested_container(call, &pod)?;
            let command = requested_command(call)?;
            check_other_user(call, &pod, &command)?;
            ConnectKind::Exec {
                container,
                command,
                streams: requested_streams(call)?,
            }
        }
        "attach" => {
            check_not_completed(&pod, "attach to")?;
            ConnectKind::Attach {
                container: requested_container(call, &pod)?,
                streams: requested_streams(call)?,
            }
        }
        _ => ConnectKind::PortForward {
            ports: requested_ports(call)?,
        },
    };

    if node.is_empty() {
        return Err(errors::bad_request(&format!(
            "pod {} does not have a host assigned",
            call.name()
        ))
        .into());
    }
    Ok(connect(call, node, meta(&pod, "uid"), stream))
}

/// Checks the verb `create` for connections that are opened with GET, as WebSockets are. Otherwise
/// users with read permission could run commands (KEP-4006, since Kubernetes 1.35).
fn check_create_permission(call: &RequestContext<'_>) -> Result<(), ApiError> {
    if call.subresource() == "log" || call.request.info.verb == RequestVerb::Create {
        return Ok(());
    }
    create::authorize(call)
}

/// Checks a command that runs as another user than its container. The caller must be allowed to
/// create the pod with that user.
///
/// Pod Security limits users only at the level `restricted`, through `runAsNonRoot`. The node
/// enforces that field.
fn check_other_user(
    call: &RequestContext<'_>,
    pod: &Value,
    command: &[String],
) -> Result<(), ApiError> {
    let (options, _) = ExecOptions::split(command).map_err(|error| {
        errors::bad_request(&format!(
            "invalid options of {}: {error}",
            ExecOptions::PROGRAM
        ))
    })?;
    if options.user.is_none() {
        return Ok(());
    }

    let exec = AuthzAttributes::from_request(&call.request.info, "");
    authz::check(
        &call.state,
        call.user,
        &AuthzAttributes {
            verb: "create",
            subresource: "",
            name: "",
            ..exec
        },
    )?;
    check_existing_pod(call, pod)
}

pub(crate) fn connect(
    call: &RequestContext<'_>,
    node: &str,
    uid: &str,
    stream: ConnectKind,
) -> RequestPlan {
    RequestPlan::Connect(Box::new(ConnectPlan {
        node: node.to_owned(),
        namespace: call.namespace().to_owned(),
        name: call.name().to_owned(),
        uid: uid.to_owned(),
        stream,
    }))
}

fn check_not_completed(pod: &Value, action: &str) -> Result<(), ApiError> {
    match pod["status"]["phase"].as_str() {
        Some(phase @ ("Succeeded" | "Failed")) => Err(errors::bad_request(&format!(
            "cannot {action} a container in a completed pod; current phase is {phase}"
        ))),
        _ => Ok(()),
    }
}

fn container_names(pod: &Value, field: &str) -> Vec<String> {
    items(&pod["spec"][field])
        .iter()
        .filter_map(|container| container["name"].as_str())
        .map(str::to_owned)
        .collect()
}

/// Returns the requested container, or the only one of the pod.
fn requested_container(call: &RequestContext<'_>, pod: &Value) -> Result<String, ApiError> {
    let main = container_names(pod, "containers");
    let init = container_names(pod, "initContainers");
    let ephemeral = container_names(pod, "ephemeralContainers");

    let requested = call.request.info.param("container").unwrap_or_default();
    if requested.is_empty() {
        if let [only] = main.as_slice() {
            return Ok(only.clone());
        }
        let mut message = format!(
            "a container name must be specified for pod {}, choose one of: [{}]",
            call.name(),
            main.join(" ")
        );
        if !init.is_empty() {
            message.push_str(&format!(
                " or one of the init containers: [{}]",
                init.join(" ")
            ));
        }
        return Err(errors::bad_request(&message));
    }

    let mut names = main.iter().chain(&init).chain(&ephemeral);
    if !names.any(|name| name == requested) {
        let why = format!("container {requested} is not valid for pod {}", call.name());
        return Err(errors::bad_request(&why));
    }
    Ok(requested.to_owned())
}

fn requested_command(call: &RequestContext<'_>) -> Result<Vec<String>, ApiError> {
    let query = &call.request.info.query;
    let command: Vec<String> = query
        .iter()
        .filter(|(key, _)| key == "command")
        .map(|(_, value)| value.clone())
        .collect();
    if command.is_empty() {
        return Err(errors::bad_request(
            "you must specify at least one command for the container",
        ));
    }
    Ok(command)
}

/// Returns the streams to attach. Output streams are attached by default, standard input only on
/// request.
fn requested_streams(call: &RequestContext<'_>) -> Result<StdioFlags, ApiError> {
    let info = &call.request.info;
    let default_on = |name: &str| info.param(name).is_none() || info.flag(name);
    let tty = info.flag("tty");
    let streams = StdioFlags {
        stdin: info.flag("stdin"),
        stdout: default_on("stdout"),
        stderr: default_on("stderr") && !tty,
        tty,
    };
    if !(streams.stdin || streams.stdout || streams.stderr) {
        return Err(errors::bad_request(
            "you must specify at least one of stdin, stdout, stderr",
        ));
    }
    Ok(streams)
}

fn requested_ports(call: &RequestContext<'_>) -> Result<Vec<u16>, ApiError> {
    let query = call
        .request
        .info
        .query
        .iter()
        .filter(|(key, _)| key == "ports");
    query
        .flat_map(|(_, value)| value.split(','))
        .map(|port| match port.parse() {
            Ok(port) if port > 0 => Ok(port),
            _ => Err(errors::bad_request(&format!(
                "unable to parse {port:?} as a port"
            ))),
        })
        .collect()
}

/// Returns an integer query parameter; `None` if it is missing. An invalid value is added to
/// `errors`.
fn integer_param(
    call: &RequestContext<'_>,
    name: &str,
    min: i64,
    errors: &mut Vec<FieldError>,
) -> Option<i64> {
    let text = call
        .request
        .info
        .param(name)
        .filter(|text| !text.is_empty())?;
    match text.parse::<i64>() {
        Ok(value) if value >= min => Some(value),
        Ok(value) => {
            let why = format!("must be greater than or equal to {min}");
            errors.push(FieldError::invalid(name, value, why));
            None
        }
        Err(_) => {
            errors.push(FieldError::invalid(name, text, "must be an integer"));
            None
        }
    }
}

fn log_options(call: &RequestContext<'_>, pod: &Value) -> Result<PodLogOptions, ApiError> {
    let info = &call.request.info;
    let mut errors = Vec::new();
    let tail_lines = integer_param(call, "tailLines", 0, &mut errors);
    let limit_bytes = integer_param(call, "limitBytes", 1, &mut errors);
    let since_seconds = integer_param(call, "sinceSeconds", 1, &mut errors);

    let since_time = info
        .param("sinceTime")
        .filter(|time| !time.is_empty())
        .map(str::to_owned);
    if let Some(time) = &since_time
        && api::time::parse(time).is_err()
    {
        errors.push(FieldError::invalid(
            "sinceTime",
            time.as_str(),
            "must be an RFC 3339 time",
        ));
    }
    if since_time.is_some() && since_seconds.is_some() {
        errors.push(FieldError::forbidden(
            "",
            "at most one of `sinceTime` or `sinceSeconds` may be specified",
        ));
    }

    if !errors.is_empty() {
        return Err(Status::invalid("", "PodLogOptions", call.name(), &errors).into());
    }
    Ok(PodLogOptions {
        container: requested_container(call, pod)?,
        follow: info.flag("follow"),
        previous: info.flag("previous"),
        since_seconds,
        since_time,
        tail_lines,
        timestamps: info.flag("timestamps"),
        limit_bytes,
    })
}
