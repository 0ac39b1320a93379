//! `compose ps`: lists the containers of a project.

use std::collections::BTreeSet;
use std::io::Write as _;

use api::component::json::is_terminal;
use api::json::fields::items;
use api_typed::app::{APP_LABEL, App, AppSpec, PodOwner, SERVICE_LABEL, is_stopped, pod_template};
use api_typed::idle::is_scaled_to_zero;
use api_typed::object::Object as _;
use clap::{Args, ValueEnum};
use client::params::ListParams;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kubectl::client_config::{GlobalArgs, text_at};
use kubectl::error::Result;
use kubectl::pod_lookup::container_status;
use kubectl::{pod_lookup, tabwriter};
use serde::Serialize;
use serde_json::Value;

use super::deployed::{
    Deployed, belongs_to, container_of, find_service, is_one_off, parse_objects, service_of,
};
use crate::project::ProjectArgs;

/// List the containers of the services
#[derive(Args, Debug)]
pub struct PsArgs {
    /// Services. Default: all
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
    /// Also show containers that have ended, and the containers of `run`
    #[arg(short, long)]
    all: bool,
    /// Only containers in this state; can be repeated
    #[arg(long, value_name = "STATE", value_enum)]
    status: Vec<State>,
    /// Print only the names of the pods
    #[arg(short, long, conflicts_with_all = ["services", "format"])]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long, conflicts_with = "format")]
    services: bool,
    /// Output format; json prints one object per line
    #[arg(long, value_name = "FORMAT", default_value = "table", value_parser = ["table", "json"])]
    format: String,
}

/// Docker's states of a container, and two for a service that has none.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum State {
    Created,
    Running,
    Restarting,
    Removing,
    Exited,
    Unknown,
    Idle,
    Missing,
}

/// Line of the output, with Docker's names in JSON.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row<'a> {
    name: &'a str,
    service: &'a str,
    image: &'a str,
    node: &'a str,
    state: State,
    status: String,
    health: &'static str,
    exit_code: i64,
    ports: String,
    #[serde(skip)]
    is_one_off: bool,
}

/// Runs `compose ps`.
pub async fn run(arguments: &PsArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    let deployed = Deployed::open(project, connection).await?;
    for service in &arguments.names {
        find_service(&deployed.spec, service)?;
    }

    let session = &deployed.session;
    let pods = deployed.pods().await?;
    let params = ListParams::all().labels(format!("{APP_LABEL}={}", deployed.app.name()));
    let deployments = session
        .client
        .list::<Deployment>(Some(&session.namespace), &params)
        .await?;

    let rows = rows(
        &deployed.app,
        &deployed.spec,
        &pods,
        &deployments.items,
        Timestamp::now(),
    )?;
    Ok(std::io::stdout().write_all(arguments.render(rows).as_bytes())?)
}

/// Returns a row for each container, and for each service that lacks its container.
fn rows<'a>(
    app: &App,
    spec: &'a AppSpec,
    pods: &'a [Value],
    deployments: &[Deployment],
    now: Timestamp,
) -> Result<Vec<Row<'a>>> {
    let objects = parse_objects(spec)?;
    let mut rows = Vec::new();
    for pod in pods {
        for container in items(&pod["spec"]["containers"]) {
            rows.push(row(objects.services(), pod, container, now));
        }
    }

    for owner in objects.pod_owners() {
        let Some(template) = pod_template(owner.entry) else {
            continue;
        };
        let deployment = deployments
            .iter()
            .find(|deployment| deployment.name() == owner.id.name);
        for container in items(&template["spec"]["containers"]) {
            let name = text_at(container, "/name");
            let replicas: Vec<&Value> = pods
                .iter()
                .filter(|pod| !is_one_off(pod) && container_of(pod, name).is_some())
                .collect();
            if let Some((state, status)) = state_without_pod(app, owner, deployment, &replicas) {
                rows.push(Row {
                    state,
                    status,
                    ..row(objects.services(), template, container, now)
                });
            }
        }
    }
    rows.sort_by_key(|row| row.service);
    Ok(rows)
}

/// Returns why a service runs no container. `None` if the rows of its `pods` say enough.
fn state_without_pod(
    app: &App,
    owner: &PodOwner,
    deployment: Option<&Deployment>,
    pods: &[&Value],
) -> Option<(State, String)> {
    let is_scheduled = owner.id.is_cron_job();
    if is_stopped(owner.entry) && (is_scheduled || pods.is_empty()) {
        return Some((State::Exited, "Stopped".to_owned()));
    }
    if owner.id.is_job() || pods.iter().any(|pod| !is_terminal(pod)) {
        return None;
    }

    if app.has_exited_pods(&owner.id) {
        pods.is_empty()
            .then(|| (State::Exited, "Exited (0)".to_owned()))
    } else if is_scheduled {
        let schedule = text_at(owner.entry, "/spec/schedule");
        Some((State::Idle, format!("Scheduled ({schedule})")))
    } else if deployment.is_some_and(is_scaled_to_zero) {
        Some((State::Idle, "Idle (the next request starts it)".to_owned()))
    } else if deployment.is_some_and(|deployment| deployment.spec.replicas == Some(0)) {
        None
    } else {
        Some((State::Missing, "No pod".to_owned()))
    }
}

fn row<'a>(services: &[Service], pod: &'a Value, container: &'a Value, now: Timestamp) -> Row<'a> {
    let name = text_at(container, "/name");
    let status = container_status(pod, name);
    let current = &status["state"];
    let last = &status["lastState"]["terminated"];
    let ended = if current["terminated"].is_object() {
        &current["terminated"]
    } else {
        last
    };
    let exit_code = ended["exitCode"].as_i64().unwrap_or(0);
    let exit = format!("({exit_code}) {} ago", since(&ended["finishedAt"], now));

    let is_ready = status["ready"] == true;
    let mut health = "";
    let (state, mut text) = if is_terminal(pod) && ended.is_null() {
        (
            State::Exited,
            format!(
                "Failed ({})",
                pod["status"]["reason"].as_str().unwrap_or("not started")
            ),
        )
    } else if is_terminal(pod)
        || (current["terminated"].is_object() && pod["spec"]["restartPolicy"] == "Never")
    {
        (State::Exited, format!("Exited {exit}"))
    } else if !pod["metadata"]["deletionTimestamp"].is_null() {
        (State::Removing, "Stopping".to_owned())
    } else if current["running"].is_object()
        && is_ready
        && pod_lookup::condition(pod, "Ready") != "True"
        && pod_lookup::condition(pod, "ContainersReady") == "True"
    {
        // The status of the containers is the last one that a lost node has reported.
        (State::Unknown, "Unknown (the pod is not ready)".to_owned())
    } else if current["running"].is_object() {
        health = match (container["readinessProbe"].is_object(), is_ready) {
            (false, true) => "",
            (true, true) => "healthy",
            _ if status["started"] == true => "unhealthy",
            _ => "starting",
        };
        let suffix = if health.is_empty() {
            String::new()
        } else {
            format!(" ({health})")
        };
        (
            State::Running,
            format!(
                "Up {}{suffix}",
                since(&current["running"]["startedAt"], now)
            ),
        )
    } else if ended.is_object() {
        (State::Restarting, format!("Restarting {exit}"))
    } else {
        (
            State::Created,
            format!(
                "Created ({})",
                current["waiting"]["reason"].as_str().unwrap_or("Pending")
            ),
        )
    };

    if let Some(count) = status["restartCount"].as_u64().filter(|count| *count > 0) {
        text.push_str(&format!(", restarts: {count}"));
    }
    let image = text_at(container, "/image");
    Row {
        name: text_at(pod, "/metadata/name"),
        service: service_of(pod, name),
        image: image.split('@').next().unwrap_or(image),
        node: text_at(pod, "/spec/nodeName"),
        state,
        status: text,
        health,
        exit_code: if state == State::Running {
            0
        } else {
            exit_code
        },
        ports: ports(services, pod, container),
        is_one_off: is_one_off(pod),
    }
}

fn since(time: &Value, now: Timestamp) -> String {
    let time = time
        .as_str()
        .and_then(|text| text.parse::<Timestamp>().ok());
    time.map_or_else(
        || "<unknown>".to_owned(),
        |time| api::time::human_duration(now.duration_since(time)),
    )
}

/// Returns the ports of the load balancers that select a Compose service.
fn published_ports<'a>(services: &'a [Service], label: &str) -> Vec<&'a ServicePort> {
    let mut ports = Vec::new();
    for spec in services.iter().flat_map(|service| &service.spec) {
        if spec.type_.as_deref() == Some("LoadBalancer")
            && let Some(selector) = &spec.selector
            && selector
                .get(SERVICE_LABEL)
                .is_some_and(|selected| selected == label)
        {
            ports.extend(spec.ports.iter().flatten());
        }
    }
    ports
}

/// Returns the ports of a container. A published port has the form `8080->80/tcp`.
fn ports(services: &[Service], pod: &Value, container: &Value) -> String {
    let published = match pod["metadata"]["labels"][SERVICE_LABEL].as_str() {
        Some(label) => published_ports(services, label),
        None => Vec::new(),
    };

    let mut all = Vec::new();
    for port in items(&container["ports"]) {
        let number = &port["containerPort"];
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let mut outside = Vec::new();
        for outer in &published {
            if let Some(IntOrString::Int(target)) = outer.target_port
                && *number == target
                && outer.protocol.as_deref().unwrap_or("TCP") == protocol
            {
                outside.push(i64::from(outer.port));
            }
        }
        outside.extend(port["hostPort"].as_i64());

        let target = format!("{number}/{}", protocol.to_ascii_lowercase());
        all.extend(outside.iter().map(|outer| format!("{outer}->{target}")));
        if outside.is_empty() {
            all.push(target);
        }
    }
    all.join(", ")
}

// === impl PsArgs ===

impl PsArgs {
    fn shows(&self, row: &Row<'_>) -> bool {
        let is_named = |name: &String| belongs_to(&compose_core::object_name(row.service), name);
        let has_state = if self.status.is_empty() {
            self.all || row.state != State::Exited
        } else {
            self.status.contains(&row.state)
        };
        has_state
            && (self.all || !row.is_one_off)
            && (self.names.is_empty() || self.names.iter().any(is_named))
    }

    fn render(&self, mut rows: Vec<Row<'_>>) -> String {
        rows.retain(|row| self.shows(row));
        if self.quiet || self.services {
            let names = rows
                .iter()
                .map(|row| if self.quiet { row.name } else { row.service });
            let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
            return names.into_iter().flat_map(|name| [name, "\n"]).collect();
        }

        if self.format == "json" {
            return rows
                .iter()
                .map(|row| serde_json::json!(row).to_string() + "\n")
                .collect();
        }

        let mut table = "NAME\tSERVICE\tIMAGE\tNODE\tSTATUS\tPORTS\n".to_owned();
        for row in &rows {
            let cells = [
                row.name,
                row.service,
                row.image,
                row.node,
                &row.status,
                &row.ports,
            ];
            table.push_str(
                &cells
                    .map(|cell| if cell.is_empty() { "-" } else { cell })
                    .join("\t"),
            );
            table.push('\n');
        }
        tabwriter::align(&table, tabwriter::TABLE)
    }
}

#[cfg(test)]
mod tests {
    use api::component::idle::SCALED_TO_ZERO;
    use serde_json::json;

    use super::*;
    use crate::test_arguments::parse;

    const EARLIER: &str = "2026-01-01T11:55:00Z";

    fn template(service: &str) -> Value {
        let name = compose_core::object_name(service);
        let mut container = json!({"name": name, "image": "app@sha256:1"});
        if service == "web" {
            (container["readinessProbe"], container["ports"]) =
                (json!({}), json!([{"containerPort": 80}]));
        }
        json!({"metadata": {"labels": {SERVICE_LABEL: service}}, "spec": {"containers": [container]}})
    }

    fn pod(service: &str, number: u8, phase: &str, mut status: Value) -> Value {
        let mut pod = template(service);
        status["name"] = pod["spec"]["containers"][0]["name"].clone();
        pod["metadata"]["name"] = json!(format!("{}-{number}", text_at(&status, "/name")));
        pod["status"] = json!({"phase": phase, "containerStatuses": [status]});
        pod
    }

    fn output(line: &str) -> String {
        let deployment = |service: &str| {
            json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": service}, "spec": {"template": template(service)}})
        };
        let mut objects = ["web", "my_db", "admin", "worker"].map(deployment).to_vec();
        objects.push(deployment("mail"));
        api_typed::app::stop(&mut objects[4], "stop");
        objects.push(deployment("seed"));
        let ports = json!([{"port": 8080, "targetPort": 80}]);
        let selector = json!({SERVICE_LABEL: "web"});
        let balancer = json!({"type": "LoadBalancer", "selector": selector, "ports": ports});
        objects.push(json!({"apiVersion": "v1", "kind": "Service", "spec": balancer}));
        let mut idle = deployment("admin");
        idle["spec"]["replicas"] = json!(0);
        idle["metadata"]["annotations"][SCALED_TO_ZERO] =
            json!(r#"{"replicas":1,"service":"admin"}"#);
        let up = |ready: bool| json!({"state": {"running": {"startedAt": EARLIER}}, "ready": ready, "started": true});
        let exit = |code: u8| json!({"terminated": {"exitCode": code, "finishedAt": EARLIER}});
        let mut lost = pod("web", 3, "Running", up(true));
        lost["status"]["conditions"] = json!([{"type": "ContainersReady", "status": "True"}]);
        let pods = [
            pod("web", 1, "Running", up(true)),
            pod("web", 2, "Running", up(false)),
            lost,
            pod(
                "my_db",
                1,
                "Running",
                json!({"lastState": exit(3), "restartCount": 2}),
            ),
            pod("migrate", 1, "Succeeded", json!({"state": exit(0)})),
        ];
        let spec = AppSpec {
            objects,
            ..AppSpec::default()
        };
        let seed = json!({"kind": "Deployment", "name": "seed", "hasExitedPods": true});
        let app = crate::test_arguments::app(&spec, json!({"workloads": [seed]}));
        let idle: Deployment = serde_json::from_value(idle).unwrap();
        let now = "2026-01-01T12:00:00Z".parse().unwrap();
        parse::<PsArgs>(line).render(rows(&app, &spec, &pods, &[idle], now).unwrap())
    }

    #[test]
    fn table_shows_what_does_not_run() {
        let expected = "\
NAME      SERVICE   IMAGE   NODE   STATUS                               PORTS
-         admin     app     -      Idle (the next request starts it)    -
my-db-1   my_db     app     -      Restarting (3) 5m ago, restarts: 2   -
web-1     web       app     -      Up 5m (healthy)                      8080->80/tcp
web-2     web       app     -      Up 5m (unhealthy)                    8080->80/tcp
web-3     web       app     -      Unknown (the pod is not ready)       8080->80/tcp
-         worker    app     -      No pod                               -
";
        assert_eq!(output(""), expected);
    }

    #[test]
    fn flags_select_rows_and_formats() {
        assert_eq!(output("--quiet my_db worker"), "my-db-1\n");
        assert_eq!(
            output("--services --status running --status exited"),
            "mail\nmigrate\nseed\nweb\n"
        );
        assert_eq!(
            (output("-q migrate"), output("-q --all migrate")),
            (String::new(), "migrate-1\n".into())
        );
        let row: Value = serde_json::from_str(&output("--format json my_db")).unwrap();
        assert_eq!(
            json!([row["Service"], row["State"], row["ExitCode"]]),
            json!(["my_db", "restarting", 3])
        );
    }
}
