//! Probes. There is no liveness probe, because Docker does not restart an unhealthy container.

use std::time::Duration;

use api_typed::app::RolloutPolicy;
use api_typed::awaited_ports::{AWAITED_PORTS, AwaitedPorts};
use serde_json::{Value, json};

use super::escaped;
use crate::context::{Context, seconds};
use crate::member::Member;
use crate::ports::TCP;
use crate::template::Template;
use crate::workload::{Kind, Workload};

/// Docker's default interval and timeout.
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: u64 = 3;
/// Seconds to wait for the published ports of a service.
const PUBLISHED_WAIT: i64 = 60;
/// Seconds to wait for an exposed port of a service that declares ports, or that others depend on.
const DECLARED_WAIT: i64 = 120;
/// Seconds to wait for a port that only the image names. Many services never open that port.
const IMAGE_WAIT: i64 = 10;

/// The healthcheck of a service, completed with the healthcheck of its image. Durations are in
/// seconds.
pub(crate) struct Healthcheck {
    command: Vec<String>,
    interval: i32,
    timeout: i32,
    retries: i32,
    pub start_period: i32,
    start_interval: i32,
}

/// Returns whether `healthcheck` turns all probes off.
pub(crate) fn is_disabled(member: &Member<'_>) -> bool {
    let healthcheck = member.service.healthcheck.as_ref();
    healthcheck
        .is_some_and(|check| check.disable || check.test.first().is_some_and(|form| form == "NONE"))
}

/// Returns the startup probe and the readiness probe: the healthcheck, or else the routed port.
pub(super) fn probes(member: &Member<'_>, kind: Kind) -> Option<(Value, Value)> {
    let probe = |handler: &Value, period: i32, timeout: i32, failures: i32| {
        let mut probe = json!({"periodSeconds": period, "timeoutSeconds": timeout, "failureThreshold": failures});
        if let (Some(probe), Some(handler)) = (probe.as_object_mut(), handler.as_object()) {
            probe.extend(handler.clone());
        }
        probe
    };

    if let Some(check) = Healthcheck::of(member, kind) {
        let handler = json!({"exec": {"command": escaped(&check.command)}});
        let startup = probe(&handler, check.start_interval, check.timeout, i32::MAX);
        return Some((
            startup,
            probe(&handler, check.interval, check.timeout, check.retries),
        ));
    }

    // Without a probe, an update would send requests to a pod that does not listen yet.
    let port = member.http_port?;
    if is_disabled(member) {
        return None;
    }
    Some((
        probe(&json!({"tcpSocket": {"port": port}}), 1, 1, i32::MAX),
        Value::Null,
    ))
}

/// Lets a pod without probes wait for all its published ports, or else for one exposed port.
/// The program may never open them, so the wait ends well before `deadline`.
pub(crate) fn await_ports(
    cx: &Context<'_>,
    workload: &Workload<'_, '_>,
    deadline: Option<u32>,
    template: &mut Template,
) {
    let Member { service, ports, .. } = workload.main;
    let mut numbers = ports.published_targets();
    let is_published = !numbers.is_empty();
    if !is_published {
        for &(number, protocol) in ports.declared.keys().chain(&ports.exposed) {
            if protocol == TCP {
                numbers.insert(number);
            }
        }
    }

    let is_probed = probes(workload.main, workload.kind).is_some() || is_disabled(workload.main);
    let is_job = matches!(workload.kind, Kind::Job { .. });
    if numbers.is_empty()
        || is_probed
        || is_job
        || ["host", "none"].contains(&workload.network_mode())
    {
        return;
    }

    let has_dependents = cx
        .project
        .services
        .values()
        .any(|other| other.depends_on.contains_key(&service.name));
    let wanted = if is_published {
        PUBLISHED_WAIT
    } else if has_dependents || !ports.declared.is_empty() {
        DECLARED_WAIT
    } else {
        IMAGE_WAIT
    };
    // Replicas can be replaced one after the other.
    let deadline = deadline.unwrap_or(RolloutPolicy::default().progress_deadline_seconds);
    let available = i64::from(deadline) / 2 / service.replicas().max(1);

    let awaited = AwaitedPorts {
        ports: numbers.into_iter().collect(),
        seconds: available.clamp(1, wanted) as i32,
        all: is_published,
    };
    template
        .annotations
        .insert(AWAITED_PORTS.to_owned(), json!(awaited).to_string());
}

impl Healthcheck {
    /// Returns `None` if there is no healthcheck, or if only an unknown image could have it.
    pub fn of(member: &Member<'_>, kind: Kind) -> Option<Self> {
        let service = member.service;
        let config = member.image.config.as_ref();
        // A Job often has the image of a server, whose check cannot succeed.
        if is_disabled(member)
            || (service.healthcheck.is_none() && matches!(kind, Kind::Job { .. }))
        {
            return None;
        }

        let own = service.healthcheck.clone().unwrap_or_default();
        let image = config
            .and_then(|config| config.healthcheck.clone())
            .unwrap_or_default();
        let test = if own.test.is_empty() {
            image.test
        } else {
            own.test
        };
        let command = match test.split_first()? {
            (form, words) if form == "CMD" && !words.is_empty() => words.to_vec(),
            (form, words) if form == "CMD-SHELL" && !words.is_empty() => {
                let shell = config
                    .map(|config| config.shell.clone())
                    .filter(|shell| !shell.is_empty());
                [
                    &shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]),
                    words,
                ]
                .concat()
            }
            _ => return None,
        };

        let duration = |own: Option<Duration>, nanos: i64, default: Duration| {
            let choices = [
                own.unwrap_or_default(),
                Duration::from_nanos(nanos.max(0).unsigned_abs()),
            ];
            seconds(
                choices
                    .into_iter()
                    .find(|choice| !choice.is_zero())
                    .unwrap_or(default),
            )
        };
        let retries = [
            own.retries.unwrap_or(0),
            image.retries.max(0).unsigned_abs(),
        ]
        .into_iter()
        .find(|count| *count > 0);
        Some(Self {
            command,
            interval: duration(own.interval, image.interval, DEFAULT_DURATION),
            timeout: duration(own.timeout, image.timeout, DEFAULT_DURATION),
            retries: i32::try_from(retries.unwrap_or(DEFAULT_RETRIES)).unwrap_or(i32::MAX),
            start_period: duration(own.start_period, image.start_period, Duration::ZERO),
            start_interval: duration(own.start_interval, 0, Duration::from_secs(1)),
        })
    }

    /// Returns the seconds after which Docker would call a new container unhealthy.
    pub fn deadline(&self) -> u32 {
        self.start_period
            .saturating_add(self.interval.saturating_mul(self.retries))
            .unsigned_abs()
    }
}
