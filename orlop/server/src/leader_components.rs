//! Control plane components that run on one server at a time, the one that holds the Lease: scheduler, controllers,
//! scheduled backups, alerts, the maintenance of images, and the component that applies manifests.

#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use admin_types::leader_records::{CONTROLLER_LEASE, SCHEDULER_LEASE, SERVER_LEASE};
use anyhow::Result;
use api::component::certificate_request::CertificateRequest;
use api::rbac::ComponentRole;
use apiserver::pki::CertificateAuthority;
use apiserver::{Identity, InProcessService, Registry, User};
use clap::Args;
use client::core::leader_election::LeaderTerm;
use client::{Client, InformerFactory};
use controller::{
    CertificateIssuer, CidrSet, ControllerSettings, IssueError, LoadBalancerOptions,
    NodeLifecycleOptions,
};
use formats::cidr::{IpFamily, IpNet};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::error;

use crate::auto_reboot;
use crate::backup_checks;
use crate::backup_commands::BackupCommands;
use crate::backup_metrics;
use crate::informers::shared_informers;
use crate::leader_election::ElectedRunner;
use crate::record_writer;
use crate::scheduled_backups::ScheduledBackups;
use crate::scheduling_args::SchedulingArgs;
use config::cluster_network::{ClusterNetwork, node_prefix};
use manifests::ManifestApplier;

/// User of the controllers' shared informers. In a server, the scheduler uses the same informers.
pub const MANAGER: &str = "system:kube-controller-manager";
/// User of the scheduler.
pub const SCHEDULER: &str = "system:kube-scheduler";
/// User that applies the manifests of the data directory. They may contain anything, so it is an administrator.
const MANIFEST_APPLIER: &str = "system:orlop:manifests";
/// User that writes the records for `orlop status`, and the events of scheduled backups.
const STATUS_WRITER: &str = "system:orlop:status";
/// User that drains nodes for automatic reboots.
const REBOOTER: &str = "system:orlop:auto-reboot";

/// Components that a server does not run, because they run as separate processes.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisabledComponents {
    /// Do not run the scheduler in this process; use `orlop kube-scheduler`
    #[arg(long)]
    pub disable_scheduler: bool,
    /// Do not run the controllers in this process; use `orlop kube-controller-manager`
    #[arg(long)]
    pub disable_controller: bool,
}

/// Configuration of the components.
#[derive(Clone)]
pub struct LeaderComponents {
    /// API server of this process.
    pub service: InProcessService,
    /// Image registry of this process.
    pub registry: Arc<Registry>,
    /// Cluster CA.
    pub ca: Arc<CertificateAuthority>,
    /// CIDRs and DNS of the cluster.
    pub networks: ClusterNetwork,
    /// Settings of the node lifecycle controller.
    pub node_lifecycle: NodeLifecycleOptions,
    /// Settings of the load balancer controller.
    pub load_balancer: LoadBalancerOptions,
    /// Holder identity of this server in the Lease. Must be unique, even among servers with the same name.
    pub identity: String,
    /// Raft leader of the store.
    pub raft_leader: watch::Receiver<store::LeaderStatus>,
    /// Components that run as separate processes.
    pub disabled: DisabledComponents,
    /// Flags of the scheduler.
    pub scheduling: SchedulingArgs,
    /// Directory with manifests to apply.
    pub manifests: PathBuf,
    /// Starts backups, and the checks of their repository.
    pub backups: BackupCommands,
}

/// The cluster's CA, as the issuer of the built-in signers.
#[derive(derive_more::Debug)]
#[debug("ClusterIssuer {{ .. }}")]
struct ClusterIssuer(Arc<CertificateAuthority>);

// === impl ClusterIssuer ===

impl CertificateIssuer for ClusterIssuer {
    fn issue(
        &self,
        request: &CertificateRequest,
        usages: &[String],
        validity: RangeInclusive<Timestamp>,
    ) -> Result<String, IssueError> {
        let period = (*validity.start()).into()..=(*validity.end()).into();
        self.0
            .issue_requested(request, usages, period)
            .map_err(|error| IssueError(error.into()))
    }
}

// === impl LeaderComponents ===

impl LeaderComponents {
    /// Takes part in the leader election, and runs the components while this server is elected. Returns when `stopping`
    /// is cancelled, or as soon as a component exits unexpectedly.
    pub async fn run(self, stopping: CancellationToken) {
        // Unlike the components, this runs on each server.
        if !self.networks.is_test() {
            let checks = backup_checks::run(self.backups.clone(), self.status_writer());
            tokio::spawn(stopping.clone().run_until_cancelled_owned(checks));
        }

        let candidate = ElectedRunner {
            client: self.client(User::authenticated(MANAGER, &[])),
            lease: SERVER_LEASE,
            identity: self.identity.clone(),
            raft_leader: Some(self.raft_leader.clone()),
            // The controllers publish the CA bundle that they were started with.
            outdated: Some(self.ca.changes()),
        };
        if let Err(error) = candidate
            .run(stopping, |term, shutdown| self.start(term, shutdown))
            .await
        {
            error!("failed to start scheduler and controllers: {error:#}");
        }
    }

    fn start(&self, term: &LeaderTerm, shutdown: &CancellationToken) -> Result<JoinSet<()>> {
        let mut running = JoinSet::new();
        let informers = shared_informers(self.client(User::authenticated(MANAGER, &[])));
        running.spawn(backup_metrics::follow_claims(
            informers.clone(),
            shutdown.clone(),
        ));
        let is_test = self.networks.is_test();
        if !is_test {
            let alerter = self.client(User::authenticated(apiserver::ALERTS, &[]));
            running.spawn(alerts::run(
                alerter.with_fencing(term),
                informers.clone(),
                shutdown.clone(),
            ));
            let rebooter = self.client(User::authenticated(
                REBOOTER,
                &["system:masters".to_owned()],
            ));
            let reboots = auto_reboot::run(rebooter.with_fencing(term), informers.clone());
            tokio::spawn(shutdown.clone().run_until_cancelled_owned(reboots));
        }
        running.spawn(self.registry.clone().maintain(shutdown.clone()));
        if !self.disabled.disable_scheduler {
            let client = self
                .client(User::authenticated(SCHEDULER, &[]))
                .with_fencing(term);
            spawn_scheduler(
                &mut running,
                self.scheduling,
                &client,
                informers.clone(),
                shutdown,
            );
        }
        if !self.disabled.disable_controller {
            let mut settings = ControllerSettings {
                cluster_cidrs: node_cidr_sets(&self.networks)?,
                root_ca: self.ca.ca_pem(),
                certificate_issuer: Some(Arc::new(ClusterIssuer(self.ca.clone()))),
                node_lifecycle: self.node_lifecycle.clone(),
                load_balancer: self.load_balancer.clone(),
                awaits_nodes: true,
            };
            if is_test {
                // The original announces these addresses.
                settings.load_balancer.pool.clear();
            }
            let this = self.clone();
            let term = term.clone();
            let service_account_client = move |name: &str| {
                this.client(User::service_account("kube-system", name))
                    .with_fencing(&term)
            };
            spawn_controllers(
                &mut running,
                settings,
                is_test,
                service_account_client,
                informers.clone(),
                shutdown,
            );
        }
        let administrator = User::authenticated(MANIFEST_APPLIER, &["system:masters".to_owned()]);
        let client = self.client(administrator).with_fencing(term);
        let manifests = ManifestApplier::new(self.manifests.clone(), &client);
        running.spawn(manifests.run(shutdown.clone()));
        let client = self.status_writer().with_fencing(term);
        let backups = ScheduledBackups {
            commands: self.backups.clone(),
            client: client.clone(),
            identity: self.identity.clone(),
        };
        if !is_test {
            running.spawn(backups.run(informers, shutdown.clone()));
        }
        let disabled = [
            (self.disabled.disable_scheduler, SCHEDULER_LEASE),
            (self.disabled.disable_controller, CONTROLLER_LEASE),
        ];
        let standalone = disabled
            .iter()
            .filter(|(is_disabled, _)| *is_disabled)
            .map(|(_, lease)| (*lease).to_owned());
        let publish = record_writer::publish(client, standalone.collect());
        // Not in `running`, where a task that ends is a failed component.
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(publish));
        Ok(running)
    }

    fn status_writer(&self) -> Client {
        self.client(User::authenticated(
            STATUS_WRITER,
            &["system:masters".to_owned()],
        ))
    }

    fn client(&self, user: User) -> Client {
        in_process_client(self.service.clone(), user)
    }
}

/// Returns an in-process client with the identity of `user`.
pub fn in_process_client(service: InProcessService, user: User) -> Client {
    Client::in_process(service, move |extensions| {
        extensions.insert(Identity(user.clone()));
    })
}

/// Returns the allocators of the nodes' pod CIDRs, one for each IP family.
///
/// # Errors
/// When the cluster's pod CIDR is invalid or too small.
pub fn node_cidr_sets(networks: &ClusterNetwork) -> anyhow::Result<Vec<CidrSet>> {
    let set = |cidr: IpNet| {
        Ok(CidrSet::new(
            &cidr.to_string(),
            node_prefix(IpFamily::of(cidr)),
        )?)
    };
    networks.pod_cidrs()?.into_iter().map(set).collect()
}

/// Runs the scheduler in `running` until `shutdown`. Logs an error if it exits earlier.
pub fn spawn_scheduler(
    running: &mut JoinSet<()>,
    arguments: SchedulingArgs,
    client: &Client,
    informers: InformerFactory,
    shutdown: &CancellationToken,
) {
    let client = client.with_user_agent("kube-scheduler");
    let scheduler = scheduler::run(arguments.config(), client, informers, shutdown.clone());
    running.spawn(async move {
        if let Err(error) = scheduler.await {
            error!(error = &error as &dyn std::error::Error, "scheduler exited");
        }
    });
}

/// Returns the RBAC roles of everything that [`spawn_controllers`] runs.
pub fn controller_roles() -> Vec<ComponentRole> {
    controller::roles()
        .into_iter()
        .chain([acme::ROLE])
        .collect()
}

/// Runs the controllers in `running` until `shutdown`. Logs an error if they exit earlier. `service_account_client`
/// returns the client of the ServiceAccount with this name. A test restore (`is_test`) orders no certificates.
pub fn spawn_controllers(
    running: &mut JoinSet<()>,
    settings: ControllerSettings,
    is_test: bool,
    service_account_client: impl Fn(&str) -> Client + Send + 'static,
    informers: InformerFactory,
    shutdown: &CancellationToken,
) {
    if !is_test {
        let acme_client = service_account_client(acme::ROLE.service_account);
        running.spawn(acme::run(acme_client, informers.clone(), shutdown.clone()));
    }
    // Tools such as Argo CD recognize the fields of controllers by this manager name.
    let client =
        move |name: &str| service_account_client(name).with_user_agent("kube-controller-manager");
    let controllers = controller::run(settings, Box::new(client), informers, shutdown.clone());
    running.spawn(async move {
        if let Err(error) = controllers.await {
            error!(
                error = &error as &dyn std::error::Error,
                "controllers exited"
            );
        }
    });
}
