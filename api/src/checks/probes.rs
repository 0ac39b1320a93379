//! Checks probes and lifecycle hooks of containers.

use serde_json::Value;

use super::{ErrorList, Field};

const INVALID_HEADER: &str = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";

/// Checks the hooks and probes of a container in the pod with this spec.
pub fn check(container: Field<'_, '_>, spec: &Value, errors: &mut ErrorList) {
    let lifecycle = container.get("lifecycle");
    for hook in ["postStart", "preStop"]
        .iter()
        .filter_map(|name| lifecycle.find(name))
    {
        check_handler(hook, spec, errors);
    }
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = container.find(kind) else {
            continue;
        };
        check_handler(probe, spec, errors);
        let numbers = [
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ];
        probe.fields_not_negative(&numbers, errors);
        let grace_period = probe.get("terminationGracePeriodSeconds");
        grace_period.in_range(1..=i64::MAX, "must be greater than 0", errors);
        if kind != "readinessProbe" {
            probe
                .get("successThreshold")
                .in_range(1..=1, "must be 1", errors);
        } else if !grace_period.value.is_null() {
            grace_period.invalid("must not be set for readinessProbes", errors);
        }
    }
}

fn check_handler(handler: Field<'_, '_>, spec: &Value, errors: &mut ErrorList) {
    let mut kinds = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"]
        .into_iter()
        .filter(|kind| handler.has(kind));
    let Some(kind) = kinds.next() else {
        return errors.required(&handler, "must specify a handler type");
    };
    let action = handler.get(kind);
    errors.port_or_name(&action.field("port"), &action.value["port"]);
    match kind {
        "exec" => {
            action.get("command").require(errors);
        }
        "httpGet" => {
            action.get("scheme").one_of(&["HTTP", "HTTPS"], errors);
            let headers = action.get("httpHeaders");
            for name in headers.items().map(|header| header.text_of("name")) {
                if name.is_empty()
                    || !name
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
                {
                    errors.invalid(&headers, name, INVALID_HEADER);
                }
            }
        }
        "sleep" => {
            let limit = spec["terminationGracePeriodSeconds"]
                .as_i64()
                .unwrap_or(i64::MAX);
            let detail = format!(
                "must be non-negative and less than terminationGracePeriodSeconds ({limit})"
            );
            action
                .get("seconds")
                .at(&action)
                .in_range(0..=limit, &detail, errors);
        }
        _ => {}
    }
    kinds.for_each(|other| {
        errors.forbidden(
            &handler.field(other),
            "may not specify more than 1 handler type",
        )
    });
}
