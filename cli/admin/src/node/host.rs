//! Facts of a host, which are read before anything is changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use admin_types::data_dir::DATA_DIR;
use kubectl::client_config::text_at;
use kubectl::error::{Result, message};
use serde_json::Value;

use super::ssh::Shell;

/// Path of the executable on a host.
pub const EXECUTABLE: &str = "/usr/local/bin/orlop";

/// What a host runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// `orlop server`, with its node.
    Server,
    /// `orlop agent`.
    Agent,
}

/// Output of `scripts/facts.sh`.
#[derive(Debug, Default)]
pub struct HostFacts(BTreeMap<String, Vec<String>>);

/// Identity that a host has in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installation {
    /// What the host runs.
    pub role: Role,
    /// Name of its node.
    pub node: String,
    /// CA bundle of its cluster (PEM). Empty for a first server that has never started.
    pub ca: String,
    /// Its server, if it has one.
    pub server: Option<ServerIdentity>,
}

/// Fields of `server.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerIdentity {
    /// Raft member ID.
    pub member: u64,
    /// Port of the API.
    pub port: u16,
    /// Whether it has joined a cluster, instead of creating it.
    pub has_joined: bool,
    /// ID of its cluster, if that was restored from a backup.
    pub restore: Option<String>,
}

// === impl Role ===

impl Role {
    /// Returns the subcommand, which is also part of the names of the unit and its environment file.
    pub fn name(self) -> &'static str {
        if self == Role::Server {
            "server"
        } else {
            "agent"
        }
    }

    /// Returns the data directory that the unit uses.
    pub fn data_dir(self) -> &'static str {
        if self == Role::Server {
            DATA_DIR
        } else {
            "/var/lib/orlop-agent"
        }
    }

    /// Returns the text of the systemd unit.
    pub fn unit(self) -> &'static str {
        match self {
            Role::Server => include_str!("../../../../deploy/systemd/orlop-server.service"),
            Role::Agent => include_str!("../../../../deploy/systemd/orlop-agent.service"),
        }
    }
}

// === impl HostFacts ===

impl HostFacts {
    /// Reads the facts of a host.
    pub async fn read(shell: &mut Shell) -> Result<HostFacts> {
        Ok(Self::parse(
            &shell
                .check("read the state", include_str!("scripts/facts.sh"), &[])
                .await?,
        ))
    }

    /// Parses lines `KEY=VALUE`.
    pub fn parse(text: &str) -> HostFacts {
        let mut facts = HostFacts::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            facts
                .0
                .entry(key.to_owned())
                .or_default()
                .push(value.to_owned());
        }
        facts
    }

    /// Returns all values of a key.
    pub fn all(&self, key: &str) -> &[String] {
        self.0.get(key).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the last value of a key, or an empty string.
    pub fn get(&self, key: &str) -> &str {
        self.all(key).last().map_or("", String::as_str)
    }

    /// Whether a port is among the values of a key, which are hexadecimal as in `/proc/net`.
    pub fn has_port(&self, key: &str, port: u16) -> bool {
        self.all(key).contains(&format!("{port:04X}"))
    }

    /// Returns the content of a file.
    pub fn file(&self, key: &str) -> String {
        self.all(key)
            .iter()
            .flat_map(|line| [line.as_str(), "\n"])
            .collect()
    }

    /// Returns the identity of the host, if it has one. Fails for what the systemd units cannot have created.
    pub fn installation(&self) -> Result<Option<Installation>> {
        match (
            self.all("server"),
            self.all("server-node"),
            self.all("agent-node"),
        ) {
            ([], [], []) => Ok(None),
            ([], [], [node]) => {
                let ca = self.file("agent-node-ca");
                Ok(Some(Installation {
                    role: Role::Agent,
                    node: node.clone(),
                    ca,
                    server: None,
                }))
            }
            ([_, ..], nodes @ ([] | [_]), []) => {
                // Error ignored: the missing fields are reported below.
                let file: Value = serde_json::from_str(&self.file("server")).unwrap_or_default();
                let (Some(member), Ok(address)) = (
                    file["member"].as_u64(),
                    text_at(&file, "/address").parse::<SocketAddr>(),
                ) else {
                    return message(format!(
                        "cannot read {DATA_DIR}/server.json on the host; restore that file"
                    ));
                };
                Ok(Some(Installation {
                    role: Role::Server,
                    node: nodes
                        .first()
                        .map_or(text_at(&file, "/name"), String::as_str)
                        .to_owned(),
                    ca: self.file("server-ca"),
                    server: Some(ServerIdentity {
                        member,
                        port: address.port(),
                        has_joined: file["joined"] == true,
                        restore: file["networks"]["restored"]["id"]
                            .as_str()
                            .map(str::to_owned),
                    }),
                }))
            }
            _ => message(
                "the host has a local cluster, or an agent that was set up by hand; stop it, and remove its node with `orlop reset`",
            ),
        }
    }
}
