//! List of all controllers. To add one, declare its module in the file of its group and add its
//! line to [`manager`].

use api::rbac::ComponentRole;

use crate::framework::manager::ControllerManager;
use crate::framework::settings::ControllerSettings;
use crate::{cluster, network, storage, workloads};

/// Returns a manager with all controllers.
pub fn manager(settings: &ControllerSettings) -> ControllerManager {
    let mut manager = ControllerManager::default();
    manager.add(workloads::deployment::DeploymentController::default());
    manager.add(workloads::replica_set::ReplicaSetController::default());
    manager.add(workloads::replication_controller::ReplicationManager::default());
    manager.add(storage::persistent_volume::PersistentVolumeBinder);
    manager.add(storage::attach_detach::AttachDetachController::default());
    manager.add(storage::ephemeral_volume::EphemeralVolumeController);
    manager.add(storage::pvc_protection::PvcProtection);
    manager.add(storage::pv_protection::PvProtection);
    manager.add(storage::vac_protection::VacProtection);
    manager.add(workloads::daemon_set::DaemonSetController::default());
    manager.add(workloads::stateful_set::StatefulSetController::default());
    manager.add(workloads::job::JobController::default());
    manager.add(workloads::cron_job::CronJobController::default());
    manager.add(workloads::ttl_after_finished::TtlAfterFinishedController::default());
    manager.add(network::endpoint::EndpointController);
    manager.add(network::endpoint_slice::EndpointSliceController::default());
    manager.add(network::scale_to_zero::ScaleToZeroController::default());
    manager.add(network::dns_service::DnsServiceController);
    manager.add(network::load_balancer::LoadBalancerController::new(
        settings,
    ));
    manager.add(network::network_attachment::NetworkAttachmentController);
    manager.add(network::gateway::classes::ClassController);
    manager.add(network::gateway::ingress::IngressController::default());
    manager.add(network::gateway::gateway_api::GatewayController::default());
    manager.add(workloads::horizontal_pod_autoscaler::HorizontalController::default());
    manager.add(cluster::namespace::NamespaceController);
    manager.add(cluster::crd_finalizer::CrdFinalizer::default());
    manager.add(cluster::garbage_collector::GarbageCollector::default());
    manager.add(cluster::node_lifecycle::NodeLifecycleController::new(
        settings,
    ));
    manager.add(cluster::taint_eviction::TaintEvictionController::default());
    manager.add(workloads::disruption::DisruptionController);
    manager.add(workloads::stale_disruption::StaleDisruptionController);
    manager.add(cluster::pod_gc::PodGarbageCollector::default());
    manager.add(cluster::certificate_signing_request::CertificateController::new(settings));
    manager.add(cluster::pod_certificate_cleaner::PodCertificateCleaner);
    manager.add(cluster::service_account::ServiceAccountController);
    manager.add(cluster::service_account_token::TokenController::new(
        settings,
    ));
    manager.add(cluster::root_ca::RootCaPublisher::new(settings));
    manager.add(network::node_ipam::NodeIpamController::new(settings));
    manager.add(network::service_cidr::ServiceCidrController::new(settings));
    manager.add(storage::local_storage_class::LocalStorageClassController);
    manager.add(storage::local_volume::LocalVolumeController);
    manager.add(storage::volume_replication::VolumeReplicationController::default());
    manager.add(storage::auto_expand::AutoExpandController);
    manager.add(storage::shared_claims::SharedClaimController::default());
    manager.add(storage::volume_export::VolumeExportController::default());
    manager.add(storage::volume_snapshot::VolumeSnapshotController);
    manager.add(cluster::pod_resource_claims::PodResourceClaimsController);
    manager.add(cluster::resource_claim::ResourceClaimController);
    manager.add(cluster::device_taint_eviction::DeviceTaintEvictionController::default());
    manager.add(cluster::resource_quota::ResourceQuotaController);
    manager.add(workloads::app::AppController::new(settings));
    manager.add(workloads::auto_rollback::AutoRollbackController::new(
        settings,
    ));
    manager.add(cluster::preview::PreviewController::default());
    manager
}

/// Returns the RBAC roles of all controllers.
pub fn roles() -> Vec<ComponentRole> {
    let manager = manager(&ControllerSettings::default());
    manager
        .controllers()
        .iter()
        .map(|controller| ComponentRole {
            service_account: controller.name,
            rules: controller.rules,
        })
        .collect()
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
                    let is_allowed =
                        rules.any(|rule| rule.allows(verb, &resource.group, &resource.plural));
                    assert!(
                        is_allowed,
                        "{name} watches {resource}, but its RULES do not allow it to {verb} them"
                    );
                }
            }
        }
    }
}
