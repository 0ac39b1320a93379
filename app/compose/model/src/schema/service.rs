//! The keys of a service.

use super::Duplicates::{Allowed, Rejected, Replaced};
use super::Type::{self, *};
use super::{
    COMPOSE_FILE, DISTINCT, INT, LABELS, Nulls, OPTIONS, PATH, PATHS, SET, STRINGS, UNSIGNED,
    replace,
};
use crate::node::{Node, Value};
use crate::syntax;

pub(crate) const SERVICE: Type = Object(&[
    ("annotations", LABELS),
    ("attach", Kept(&Bool)),
    ("blkio_config", BLKIO),
    ("build", StringAs("context", &BUILD)),
    ("cap_add", SET),
    ("cap_drop", SET),
    ("cgroup", OneOf(&["host", "private"])),
    ("cgroup_parent", Text),
    ("command", COMMAND),
    (
        "configs",
        List(&FILE_REFERENCE, Replaced(|item| file_target(item, ""))),
    ),
    ("container_name", Converted(syntax::container_name, &Text)),
    ("cpu_count", UNSIGNED),
    ("cpu_percent", Int(0, 100)),
    ("cpu_period", INT),
    ("cpu_quota", INT),
    ("cpu_rt_period", INT),
    ("cpu_rt_runtime", INT),
    ("cpu_shares", INT),
    ("cpus", Float),
    ("cpuset", Text),
    (
        "credential_spec",
        Object(&[("config", Text), ("file", Text), ("registry", Text)]),
    ),
    (
        "depends_on",
        Converted(syntax::dependencies, &Map(&DEPENDENCY)),
    ),
    ("deploy", Nullable(&DEPLOY)),
    (
        "develop",
        Nullable(&Object(&[("watch", List(&WATCH, Allowed))])),
    ),
    ("device_cgroup_rules", DISTINCT),
    (
        "devices",
        List(&Converted(syntax::device, &DEVICE), Replaced(target)),
    ),
    ("dns", STRING_OR_SET),
    ("dns_opt", SET),
    ("dns_search", STRING_OR_SET),
    ("domainname", Text),
    ("entrypoint", COMMAND),
    (
        "env_file",
        Converted(
            syntax::string_as_list,
            &List(&ENV_FILE, Replaced(|item| item.text("path").into())),
        ),
    ),
    ("environment", VARIABLES),
    ("expose", List(&Scalar, Replaced(text))),
    (
        "extends",
        StringAs(
            "service",
            &Object(&[("file", COMPOSE_FILE), ("service", Text)]),
        ),
    ),
    ("external_links", DISTINCT),
    ("extra_hosts", HOSTS),
    (
        "gpus",
        Converted(syntax::gpus, &List(&DEVICE_REQUEST, Allowed)),
    ),
    ("group_add", List(&Scalar, Rejected)),
    ("healthcheck", HEALTHCHECK),
    ("hostname", Text),
    ("image", Text),
    ("init", Kept(&Bool)),
    ("ipc", Text),
    ("isolation", Text),
    ("label_file", PATHS),
    ("labels", LABELS),
    ("links", SET),
    (
        "logging",
        Merged(
            merge_logging,
            &Object(&[("driver", Text), ("options", OPTIONS)]),
        ),
    ),
    ("mac_address", Text),
    ("mem_limit", Bytes),
    ("mem_reservation", Bytes),
    ("mem_swappiness", Bytes),
    ("memswap_limit", Bytes),
    (
        "models",
        Converted(
            syntax::names,
            &Map(&Nullable(&Object(&[
                ("endpoint_var", Text),
                ("model_var", Text),
            ]))),
        ),
    ),
    ("network_mode", Text),
    (
        "networks",
        Converted(syntax::names, &Map(&Nullable(&NETWORK))),
    ),
    ("oom_kill_disable", Bool),
    ("oom_score_adj", Int(-1000, 1000)),
    ("pid", Nullable(&Text)),
    ("pids_limit", INT),
    ("platform", Text),
    (
        "ports",
        Converted(syntax::ports, &List(&PORT, Replaced(port_key))),
    ),
    ("post_start", List(&HOOK, Allowed)),
    ("pre_start", List(&PRE_START, Allowed)),
    ("pre_stop", List(&HOOK, Allowed)),
    ("privileged", Bool),
    ("profiles", SET),
    (
        "provider",
        Object(&[
            ("options", Map(&Converted(syntax::string_as_list, &Any))),
            ("type", Required(&Text)),
        ]),
    ),
    ("pull_policy", Converted(syntax::pull_policy, &Text)),
    ("pull_refresh_after", Text),
    ("read_only", Bool),
    ("restart", Text),
    ("runtime", Text),
    ("scale", Kept(&UNSIGNED)),
    (
        "secrets",
        List(
            &FILE_REFERENCE,
            Replaced(|item| file_target(item, "/run/secrets")),
        ),
    ),
    ("security_opt", DISTINCT),
    ("shm_size", Bytes),
    ("stdin_open", Bool),
    ("stop_grace_period", Kept(&Duration)),
    ("stop_signal", Text),
    ("storage_opt", OPTIONS),
    ("sysctls", LABELS),
    ("tmpfs", STRING_OR_SET),
    ("tty", Bool),
    ("ulimits", ULIMITS),
    ("use_api_socket", Bool),
    ("user", Text),
    ("userns_mode", Text),
    ("uts", Text),
    (
        "volumes",
        List(&Converted(syntax::mount, &MOUNT), Replaced(target)),
    ),
    ("volumes_from", DISTINCT),
    ("working_dir", Text),
]);

const COMMAND: Type = Kept(&Nullable(&Merged(
    replace,
    &Converted(syntax::command, &STRINGS),
)));
const VARIABLES: Type = Converted(syntax::variables, &Pairs(Nulls::FromEnvironment));
const STRING_OR_SET: Type = Converted(syntax::string_as_list, &SET);
const HOSTS: Type = Converted(syntax::hosts, &List(&Text, Replaced(text)));
const BUILD_CONTEXT: Type = Converted(syntax::build_context, &Text);
const LIMIT: Type = Required(&Kept(&INT));
const ULIMITS: Type = Map(&Merged(
    replace,
    &NumberOr(&Object(&[("hard", LIMIT), ("soft", LIMIT)])),
));
const UINT32: Type = Int(0, u32::MAX as i64);

const BUILD: Type = Object(&[
    (
        "additional_contexts",
        Converted(syntax::pairs, &Map(&BUILD_CONTEXT)),
    ),
    ("args", VARIABLES),
    ("cache_from", STRINGS),
    ("cache_to", STRINGS),
    ("context", BUILD_CONTEXT),
    ("dockerfile", Text),
    ("dockerfile_inline", Text),
    ("entitlements", STRINGS),
    ("extra_hosts", HOSTS),
    ("isolation", Text),
    ("labels", LABELS),
    ("network", Text),
    ("no_cache", Bool),
    ("no_cache_filter", STRING_OR_SET),
    ("platforms", STRINGS),
    ("privileged", Bool),
    ("provenance", Scalar),
    ("pull", Bool),
    ("sbom", Scalar),
    ("secrets", List(&FILE_REFERENCE, Allowed)),
    ("shm_size", Bytes),
    ("ssh", Converted(syntax::pairs, &Map(&Nullable(&PATH)))),
    ("tags", SET),
    ("target", Text),
    ("ulimits", ULIMITS),
]);

const THROTTLES: Type = List(&Object(&[("path", Text), ("rate", Kept(&Bytes))]), Allowed);

const BLKIO: Type = Object(&[
    ("device_read_bps", THROTTLES),
    ("device_read_iops", THROTTLES),
    ("device_write_bps", THROTTLES),
    ("device_write_iops", THROTTLES),
    ("weight", Int(0, 65535)),
    (
        "weight_device",
        List(
            &Object(&[("path", Text), ("weight", Kept(&Int(0, 65535)))]),
            Allowed,
        ),
    ),
]);

const FILE_REFERENCE: Type = StringAs(
    "source",
    &Object(&[
        ("gid", Text),
        ("mode", Mode),
        ("source", Text),
        ("target", Text),
        ("uid", Text),
    ]),
);

const DEPENDENCY: Type = Object(&[
    (
        "condition",
        Required(&OneOf(&[
            "service_started",
            "service_healthy",
            "service_completed_successfully",
        ])),
    ),
    ("required", Kept(&Bool)),
    ("restart", Bool),
]);

const DEPLOY: Type = Object(&[
    ("endpoint_mode", Text),
    ("labels", LABELS),
    ("mode", Text),
    ("placement", PLACEMENT),
    ("replicas", Kept(&UNSIGNED)),
    (
        "resources",
        Object(&[("limits", LIMITS), ("reservations", RESERVATIONS)]),
    ),
    ("restart_policy", RESTART_POLICY),
    ("rollback_config", UPDATE_CONFIG),
    ("update_config", UPDATE_CONFIG),
]);

const PLACEMENT: Type = Object(&[
    ("constraints", STRINGS),
    ("max_replicas_per_node", UNSIGNED),
    ("preferences", List(&Object(&[("spread", Text)]), Allowed)),
]);

const LIMITS: Type = Object(&[("cpus", Float), ("memory", Bytes), ("pids", INT)]);

const RESERVATIONS: Type = Object(&[
    ("cpus", Float),
    ("devices", List(&DEVICE_REQUEST, Allowed)),
    (
        "generic_resources",
        List(
            &Object(&[("discrete_resource_spec", DISCRETE_RESOURCE)]),
            Allowed,
        ),
    ),
    ("memory", Bytes),
]);

const DISCRETE_RESOURCE: Type = Object(&[("kind", Kept(&Text)), ("value", Kept(&INT))]);

const DEVICE_REQUEST: Type = Object(&[
    ("capabilities", DISTINCT),
    ("count", Converted(syntax::device_count, &INT)),
    ("device_ids", DISTINCT),
    ("driver", Text),
    ("options", LABELS),
]);

const RESTART_POLICY: Type = Object(&[
    ("condition", Text),
    ("delay", Kept(&Duration)),
    ("max_attempts", Kept(&UNSIGNED)),
    ("window", Kept(&Duration)),
]);

const UPDATE_CONFIG: Type = Object(&[
    ("delay", Duration),
    ("failure_action", Text),
    ("max_failure_ratio", Float),
    ("monitor", Duration),
    ("order", OneOf(&["start-first", "stop-first"])),
    ("parallelism", Kept(&UNSIGNED)),
]);

const WATCH: Type = Object(&[
    (
        "action",
        Required(&OneOf(&[
            "rebuild",
            "sync",
            "restart",
            "sync+restart",
            "sync+exec",
        ])),
    ),
    ("exec", HOOK),
    ("ignore", STRING_OR_SET),
    ("include", STRING_OR_SET),
    ("initial_sync", Bool),
    ("path", Required(&PATH)),
    ("target", Text),
]);

const DEVICE: Type = Object(&[
    ("permissions", Text),
    ("source", Required(&Text)),
    ("target", Required(&Text)),
]);

const ENV_FILE: Type = StringAs(
    "path",
    &Object(&[
        ("format", OneOf(&["raw", ".env", ""])),
        ("path", Required(&PATH)),
        ("required", Kept(&Bool)),
    ]),
);

const HEALTHCHECK: Type = Object(&[
    ("disable", Bool),
    ("interval", Kept(&Duration)),
    ("retries", Kept(&UNSIGNED)),
    ("start_interval", Kept(&Duration)),
    ("start_period", Kept(&Duration)),
    (
        "test",
        Merged(replace, &Converted(syntax::health_test, &STRINGS)),
    ),
    ("timeout", Kept(&Duration)),
]);

const NETWORK: Type = Object(&[
    ("aliases", SET),
    ("driver_opts", OPTIONS),
    ("gw_priority", INT),
    ("interface_name", Text),
    ("ipv4_address", Text),
    ("ipv6_address", Text),
    ("link_local_ips", SET),
    ("mac_address", Text),
    ("priority", INT),
]);

const PORT: Type = Object(&[
    ("app_protocol", Text),
    ("host_ip", Converted(syntax::ip_address, &Text)),
    ("mode", Text),
    ("name", Text),
    ("protocol", Text),
    ("published", Scalar),
    ("target", Required(&UINT32)),
]);

const HOOK: Type = Object(&[
    ("command", Required(&COMMAND)),
    ("environment", VARIABLES),
    ("privileged", Bool),
    ("user", Text),
    ("working_dir", Text),
]);

const PRE_START: Type = Object(&[
    ("command", COMMAND),
    ("environment", VARIABLES),
    ("image", Text),
    ("per_replica", Bool),
    ("privileged", Bool),
    ("user", Text),
    ("working_dir", Text),
]);

const MOUNT: Type = Object(&[
    ("#relative", Kept(&Text)),
    ("bind", BIND),
    ("consistency", Text),
    ("image", Object(&[("subpath", Text)])),
    ("read_only", Bool),
    ("source", Text),
    ("target", Required(&Text)),
    ("tmpfs", Object(&[("mode", UINT32), ("size", Bytes)])),
    (
        "type",
        Required(&OneOf(&[
            "bind", "volume", "tmpfs", "cluster", "npipe", "image",
        ])),
    ),
    (
        "volume",
        Object(&[("labels", LABELS), ("nocopy", Bool), ("subpath", Text)]),
    ),
]);

const BIND: Type = Object(&[
    ("create_host_path", Kept(&Bool)),
    ("propagation", Text),
    (
        "recursive",
        OneOf(&["enabled", "disabled", "writable", "readonly"]),
    ),
    ("selinux", OneOf(&["z", "Z"])),
]);

fn text(item: &Node) -> String {
    item.scalar_text().unwrap_or_default()
}

fn target(item: &Node) -> String {
    item.text("target").to_owned()
}

fn file_target(item: &Node, directory: &str) -> String {
    item.get("target")
        .map_or_else(|| format!("{directory}/{}", item.text("source")), text)
}

fn port_key(port: &Node) -> String {
    let keys = [
        ("host_ip", "0.0.0.0"),
        ("published", ""),
        ("target", ""),
        ("protocol", "tcp"),
    ];
    keys.map(|(key, default)| port.get(key).map_or_else(|| default.to_owned(), text))
        .join(" ")
}

/// Drops the options of another driver.
fn merge_logging(earlier: &mut Node, later: &mut Node) {
    if earlier
        .get("driver")
        .zip(later.get("driver"))
        .is_some_and(|(earlier, later)| earlier != later)
    {
        earlier.value = Value::Null;
    }
}
