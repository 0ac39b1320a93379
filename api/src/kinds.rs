//! All built-in kinds, one file each.
//!
//! To add a kind, write its file, declare the module and add it to [`ALL`].

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::kind::Kind;

pub use core::persistent_volume_claim::storage_class_name;
pub use core::service::ip_family_errors;
pub use core::volumes::modes as short_access_modes;

mod prelude;
#[cfg(test)]
pub(crate) mod testing;

mod admissionregistration {
    pub mod match_rules;
    pub mod mutating_admission_policy;
    pub mod mutating_admission_policy_binding;
    pub mod mutating_webhook_configuration;
    pub mod policies;
    pub mod validating_admission_policy;
    pub mod validating_admission_policy_binding;
    pub mod validating_webhook_configuration;
    pub mod webhooks;
}

mod apiextensions {
    pub mod custom_resource_definition;
}

mod apiregistration {
    pub mod api_service;
}

mod apps {
    pub mod controller_revision;
    pub mod daemon_set;
    pub mod deployment;
    pub mod replica_set;
    pub mod stateful_set;
    pub mod workload;
}

mod authentication {
    pub mod self_subject_review;
    pub mod token_review;
}

mod authorization {
    pub mod local_subject_access_review;
    pub mod self_subject_access_review;
    pub mod self_subject_rules_review;
    pub mod subject_access_review;
}

mod autoscaling {
    pub mod horizontal_pod_autoscaler;
}

mod batch {
    pub mod cron_job;
    pub mod job;
}

mod certificates {
    pub mod certificate_signing_request;
    pub mod cluster_trust_bundle;
    pub mod pod_certificate_request;
}

mod coordination {
    pub mod lease;
}

mod core {
    pub mod binding;
    pub mod component_status;
    pub mod config_map;
    pub mod data;
    pub mod endpoints;
    pub mod event;
    pub mod limit_range;
    pub mod namespace;
    pub mod node;
    pub mod persistent_volume;
    pub mod persistent_volume_claim;
    pub mod pod;
    pub mod pod_template;
    pub mod replication_controller;
    pub mod resource_quota;
    pub mod secret;
    pub mod service;
    pub mod service_account;
    pub mod volumes;
}

mod discovery {
    pub mod endpoint_slice;
}

mod flowcontrol {
    pub mod flow_schema;
    pub mod priority_level_configuration;
}

mod networking {
    pub mod ingress;
    pub mod ingress_class;
    pub mod ip_address;
    pub mod network_policy;
    pub mod service_cidr;
}

mod node {
    pub mod runtime_class;
}

mod policy {
    pub mod pod_disruption_budget;
}

mod rbac {
    pub mod bindings;
    pub mod cluster_role;
    pub mod cluster_role_binding;
    pub mod role;
    pub mod role_binding;
    pub mod roles;
}

mod resource {
    pub mod device_checks;
    pub mod device_claims;
    pub mod device_class;
    pub mod device_taint_rule;
    pub mod resource_claim;
    pub mod resource_claim_template;
    pub mod resource_slice;
}

mod scheduling {
    pub mod priority_class;
}

mod storage {
    pub mod csi_driver;
    pub mod csi_node;
    pub mod csi_storage_capacity;
    pub mod storage_class;
    pub mod volume_attachment;
    pub mod volume_attributes_class;
}

mod storagemigration {
    pub mod storage_version_migration;
}

/// All built-in kinds. The first kind of an API group determines the position of the group in discovery.
pub const ALL: &[&Kind] = &[
    &core::binding::KIND,
    &core::config_map::KIND,
    &core::endpoints::KIND,
    &core::event::KIND,
    &core::namespace::KIND,
    &core::node::KIND,
    &core::pod::KIND,
    &core::secret::KIND,
    &core::service_account::KIND,
    &core::service::KIND,
    &core::component_status::KIND,
    &core::limit_range::KIND,
    &core::persistent_volume_claim::KIND,
    &core::persistent_volume::KIND,
    &core::pod_template::KIND,
    &core::replication_controller::KIND,
    &core::resource_quota::KIND,
    &apps::controller_revision::KIND,
    &apps::daemon_set::KIND,
    &apps::deployment::KIND,
    &apps::replica_set::KIND,
    &apps::stateful_set::KIND,
    &authentication::self_subject_review::KIND,
    &authentication::token_review::KIND,
    &authorization::local_subject_access_review::KIND,
    &authorization::self_subject_access_review::KIND,
    &authorization::self_subject_rules_review::KIND,
    &authorization::subject_access_review::KIND,
    &rbac::cluster_role_binding::KIND,
    &rbac::cluster_role::KIND,
    &rbac::role_binding::KIND,
    &rbac::role::KIND,
    &scheduling::priority_class::KIND,
    &coordination::lease::KIND,
    &discovery::endpoint_slice::KIND,
    &autoscaling::horizontal_pod_autoscaler::KIND,
    &batch::cron_job::KIND,
    &batch::job::KIND,
    &policy::pod_disruption_budget::KIND,
    &networking::ingress::KIND,
    &networking::ingress_class::KIND,
    &networking::ip_address::KIND,
    &networking::network_policy::KIND,
    &networking::service_cidr::KIND,
    &storage::csi_driver::KIND,
    &storage::csi_node::KIND,
    &storage::csi_storage_capacity::KIND,
    &storage::storage_class::KIND,
    &storage::volume_attachment::KIND,
    &storage::volume_attributes_class::KIND,
    &node::runtime_class::KIND,
    &admissionregistration::mutating_admission_policy::KIND,
    &admissionregistration::mutating_admission_policy_binding::KIND,
    &admissionregistration::mutating_webhook_configuration::KIND,
    &admissionregistration::validating_admission_policy::KIND,
    &admissionregistration::validating_admission_policy_binding::KIND,
    &admissionregistration::validating_webhook_configuration::KIND,
    &apiextensions::custom_resource_definition::KIND,
    &apiregistration::api_service::KIND,
    &certificates::certificate_signing_request::KIND,
    &certificates::cluster_trust_bundle::KIND,
    &certificates::pod_certificate_request::KIND,
    &flowcontrol::flow_schema::KIND,
    &flowcontrol::priority_level_configuration::KIND,
    &resource::device_class::KIND,
    &resource::device_taint_rule::KIND,
    &resource::resource_claim::KIND,
    &resource::resource_claim_template::KIND,
    &resource::resource_slice::KIND,
    &storagemigration::storage_version_migration::KIND,
];

// Kinds that admission and authorization have rules for.

/// Binding.
pub const BINDING: &Kind = &core::binding::KIND;
/// CertificateSigningRequest.
pub const CERTIFICATE_SIGNING_REQUEST: &Kind = &certificates::certificate_signing_request::KIND;
/// ClusterRole.
pub const CLUSTER_ROLE: &Kind = &rbac::cluster_role::KIND;
/// ClusterRoleBinding.
pub const CLUSTER_ROLE_BINDING: &Kind = &rbac::cluster_role_binding::KIND;
/// PodCertificateRequest.
pub const POD_CERTIFICATE_REQUEST: &Kind = &certificates::pod_certificate_request::KIND;
/// ClusterTrustBundle.
pub const CLUSTER_TRUST_BUNDLE: &Kind = &certificates::cluster_trust_bundle::KIND;
/// CSINode.
pub const CSI_NODE: &Kind = &storage::csi_node::KIND;
/// DaemonSet.
pub const DAEMON_SET: &Kind = &apps::daemon_set::KIND;
/// Deployment.
pub const DEPLOYMENT: &Kind = &apps::deployment::KIND;
/// EndpointSlice.
pub const ENDPOINT_SLICE: &Kind = &discovery::endpoint_slice::KIND;
/// Ingress.
pub const INGRESS: &Kind = &networking::ingress::KIND;
/// IngressClass.
pub const INGRESS_CLASS: &Kind = &networking::ingress_class::KIND;
/// Lease.
pub const LEASE: &Kind = &coordination::lease::KIND;
/// Namespace.
pub const NAMESPACE: &Kind = &core::namespace::KIND;
/// Node.
pub const NODE: &Kind = &core::node::KIND;
/// PersistentVolume.
pub const PERSISTENT_VOLUME: &Kind = &core::persistent_volume::KIND;
/// PersistentVolumeClaim.
pub const PERSISTENT_VOLUME_CLAIM: &Kind = &core::persistent_volume_claim::KIND;
/// Pod.
pub const POD: &Kind = &core::pod::KIND;
/// PriorityClass.
pub const PRIORITY_CLASS: &Kind = &scheduling::priority_class::KIND;
/// ReplicationController.
pub const REPLICATION_CONTROLLER: &Kind = &core::replication_controller::KIND;
/// ResourceClaim.
pub const RESOURCE_CLAIM: &Kind = &resource::resource_claim::KIND;
/// ResourceClaimTemplate.
pub const RESOURCE_CLAIM_TEMPLATE: &Kind = &resource::resource_claim_template::KIND;
/// ResourceSlice.
pub const RESOURCE_SLICE: &Kind = &resource::resource_slice::KIND;
/// Role.
pub const ROLE: &Kind = &rbac::role::KIND;
/// RoleBinding.
pub const ROLE_BINDING: &Kind = &rbac::role_binding::KIND;
/// RuntimeClass.
pub const RUNTIME_CLASS: &Kind = &node::runtime_class::KIND;
/// Secret.
pub const SECRET: &Kind = &core::secret::KIND;
/// Service.
pub const SERVICE: &Kind = &core::service::KIND;
/// StorageClass.
pub const STORAGE_CLASS: &Kind = &storage::storage_class::KIND;
/// ValidatingAdmissionPolicy.
pub const VALIDATING_ADMISSION_POLICY: &Kind =
    &admissionregistration::validating_admission_policy::KIND;
/// VolumeAttributesClass.
pub const VOLUME_ATTRIBUTES_CLASS: &Kind = &storage::volume_attributes_class::KIND;

/// Returns the kind with a group and plural name, in any version.
pub fn find(group: &str, plural: &str) -> Option<&'static Kind> {
    static BY_PLURAL: LazyLock<BTreeMap<(usize, &str, &str), &Kind>> = LazyLock::new(|| {
        let groups = |kind: &&'static Kind| {
            let others = kind.other_versions.iter().map(|other| other.group);
            std::iter::once(kind.names.group).chain(others)
        };
        ALL.iter()
            .flat_map(|kind| groups(kind).map(|group| (sort_key(group, kind.names.plural), *kind)))
            .collect()
    });
    BY_PLURAL.get(&sort_key(group, plural)).copied()
}

/// Returns the key of a resource in a sorted index. The length decides most comparisons, and is the fastest to compare.
fn sort_key<'a>(group: &'a str, name: &'a str) -> (usize, &'a str, &'a str) {
    (name.len(), name, group)
}
