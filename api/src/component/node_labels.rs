//! Labels that the NodeRestriction admission plugin allows a node to set on itself.

/// Labels below kubernetes.io and k8s.io that a node may set on itself.
const OWN_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const OWN_LABEL_DOMAINS: &[&str] = &["kubelet.kubernetes.io", "node.kubernetes.io"];

/// Returns whether a node may set the label with this key on itself.
pub fn node_may_set_label(label: &str) -> bool {
    let Some((domain, _)) = label.split_once('/') else {
        return true;
    };
    let within = |parent: &str| domain == parent || domain.ends_with(&format!(".{parent}"));
    if !within("kubernetes.io") && !within("k8s.io") {
        return true;
    }
    let restricted = domain == "node-restriction.kubernetes.io"
        || domain.ends_with(".node-restriction.kubernetes.io");
    !restricted && (OWN_LABELS.contains(&label) || OWN_LABEL_DOMAINS.iter().any(|own| within(own)))
}
