//! List of all controllers. To add one, write its file and add its line to [`register`].

use api::rbac::ComponentRole;

use crate::controller::Controller;
use crate::gateway;
use crate::settings::ControllerSettings;
use crate::{
    attach_detach, certificate_signing_request, crd_finalizer, cron_job, daemon_set, deployment, disruption,
    endpoint, endpoint_slice, ephemeral_volume, garbage_collector, horizontal_pod_autoscaler, job,
    load_balancer, local_storage_class, local_volume, namespace, node_ipam, node_lifecycle,
    persistent_volume, pod_certificate_cleaner, pod_gc, pv_protection, pvc_protection, replica_set,
    replication_controller, resource_quota, root_ca, service_account, stale_disruption, stateful_set,
    taint_eviction, ttl_after_finished, vac_protection,
};

/// Receives the controllers.
pub trait Registry {
    /// Adds a controller, which `new` creates from the settings.
    fn add<C: Controller>(&mut self, new: impl FnOnce(&ControllerSettings) -> C);
}

/// Registers all controllers.
pub fn register(registry: &mut impl Registry) {
    registry.add(|_| deployment::DeploymentController);
    registry.add(|_| replica_set::ReplicaSetController);
    registry.add(|_| replication_controller::ReplicationManager);
    registry.add(|_| persistent_volume::PersistentVolumeBinder);
    registry.add(|_| attach_detach::AttachDetachController::default());
    registry.add(|_| ephemeral_volume::EphemeralVolumeController);
    registry.add(|_| pvc_protection::PvcProtection);
    registry.add(|_| pv_protection::PvProtection);
    registry.add(|_| vac_protection::VacProtection);
    registry.add(|_| daemon_set::DaemonSetController::default());
    registry.add(|_| stateful_set::StatefulSetController::default());
    registry.add(|_| job::JobController::default());
    registry.add(|_| cron_job::CronJobController::default());
    registry.add(|_| ttl_after_finished::TtlAfterFinishedController);
    registry.add(|_| endpoint::EndpointController);
    registry.add(|_| endpoint_slice::EndpointSliceController);
    registry.add(load_balancer::LoadBalancerController::new);
    registry.add(|_| gateway::classes::ClassController);
    registry.add(|_| gateway::ingress::IngressController::default());
    registry.add(|_| gateway::gateway_api::GatewayController::default());
    registry.add(|_| horizontal_pod_autoscaler::HorizontalController::default());
    registry.add(|_| namespace::NamespaceController);
    registry.add(|_| crd_finalizer::CrdFinalizer::default());
    registry.add(|_| garbage_collector::GarbageCollector::default());
    registry.add(node_lifecycle::NodeLifecycleController::new);
    registry.add(|_| taint_eviction::TaintEvictionController::default());
    registry.add(|_| disruption::DisruptionController);
    registry.add(|_| stale_disruption::StaleDisruptionController);
    registry.add(pod_gc::PodGarbageCollector::new);
    registry.add(certificate_signing_request::CertificateController::new);
    registry.add(|_| pod_certificate_cleaner::PodCertificateCleaner);
    registry.add(|_| service_account::ServiceAccountController);
    registry.add(root_ca::RootCaPublisher::new);
    registry.add(node_ipam::NodeIpamController::new);
    registry.add(|_| local_storage_class::LocalStorageClassController);
    registry.add(|_| local_volume::LocalVolumeController);
    registry.add(|_| resource_quota::ResourceQuotaController);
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
