//! List of all controllers. To add one, declare its module in the file of its group and add its line to [`register`].

use api::rbac::ComponentRole;

use crate::framework::controller::{Controller, Registry};
use crate::framework::manager::{ControllerManager, ManagerBuilder};
use crate::framework::settings::ControllerSettings;
use crate::{cluster, network, storage, workloads};

/// Registers all controllers.
pub fn register(registry: &mut impl Registry) {
    registry.add(|_| workloads::deployment::DeploymentController::default());
    registry.add(|_| workloads::replica_set::ReplicaSetController::default());
    registry.add(|_| workloads::replication_controller::ReplicationManager::default());
    registry.add(|_| storage::persistent_volume::PersistentVolumeBinder);
    registry.add(|_| storage::attach_detach::AttachDetachController::default());
    registry.add(|_| storage::ephemeral_volume::EphemeralVolumeController);
    registry.add(|_| storage::pvc_protection::PvcProtection);
    registry.add(|_| storage::pv_protection::PvProtection);
    registry.add(|_| storage::vac_protection::VacProtection);
    registry.add(|_| workloads::daemon_set::DaemonSetController::default());
    registry.add(|_| workloads::stateful_set::StatefulSetController::default());
    registry.add(|_| workloads::job::JobController::default());
    registry.add(|_| workloads::cron_job::CronJobController::default());
    registry.add(|_| workloads::ttl_after_finished::TtlAfterFinishedController::default());
    registry.add(|_| network::endpoint::EndpointController);
    registry.add(|_| network::endpoint_slice::EndpointSliceController::default());
    registry.add(|_| network::scale_to_zero::ScaleToZeroController::default());
    registry.add(|_| network::dns_service::DnsServiceController);
    registry.add(network::load_balancer::LoadBalancerController::new);
    registry.add(|_| network::network_attachment::NetworkAttachmentController);
    registry.add(|_| network::gateway::classes::ClassController);
    registry.add(|_| network::gateway::ingress::IngressController::default());
    registry.add(|_| network::gateway::gateway_api::GatewayController::default());
    registry.add(|_| workloads::horizontal_pod_autoscaler::HorizontalController::default());
    registry.add(|_| cluster::namespace::NamespaceController);
    registry.add(|_| cluster::crd_finalizer::CrdFinalizer::default());
    registry.add(|_| cluster::garbage_collector::GarbageCollector::default());
    registry.add(cluster::node_lifecycle::NodeLifecycleController::new);
    registry.add(|_| cluster::taint_eviction::TaintEvictionController::default());
    registry.add(|_| workloads::disruption::DisruptionController);
    registry.add(|_| workloads::stale_disruption::StaleDisruptionController);
    registry.add(cluster::pod_gc::PodGarbageCollector::new);
    registry.add(cluster::certificate_signing_request::CertificateController::new);
    registry.add(|_| cluster::pod_certificate_cleaner::PodCertificateCleaner);
    registry.add(|_| cluster::service_account::ServiceAccountController);
    registry.add(cluster::service_account_token::TokenController::new);
    registry.add(cluster::root_ca::RootCaPublisher::new);
    registry.add(network::node_ipam::NodeIpamController::new);
    registry.add(network::service_cidr::ServiceCidrController::new);
    registry.add(|_| storage::local_storage_class::LocalStorageClassController);
    registry.add(|_| storage::local_volume::LocalVolumeController);
    registry.add(|_| storage::volume_replication::VolumeReplicationController::default());
    registry.add(|_| storage::auto_expand::AutoExpandController);
    registry.add(|_| storage::shared_claims::SharedClaimController::default());
    registry.add(|_| storage::volume_export::VolumeExportController);
    registry.add(|_| storage::volume_snapshot::VolumeSnapshotController);
    registry.add(|_| cluster::pod_resource_claims::PodResourceClaimsController);
    registry.add(|_| cluster::resource_claim::ResourceClaimController);
    registry.add(|_| cluster::device_taint_eviction::DeviceTaintEvictionController::default());
    registry.add(|_| cluster::resource_quota::ResourceQuotaController);
    registry.add(|_| workloads::app::AppController::default());
    registry.add(|_| workloads::auto_rollback::AutoRollbackController::default());
    registry.add(|_| cluster::preview::PreviewController::default());
}

/// Creates all controllers, with an empty cache.
pub fn manager(settings: &ControllerSettings) -> ControllerManager {
    let mut builder = ManagerBuilder { settings, manager: ControllerManager::default() };
    register(&mut builder);
    builder.manager
}

/// Returns the RBAC roles of all controllers.
pub fn roles() -> Vec<ComponentRole> {
    struct Roles(Vec<ComponentRole>);
    impl Registry for Roles {
        fn add<C: Controller>(&mut self, _: impl FnOnce(&ControllerSettings) -> C) {
            self.0.push(ComponentRole { service_account: C::NAME, rules: C::RULES });
        }
    }
    let mut roles = Roles(Vec::new());
    register(&mut roles);
    roles.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_roles_allow_to_watch_the_declared_kinds() {
        let manager = manager(&ControllerSettings::default());
        let controllers = manager.controllers();
        for (index, controller) in controllers.iter().enumerate() {
            let name = controller.name;
            assert_eq!(
                controllers.iter().position(|each| each.name == name),
                Some(index),
                "{name} is used twice"
            );
            for resource in manager.kinds_of(index) {
                for verb in ["list", "watch"] {
                    let mut rules = controller.rules.iter();
                    let is_allowed = rules.any(|rule| rule.allows(verb, &resource.group, &resource.plural));
                    assert!(
                        is_allowed,
                        "{name} watches {resource}, but its RULES do not allow it to {verb} them"
                    );
                }
            }
        }
    }
}
