//! Docker and Orlop as programs that run a Compose project.

use std::path::PathBuf;

use anyhow::Result;

use crate::lab::{Host, Lab};
use crate::retry;
use crate::server::{START_TIMEOUT, output};

/// Images of the project, which `e2e/endurance/images` makes.
const IMAGES: [&str; 4] = ["nginx:1", "python:3", "postgres:15", "redis:7"];

/// Registers the plugins on the `PATH`. conda-forge's buildx reports the version 0.0.0, which Compose refuses.
const INSTALL_PLUGINS: &str = r#"
    mkdir -p ~/.docker/cli-plugins
    cd ~/.docker/cli-plugins
    ln -s "$(command -v docker-compose)" docker-compose
    echo '#!/bin/sh
        [ "$1" = docker-cli-plugin-metadata ] || exec docker-buildx "$@"
        docker-buildx "$1" | sed s/v0.0.0[^\"]*/v0.17.0/' > docker-buildx
    chmod +x docker-buildx
"#;

/// Measured program.
pub enum Engine {
    /// `dockerd` with its plugins Compose and buildx, from the `PATH`.
    Docker,
    /// This binary of Orlop.
    Orlop(PathBuf),
}

impl Engine {
    /// Starts the engine on `host`, and waits until it can run containers. Only Orlop uses the hosts `agents`.
    pub async fn start(&self, lab: &Lab, host: &Host, agents: &[Host]) -> Result<()> {
        let eventually = async |script: &str| {
            retry::within(START_TIMEOUT, async || host.run(script).await).await
        };
        let Engine::Orlop(binary) = self else {
            host.run(INSTALL_PLUGINS).await?;
            // The lab removes the cgroups below `/orlop`.
            lab.start(host, "engine", "exec dockerd --cgroup-parent /orlop/docker")
                .await?;
            return eventually("docker version").await.map(drop);
        };

        for node in std::iter::once(host).chain(agents) {
            // With its own copy, a host shares no page of the executable with another one.
            output(lab.command().args(["install", &node.name]).arg(binary)).await?;
            let is_server = node.name == host.name;
            let command = if is_server {
                "orlop server".to_owned()
            } else {
                host.run("orlop token create").await?
            };
            lab.start(node, "engine", &format!("exec {command}"))
                .await?;
            eventually(&format!(
                "orlop wait --for=condition=Ready node/{}",
                node.name
            ))
            .await?;
        }
        Ok(())
    }

    /// Pulls the images of the project on each host, and runs each once.
    pub async fn pull(&self, host: &Host, agents: &[Host]) -> Result<()> {
        for image in IMAGES {
            if matches!(self, Engine::Docker) {
                host.run(&format!("docker run --rm {image} true")).await?;
                continue;
            }

            for Host { name, .. } in std::iter::once(host).chain(agents) {
                let script = format!(
                    r#"orlop run pull --image {image} --restart Never --overrides '{{"spec":{{"nodeName":"{name}"}}}}' -- true
                    orlop wait pod/pull --for 'jsonpath={{.status.phase}}=Succeeded' --timeout 120s
                    orlop delete pod/pull"#
                );
                host.run(&script).await?;
            }
        }
        Ok(())
    }

    /// Returns the command that deploys a Compose file, and waits until its services are healthy.
    pub fn deploy_command(&self, file: &str) -> String {
        match self {
            Engine::Docker => format!("docker compose --file {file} up --detach --wait --build"),
            Engine::Orlop(_) => format!("orlop deploy --file {file} --wait=ready"),
        }
    }
}
