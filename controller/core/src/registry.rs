//! List of all controllers. To add one, declare its module in `lib.rs` and add its line to [`register`].

use api::rbac::ComponentRole;

use crate::controller::Controller;
use crate::settings::ControllerSettings;

/// Receives the controllers.
pub trait Registry {
    /// Adds a controller, which `new` creates from the settings.
    fn add<C: Controller>(&mut self, new: impl FnOnce(&ControllerSettings) -> C);
}

/// Registers all controllers.
pub fn register(registry: &mut impl Registry) {
    registry.add(|_| crate::deployment::DeploymentController);
    registry.add(|_| crate::replica_set::ReplicaSetController);
    registry.add(|_| crate::replication_controller::ReplicationManager);
    registry.add(|_| crate::persistent_volume::PersistentVolumeBinder);
    registry.add(|_| crate::attach_detach::AttachDetachController::default());
    registry.add(|_| crate::ephemeral_volume::EphemeralVolumeController);
    registry.add(|_| crate::pvc_protection::PvcProtection);
    registry.add(|_| crate::pv_protection::PvProtection);
    registry.add(|_| crate::vac_protection::VacProtection);
    registry.add(|_| crate::daemon_set::DaemonSetController::default());
    registry.add(|_| crate::stateful_set::StatefulSetController::default());
    registry.add(|_| crate::job::JobController::default());
    registry.add(|_| crate::cron_job::CronJobController::default());
    registry.add(|_| crate::ttl_after_finished::TtlAfterFinishedController);
    registry.add(|_| crate::endpoint::EndpointController);
    registry.add(|_| crate::endpoint_slice::EndpointSliceController);
    registry.add(crate::load_balancer::LoadBalancerController::new);
    registry.add(|_| crate::gateway::classes::ClassController);
    registry.add(|_| crate::gateway::ingress::IngressController::default());
    registry.add(|_| crate::gateway::gateway_api::GatewayController::default());
    registry.add(|_| crate::horizontal_pod_autoscaler::HorizontalController::default());
    registry.add(|_| crate::namespace::NamespaceController);
    registry.add(|_| crate::crd_finalizer::CrdFinalizer::default());
    registry.add(|_| crate::garbage_collector::GarbageCollector::default());
    registry.add(crate::node_lifecycle::NodeLifecycleController::new);
    registry.add(|_| crate::taint_eviction::TaintEvictionController::default());
    registry.add(|_| crate::disruption::DisruptionController);
    registry.add(|_| crate::stale_disruption::StaleDisruptionController);
    registry.add(crate::pod_gc::PodGarbageCollector::new);
    registry.add(crate::certificate_signing_request::CertificateController::new);
    registry.add(|_| crate::pod_certificate_cleaner::PodCertificateCleaner);
    registry.add(|_| crate::service_account::ServiceAccountController);
    registry.add(crate::root_ca::RootCaPublisher::new);
    registry.add(crate::node_ipam::NodeIpamController::new);
    registry.add(|_| crate::local_storage_class::LocalStorageClassController);
    registry.add(|_| crate::local_volume::LocalVolumeController);
    registry.add(|_| crate::volume_snapshot::VolumeSnapshotController);
    registry.add(|_| crate::resource_quota::ResourceQuotaController);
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
    use crate::manager::ControllerManager;

    #[test]
    fn names_are_unique_and_roles_allow_to_watch_the_declared_kinds() {
        let manager = ControllerManager::new(&ControllerSettings::default());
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
