//! Stream of a terminal in a container, as with `orlop exec -it`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::kube::api::{Api, AttachParams, TerminalSize};
use futures::SinkExt as _;
use k8s_openapi::api::core::v1::Pod;
use kubectl::error::{Error, Result, message};
use kubectl::pod_lookup;
use kubectl::resource_builder::ResourceInfo;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::session::Access;
use crate::stream::{Stream, decode, while_allowed};

/// Maximum size of a message with output, and the pause after it. A browser buffers what it cannot draw in time.
const CHUNK: (usize, Duration) = (16 << 10, Duration::from_millis(10));

#[derive(Deserialize)]
#[serde(untagged)]
enum Input {
    Keys(String),
    Size { width: u16, height: u16 },
}

/// Returns the permissions for a terminal in a pod, or in the pods of a workload; `None` for other kinds.
pub fn accesses(found: &ResourceInfo) -> Option<Vec<Access>> {
    let access = |verb| {
        if found.api.resource.is::<Pod>() {
            return Some(Access::to(verb, &found.target, "exec"));
        }
        let is_workload = found
            .value
            .pointer("/spec/template/spec/containers")
            .is_some();
        is_workload.then(|| {
            Access::to_all(
                verb,
                &pod_lookup::resource(),
                &found.target.key.namespace,
                "exec",
            )
        })
    };
    // A WebSocket starts with GET, and also needs `create` (KEP-4006).
    ["get", "create"].into_iter().map(access).collect()
}

/// Runs `command` in the `container` of the pod `object`. Its output is sent in Base64.
pub async fn run(stream: &mut Stream) -> Result<()> {
    let found = stream.object().await?;
    let accesses = if found.api.resource.is::<Pod>() {
        accesses(&found)
    } else {
        None
    };
    let (Some(accesses), Some(client)) = (accesses, stream.session.client.kube()) else {
        return message("only a pod has a terminal");
    };
    let params = AttachParams::interactive_tty()
        .container(stream.text("container"))
        .max_stdout_buf_size(CHUNK.0);
    let command: Vec<String> = decode(&stream.params["command"])?;
    let key = &found.target.key;
    let pods: Api<Pod> = Api::namespaced(client, &key.namespace);
    let mut process = pods
        .exec(&key.name, command, &params)
        .await
        .map_err(Error::Stream)?;
    let (Some(mut stdin), Some(mut stdout), Some(mut sizes), Some(status)) = (
        process.stdin(),
        process.stdout(),
        process.terminal_size(),
        process.take_status(),
    ) else {
        return message("the server has not opened a terminal");
    };
    let copy_input = async {
        while let Some(input) = stream.input.recv().await {
            // These fail once the process has ended, which its status reports.
            match decode(&input)? {
                Input::Keys(keys) => _ = stdin.write_all(keys.as_bytes()).await,
                Input::Size { width, height } => {
                    _ = sizes.send(TerminalSize { width, height }).await
                }
            }
        }
        Ok(())
    };
    let copy_output = async {
        let mut buffer = vec![0; CHUNK.0];
        while let length @ 1.. = stdout.read(&mut buffer).await? {
            stream
                .output
                .send(&STANDARD.encode(&buffer[..length]).into())
                .await;
            tokio::time::sleep(CHUNK.1).await;
        }
        match status.await {
            Some(status) if status.status.as_deref() == Some("Success") => Ok(()),
            Some(status) => message(
                status
                    .message
                    .unwrap_or_else(|| "the command has failed".to_owned()),
            ),
            None => message("the connection to the container was lost"),
        }
    };
    tokio::select! {
        result = copy_input => result,
        result = copy_output => result,
        result = while_allowed(&stream.session, &accesses) => result,
    }
}
