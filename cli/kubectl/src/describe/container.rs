//! Describes containers: their spec, and their state if there is a status.

use api::json::fields::{items, number_at};
use serde_json::Value;

use super::text::{PrefixWriter, long_time, pairs, plain, plain_or};
use crate::client_config::text_at;

/// Writes a list of containers. `level` is 0 for a pod, and 1 for a pod template.
pub fn write_all(
    text: &mut PrefixWriter,
    title: &str,
    containers: Option<&Value>,
    statuses: Option<&Value>,
    level: usize,
) {
    let Some(containers) = containers
        .and_then(Value::as_array)
        .filter(|all| !all.is_empty())
    else {
        return;
    };
    text.line(level, format!("{title}:"));
    // As in kubectl, names in a pod template are indented by one more blank, but their fields are not.
    let indent = if level > 0 { " " } else { "" };
    let statuses = statuses.map(items).unwrap_or_default();
    for container in containers {
        let name = text_at(container, "/name");
        let status = statuses
            .iter()
            .find(|status| text_at(status, "/name") == name);
        text.line(1, format!("{indent}{name}:"));
        image_and_ports(text, container, status, 2);
        command(text, container, 2);
        if let Some(status) = status {
            states(text, status, 2);
        }
        resources(text, container, 2);
        probes(text, container, 2);
        environment(text, container, 2);
        mounts(text, container, 2);
    }
}

fn image_and_ports(
    text: &mut PrefixWriter,
    container: &Value,
    status: Option<&Value>,
    level: usize,
) {
    if let Some(status) = status {
        text.field(level, "Container ID", text_at(status, "/containerID"));
    }
    text.field(level, "Image", text_at(container, "/image"));
    if let Some(status) = status {
        text.field(level, "Image ID", text_at(status, "/imageID"));
    }

    let ports = items(&container["ports"]);
    let number = |port: &Value, pointer: &str| {
        format!(
            "{}/{}",
            number_at(port, pointer),
            plain_or(&port["protocol"], "TCP")
        )
    };
    let with_name = |port: &Value| match text_at(port, "/name") {
        "" => number(port, "/containerPort"),
        name => format!("{} ({name})", number(port, "/containerPort")),
    };
    let container_ports: Vec<String> = ports.iter().map(with_name).collect();
    let host_ports: Vec<String> = ports.iter().map(|port| number(port, "/hostPort")).collect();
    let title = if ports.len() > 1 { "Ports" } else { "Port" };
    text.field_or_none(level, title, &container_ports.join(", "));
    text.field_or_none(level, &format!("Host {title}"), &host_ports.join(", "));
    text.unless_empty(
        level,
        "SeccompProfile",
        text_at(container, "/securityContext/seccompProfile/type"),
    );
}

fn command(text: &mut PrefixWriter, container: &Value, level: usize) {
    for (title, name) in [("Command", "command"), ("Args", "args")] {
        let words = items(&container[name]);
        if !words.is_empty() {
            text.line(level, format!("{title}:"));
            for word in words {
                for line in plain(word).lines() {
                    text.line(level + 1, line);
                }
            }
        }
    }
}

fn states(text: &mut PrefixWriter, status: &Value, level: usize) {
    state(text, "State", &status["state"], level);
    if status["lastState"].get("terminated").is_some() {
        state(text, "Last State", &status["lastState"], level);
    }
    text.field(
        level,
        "Ready",
        if status["ready"] == true {
            "True"
        } else {
            "False"
        },
    );
    text.field(level, "Restart Count", number_at(status, "/restartCount"));
}

fn state(text: &mut PrefixWriter, title: &str, state: &Value, level: usize) {
    if let Some(running) = state.get("running") {
        text.field(level, title, "Running");
        text.field(
            level + 1,
            "Started",
            long_time(text_at(running, "/startedAt")),
        );
    } else if let Some(waiting) = state.get("waiting") {
        text.field(level, title, "Waiting");
        text.unless_empty(level + 1, "Reason", text_at(waiting, "/reason"));
    } else if let Some(terminated) = state.get("terminated") {
        text.field(level, title, "Terminated");
        text.unless_empty(level + 1, "Reason", text_at(terminated, "/reason"));
        text.unless_empty(
            level + 1,
            "Message",
            text_at(terminated, "/message").trim_end(),
        );
        text.field(level + 1, "Exit Code", number_at(terminated, "/exitCode"));
        if let signal @ 1.. = number_at(terminated, "/signal") {
            text.field(level + 1, "Signal", signal);
        }
        text.field(
            level + 1,
            "Started",
            long_time(text_at(terminated, "/startedAt")),
        );
        text.field(
            level + 1,
            "Finished",
            long_time(text_at(terminated, "/finishedAt")),
        );
    } else {
        text.field(level, title, "Waiting");
    }
}

fn resources(text: &mut PrefixWriter, container: &Value, level: usize) {
    for (title, name) in [
        ("Limits", "/resources/limits"),
        ("Requests", "/resources/requests"),
    ] {
        let amounts = pairs(container.pointer(name), ":\t");
        if !amounts.is_empty() {
            text.line(level, format!("{title}:"));
            amounts
                .iter()
                .for_each(|amount| text.line(level + 1, amount));
        }
    }
}

fn probes(text: &mut PrefixWriter, container: &Value, level: usize) {
    for (title, name) in [
        ("Liveness", "livenessProbe"),
        ("Readiness", "readinessProbe"),
        ("Startup", "startupProbe"),
    ] {
        if let Some(probe) = container.get(name) {
            text.field(level, title, probe_text(probe));
        }
    }
}

fn probe_text(probe: &Value) -> String {
    let number_or = |pointer: &str, default: i64| {
        probe
            .pointer(pointer)
            .and_then(Value::as_i64)
            .unwrap_or(default)
    };
    let attributes = format!(
        "delay={}s timeout={}s period={}s #success={} #failure={}",
        number_or("/initialDelaySeconds", 0),
        number_or("/timeoutSeconds", 1),
        number_or("/periodSeconds", 10),
        number_or("/successThreshold", 1),
        number_or("/failureThreshold", 3)
    );
    let action = if let Some(exec) = probe.get("exec") {
        let words: Vec<String> = items(&exec["command"]).iter().map(plain).collect();
        format!("exec [{}]", words.join(" "))
    } else if let Some(get) = probe.get("httpGet") {
        let scheme = plain_or(&get["scheme"], "http").to_lowercase();
        let port = plain(&get["port"]);
        format!(
            "http-get {scheme}://{}:{port}{}",
            text_at(get, "/host"),
            text_at(get, "/path")
        )
    } else if let Some(socket) = probe.get("tcpSocket") {
        format!(
            "tcp-socket {}:{}",
            text_at(socket, "/host"),
            plain(&socket["port"])
        )
    } else if let Some(grpc) = probe.get("grpc") {
        format!(
            "grpc <pod>:{} {}",
            number_at(grpc, "/port"),
            text_at(grpc, "/service")
        )
    } else {
        "unknown".to_owned()
    };
    format!("{action} {attributes}")
}

fn environment(text: &mut PrefixWriter, container: &Value, level: usize) {
    let sources = items(&container["envFrom"]);
    if !sources.is_empty() {
        text.line(level, "Environment Variables from:");
        for source in sources {
            let (kind, reference) = match source.get("configMapRef") {
                Some(reference) => ("ConfigMap", reference),
                None => ("Secret", source.get("secretRef").unwrap_or(&Value::Null)),
            };
            let optional = reference
                .get("optional")
                .and_then(Value::as_bool)
                .unwrap_or(false);
            let prefix = match text_at(source, "/prefix") {
                "" => String::new(),
                prefix => format!(" with prefix '{prefix}'"),
            };
            let row = format!(
                "{}\t{kind}{prefix}\tOptional: {optional}",
                text_at(reference, "/name")
            );
            text.line(level + 1, row);
        }
    }
    let variables = items(&container["env"]);
    if variables.is_empty() {
        return text.field(level, "Environment", "<none>");
    }
    text.line(level, "Environment:");
    for variable in variables {
        text.line(
            level + 1,
            format!(
                "{}:\t{}",
                text_at(variable, "/name"),
                variable_text(variable)
            ),
        );
    }
}

fn variable_text(variable: &Value) -> String {
    let Some(from) = variable.get("valueFrom") else {
        return text_at(variable, "/value").replace('\n', "\n\t");
    };
    let from_key = |key: &Value, source: &str| {
        let [name, object] = ["/key", "/name"].map(|pointer| text_at(key, pointer));
        format!(
            "<set to the key '{name}' {source} '{object}'>\tOptional: {}",
            key["optional"] == true
        )
    };
    if let Some(field) = from.get("fieldRef") {
        format!(
            " ({}:{})",
            plain_or(&field["apiVersion"], "v1"),
            text_at(field, "/fieldPath")
        )
    } else if let Some(resource) = from.get("resourceFieldRef") {
        format!(" ({})", text_at(resource, "/resource"))
    } else if let Some(key) = from.get("secretKeyRef") {
        from_key(key, "in secret")
    } else if let Some(key) = from.get("configMapKeyRef") {
        from_key(key, "of config map")
    } else {
        String::new()
    }
}

fn mounts(text: &mut PrefixWriter, container: &Value, level: usize) {
    let mut mounts: Vec<&Value> = items(&container["volumeMounts"]).iter().collect();
    if mounts.is_empty() {
        return text.field(level, "Mounts", "<none>");
    }
    mounts.sort_by_key(|mount| text_at(mount, "/mountPath"));
    text.line(level, "Mounts:");
    for mount in mounts {
        let mode = if mount["readOnly"] == true {
            "ro"
        } else {
            "rw"
        };
        let flags = match text_at(mount, "/subPath") {
            "" => mode.to_owned(),
            path => format!("{mode},path=\"{path}\""),
        };
        let path = text_at(mount, "/mountPath");
        text.line(
            level + 1,
            format!("{path} from {} ({flags})", text_at(mount, "/name")),
        );
    }
}
