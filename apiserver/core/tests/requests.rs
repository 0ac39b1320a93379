//! Runs fixtures: requests as text against an in-memory cluster, with checks of the responses.
//!
//! A fixture is a list of steps:
//!
//! - `as USER [GROUP…]` or `as token TOKEN`: set the user of the following requests.
//! - `now SECONDS`: advance the clock.
//! - `accept TYPE`, `header NAME [VALUE]`: set a header, or remove it.
//! - `METHOD PATH [BODY]`: send a request.
//! - `race METHOD PATH [BODY]`: plan a request, but execute it after the next one. Its response is
//!   checked; the response to the other request is in `/first`.
//! - `-> CODE [TEXT]`: check the status code and the message of the response.
//! - `PATH = VALUE`, `PATH ~ PART`, `!PATH`: check a field of the response.
//! - `let NAME = PATH`: store a field, for use as `${NAME}`.
//! - `webhook URL RESPONSE`: set the response of a webhook. A string is a connection error.
//! - `called URL…`: check which webhooks the last request has called. Then `/calls` contains the
//!   calls.
//! - `check [DOCUMENT]`: check the aggregated APIs, whose servers respond with this discovery
//!   document or not at all.
//! - `audited`: replace the response with the audit annotations of the last request, for the
//!   following checks.
//! - `join NODE`: claim a node name, as a host does when it joins.
//! - `certificate NODE`: check the certificate of the host that has joined. Then `/revocation`
//!   contains why it is revoked, or `none`.
//! - `strip KEY TEXT`: remove a text from a stored value.
//! - `reconcile`: reconcile the bootstrap objects, as the leader does while it runs.

#[cfg(test)]
#[path = "support/harness.rs"]
mod harness;
#[cfg(test)]
mod history_leaks;
#[cfg(test)]
mod node_metadata;

use harness::check;

#[test]
fn devices_are_claimed_and_published_with_permissions() {
    check(include_str!("fixtures/devices.txt"));
}

#[test]
fn idle_time_of_a_service_needs_the_permission_to_change_deployments() {
    check(include_str!("fixtures/idle_service.txt"));
}

#[test]
fn invalid_replication_setting_of_a_claim_gets_a_warning() {
    check(include_str!("fixtures/replicated_claim.txt"));
}

#[test]
fn only_administrators_give_pods_an_interface_on_the_lan() {
    check(include_str!("fixtures/networks.txt"));
}

#[test]
fn images_and_builds_are_built_in_and_only_the_registry_writes_their_status() {
    check(include_str!("fixtures/images.txt"));
}

#[test]
fn apps_are_built_in_and_their_objects_are_validated() {
    check(include_str!("fixtures/apps.txt"));
}

#[test]
fn writes_that_an_app_undoes_are_refused_or_warned_of() {
    check(include_str!("fixtures/app_owned.txt"));
}

#[test]
fn apps_grant_their_author_no_permission() {
    check(include_str!("fixtures/app_permissions.txt"));
}

#[test]
fn objects_are_created_read_changed_and_deleted() {
    check(include_str!("fixtures/verbs.txt"));
}

#[test]
fn only_a_restore_creates_what_its_namespace_waits_for() {
    check(include_str!("fixtures/restores.txt"));
}

#[test]
fn server_side_apply_creates_and_merges() {
    check(include_str!("fixtures/apply.txt"));
}

#[test]
fn fields_belong_to_those_who_write_them() {
    check(include_str!("fixtures/field_managers.txt"));
}

#[test]
fn custom_resources_follow_their_current_schema() {
    check(include_str!("fixtures/crd_schemas.txt"));
}

#[test]
fn objects_stored_without_zero_values_can_be_updated() {
    check(include_str!("fixtures/zero_values.txt"));
}

#[test]
fn options_and_media_types_are_checked() {
    check(include_str!("fixtures/options.txt"));
}

#[test]
fn storage_objects_are_validated_and_protected() {
    check(include_str!("fixtures/storage.txt"));
}

#[test]
fn nodes_reach_only_the_volumes_of_their_pods() {
    check(include_str!("fixtures/node_volumes.txt"));
}

#[test]
fn evictions_respect_disruption_budgets() {
    check(include_str!("fixtures/evictions.txt"));
}

#[test]
fn protobuf_requests_get_protobuf_responses() {
    check(include_str!("fixtures/protobuf.txt"));
}

#[test]
fn storage_only_kinds_are_stored_with_a_warning() {
    check(include_str!("fixtures/kept.txt"));
}

#[test]
fn custom_resources_are_served_after_crd_creation() {
    check(include_str!("fixtures/crd.txt"));
}

#[test]
fn crds_get_unique_names_and_wait_for_their_objects() {
    check(include_str!("fixtures/definitions.txt"));
}

#[test]
fn lists_support_pages_and_selectors() {
    check(include_str!("fixtures/lists.txt"));
}

#[test]
fn deletion_waits_for_grace_period_and_finalizers() {
    check(include_str!("fixtures/deletion.txt"));
}

#[test]
fn pods_are_admitted_bound_and_evicted() {
    check(include_str!("fixtures/pods.txt"));
}

#[test]
fn default_admission_plugins_mutate_and_validate() {
    check(include_str!("fixtures/admission.txt"));
}

#[test]
fn authorization_and_admission_add_audit_annotations() {
    check(include_str!("fixtures/audit.txt"));
}

#[test]
fn limit_ranges_set_defaults_and_limits() {
    check(include_str!("fixtures/limit_ranges.txt"));
}

#[test]
fn running_pods_support_ephemeral_containers_and_resize() {
    check(include_str!("fixtures/pod_parts.txt"));
}

#[test]
fn quotas_are_charged_with_each_write() {
    check(include_str!("fixtures/quotas.txt"));
}

#[test]
fn namespace_labels_select_pod_security_levels() {
    check(include_str!("fixtures/pod_security.txt"));
}

#[test]
fn runtime_storage_and_priority_classes_are_applied() {
    check(include_str!("fixtures/classes.txt"));
}

#[test]
fn rbac_allows_what_roles_grant() {
    check(include_str!("fixtures/rbac.txt"));
}

#[test]
fn deleted_node_loses_access_before_its_finalizers_are_removed() {
    check(include_str!("fixtures/node_deletion.txt"));
}

#[test]
fn nodes_access_only_objects_of_their_pods() {
    check(include_str!("fixtures/nodes.txt"));
}

#[test]
fn pod_certificates_are_requested_by_nodes_and_issued_by_signers() {
    check(include_str!("fixtures/pod_certificates.txt"));
}

#[test]
fn services_allocate_addresses_and_ports() {
    check(include_str!("fixtures/services.txt"));
}

#[test]
fn services_get_addresses_of_both_families() {
    harness::check_with_cidrs(
        &["10.96.0.0/16", "fd00::/48"],
        include_str!("fixtures/dual_stack.txt"),
    );
}

#[test]
fn cluster_can_have_only_ipv6() {
    harness::check_with_cidrs(&["fd00::/126"], include_str!("fixtures/ipv6.txt"));
}

#[test]
fn writes_of_former_leaders_are_rejected() {
    check(include_str!("fixtures/fencing.txt"));
}

#[test]
fn admission_policies_deny_warn_and_mutate() {
    check(include_str!("fixtures/policies.txt"));
}

#[test]
fn admission_policies_apply_to_all_kinds_of_writes() {
    check(include_str!("fixtures/policy_verbs.txt"));
}

#[test]
fn bootstrap_objects_are_reconciled() {
    check(include_str!("fixtures/upkeep.txt"));
}

#[test]
fn invalid_requests_are_rejected() {
    check(include_str!("fixtures/refusals.txt"));
}

#[test]
fn aggregated_apis_are_checked_discovered_and_forwarded() {
    check(include_str!("fixtures/aggregation.txt"));
}

#[test]
fn discovery_lists_served_resources() {
    check(include_str!("fixtures/discovery.txt"));
}

#[test]
fn bootstrap_objects_are_valid() {
    use rand::SeedableRng;
    let key = apiserver_core::jwt::SigningKey::from_seed(&[1; 32]).expect("key");
    let mut config = apiserver_core::ApiServerConfig::new(vec![key]);
    config.advertise = vec![("10.89.0.1".parse().expect("address"), 6443)];
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let snapshot = store_core::Snapshot::default();
    let mut ids = apiserver_core::IdGenerator::new(&mut rng);
    let now = jiff::Timestamp::UNIX_EPOCH;
    let mut txns = apiserver_core::bootstrap::bootstrap_txns(&snapshot, &config, now, &mut ids);
    let derived = apiserver_core::StateIndexes::build(&snapshot);
    let input = apiserver_core::bootstrap::ReconcileInput {
        config: &config,
        derived: &derived,
        authority: "PEM",
        front_proxy_authority: "PROXY",
    };
    txns.extend(apiserver_core::bootstrap::reconcile_txns(
        &snapshot, &input, now, &mut ids,
    ));
    for op in txns.iter().flat_map(|txn| &txn.ops) {
        let store_core::Op::Put { key, value, .. } = op else {
            continue;
        };
        if key.starts_with(b"/claims/") {
            continue;
        }
        let object: serde_json::Value = serde_json::from_slice(&value.bytes).expect("JSON");
        let text = |field: &str| object[field].as_str().unwrap_or_default().to_owned();
        let registry = api::registry::ResourceRegistry::builtin();
        let resource = registry
            .by_type(&text("apiVersion"), &text("kind"))
            .expect("a resource");
        assert_eq!(api::validation::create(resource, &object), [], "{object}");
    }
}

#[test]
fn webhooks_mutate_and_reject_objects() {
    check(include_str!("fixtures/webhooks.txt"));
}

#[test]
fn failed_webhook_lets_only_recovery_writes_pass() {
    check(include_str!("fixtures/self_healing.txt"));
}

#[test]
fn only_the_app_controller_requests_next_images() {
    check(include_str!("fixtures/next_images.txt"));
}

#[test]
fn webhooks_apply_to_all_kinds_of_writes() {
    check(include_str!("fixtures/webhook_verbs.txt"));
}

#[test]
fn webhooks_convert_between_versions() {
    check(include_str!("fixtures/conversion.txt"));
}

#[test]
fn proxy_requests_reach_only_allowed_backends() {
    check(include_str!("fixtures/proxies.txt"));
}

#[test]
fn histories_are_authorized_per_namespace() {
    check(include_str!("fixtures/history.txt"));
}

#[test]
fn resource_metrics_are_planned_for_running_pods() {
    check(include_str!("fixtures/metrics.txt"));
}
