//! Describes Jobs and CronJobs.

use api::json::fields::number_at;
use serde_json::Value;

use super::pod::write_template;
use super::text::{PrefixWriter, age_of, long_time, plain};
use super::workload::controlled_by;
use crate::client_config::text_at;
use crate::pod_lookup::selector_of;

/// Length after which a list of indexes is cut at the next comma.
const MAX_INDEXES_LENGTH: usize = 50;

/// Writes a Job.
pub fn job(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    let status = &object["status"];
    text.metadata(object);
    text.field(0, "Selector", selector_of(object).unwrap_or_default());
    text.labels_and_annotations(object);
    controlled_by(text, object);
    text.optional(0, "Parallelism", spec.get("parallelism").map(plain));
    field_or_unset(text, "Completions", spec.get("completions").map(plain));
    text.optional(0, "Completion Mode", spec.get("completionMode").map(plain));
    text.optional(0, "Suspend", spec.get("suspend").map(plain));
    text.optional(0, "Backoff Limit", spec.get("backoffLimit").map(plain));
    text.optional(
        0,
        "TTL Seconds After Finished",
        spec.get("ttlSecondsAfterFinished").map(plain),
    );
    let start = status["startTime"].as_str();
    let end = status["completionTime"].as_str();
    text.optional(0, "Start Time", start.map(long_time));
    text.optional(0, "Completed At", end.map(long_time));
    text.optional(
        0,
        "Duration",
        start.and_then(|start| Some(age_of(start, end?.parse().ok()?))),
    );
    text.optional(
        0,
        "Active Deadline Seconds",
        spec.get("activeDeadlineSeconds").map(seconds),
    );
    let [active, succeeded, failed] =
        ["/active", "/succeeded", "/failed"].map(|field| number_at(status, field));
    let ready = status
        .get("ready")
        .map(|ready| format!(" ({ready} Ready)"))
        .unwrap_or_default();
    let statuses = format!("{active} Active{ready} / {succeeded} Succeeded / {failed} Failed");
    text.field(0, "Pods Statuses", statuses);
    if spec["completionMode"] == "Indexed" {
        let indexes = text_at(status, "/completedIndexes");
        let cut = indexes
            .match_indices(',')
            .find(|(at, _)| *at >= MAX_INDEXES_LENGTH);
        let indexes = cut.map_or_else(
            || indexes.to_owned(),
            |(at, _)| format!("{},...", &indexes[..at]),
        );
        text.field_or_none(0, "Completed Indexes", &indexes);
    }
    write_template(text, spec.get("template"));
}

/// Writes a CronJob.
pub fn cron_job(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    let status = &object["status"];
    text.header(object);
    text.field(0, "Schedule", text_at(spec, "/schedule"));
    text.field(0, "Concurrency Policy", text_at(spec, "/concurrencyPolicy"));
    text.field(
        0,
        "Suspend",
        if spec["suspend"] == true {
            "True"
        } else {
            "False"
        },
    );
    field_or_unset(text, "Time Zone", spec.get("timeZone").map(plain));
    field_or_unset(
        text,
        "Successful Job History Limit",
        spec.get("successfulJobsHistoryLimit").map(plain),
    );
    field_or_unset(
        text,
        "Failed Job History Limit",
        spec.get("failedJobsHistoryLimit").map(plain),
    );
    field_or_unset(
        text,
        "Starting Deadline Seconds",
        spec.get("startingDeadlineSeconds").map(seconds),
    );
    field_or_unset(text, "Selector", selector_of(&spec["jobTemplate"]));
    let job = &spec["jobTemplate"]["spec"];
    field_or_unset(text, "Parallelism", job.get("parallelism").map(plain));
    field_or_unset(text, "Completions", job.get("completions").map(plain));
    text.optional(
        0,
        "Active Deadline Seconds",
        job.get("activeDeadlineSeconds").map(seconds),
    );
    write_template(text, job.get("template"));
    field_or_unset(
        text,
        "Last Schedule Time",
        status["lastScheduleTime"].as_str().map(long_time),
    );
    let active: Vec<&str> = status["active"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|job| text_at(job, "/name"))
        .collect();
    text.field_or_none(0, "Active Jobs", &active.join(", "));
}

fn field_or_unset(text: &mut PrefixWriter, title: &str, value: Option<String>) {
    text.field(0, title, value.as_deref().unwrap_or("<unset>"));
}

fn seconds(value: &Value) -> String {
    format!("{value}s")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shows_the_progress() {
        let mut text = PrefixWriter::default();
        let status = json!({"startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:01:05Z",
            "ready": 0, "succeeded": 3, "completedIndexes": "0-2"});
        job(
            &mut text,
            &json!({"spec": {"completionMode": "Indexed"}, "status": status}),
        );
        cron_job(
            &mut text,
            &json!({"status": {"active": [{"name": "a"}, {"name": "b"}]}}),
        );
        let text = text.finish();
        for line in [
            "Duration:\t65s",
            "0 Active (0 Ready) / 3 Succeeded / 0 Failed",
            "Indexes:\t0-2",
            "Jobs:\ta, b",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }
}
