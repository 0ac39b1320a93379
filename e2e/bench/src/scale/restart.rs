//! Time from the start of a killed server until it serves requests and binds pods.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::workload;
use crate::cluster::Orlop;
use crate::report::{Report, Row};
use crate::server::Server;
use crate::{objects, retry};

/// Maximum time for each step.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Time in which the controllers could mark a node as NotReady: longer than the duration of its Lease.
const OBSERVATION_TIME: Duration = Duration::from_secs(50);

/// Kills and starts the server. Returns it when the controllers have run for a while.
pub async fn run(
    server: Server,
    orlop: &Orlop,
    data_dir: &Path,
    report: &mut Report,
) -> Result<Server> {
    let target = server.target.clone();
    let namespace = workload::namespace_name(0);
    let config_maps = objects::core(&namespace, "configmaps");
    let pods = objects::core(&namespace, "pods");
    target
        .connect()
        .await?
        .create(&config_maps, &objects::config_map("last-write"))
        .await?;
    eprintln!("killing the server");
    let (server, started) = server.restart(orlop, data_dir).await?;
    let seconds = || started.elapsed().as_secs_f64();

    // A list without a resourceVersion is consistent.
    let list = retry::within(TIMEOUT, async || {
        target.connect().await?.get(&config_maps).await
    })
    .await?;
    report.add(Row::plain(
        "restart after kill -9: consistent read served",
        seconds(),
        "s",
    ));
    let is_kept = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|one| one["metadata"]["name"] == "last-write");
    ensure!(
        is_kept,
        "the last acknowledged write is missing after the restart"
    );
    // A generated name makes a retry safe.
    let config_map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "restart-"}});
    retry::within(TIMEOUT, async || {
        target
            .connect()
            .await?
            .create(&config_maps, &config_map)
            .await
    })
    .await?;
    report.add(Row::at_most("… and a write", seconds(), 15.0, "s"));

    let mut connection = target.connect().await?;
    connection
        .create(&pods, &objects::small_pod("after-restart"))
        .await?;
    let path = format!("{pods}/after-restart");
    for (what, field) in [
        ("bound", "/spec/nodeName"),
        ("Running", "/status/containerStatuses/0/state/running"),
    ] {
        retry::within(TIMEOUT, async || {
            ensure!(
                connection.get(&path).await?.pointer(field).is_some(),
                "the new pod is not {what}"
            );
            Ok(())
        })
        .await?;
        report.add(Row::plain(format!("… a new pod is {what}"), seconds(), "s"));
    }
    report.add(Row::plain(
        "… CPU of the server until then",
        server.cpu_seconds(),
        "s",
    ));
    eprintln!("watching the nodes for {} s", OBSERVATION_TIME.as_secs());
    tokio::time::sleep(OBSERVATION_TIME).await;
    report.add(Row::plain(
        "… memory of the server after the restart (PSS)",
        server.memory()?.pss,
        "MB",
    ));
    Ok(server)
}
