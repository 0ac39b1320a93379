//! Action that cordons a node and evicts its pods, with the flags `force` and `deleteEmptyDirData`.

use admin_commands::status::fields::{name, namespace};
use explain_types::Risk;
use kubectl::delete::wait_until_deleted;
use kubectl::drain::{DrainArgs, EVICTION_RETRY_INTERVAL};
use kubectl::error::Result;
use kubectl::pod_lookup;
use kubectl::resource_builder::ResourceInfo;
use serde_json::json;

use super::{Action, Prepared, access_if, cordon, id_of};
use crate::session::Access;
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "drain",
    accesses,
    prepare: |stream| Box::pin(prepare(stream)),
};

/// Evictions from one node.
pub struct Drain {
    pub node: String,
    /// Pods that would be evicted at the time of the preview.
    pub pods: Vec<String>,
    flags: DrainArgs,
}

fn accesses(found: &ResourceInfo) -> Option<Vec<Access>> {
    let pods = |verb, subresource| Access::to_all(verb, &pod_lookup::resource(), "", subresource);
    let cordon = access_if(cordon::is_cordoned(found).is_some(), "patch", found)?;
    Some([cordon, vec![pods("list", ""), pods("create", "eviction")]].concat())
}

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let node = stream.object().await?;
    let writes = vec![cordon::request(&node, true)?];
    let [force, deletes_data] =
        ["force", "deleteEmptyDirData"].map(|flag| stream.params[flag] == true);
    let node_name = id_of(&node).name;
    let flags = DrainArgs::ignoring_daemon_sets(force, deletes_data);
    // This fails if a pod needs one of the flags.
    let pods = flags
        .pods_to_evict(&stream.session.cli(""), &node_name)
        .await?;
    let pods = pods
        .iter()
        .map(|pod| format!("{}/{}", namespace(pod), name(pod)))
        .collect();
    let drain = Drain {
        node: node_name,
        pods,
        flags,
    };
    let mut command = format!(
        "orlop drain {} --ignore-daemonsets",
        id_of(&node).arguments()
    );
    command.extend(force.then_some(" --force"));
    command.extend(deletes_data.then_some(" --delete-emptydir-data"));
    let risks = (force || deletes_data)
        .then_some(Risk::DeletesData)
        .into_iter()
        .collect();
    Ok(Prepared {
        command,
        writes,
        risks,
        drain: Some(drain),
        ..Prepared::default()
    })
}

impl Drain {
    /// Evicts the pods, waits until they are gone, and sends the progress. It stops with its stream.
    pub async fn evict(&self, stream: &Stream) -> Result<()> {
        let cli = stream.session.cli("");
        let progress =
            |text: String| async move { stream.output.send(&json!({"progress": text})).await };
        let pods = self.flags.pods_to_evict(&cli, &self.node).await?;
        for pod in &pods {
            while let Err(error) = self.flags.request_eviction(&cli, pod).await {
                if error.code() != Some(429) {
                    return Err(error.into());
                }
                progress(format!(
                    "Waiting to evict {}/{}: {error}",
                    namespace(pod),
                    name(pod)
                ))
                .await;
                tokio::time::sleep(EVICTION_RETRY_INTERVAL).await;
            }
        }
        for (index, pod) in pods.iter().enumerate() {
            progress(format!(
                "Waiting for {} to stop ({} of {})",
                name(pod),
                index + 1,
                pods.len()
            ))
            .await;
            wait_until_deleted(
                &cli,
                &pod_lookup::target(pod),
                pod["metadata"]["uid"].as_str(),
                None,
            )
            .await?;
        }
        Ok(())
    }
}
