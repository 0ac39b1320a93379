//! HTTP requests in the formats of the receivers.

use explain_types::ObjectId;
use explain_types::alerts::config::{Config, Format, Receiver};
use explain_types::alerts::{NAME, NAMESPACE};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use url::Url;

use super::state::{Alert, Phase};

/// Time for which Alertmanager keeps an alert that is not repeated. It would report the end after five minutes by default,
/// although the cluster is only unreachable.
const ALERTMANAGER_LIFETIME: SignedDuration = SignedDuration::from_hours(1);
/// Time for which Alertmanager keeps a test. It must outlast `group_wait`, or no notification is sent.
const TEST_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Reason of a test message.
const TEST_REASON: &str = "OrlopTest";

/// HTTP request to a receiver.
#[derive(Clone, derive_more::Debug)]
#[debug("Request {{ body: {body:?}, .. }}")]
pub struct Request {
    /// URL, which can contain credentials.
    pub url: Url,
    /// Content type and body of a POST; `None` for a GET.
    pub body: Option<(&'static str, String)>,
}

/// Returns the request for some alerts. Only Alertmanager takes more than one.
pub(super) fn alerts(
    config: &Config,
    receiver: &Receiver,
    alerts: &[&Alert],
    now: Timestamp,
) -> Request {
    let post = |body: Value| Request {
        url: receiver.url.clone(),
        body: Some(("application/json", body.to_string())),
    };
    match (receiver.format, alerts.first()) {
        (Format::Heartbeat, _) | (_, None) => heartbeat(receiver),
        (Format::Alertmanager, _) => post(
            alerts
                .iter()
                .map(|alert| alertmanager(config, alert, now))
                .collect(),
        ),
        (Format::Webhook, Some(alert)) => post(webhook(config, alert)),
        (Format::Slack, Some(alert)) => post(slack(config, alert)),
        (Format::Ntfy, Some(alert)) => {
            // Parameters can have characters that headers cannot.
            let mut url = receiver.url.clone();
            let priority = if status(alert) == "firing" {
                "high"
            } else {
                "default"
            };
            url.query_pairs_mut()
                .append_pair("title", &title(config, alert))
                .append_pair("priority", priority);
            Request {
                url,
                body: Some(("text/plain; charset=utf-8", text(alert))),
            }
        }
    }
}

/// Returns the request of a heartbeat.
pub(super) fn heartbeat(receiver: &Receiver) -> Request {
    Request {
        url: receiver.url.clone(),
        body: None,
    }
}

/// Returns the request of a test.
pub(super) fn test(config: &Config, receiver: &Receiver, now: Timestamp) -> Request {
    let alert = Alert {
        source: ObjectId::new("", "Secret", NAMESPACE, NAME),
        reason: TEST_REASON.to_owned(),
        phase: Phase::Firing,
        started: now,
        text: "This is a test. Alerts of this cluster arrive here.".to_owned(),
        ..Alert::default()
    };
    alerts(config, receiver, &[&alert], now)
}

fn status(alert: &Alert) -> &'static str {
    match alert.phase {
        _ if alert.reason == TEST_REASON => "test",
        Phase::Pending | Phase::Firing => "firing",
        Phase::Resolved => "resolved",
    }
}

fn title(config: &Config, alert: &Alert) -> String {
    let cluster = &config.cluster_name;
    let status = status(alert).to_uppercase();
    let site = alert
        .sites
        .first()
        .map(|site| format!("{site}: "))
        .unwrap_or_default();
    let title = format!(
        "[{cluster}] {status}: {site}{} {}",
        alert.reason, alert.source
    );
    explain_types::render::printable(&title, 200)
}

fn summary(alert: &Alert) -> &str {
    alert.text.lines().next().unwrap_or_default()
}

/// The message about the end repeats the cause, because a receiver that was failing has missed the first one.
fn text(alert: &Alert) -> String {
    if alert.phase != Phase::Resolved {
        return alert.text.clone();
    }
    let since = alert.started.strftime("%Y-%m-%d %H:%M UTC");
    format!(
        "This cause is no longer found. It began at {since}. {}",
        summary(alert)
    )
}

fn webhook(config: &Config, alert: &Alert) -> Value {
    json!({
        "id": format!("{}-{}", alert.started.as_second(), alert.number),
        "status": status(alert),
        "cluster": config.cluster_name,
        "object": alert.source,
        "reason": alert.reason,
        "field": alert.field,
        "affected": alert.affected,
        "sites": alert.sites,
        "startsAt": alert.started,
        "endsAt": alert.ended,
        "title": title(config, alert),
        "text": text(alert),
    })
}

/// Escapes what could mention a channel or disguise a link (<https://docs.slack.dev/messaging/formatting-message-text>).
fn slack(config: &Config, alert: &Alert) -> Value {
    let text = format!("{}\n{}", title(config, alert), text(alert));
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    json!({"text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
}

/// The labels are the identity of an alert, so they do not change while it lasts.
fn alertmanager(config: &Config, alert: &Alert, now: Timestamp) -> Value {
    let lifetime = if alert.reason == TEST_REASON {
        TEST_LIFETIME
    } else {
        ALERTMANAGER_LIFETIME
    };
    let expiry = now
        .max(alert.started)
        .checked_add(lifetime)
        .unwrap_or(Timestamp::MAX);
    json!({
        "labels": {
            "alertname": alert.reason,
            "cluster": config.cluster_name,
            "namespace": alert.source.namespace,
            "kind": alert.source.kind,
            "name": alert.source.name,
            "field": alert.field,
            "severity": "critical",
        },
        "annotations": {"summary": summary(alert), "description": alert.text},
        "startsAt": alert.started,
        "endsAt": alert.ended.unwrap_or(expiry),
    })
}
