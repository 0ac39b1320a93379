//! Admission plugins complete and check an object before it is stored.
//!
//! A write passes through three steps:
//!
//! 1. In the *mutating phase*, each plugin may change or reject the object. If a policy or webhook
//!    changes the object, this phase runs a second time.
//! 2. The object is validated by the rules of its kind.
//! 3. In the *validating phase*, each plugin accepts or rejects the final object.
//!
//! Plugins read a snapshot that may be outdated at commit time. A plugin that must not act on
//! outdated data, such as ResourceQuota, adds a precondition to the transaction of the write.
//!
//! Each plugin is one file with its Kubernetes name, and one line in [`PLUGINS`].

// The interface of plugins, the code that runs them, and what policies and webhooks share.
mod chain;
mod dynamic;
mod plugin;

mod app_objects;
mod app_owned;
mod app_status;
mod certificate_approval;
mod certificate_signing;
mod certificate_subject_restriction;
mod cluster_trust_bundle_attest;
mod default_ingress_class;
mod default_storage_class;
mod default_toleration_seconds;
mod deny_service_external_ips;
mod idle_service;
mod image_architectures;
mod ingress_annotations;
mod limit_ranger;
mod mutating_admission_policy;
mod mutating_admission_webhook;
mod namespace_lifecycle;
mod namespace_restore;
mod network_attachments;
mod next_images;
mod node_declared_feature_validator;
mod node_restriction;
mod persistent_volume_claim_resize;
mod pod_certificate_signing;
mod pod_resize_validator;
mod pod_security;
mod pod_topology_labels;
mod preview;
mod priority;
mod registry_status;
mod replicated_claim;
mod resource_claims;
mod resource_quota;
mod runtime_class;
mod service_account;
mod service_account_token;
mod shared_claims;
mod storage_object_in_use_protection;
mod taint_nodes_by_condition;
mod validating_admission_policy;
mod validating_admission_webhook;

pub(crate) use dynamic::has_policies_or_webhooks;
pub(crate) use node_restriction::check_token_request;
pub(crate) use plugin::Admission;
pub(crate) use pod_security::check_existing_pod;
pub use resource_quota::contended_key;
pub(crate) use validating_admission_policy::type_checking::update_policy_status;

/// All plugins, in the order of Kubernetes (`AllOrderedPlugins` in
/// `pkg/kubeapiserver/options/plugins.go`).
const PLUGINS: &[plugin::Plugin] = &[
    namespace_lifecycle::PLUGIN,
    namespace_restore::PLUGIN,
    preview::PLUGIN,
    limit_ranger::PLUGIN,
    service_account::PLUGIN,
    service_account_token::PLUGIN,
    node_restriction::PLUGIN,
    taint_nodes_by_condition::PLUGIN,
    pod_security::PLUGIN,
    priority::PLUGIN,
    default_toleration_seconds::PLUGIN,
    default_storage_class::PLUGIN,
    storage_object_in_use_protection::PLUGIN,
    persistent_volume_claim_resize::PLUGIN,
    runtime_class::PLUGIN,
    certificate_approval::PLUGIN,
    certificate_signing::PLUGIN,
    pod_certificate_signing::PLUGIN,
    cluster_trust_bundle_attest::PLUGIN,
    certificate_subject_restriction::PLUGIN,
    default_ingress_class::PLUGIN,
    deny_service_external_ips::PLUGIN,
    pod_topology_labels::PLUGIN,
    node_declared_feature_validator::PLUGIN,
    pod_resize_validator::PLUGIN,
    shared_claims::PLUGIN,
    resource_claims::PLUGIN,
    registry_status::PLUGIN,
    app_status::PLUGIN,
    app_owned::PLUGIN,
    next_images::PLUGIN,
    mutating_admission_policy::PLUGIN,
    mutating_admission_webhook::PLUGIN,
    image_architectures::PLUGIN,
    network_attachments::PLUGIN,
    idle_service::PLUGIN,
    replicated_claim::PLUGIN,
    ingress_annotations::PLUGIN,
    validating_admission_policy::PLUGIN,
    validating_admission_webhook::PLUGIN,
    app_objects::PLUGIN,
    resource_quota::PLUGIN,
];
