//! A node whose agent stops without closing its connections: answers still arrive, and say what they lack.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::binary;
use e2e::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Test, TestContext, process_with};

pub const TEST: Test = ("silent_node_is_named_within_three_seconds", silent_node);

const LIMIT: Duration = Duration::from_secs(3);

const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec: {nodeName: node-3, containers: [{name: main, image: "orlop.dev/e2e-tool:v1"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: failed}
spec: {nodeName: node-3, restartPolicy: Never, containers: [{name: main, image: "orlop.dev/e2e-tool:v1", args: [exit, "1"]}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 8080}]}
"#;

/// Commands, each with what it must say while the node is silent.
const QUESTIONS: [(&str, &str); 5] = [
    (
        "why pod/web --to web:8080",
        "the open ports of pod/web on node node-3",
    ),
    (
        "why service/web",
        "the open ports of pod/web on node node-3",
    ),
    ("why pod/failed", "the log of pod/failed on node node-3"),
    ("why", "on node node-3, because there was no answer in time"),
    ("top --history", "node-3"),
];

fn silent_node(ctx: &TestContext) -> Result<()> {
    let orlop = ctx.kubectl.with_program(binary::path()?);
    ctx.kubectl.apply(OBJECTS)?;
    ctx.kubectl
        .until("pod/failed", "{.status.phase}", "Failed")?;
    let file = ctx
        .cluster
        .kubeconfig()
        .with_file_name("nodes/node-3/agent.json");
    let agent = Pid::from_raw(process_with(&file.to_string_lossy())?);
    for (command, missing) in QUESTIONS {
        let ask = || {
            orlop
                .run(&Vec::from_iter(command.split(' ')))
                .map(|output| output.stdout + &output.stderr)
        };
        eventually("the node answers", || {
            let text = orlop.ok(&["why", "pod/web", "--to", "web:8080"])? + &ask()?;
            ensure!(
                text.contains("can reach") && !text.contains(missing),
                "{text}"
            );
            Ok(())
        })?;
        kill(agent, Signal::SIGSTOP)?;
        let start = Instant::now();
        let text = ask();
        let time = start.elapsed();
        kill(agent, Signal::SIGCONT)?;
        let text = text?;
        println!("orlop {command}: {time:.2?}\n{text}");
        ensure!(
            text.contains(missing) && time < LIMIT,
            "orlop {command} took {time:.2?}:\n{text}"
        );
    }
    Ok(())
}
