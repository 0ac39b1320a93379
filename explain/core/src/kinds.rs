//! Explanations, one file per kind. Each is registered here in one line.

// Pods and workloads.
pub(crate) mod pod;

// Scheduling, nodes and volumes.
pub(crate) mod backups;
mod node;
mod overlay_network;
mod persistent_volume;
mod persistent_volume_claim;
mod scheduling;
mod storage_class;
mod volume_snapshot;
pub(crate) mod volumes;

// Services, routes and connections.
mod alternatives;
mod backend;
mod connection;
mod gateway;
mod ingress;
mod network_policy;
mod route;
mod service;
mod service_cidr;
mod tls_secret;

// Workloads, admission, access and deletion.
pub(crate) mod app;
mod autoscaler;
pub(crate) mod compose;
mod cron_job;
mod daemon_set;
mod deletion;
mod deployment;
mod disruption_budget;
pub(crate) mod failed_revision;
mod job;
mod rbac;
mod refusal;
mod replica_set;
mod resource_quota;
mod stateful_set;
mod webhook_configuration;
mod workload;

// Images and builds.
mod build;
pub(crate) mod image;
mod template_images;

// Parts of the cluster that are no objects.
mod alerting;
mod components;
mod keys;
pub(crate) mod reboot;
mod restored_cluster;
mod servers;
mod upgrade;

// Everything else.
mod other_kind;
pub(crate) mod symptoms;
mod warnings;

use apiserver_core::cluster_state::orlop_registry;

use crate::context::Registry;

/// Returns all explanations.
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    // Pods and workloads.
    registry.add(compose::explain_pod);

    // Scheduling, nodes and volumes.
    registry.add(node::explain);
    registry.add_amendment(overlay_network::amend_node);
    registry.add_amendment(node::amend);
    registry.add_amendment(node::amend_storage);
    registry.add_amendment(reboot::amend);
    registry.add(persistent_volume::explain);
    registry.add(persistent_volume_claim::explain);
    registry.add_amendment(persistent_volume_claim::amend);
    registry.add_amendment(backups::amend_namespace);
    registry.add_for_cluster(backups::check_schedule);
    registry.add(storage_class::explain);
    registry
        .add_json(
            volume_snapshot::GROUP,
            "VolumeSnapshot",
            volume_snapshot::explain,
        )
        .only_when_asked();

    // Services, routes and connections.
    registry.add(service::explain);
    registry.add(network_policy::explain);
    registry.add(ingress::explain);
    registry.add(gateway::explain);
    registry.add(route::explain::<api_typed::gateway_api::GrpcRoute>);
    registry.add(route::explain::<api_typed::gateway_api::HttpRoute>);
    registry.add(route::explain::<api_typed::gateway_api::TcpRoute>);
    registry.add(route::explain::<api_typed::gateway_api::TlsRoute>);
    registry.set_for_connections(connection::explain);

    // Workloads, admission, access and deletion.
    registry.add(app::explain);
    registry.add_amendment(compose::amend_app);
    registry.add(deployment::explain);
    registry.add(replica_set::explain);
    registry.add(replica_set::explain_replication_controller);
    registry.add(stateful_set::explain);
    registry.add(daemon_set::explain);
    registry.add(job::explain);
    registry.add(cron_job::explain);
    registry.add(autoscaler::explain);
    registry.add(disruption_budget::explain);
    registry.add_json("", "ResourceQuota", resource_quota::explain);
    for kind in [
        webhook_configuration::MUTATING,
        webhook_configuration::VALIDATING,
    ] {
        registry.add_json(
            webhook_configuration::GROUP,
            kind,
            webhook_configuration::explain,
        );
    }
    registry
        .add(rbac::explain_service_account)
        .only_when_asked();
    registry
        .add_json(rbac::GROUP, "RoleBinding", rbac::explain_binding)
        .only_when_asked();
    registry
        .add_json(rbac::GROUP, "ClusterRoleBinding", rbac::explain_binding)
        .only_when_asked();
    registry.add(deletion::explain_namespace);
    registry.add_for_terminating(deletion::explain_finalizers);

    // Images and builds.
    registry.add_json(orlop_registry::GROUP, image::KIND, image::explain);
    registry
        .add_json(orlop_registry::GROUP, build::KIND, build::explain)
        .record_kind(build::is_current);
    registry.add_amendment(template_images::amend);

    // Parts of the cluster that are no objects.
    registry.add_for_cluster(servers::check);
    registry.add_for_cluster(components::check);
    registry.add_for_cluster(keys::check);
    registry.add_for_cluster(upgrade::check);
    registry.add_for_cluster(alerting::check);
    registry.add_for_cluster(restored_cluster::check);
    registry.add_amendment(restored_cluster::amend);

    // Everything else.
    registry.set_for_other_kinds(other_kind::explain);
    registry
}

#[test]
fn no_kind_is_registered_twice() {
    let registry = registry();
    let distinct: std::collections::BTreeSet<_> = registry.kinds().collect();
    assert_eq!(distinct.len(), registry.kinds().count());
}
