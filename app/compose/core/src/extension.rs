//! The extension `x-orlop` of a project, a service, a build and a volume.

use std::collections::BTreeSet;

use api::quantity::Quantity;
use api_typed::app::RollbackPolicy;
use api_typed::replication::{FAILOVER_AUTOMATIC, FAILOVER_MANUAL};
use compose_model::{Service, Value};
use formats::units::parse_compose_duration;

use crate::context::{Context, Key, seconds};
use crate::names;

/// Key of the extension.
pub(crate) const EXTENSION: &str = "x-orlop";

#[derive(Default)]
pub(crate) struct ProjectExtension {
    pub issuer: Option<String>,
    pub auto_rollback: Option<bool>,
    pub progress_deadline: Option<u32>,
    pub observation: Option<u32>,
    /// Default for all claims.
    pub replication: Replication,
}

#[derive(Default)]
pub(crate) struct ServiceExtension {
    pub hosts: Vec<String>,
    pub port: Option<u16>,
    /// In seconds.
    pub idle: Option<u32>,
    pub publishes_on_all_nodes: bool,
    pub renews_volumes: bool,
    pub schedule: Option<Schedule>,
}

/// Times at which a service runs.
pub(crate) struct Schedule {
    pub cron: String,
    /// `None` is UTC.
    pub time_zone: Option<String>,
}

#[derive(Default)]
pub(crate) struct VolumeExtension {
    pub size: Option<String>,
    pub storage_class: Option<String>,
    pub backup: Option<bool>,
    pub replication: Replication,
    pub is_shared: bool,
}

/// The keys `replicate` and `failover`.
#[derive(Default)]
pub(crate) struct Replication {
    pub replicate: Option<bool>,
    pub failover: Option<&'static str>,
}

pub(crate) fn of_project(cx: &mut Context<'_>) -> ProjectExtension {
    let key = Key::new(&cx.project.source, "").at(EXTENSION);
    let rollout = key.at("rollout");
    let mounts = key.at("mounts");
    check_keys(
        cx,
        &key,
        &["failover", "issuer", "mounts", "replicate", "rollout"],
    );
    check_keys(
        cx,
        &rollout,
        &["autoRollback", "observation", "progressDeadline"],
    );
    if mounts.is_set() {
        let message = "is ignored: a deployment now copies the files that you have changed, and \
                       keeps the files that the service has written; remove the key";
        cx.warn(&mounts, message);
    }
    ProjectExtension {
        issuer: scalar(
            cx,
            &key.at("issuer"),
            "the name of an ACME issuer, or none",
            subdomain,
        ),
        auto_rollback: scalar(cx, &rollout.at("autoRollback"), "true or false", |text| {
            text.parse().ok()
        }),
        progress_deadline: duration(cx, &rollout.at("progressDeadline"), 1),
        observation: duration(cx, &rollout.at("observation"), 0),
        replication: replication(cx, &key),
    }
}

pub(crate) fn of_service(cx: &mut Context<'_>, service: &Service) -> ServiceExtension {
    let key = Key::of(service).at(EXTENSION);
    check_keys(
        cx,
        &key,
        &[
            "follow",
            "host",
            "idle",
            "port",
            "publishOnAllNodes",
            "renewAnonVolumes",
            "rollback",
            "schedule",
            "timeZone",
        ],
    );
    let host = key.at("host");
    let hosts = if host.items().is_empty() {
        vec![host]
    } else {
        host.items()
    };
    let expected = "a hostname, such as shop.example.com";
    ServiceExtension {
        hosts: hosts
            .iter()
            .filter_map(|key| scalar(cx, key, expected, names::hostname))
            .collect(),
        port: scalar(
            cx,
            &key.at("port"),
            "a port of the container, from 1 to 65535",
            names::port,
        ),
        idle: duration(cx, &key.at("idle"), 1),
        publishes_on_all_nodes: scalar(cx, &key.at("publishOnAllNodes"), "true or false", |text| {
            text.parse().ok()
        }) == Some(true),
        renews_volumes: scalar(cx, &key.at("renewAnonVolumes"), "true or false", |text| {
            text.parse().ok()
        }) == Some(true),
        schedule: schedule(cx, &key),
    }
}

/// Returns what an automatic rollback does with the image of a service.
pub(crate) fn rollback(cx: &mut Context<'_>, service: &Service) -> Option<RollbackPolicy> {
    let key = Key::of(service).at(EXTENSION).at("rollback");
    scalar(cx, &key, "always or never", RollbackPolicy::parse)
}

/// Returns whether a newer image for the tag of a service is deployed, or `None` if the tag is not
/// followed.
pub(crate) fn follow(cx: &mut Context<'_>, key: &Key<'_>) -> Option<bool> {
    scalar(cx, key, "notify or deploy", |text| {
        ["notify", "deploy"]
            .contains(&text)
            .then(|| text == "deploy")
    })
}

fn schedule(cx: &mut Context<'_>, key: &Key<'_>) -> Option<Schedule> {
    let cron = |text: &str| {
        (api::cron::check(text).is_ok() && !text.contains("TZ")).then(|| text.to_owned())
    };
    let schedule = key.at("schedule");
    let cron = scalar(
        cx,
        &schedule,
        "five fields of cron, such as \"0 3 * * *\", or @daily",
        cron,
    );
    let zone = |text: &str| api::cron::time_zone(text).map(|_| text.to_owned());
    let time_zone = scalar(
        cx,
        &key.at("timeZone"),
        "a time zone, such as Europe/Berlin",
        zone,
    );

    // Without its schedule, the service would run at once.
    if schedule
        .node
        .is_some_and(|node| !schedule.is_set() || node.as_str() == Some(""))
    {
        cx.refuse(
            &schedule,
            "is empty; write one such as @daily, or remove the key",
        );
    }
    if cron.as_deref().is_some_and(|text| {
        api::cron::Schedule::parse(text).is_ok_and(|parsed| !parsed.is_ever_due())
    }) {
        cx.refuse(&schedule, "is never due; choose a day that its months have");
    }
    if time_zone.is_some() && !schedule.is_set() {
        cx.refuse(
            &key.at("timeZone"),
            "applies only to a schedule; add one, or set the variable TZ",
        );
    }
    Some(Schedule {
        cron: cron?,
        time_zone,
    })
}

pub(crate) fn of_volume(cx: &mut Context<'_>, volume: &Key<'_>) -> VolumeExtension {
    let key = volume.at(EXTENSION);
    check_keys(
        cx,
        &key,
        &[
            "backup",
            "failover",
            "replicate",
            "shared",
            "size",
            "storageClass",
        ],
    );
    // The lower bound catches `10m`, which means megabytes in Compose, and thousandths in
    // Kubernetes.
    let size = |text: &str| {
        text.parse::<Quantity>()
            .ok()
            .filter(|size| size.value() >= 1_000_000)
            .map(|_| text.to_owned())
    };
    VolumeExtension {
        size: scalar(cx, &key.at("size"), "a size, such as 500Mi or 10Gi", size),
        storage_class: scalar(
            cx,
            &key.at("storageClass"),
            "the name of a StorageClass",
            subdomain,
        ),
        backup: scalar(cx, &key.at("backup"), "true or false", |text| {
            text.parse().ok()
        }),
        replication: replication(cx, &key),
        is_shared: scalar(cx, &key.at("shared"), "true or false", |text| {
            text.parse().ok()
        }) == Some(true),
    }
}

fn replication(cx: &mut Context<'_>, key: &Key<'_>) -> Replication {
    let mode = |text: &str| {
        [FAILOVER_AUTOMATIC, FAILOVER_MANUAL]
            .into_iter()
            .find(|mode| *mode == text)
    };
    let replicate = scalar(cx, &key.at("replicate"), "true or false", |text| {
        text.parse().ok()
    });
    let failover = scalar(cx, &key.at("failover"), "automatic or manual", mode);
    if replicate == Some(false) && failover == Some(FAILOVER_AUTOMATIC) {
        cx.refuse(
            &key.at("failover"),
            "needs a replica; remove the key, or replicate: false",
        );
    }
    Replication {
        replicate,
        failover,
    }
}

/// Returns the IDs of the secrets that the image of a build may have.
pub(crate) fn of_build(cx: &mut Context<'_>, build: &Key<'_>) -> BTreeSet<String> {
    let key = build.at(EXTENSION);
    check_keys(cx, &key, &["allowSecretsInImage"]);

    let allowed = key.at("allowSecretsInImage");
    let ids = if allowed.items().is_empty() {
        vec![allowed]
    } else {
        allowed.items()
    };
    ids.iter()
        .filter_map(|id| scalar(cx, id, "the ID of a secret", |text| Some(text.to_owned())))
        .collect()
}

fn check_keys(cx: &mut Context<'_>, key: &Key<'_>, known: &[&str]) {
    let list = known.join(", ");
    if key.is_set() && key.entries().is_empty() {
        cx.refuse(
            key,
            format!("must be a mapping with some of the keys {list}"),
        );
    }
    for (_, unknown) in key
        .entries()
        .iter()
        .filter(|(name, _)| !known.contains(name))
    {
        cx.refuse(unknown, format!("is unknown; the keys are {list}"));
    }
}

/// Parses a value. An empty value, as from a variable that is not set, counts as missing.
fn scalar<T>(
    cx: &mut Context<'_>,
    key: &Key<'_>,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Option<T> {
    if !key.is_set() {
        return None;
    }

    let parsed = match &key.node?.value {
        Value::String(text) if text.is_empty() => return None,
        Value::String(text) => parse(text),
        Value::Int(number) => parse(&number.to_string()),
        Value::Bool(value) => parse(&value.to_string()),
        _ => None,
    };
    if parsed.is_none() {
        cx.refuse(key, format!("must be {expected}"));
    }
    parsed
}

fn duration(cx: &mut Context<'_>, key: &Key<'_>, minimum: u32) -> Option<u32> {
    scalar(cx, key, "a duration, such as 90s or 15m", |text| {
        Some(seconds(parse_compose_duration(text)?).unsigned_abs())
            .filter(|seconds| *seconds >= minimum)
    })
}

fn subdomain(text: &str) -> Option<String> {
    api::names::is_dns1123_subdomain(text).then(|| text.to_owned())
}
