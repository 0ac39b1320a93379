//! `cluster-info dump`: writes nodes, workloads, events and logs, for the diagnosis of a cluster.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::flag_duration::parse_duration;
use api::url_encoding::{encode, encode_segment};
use clap::Args;
use client::Client;
use client::params::ListParams;
use serde_json::{Value, json};

use crate::client_config::{CliSession, text_at};
use crate::error::{Error, Result};
use crate::print_flags::{ObjectPrinter, PrintArgs};
use crate::printers::{OutputFormat, items, print_line, without_managed_fields};
use crate::resource_builder::{PAGE_SIZE, visit_list};
use crate::terminal_text::StreamFilter;
use crate::{flag_help, pod_lookup};

/// Resources of each namespace, with the names of their files.
const RESOURCES: [(&str, &str); 7] = [
    ("events", "events"),
    ("replicationcontrollers", "replication-controllers"),
    ("services", "services"),
    ("daemonsets", "daemonsets"),
    ("deployments", "deployments"),
    ("replicasets", "replicasets"),
    ("pods", "pods"),
];

/// Arguments of `cluster-info dump`.
#[derive(Args, Debug)]
pub struct DumpArgs {
    /// Namespaces to dump (default: kube-system and the current one)
    #[arg(long, value_delimiter = ',')]
    namespaces: Vec<String>,
    #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
    all_namespaces: bool,
    /// Directory to write files to, instead of stdout
    #[arg(long, value_name = "DIR")]
    output_directory: Option<PathBuf>,
    /// Time to wait for the log of a container; 0 uses the timeout of requests
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "20s")]
    pod_running_timeout: Duration,
    #[command(flatten)]
    print: PrintArgs,
}

struct Dump<'a> {
    session: &'a CliSession,
    printer: ObjectPrinter,
    directory: Option<&'a Path>,
    log_timeout: Duration,
}

/// Runs `cluster-info dump`.
pub async fn run(session: &CliSession, arguments: &DumpArgs) -> Result<()> {
    let mut printer = arguments.print.printer()?;
    if printer.is_table() {
        printer.format = OutputFormat::Json;
    }
    let directory = arguments
        .output_directory
        .as_deref()
        .filter(|path| *path != Path::new("-"));
    let log_timeout = Some(arguments.pod_running_timeout)
        .filter(|timeout| !timeout.is_zero())
        .unwrap_or(Duration::MAX);
    let dump = Dump {
        session,
        printer,
        directory,
        log_timeout,
    };
    dump.write_list(&["nodes"], dump.list("nodes", None).await?)?;
    let mut namespaces = arguments.namespaces.clone();
    if arguments.all_namespaces {
        let all = dump.list("namespaces", None).await?;
        namespaces = items(&all)
            .into_iter()
            .map(|one| text_at(one, "/metadata/name").to_owned())
            .collect();
    } else if namespaces.is_empty() {
        namespaces = vec!["kube-system".to_owned(), session.namespace.clone()];
        namespaces.dedup();
    }
    for namespace in &namespaces {
        for (resource, file) in RESOURCES {
            let list = dump.list(resource, Some(namespace)).await?;
            dump.write_list(&[namespace.as_str(), file], list.clone())?;
            if resource == "pods" {
                for pod in items(&list) {
                    dump.write_logs(namespace, pod).await?;
                }
            }
        }
    }
    directory.map_or(Ok(()), |path| {
        print_line(&format!("Cluster info dumped to {}", path.display()))
    })
}

// === impl Dump ===

impl Dump<'_> {
    async fn list(&self, resource: &str, namespace: Option<&str>) -> Result<Value> {
        let api = self.session.find(resource).await?;
        let mut objects = Vec::new();
        let params = ListParams {
            limit: Some(PAGE_SIZE),
            ..ListParams::default()
        };
        visit_list(self.session, &api.resource, namespace, params, |object| {
            objects.push(object)
        })
        .await?;
        let kind = format!("{}List", api.resource.kind);
        Ok(json!({"apiVersion": api.resource.api_version(), "kind": kind, "items": objects}))
    }

    fn write_list(&self, path: &[&str], mut list: Value) -> Result<()> {
        let Some(directory) = self.directory else {
            return self.printer.print(list);
        };
        if !self.printer.show_managed_fields {
            without_managed_fields(&mut list);
        }
        let extension = match self.printer.format {
            OutputFormat::Json => "json",
            OutputFormat::Yaml => "yaml",
            _ => "txt",
        };
        let mut text = Vec::new();
        self.printer.format.print(&list, &mut text)?;
        write_file(directory, path, extension, &text)
    }

    async fn write_logs(&self, namespace: &str, pod: &Value) -> Result<()> {
        let name = text_at(pod, "/metadata/name");
        let mut text = Vec::new();
        for (container, _) in pod_lookup::containers(pod) {
            writeln!(
                text,
                "==== START logs for container {container} of pod {namespace}/{name} ===="
            )?;
            let path = format!(
                "{}?container={}",
                pod_lookup::target(pod).path(Some("log")),
                encode(container)
            );
            let request = self
                .session
                .client
                .request_bytes(Client::new_request(http::Method::GET, &path)?);
            // That a container has no log belongs to the diagnosis.
            match tokio::time::timeout(self.log_timeout, request).await {
                Ok(Ok(log)) => text.extend_from_slice(&log),
                Ok(Err(error)) => writeln!(
                    text,
                    "Request log error: {}",
                    Error::from(error).lines().join(" ")
                )?,
                Err(_) => writeln!(text, "Request log error: timed out")?,
            }
            writeln!(
                text,
                "==== END logs for container {container} of pod {namespace}/{name} ===="
            )?;
        }
        match self.directory {
            Some(directory) => write_file(directory, &[namespace, name, "logs"], "txt", &text),
            None => Ok(std::io::stdout().write_all(&StreamFilter::for_stdout().finish(&text))?),
        }
    }
}

fn write_file(directory: &Path, names: &[&str], extension: &str, content: &[u8]) -> Result<()> {
    let mut path = directory.to_owned();
    // Names from the server must not lead out of the directory.
    path.extend(
        names
            .iter()
            .map(|name| encode_segment(name).to_string().replace("..", "%2E%2E")),
    );
    path.set_extension(extension);
    std::fs::create_dir_all(path.parent().unwrap_or(directory))
        .and_then(|()| std::fs::write(&path, content))
        .map_err(|error| Error::Message(format!("cannot write {}: {error}", path.display())))
}
