//! Gets a personal login from a server through SSH, for `orlop login`, `node add` and `backup restore-cluster`.

use std::process::Command;
use std::time::Duration;

use admin_types::data_dir::{ADMIN_KUBECONFIG, DATA_DIR};
use admin_types::logins::{self, Login, LoginRequest, LoginResponse};
use clap::Args;
use client::Client;
use kubectl::client_config::{CliSession, GlobalArgs, NewKey, remember_ssh};
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;
use kubectl::report;
use serde_json::json;
use tokio::time::Instant;

use super::add_plan::is_certificate_name;
use super::cluster::{Cluster, ClusterArgs, describe};
use super::destination::{Destination, with_port};
use super::host::HostFacts;
use super::kubeconfig::{self, Credentials};
use super::probe::POLL_INTERVAL;
use super::ssh::{HostKey, Shell, SshArgs};
use crate::login_records;

/// Time for which `orlop login` waits for a server that is starting.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Script that succeeds once the server with the kubeconfig `$1` has a quorum.
const IS_SERVING: &str =
    r#"exec orlop get --raw /api/v1/namespaces/kube-system --kubeconfig "$1" --request-timeout 5s"#;
/// Script that sends the request `$3` to the path `$2`.
const POST: &str = r#"printf %s "$3" | orlop create --raw "$2" -f - --kubeconfig "$1""#;

/// Arguments of `orlop login DESTINATION`.
#[derive(Args, Debug)]
pub struct PersonalLoginArgs {
    /// Server on which you are root or may use sudo: [USER@]HOST[:PORT], or an alias in ~/.ssh/config
    #[arg(required = true)]
    destination: Option<Destination>,
    /// Your name in the audit log. Default: USER@HOST of this computer
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// DNS name or IP address at which you reach the server's API. Default: the one that ssh connects to
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Server that issues a login.
pub(super) struct Server<'a> {
    /// Shell of root on it.
    pub shell: &'a mut Shell,
    /// Destination of that shell.
    pub destination: &'a Destination,
    /// Name of its node.
    pub node: &'a str,
    /// `HOST:PORT` at which this computer reaches its API.
    pub address: String,
}

/// Runs `orlop login DESTINATION`.
pub async fn run(arguments: &PersonalLoginArgs) -> Result<()> {
    let Some(destination) = &arguments.destination else {
        return message("name a server: USER@HOST");
    };
    // After a flag, clap takes the name of a subcommand for the destination.
    if ["ci", "list", "revoke"].contains(&destination.to_string().as_str()) {
        return message(format!("put the flags after `orlop login {destination}`"));
    }
    let name = arguments.name.clone().unwrap_or_else(default_name);
    logins::check_name(&name).map_err(|error| Error::Message(error.to_string()))?;
    let connection = arguments.cluster.global();
    kubeconfig::check_writable(&connection)?;
    let host = match &arguments.address {
        Some(address) => address.trim_matches(['[', ']']).to_ascii_lowercase(),
        None => arguments.ssh.host_name(destination).await?,
    };
    if !is_certificate_name(&host) {
        return message(format!(
            "{host:?} is not a DNS name or an IP address; set --address"
        ));
    }

    let mut shell = arguments
        .ssh
        .connect(destination, HostKey::Configured)
        .await?;
    let installation = HostFacts::read(&mut shell).await?.installation()?;
    let Some((identity, node)) =
        installation.and_then(|installation| Some((installation.server?, installation.node)))
    else {
        return message(format!(
            "{destination} has no server in {DATA_DIR}; name a server of the cluster"
        ));
    };
    let server = Server {
        shell: &mut shell,
        destination,
        node: &node,
        address: with_port(&host, identity.port),
    };
    let client = server
        .log_in(&connection, &name, Instant::now() + TIMEOUT)
        .await?;

    // The first request shows whether this computer reaches the API, and whether the server accepts the login.
    if let Err(error) = Cluster::read(&client).await {
        return message(format!(
            "the login is saved, but its first request has failed; check the firewall and --address: {}",
            describe(&error)
        ));
    }
    print_line(&format!("logged in as {name}"))
}

/// Returns `USER@HOST` of this computer, as far as it is known.
pub(super) fn default_name() -> String {
    let user = std::env::var_os("USER").or_else(|| std::env::var_os("USERNAME"));
    let user = user.unwrap_or_else(|| "admin".into());
    // Error ignored: the host only helps to tell logins apart.
    let host = Command::new("hostname")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    name_of(&user.to_string_lossy(), &String::from_utf8_lossy(&host))
}

fn name_of(user: &str, host: &str) -> String {
    let host = host.split_once('.').map_or(host, |(first, _)| first);
    let name = format!("{user}@{host}")
        .replace(|character: char| !logins::is_name_character(character), "");
    name.trim_matches('@').to_owned()
}

/// Revokes the login that a new one with this `name` has replaced in the kubeconfig. One with
/// another name stays valid: the kubeconfig can be a copy of another computer's kubeconfig.
async fn revoke_replaced(client: &Client, previous: &Login, name: &str) {
    let id = logins::id(&previous.uid);
    if previous.name() == name && login_records::revoke(client, previous).await.is_ok() {
        report!("revoked the previous login {id}");
    } else {
        report!(
            "the previous login {id} ({}) was not revoked; see `orlop login list`",
            previous.name()
        );
    }
}

// === impl Server ===

impl Server<'_> {
    /// Creates a login, and saves it in the kubeconfig as the current context. Returns a client that uses it.
    pub(super) async fn log_in(
        mut self,
        connection: &GlobalArgs,
        name: &str,
        deadline: Instant,
    ) -> Result<Client> {
        let admin_kubeconfig = format!("{DATA_DIR}/{ADMIN_KUBECONFIG}");
        self.wait_until_serving(&admin_kubeconfig, deadline).await?;

        // A name that belongs to another cluster is refused before a login exists.
        let ca = self
            .shell
            .check("read the CA", r#"cat "$1/pki/ca.crt""#, &[DATA_DIR])
            .await?;
        let configs = kubeconfig::read_all(connection)?;
        let context =
            kubeconfig::entry_name(&configs, connection.context.as_deref(), self.node, &ca)?;

        let key = NewKey::generate()?;
        let request = LoginRequest {
            name: name.to_owned(),
            namespace: None,
            csr: key.csr.clone(),
        };
        let body = json!(request).to_string();
        let output = self
            .shell
            .run(
                POST,
                &[admin_kubeconfig.as_str(), logins::CREATE, body.as_str()],
            )
            .await?;
        // Error ignored: the other lines are warnings or errors, which are shown if there is no response.
        let response = output
            .text
            .lines()
            .find_map(|line| serde_json::from_str::<LoginResponse>(line).ok());
        let Some(response) = response else {
            return message(format!(
                "cannot create a login on {}:\n{}",
                self.node, output.text
            ));
        };

        let credentials = Credentials::new(&format!("https://{}", self.address), &key, &response);
        let previous = kubeconfig::login_of(&configs, &context);
        credentials.save(connection, &context)?;
        remember_ssh(connection, &context, &self.destination.to_string())?;
        let connection = GlobalArgs {
            context: Some(context),
            ..connection.clone()
        };
        let client = CliSession::open(&connection, "orlop").await?.client;

        if let Some(previous) = previous {
            revoke_replaced(&client, &previous, name).await;
        }
        Ok(client)
    }

    async fn wait_until_serving(
        &mut self,
        admin_kubeconfig: &str,
        deadline: Instant,
    ) -> Result<()> {
        loop {
            let output = self.shell.run(IS_SERVING, &[admin_kubeconfig]).await?;
            if output.is_success {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return message(format!(
                    "server {} has not started, or has no quorum; run `sudo orlop status` on it:\n{}",
                    self.node, output.text
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_name_has_only_valid_characters() {
        assert_eq!(name_of("ada", "laptop.example.com\n"), "ada@laptop");
        assert_eq!(name_of("Ada L:", "pc\r\n"), "AdaL@pc");
        assert_eq!(name_of("ada", ""), "ada");
    }
}
