//! Annotations with which plain objects get behaviour that Kubernetes lacks (docs/reference/annotations.md).

/// Service. With `true`, its cluster IP forwards the TCP and UDP ports that it does not declare to the same port of its
/// pods, and uses pods that are not ready if none is.
pub const ALL_PORTS: &str = "orlop.dev/all-ports";
/// Service. Further names, separated by commas, under which the pods of its namespace resolve it. They can contain `_`
/// and `.`.
pub const DNS_ALIASES: &str = "orlop.dev/dns-aliases";
/// Service. Time without requests at the gateway, such as `15m`, after which its Deployment is scaled to zero.
pub const IDLE_AFTER: &str = api::component::idle::IDLE_AFTER;
/// Deployment. With `true`, a failed rollout is undone.
pub const AUTO_ROLLBACK: &str = "orlop.dev/auto-rollback";
/// PersistentVolumeClaim. With `true`, its request is doubled when the volume is 70% full.
pub const AUTO_EXPAND: &str = "orlop.dev/auto-expand";
/// PersistentVolumeClaim. Claims of its namespace, separated by commas. The scheduler chooses a node for its volume that
/// can reach theirs.
pub const SAME_NODE_AS: &str = "orlop.dev/same-node-as";
/// Node. SSH destination through which its host was added. The node itself cannot write it.
pub const SSH_DESTINATION: &str = "orlop.dev/ssh-destination";
/// Pod. With `true`, the cluster's DNS also answers at Docker's address 127.0.0.11, with short names.
pub const DOCKER_DNS: &str = "orlop.dev/docker-dns";
/// Pod. Hostnames, separated by commas, for which its `/etc/hosts` has the addresses of its node.
pub const HOST_GATEWAY: &str = "orlop.dev/host-gateway";
/// Pod. Hostnames, separated by commas, for which its `/etc/hosts` has its own addresses.
pub const OWN_NAMES: &str = "orlop.dev/own-names";
/// Pod. Handler of its RuntimeClass, which admission records for the scheduler.
pub const RUNTIME_HANDLER: &str = "orlop.dev/runtime-handler";
/// Pod. Settings of its containers as JSON; see [`crate::container_options`].
pub const CONTAINER_OPTIONS: &str = api::component::container_options::ANNOTATION;
