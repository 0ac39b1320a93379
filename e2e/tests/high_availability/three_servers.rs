//! Cluster with three servers, each on its own test host.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use e2e::multi_host::{PORT, Process, TestHosts};
use e2e::netns;
use e2e::raw_client::RawClient;
use e2e::wait::eventually;
use nix::sys::signal::Signal;
use serde_json::Value;

/// Size of a small disk: a few WAL segments.
const SMALL_DISK_SIZE: &str = "size=96m";
/// Script that copies a store to the directory `aside`. The store creates its spare space again, in proportion to the disk.
const COPY_ASIDE: &str = "rm -f store/spare; cp -a store aside";

/// Three servers. Server 1 runs on host 1, and so on.
pub struct ThreeServers {
    hosts: TestHosts,
    running: [Option<Process>; 3],
    /// Names of the servers. A server that joins again gets a new name.
    names: [String; 3],
    api: RawClient,
}

impl ThreeServers {
    /// Starts the servers and waits until all are voters.
    ///
    /// # Errors
    /// If the cluster does not become ready.
    pub fn start() -> Result<ThreeServers> {
        ThreeServers::on(TestHosts::connect(3)?)
    }

    /// Like [`ThreeServers::start`], with disks that can be slowed down.
    ///
    /// # Errors
    /// If the cluster does not become ready.
    pub fn with_slow_disks() -> Result<ThreeServers> {
        ThreeServers::on(TestHosts::connect(3)?.with_slow_disks())
    }

    fn on(hosts: TestHosts) -> Result<ThreeServers> {
        let first = hosts.server(1, "s1", None)?;
        let api = RawClient::from_kubeconfig(&hosts.kubeconfig(1, "s1")?)?;
        let names = [1, 2, 3].map(|number| format!("s{number}"));
        let mut cluster = ThreeServers {
            hosts,
            running: [Some(first), None, None],
            names,
            api,
        };
        for server in [2, 3] {
            cluster.join(server)?;
        }
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    /// Test hosts of the servers.
    pub fn hosts(&self) -> &TestHosts {
        &self.hosts
    }

    /// API client for one server.
    pub fn api(&self, server: usize) -> RawClient {
        self.api.at(&self.hosts.address(server).to_string())
    }

    /// API clients for all servers.
    pub fn apis(&self) -> Vec<RawClient> {
        (1..=3).map(|server| self.api(server)).collect()
    }

    fn join(&mut self, server: usize) -> Result<()> {
        let other = (1..=3).find(|other| *other != server && self.running[other - 1].is_some());
        let other = other.context("no other server is running")?;
        let token = self
            .hosts
            .token(other, &self.names[other - 1].clone(), true)?;
        let address = format!("{}:{PORT}", self.hosts.address(other));
        let name = self.names[server - 1].clone();
        self.running[server - 1] =
            Some(self.hosts.server(server, &name, Some((&address, &token)))?);
        Ok(())
    }

    /// Members of the cluster, from the first server that responds.
    fn members(&self) -> Result<Vec<Value>> {
        let mut last = anyhow::anyhow!("no server is running");
        for server in 1..=3 {
            match self
                .api(server)
                .get("/orlop/v1/members")
                .and_then(|response| {
                    ensure!(response.status == 200, "{}", response.text());
                    response.json()
                }) {
                Ok(members) => return members.as_array().cloned().context("not a list"),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Number of the leader, or of a follower.
    ///
    /// # Errors
    /// If there is no leader.
    pub fn leader_or_follower(&self, leading: bool) -> Result<usize> {
        eventually("there is a leader", || {
            let members = self.members()?;
            let leader = members
                .iter()
                .find(|member| member["leader"] == true)
                .context("no leader")?;
            let leader = self
                .names
                .iter()
                .position(|name| leader["name"] == name.as_str())
                .context("the leader has an unknown name")?
                + 1;
            if leading {
                Ok(leader)
            } else {
                Ok(leader % 3 + 1)
            }
        })
    }

    /// Waits until all three servers are reachable voters and one is leader.
    ///
    /// # Errors
    /// If this does not happen in time.
    pub fn wait_until_healthy(&self) -> Result<()> {
        eventually("there are three voters and a leader", || {
            let members = self.members()?;
            let is_healthy = members.len() == 3
                && members
                    .iter()
                    .all(|one| one["role"] == "voter" && one["appliedIndex"].is_u64())
                && members.iter().any(|one| one["leader"] == true);
            ensure!(is_healthy, "{members:?}");
            Ok(())
        })
    }

    /// Waits until all servers have the same objects.
    ///
    /// # Errors
    /// If they still differ after the timeout.
    pub fn wait_until_in_sync(&self) -> Result<()> {
        eventually("all servers have the same objects", || {
            let lists = self
                .apis()
                .iter()
                .map(|api| {
                    Ok(api
                        .get("/api/v1/namespaces/default/configmaps?resourceVersion=0")?
                        .json()?["items"]
                        .take())
                })
                .collect::<Result<Vec<Value>>>()?;
            ensure!(lists.windows(2).all(|pair| pair[0] == pair[1]), "{lists:?}");
            Ok(())
        })
    }

    fn process(&mut self, server: usize) -> Result<Process> {
        self.running[server - 1]
            .take()
            .context("the server is not running")
    }

    /// Kills a server.
    ///
    /// # Errors
    /// If it is not running.
    pub fn kill(&mut self, server: usize) -> Result<()> {
        self.process(server)?.kill()
    }

    /// Stops a server gracefully.
    ///
    /// # Errors
    /// If its exit status is not 0.
    pub fn stop(&mut self, server: usize) -> Result<()> {
        self.process(server)?.stop(Signal::SIGTERM)
    }

    /// Sends a signal to a server.
    ///
    /// # Errors
    /// If it is not running.
    pub fn signal(&self, server: usize, signal: Signal) -> Result<()> {
        self.running[server - 1]
            .as_ref()
            .context("the server is not running")?
            .signal(signal)
    }

    /// Number of leadership transfers because of a slow or full disk, from the server's metrics.
    ///
    /// # Errors
    /// If the metric is missing.
    pub fn leader_transfers(&self, server: usize) -> Result<u64> {
        let text = self.api(server).get("/metrics")?.text();
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("orlop_store_leader_transfers_total "));
        Ok(line
            .with_context(|| format!("the metric is missing in: {text}"))?
            .parse()?)
    }

    /// Starts a stopped server with its existing data.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn restart(&mut self, server: usize) -> Result<()> {
        let name = self.names[server - 1].clone();
        self.running[server - 1] = Some(self.hosts.server(server, &name, None)?);
        Ok(())
    }

    /// Starts a server with its existing data if it has exited.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn restart_if_stopped(&mut self, server: usize) -> Result<()> {
        if let Some(process) = &mut self.running[server - 1]
            && process.check_running().is_ok()
        {
            return Ok(());
        }
        self.running[server - 1] = None;
        self.restart(server)
    }

    /// Removes a server from the cluster.
    ///
    /// # Errors
    /// If `orlop member remove` fails.
    pub fn remove(&self, server: usize) -> Result<()> {
        let other = server % 3 + 1;
        let kubeconfig = self.hosts.kubeconfig(other, &self.names[other - 1])?;
        let kubeconfig = kubeconfig.to_string_lossy().into_owned();
        let name = &self.names[server - 1];
        self.hosts
            .orlop_ok(
                other,
                &["member", "remove", name, "--kubeconfig", &kubeconfig],
            )
            .map(|_| ())
    }

    /// Waits until a server exits, and returns its output.
    ///
    /// # Errors
    /// If it does not exit in time.
    pub fn wait_for_exit(&mut self, server: usize) -> Result<String> {
        let mut process = self.process(server)?;
        process.wait_for_exit()?;
        Ok(process.output())
    }

    /// Names and resourceVersions of the ConfigMaps, read from one server.
    ///
    /// # Errors
    /// If the server does not respond.
    pub fn config_maps(&self, server: usize) -> Result<Vec<String>> {
        let list = self
            .api(server)
            .get("/api/v1/namespaces/default/configmaps")?
            .json()?;
        let name = |item: &Value| {
            format!(
                "{} {}",
                item["metadata"]["name"], item["metadata"]["resourceVersion"]
            )
        };
        Ok(list["items"]
            .as_array()
            .context("not a list")?
            .iter()
            .map(name)
            .collect())
    }

    /// Runs `orlop member recover`: forces a new cluster with the data of this server. All servers must be stopped.
    ///
    /// # Errors
    /// If the command fails, or succeeds without `--force-new-cluster`.
    pub fn recover(&self, server: usize) -> Result<()> {
        let dir = self
            .hosts
            .data_dir(&self.names[server - 1])
            .to_string_lossy()
            .into_owned();
        let unconfirmed = self
            .hosts
            .orlop(server, &["member", "recover", "--data-dir", &dir])?;
        ensure!(
            !unconfirmed.status.success(),
            "member recover does not require --force-new-cluster"
        );
        self.hosts
            .orlop_ok(
                server,
                &[
                    "member",
                    "recover",
                    "--data-dir",
                    &dir,
                    "--force-new-cluster",
                ],
            )
            .map(|_| ())
    }

    /// Starts a server whose start must fail, and returns its output.
    ///
    /// # Errors
    /// If it does not exit, or its exit status is 0.
    pub fn expect_start_failure(&self, server: usize) -> Result<String> {
        let dir = self
            .hosts
            .data_dir(&self.names[server - 1])
            .to_string_lossy()
            .into_owned();
        let mut process = self.hosts.start(
            server,
            "refused",
            &["server", "--disable-agent", "--data-dir", &dir],
        )?;
        let status = process.wait_for_exit()?;
        ensure!(
            !status.success(),
            "the exit status of a removed server is 0"
        );
        Ok(process.output())
    }

    /// Starts a new server on a host whose previous server was removed. It joins with a new name and empty data.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn rejoin(&mut self, server: usize) -> Result<()> {
        self.names[server - 1].push_str("-new");
        self.join(server)
    }

    /// Blocks all messages from a server to the others, or unblocks them. The server still receives theirs.
    ///
    /// # Errors
    /// If the kernel rejects the change.
    pub fn block_outgoing(&self, server: usize, blocked: bool) -> Result<()> {
        let others: Vec<Ipv4Addr> = (1..=3)
            .filter(|other| *other != server)
            .map(|other| self.hosts.address(other))
            .collect();
        let netns = self.hosts.netns(server).to_owned();
        netns::within(&netns, move || {
            others
                .iter()
                .try_for_each(|other| netns::blackhole(*other, blocked))
        })
    }

    /// Moves the store of a stopped server to a small disk.
    ///
    /// # Errors
    /// If the files cannot be moved or the disk cannot be mounted.
    pub fn move_to_small_disk(&self, server: usize) -> Result<()> {
        let mount = format!("mount -t tmpfs -o {SMALL_DISK_SIZE} small store");
        self.in_data_dir(
            server,
            &format!("{COPY_ASIDE}; {mount}; cp -a aside/. store; rm -r aside"),
        )
    }

    /// Fills the small disk of a server completely.
    ///
    /// # Errors
    /// If writing ends for another reason.
    pub fn fill_small_disk(&self, server: usize) -> Result<()> {
        self.in_data_dir(
            server,
            "mountpoint store; LC_ALL=C cat /dev/zero 2>&1 > store/ballast.partial | grep 'No space'",
        )
    }

    /// Frees the space again.
    ///
    /// # Errors
    /// If the file cannot be deleted.
    pub fn free_small_disk(&self, server: usize) -> Result<()> {
        self.in_data_dir(server, "rm -f store/ballast.partial")
    }

    /// Moves the store of a stopped server back to the normal disk.
    ///
    /// # Errors
    /// If the files cannot be moved.
    pub fn move_from_small_disk(&self, server: usize) -> Result<()> {
        self.in_data_dir(
            server,
            &format!("{COPY_ASIDE}; umount store; rm -r store; mv aside store"),
        )
    }

    /// Runs a shell script on the host of a server, in its data directory.
    fn in_data_dir(&self, server: usize, script: &str) -> Result<()> {
        let dir = self.hosts.data_dir(&self.names[server - 1]);
        self.hosts
            .shell(server, &format!("cd {}; {script}", dir.display()))
    }
}
