//! Tests of the Pod Security checks.

use api::component::pod_security::policy::{
    LevelVersion, NamespacePolicy, SecurityLevel, SecurityVersion,
};
use serde_json::{Value, json};

use super::*;

/// Checks a pod with this spec. `expected` has one text for each violation.
fn check(level: SecurityLevel, minor: Option<u32>, spec: Value, expected: &[&str]) {
    let version = minor.map_or(SecurityVersion::Latest, SecurityVersion::Minor);
    let found = violations(LevelVersion { level, version }, &json!({"spec": spec}));
    let found: Vec<String> = found
        .iter()
        .map(|found| details(std::slice::from_ref(found)))
        .collect();
    assert_eq!(found, expected);
}

fn container(name: &str, context: Value) -> Value {
    json!({"name": name, "image": "i", "securityContext": context})
}

fn restricted_context() -> Value {
    json!({"allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"}})
}

#[test]
fn pod_without_security_context_violates_only_restricted() {
    let spec = json!({"containers": [container("c", json!({}))]});
    check(SecurityLevel::Baseline, None, spec.clone(), &[]);
    check(
        SecurityLevel::Restricted,
        None,
        spec.clone(),
        &[
            "allowPrivilegeEscalation != false (container \"c\" must set \
             securityContext.allowPrivilegeEscalation=false)",
            "unrestricted capabilities (container \"c\" must set \
             securityContext.capabilities.drop=[\"ALL\"])",
            "runAsNonRoot != true (pod or container \"c\" must set \
             securityContext.runAsNonRoot=true)",
            "seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type \
             to \"RuntimeDefault\" or \"Localhost\")",
        ],
    );
    check(
        SecurityLevel::Restricted,
        Some(7),
        spec,
        &["runAsNonRoot != true (pod or container \"c\" must set \
             securityContext.runAsNonRoot=true)"],
    );
    check(
        SecurityLevel::Restricted,
        None,
        json!({"containers": [container("c", restricted_context())]}),
        &[],
    );
}

#[test]
fn baseline_rejects_host_access_and_privileges() {
    let spec = json!({
        "hostNetwork": true, "hostPID": true,
        "securityContext": {"sysctls": [{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_rmem"}],
            "appArmorProfile": {"type": "Unconfined"}, "windowsOptions": {"hostProcess": true},
            "seccompProfile": {"type": "Unconfined"}, "seLinuxOptions": {"user": "u"}},
        "volumes": [{"name": "root", "hostPath": {"path": "/"}}, {"name": "nfs", "nfs": {}}],
        "initContainers": [container("i", json!({"privileged": true, "procMount": "Unmasked"}))],
        "containers": [
            {"name": "c", "ports": [{"hostPort": 80}, {"containerPort": 81}],
                "securityContext": {"capabilities": {"add": ["NET_ADMIN", "CHOWN"]}, "seLinuxOptions": {"type": "spc_t"}}},
            {"name": "d", "livenessProbe": {"httpGet": {"host": "example.com"}},
                "securityContext": {"privileged": true, "seccompProfile": {"type": "RuntimeDefault"}}}]});
    let expected = [
        "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\")",
        "non-default capabilities (container \"c\" must not include \"NET_ADMIN\" in \
         securityContext.capabilities.add)",
        "host namespaces (hostNetwork=true, hostPID=true)",
        "hostPath volumes (volume \"root\")",
        "hostPort (container \"c\" uses hostPort 80)",
        "probe or lifecycle host (container \"d\" uses probe or lifecycle host \"example.com\")",
        "privileged (containers \"i\", \"d\" must not set securityContext.privileged=true)",
        "procMount (container \"i\" must not set securityContext.procMount to \"Unmasked\")",
        "seLinuxOptions (pod and container \"c\" set forbidden securityContext.seLinuxOptions: \
         type \"spc_t\"; user may not be set)",
        "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
        "forbidden sysctls (kernel.msgmax)",
        "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
    ];
    check(SecurityLevel::Baseline, None, spec, &expected);
}

#[test]
fn restricted_checks_replace_baseline_checks() {
    let mut context = restricted_context();
    context["capabilities"]["add"] = json!(["NET_ADMIN"]);
    context["procMount"] = "Unmasked".into();
    context["runAsUser"] = 0.into();
    let spec = json!({"hostUsers": false, "containers": [container("c", context)],
        "volumes": [{"name": "root", "hostPath": {"path": "/"}}, {"name": "tmp", "emptyDir": {}}]});
    let capabilities =
        "(container \"c\" must not include \"NET_ADMIN\" in securityContext.capabilities.add)";
    let unrestricted = format!("unrestricted capabilities {capabilities}");
    let proc_mount =
        "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")";
    let volumes =
        "restricted volume types (volume \"root\" uses restricted volume type \"hostPath\")";
    let root = "runAsUser=0 (container \"c\" must not set runAsUser=0)";
    check(
        SecurityLevel::Restricted,
        None,
        spec.clone(),
        &[&unrestricted, proc_mount, volumes],
    );
    check(
        SecurityLevel::Restricted,
        Some(34),
        spec.clone(),
        &[proc_mount, &unrestricted, volumes, root],
    );
    let lax = format!("non-default capabilities {capabilities}");
    check(
        SecurityLevel::Baseline,
        None,
        spec,
        &[&lax, "hostPath volumes (volume \"root\")"],
    );
}

#[test]
fn windows_pods_skip_linux_only_checks() {
    let spec = json!({"os": {"name": "windows"}, "securityContext": {"runAsNonRoot": true},
        "containers": [container("c", json!({}))]});
    check(SecurityLevel::Restricted, None, spec.clone(), &[]);
    let found = violations(
        LevelVersion {
            level: SecurityLevel::Restricted,
            version: SecurityVersion::Minor(24),
        },
        &json!({"spec": spec}),
    );
    assert_eq!(found.len(), 3);
}

#[test]
fn sysctls_are_allowed_since_their_version() {
    let spec = |name: &str| json!({"securityContext": {"sysctls": [{"name": name}]}});
    let name = "net.ipv4.tcp_keepalive_time";
    check(
        SecurityLevel::Baseline,
        Some(28),
        spec(name),
        &["forbidden sysctls (net.ipv4.tcp_keepalive_time)"],
    );
    check(SecurityLevel::Baseline, Some(29), spec(name), &[]);
}

#[test]
fn invalid_enforce_label_counts_as_restricted() {
    let (policy, errors) = NamespacePolicy::of(&json!({"metadata": {"labels": {
        "pod-security.kubernetes.io/enforce": "strict", "pod-security.kubernetes.io/enforce-version": "1.30",
        "pod-security.kubernetes.io/warn": "baseline", "pod-security.kubernetes.io/warn-version": "v1.30"}}}));
    assert_eq!(
        (
            policy.enforce.to_string().as_str(),
            policy.warn.to_string().as_str()
        ),
        ("restricted:latest", "baseline:v1.30")
    );
    let words: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        words,
        [
            "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must \
             be one of privileged, baseline, restricted",
            "metadata.labels[pod-security.kubernetes.io/enforce-version]: Invalid value: \
             \"1.30\": must be \"latest\" or \"v1.x\"",
        ]
    );
}
