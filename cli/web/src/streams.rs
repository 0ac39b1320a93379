//! Registration of the streams that the page can open. To add one, copy a neighbour.

use kubectl::error::{Result, message};

use crate::actions;
use crate::stream::Stream;

mod alerts;
mod app_traffic;
mod cluster;
mod events;
mod explanation;
mod kinds;
mod logs;
mod measurements;
mod object;
mod releases;
mod revisions;
mod table;
mod terminal;
mod variables;
mod volumes;

/// Whether a stream reads input.
pub fn has_input(name: &str) -> bool {
    matches!(name, "action" | "terminal")
}

/// Runs a stream until it fails or is complete.
pub async fn run(name: &str, mut stream: Stream) -> Result<()> {
    match name {
        "action" => actions::run(&mut stream).await,
        "alerts" => stream.follow(|| alerts::read(&stream)).await,
        "applications" => cluster::follow(&stream, cluster::applications).await,
        "apps" => cluster::follow(&stream, cluster::apps).await,
        "backups" => stream.follow(|| volumes::backups(&stream)).await,
        "builds" => cluster::follow(&stream, cluster::builds).await,
        "disks" => stream.follow(|| volumes::disks(&stream)).await,
        "events" => stream.follow(|| events::read(&stream)).await,
        "history" => measurements::history(&stream).await,
        "images" => cluster::follow(&stream, cluster::images).await,
        "kinds" => stream.follow(|| kinds::read(&stream)).await,
        "logs" => logs::run(&stream).await,
        "namespaces" => stream.follow(|| table::namespaces(&stream)).await,
        "network" => cluster::follow(&stream, cluster::network).await,
        "nodeFailure" => explanation::node_failure(&stream).await,
        "nodeUsage" => measurements::node_usage(&stream).await,
        "nodes" => cluster::follow(&stream, cluster::nodes).await,
        "object" => stream.follow(|| object::read(&stream)).await,
        "offers" => stream.follow(|| object::offers(&stream)).await,
        "overview" => cluster::follow(&stream, cluster::overview).await,
        "podMemory" => measurements::pod_memory(&stream).await,
        "pods" => cluster::follow(&stream, cluster::pods).await,
        "releases" => stream.follow(|| releases::read(&stream)).await,
        "requests" => stream.follow(|| app_traffic::read(&stream)).await,
        "revisions" => stream.follow(|| revisions::read(&stream)).await,
        "search" => cluster::follow(&stream, cluster::search).await,
        "secretValue" => stream.follow(|| object::secret_value(&stream)).await,
        "state" => cluster::state(&stream).await,
        "table" => stream.follow(|| table::read(&stream)).await,
        "terminal" => terminal::run(&mut stream).await,
        "traffic" => measurements::traffic(&stream).await,
        "volumes" => stream.follow(|| volumes::read(&stream)).await,
        "variables" => stream.follow(|| variables::read(&stream)).await,
        "why" => explanation::why(&stream).await,
        _ => message(format!("there is no stream {name:?}; reload the page")),
    }
}
