//! Computes the progress of a rollout from the workload's status.

use api::json::fields::number_at;
use api_typed::annotations::AUTO_ROLLBACK;
use api_typed::auto_rollback;
use serde_json::Value;

use super::{app, revision_of};
use crate::client_config::text_at;
use crate::error::{Result, message};

/// Progress of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Message for the user.
    pub text: String,
    /// Whether the rollout has finished.
    pub done: bool,
}

/// Returns the progress of a workload's rollout. Fails if the rollout has failed.
pub fn of(kind: &str, object: &Value, revision: i64) -> Result<Progress> {
    match kind {
        "Deployment" => deployment(object, revision),
        "DaemonSet" | "StatefulSet"
            if text_at(object, "/spec/updateStrategy/type") == "OnDelete" =>
        {
            message("rollout status is only available for RollingUpdate strategy type")
        }
        "DaemonSet" => daemon_set(object),
        "StatefulSet" => stateful_set(object),
        _ if app::is_app(object) => {
            app::progress(object, revision).map(|(text, done)| Progress { text, done })
        }
        _ => message(format!("no status viewer has been implemented for {kind}")),
    }
}

fn is_observed(object: &Value) -> bool {
    number_at(object, "/metadata/generation") <= number_at(object, "/status/observedGeneration")
}

fn waiting(text: String) -> Result<Progress> {
    Ok(Progress { text, done: false })
}

fn done(text: String) -> Result<Progress> {
    Ok(Progress { text, done: true })
}

fn deployment(object: &Value, revision: i64) -> Result<Progress> {
    let name = text_at(object, "/metadata/name");
    let current = revision_of(object);
    if revision > 0 && revision != current {
        return message(format!(
            "desired revision ({revision}) is different from the running revision ({current})"
        ));
    }
    if !is_observed(object) {
        return waiting("Waiting for deployment spec update to be observed...".to_owned());
    }
    let progressing = api::component::json::condition(object, "Progressing");
    if progressing
        .is_some_and(|condition| text_at(condition, "/reason") == "ProgressDeadlineExceeded")
    {
        return message(format!(
            "deployment \"{name}\" exceeded its progress deadline"
        ));
    }
    let desired = object
        .pointer("/spec/replicas")
        .and_then(Value::as_i64)
        .unwrap_or(1);
    let updated = number_at(object, "/status/updatedReplicas");
    let total = number_at(object, "/status/replicas");
    let available = number_at(object, "/status/availableReplicas");
    if updated < desired {
        return waiting(format!(
            "Waiting for deployment \"{name}\" rollout to finish: {updated} out of {desired} new replicas have been updated..."
        ));
    }
    if total > updated {
        return waiting(format!(
            "Waiting for deployment \"{name}\" rollout to finish: {} old replicas are pending termination...",
            total - updated
        ));
    }
    if available < updated {
        return waiting(format!(
            "Waiting for deployment \"{name}\" rollout to finish: {available} of {updated} updated replicas are available..."
        ));
    }
    observed_rollout(object, name)
}

/// Returns the progress of a Deployment whose pods are updated and available. With [`AUTO_ROLLBACK`], they can be those
/// of a rollback, or still be observed.
fn observed_rollout(object: &Value, name: &str) -> Result<Progress> {
    let success = format!("deployment \"{name}\" successfully rolled out");
    let annotations = &object["metadata"]["annotations"];
    if annotations[AUTO_ROLLBACK] != "true" {
        return done(success);
    }
    let generation = number_at(object, "/metadata/generation").to_string();
    let is_current = annotations[auto_rollback::OBSERVED_GENERATION].as_str() == Some(&generation);
    let mut conditions = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    let condition =
        conditions.find(|condition| is_current && condition["type"] == auto_rollback::CONDITION);
    match condition.map(|condition| {
        (
            text_at(condition, "/status"),
            text_at(condition, "/reason"),
            text_at(condition, "/message"),
        )
    }) {
        None | Some((_, auto_rollback::PROGRESSING | auto_rollback::OBSERVING, _)) => {
            waiting(format!(
                "Waiting for deployment \"{name}\" rollout to finish: observing it for crashes and errors..."
            ))
        }
        Some(("False", _, text)) => message(format!("deployment \"{name}\": {text}")),
        Some(("Unknown", _, text) | (_, auto_rollback::SUCCEEDED_WITH_WARNING, text)) => {
            done(format!("{success}, but {text}"))
        }
        Some(_) => done(success),
    }
}

fn daemon_set(object: &Value) -> Result<Progress> {
    let name = text_at(object, "/metadata/name");
    if !is_observed(object) {
        return waiting("Waiting for daemon set spec update to be observed...".to_owned());
    }
    let desired = number_at(object, "/status/desiredNumberScheduled");
    let updated = number_at(object, "/status/updatedNumberScheduled");
    let available = number_at(object, "/status/numberAvailable");
    if updated < desired {
        return waiting(format!(
            "Waiting for daemon set \"{name}\" rollout to finish: {updated} out of {desired} new pods have been updated..."
        ));
    }
    if available < desired {
        return waiting(format!(
            "Waiting for daemon set \"{name}\" rollout to finish: {available} of {desired} updated pods are available..."
        ));
    }
    done(format!("daemon set \"{name}\" successfully rolled out"))
}

fn stateful_set(object: &Value) -> Result<Progress> {
    if !is_observed(object) {
        return waiting("Waiting for statefulset spec update to be observed...".to_owned());
    }
    let desired = object
        .pointer("/spec/replicas")
        .and_then(Value::as_i64)
        .unwrap_or(1);
    let ready = number_at(object, "/status/readyReplicas");
    if ready < desired {
        return waiting(format!(
            "Waiting for {} pods to be ready...",
            desired - ready
        ));
    }
    let updated = number_at(object, "/status/updatedReplicas");
    if let Some(partition) = object["spec"]["updateStrategy"]["rollingUpdate"]["partition"].as_i64()
    {
        if updated < desired - partition {
            return waiting(format!(
                "Waiting for partitioned roll out to finish: {updated} out of {} new pods have been updated...",
                desired - partition
            ));
        }
        return done(format!(
            "partitioned roll out complete: {updated} new pods have been updated..."
        ));
    }
    if text_at(object, "/status/updateRevision") != text_at(object, "/status/currentRevision") {
        return waiting(format!(
            "waiting for statefulset rolling update to complete {updated} pods at revision {}...",
            text_at(object, "/status/updateRevision")
        ));
    }
    done(format!(
        "statefulset rolling update complete {} pods at revision {}...",
        number_at(object, "/status/currentReplicas"),
        text_at(object, "/status/currentRevision")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(kind: &str, status: Value, expected: &str) {
        let object = json!({"metadata": {"name": "web", "generation": 2}, "spec": {"replicas": 3}, "status": status});
        let text = match of(kind, &object, 0) {
            Ok(progress) if progress.done => format!("done: {}", progress.text),
            Ok(progress) => progress.text,
            Err(error) => error.lines().join("\n"),
        };
        assert_eq!(text, expected);
    }

    #[test]
    fn rollback_is_no_success() {
        let progress = |generation: &str, status: &str, reason: &str| {
            let annotations =
                json!({AUTO_ROLLBACK: "true", auto_rollback::OBSERVED_GENERATION: generation});
            let condition = json!({"type": auto_rollback::CONDITION, "status": status, "reason": reason, "message": "why"});
            let object = json!({
                "metadata": {"name": "web", "generation": 2, "annotations": annotations},
                "spec": {"replicas": 0},
                "status": {"observedGeneration": 2, "conditions": [condition]},
            });
            of("Deployment", &object, 0)
                .map(|it| it.done.then_some(it.text))
                .map_err(|it| it.to_string())
        };
        assert_eq!(progress("1", "True", "Succeeded"), Ok(None));
        assert_eq!(progress("2", "Unknown", "Observing"), Ok(None));
        assert!(
            progress("2", "False", "Crashed")
                .unwrap_err()
                .ends_with("deployment \"web\": why")
        );
        assert!(
            progress("2", "True", "Succeeded")
                .unwrap()
                .unwrap()
                .ends_with("rolled out")
        );
        assert!(
            progress("2", "Unknown", "Paused")
                .unwrap()
                .unwrap()
                .ends_with(", but why")
        );
        assert!(
            progress("2", "True", "SucceededWithWarning")
                .unwrap()
                .unwrap()
                .ends_with(", but why")
        );
    }

    #[test]
    fn deployment_progress() {
        check(
            "Deployment",
            json!({"observedGeneration": 1}),
            "Waiting for deployment spec update to be observed...",
        );
        check(
            "Deployment",
            json!({"observedGeneration": 2, "updatedReplicas": 1, "replicas": 3}),
            "Waiting for deployment \"web\" rollout to finish: 1 out of 3 new replicas have been updated...",
        );
        check(
            "Deployment",
            json!({"observedGeneration": 2, "updatedReplicas": 3, "replicas": 4}),
            "Waiting for deployment \"web\" rollout to finish: 1 old replicas are pending termination...",
        );
        check(
            "Deployment",
            json!({"observedGeneration": 2, "updatedReplicas": 3, "replicas": 3, "availableReplicas": 2}),
            "Waiting for deployment \"web\" rollout to finish: 2 of 3 updated replicas are available...",
        );
        check(
            "Deployment",
            json!({"observedGeneration": 2, "updatedReplicas": 3, "replicas": 3, "availableReplicas": 3}),
            "done: deployment \"web\" successfully rolled out",
        );
        check(
            "Deployment",
            json!({"observedGeneration": 2, "conditions": [{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]}),
            "error: deployment \"web\" exceeded its progress deadline",
        );
    }

    #[test]
    fn progress_of_other_kinds() {
        check(
            "DaemonSet",
            json!({"observedGeneration": 2, "desiredNumberScheduled": 3, "updatedNumberScheduled": 3, "numberAvailable": 3}),
            "done: daemon set \"web\" successfully rolled out",
        );
        check(
            "Pod",
            json!({}),
            "error: no status viewer has been implemented for Pod",
        );
    }
}
