//! CronJob: creates Jobs on a schedule.

use super::job;
use crate::component::cron_job::SCHEDULE_CHANGED_AT;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["cj"],
        categories: &["all"],
        ..Names::new("batch", "CronJob", "cronjobs")
    },
    subresources: &[STATUS],
    set_defaults,
    set_timestamps,
    validate,
    columns,
    pod_template: &["spec", "jobTemplate", "spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

/// Maximum length of a CronJob name. The names of its Jobs have a suffix of 11 characters.
const MAX_CRON_JOB_NAME: usize = 52;

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    if let Some(job) = child(spec, "jobTemplate").and_then(|template| child(template, "spec")) {
        pod_defaults::template(job);
    }
}

/// Records when the schedule has changed. The annotation also outlasts an update that omits it.
fn set_timestamps(cron_job: &mut JsonObject, old: &Value, time: &str) {
    let spec = cron_job.get("spec").unwrap_or(&Value::Null);
    let has_changed = !old.is_null()
        && ["schedule", "timeZone"]
            .iter()
            .any(|field| spec[*field] != old["spec"][*field]);
    let previous = old["metadata"]["annotations"][SCHEDULE_CHANGED_AT].as_str();
    if let Some(time) = if has_changed { Some(time) } else { previous } {
        object_in(object_in(cron_job, "metadata"), "annotations")
            .insert(SCHEDULE_CHANGED_AT.into(), time.into());
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let last = match &status["lastScheduleTime"] {
        Value::String(_) => cell::since(&status["lastScheduleTime"], now).into(),
        _ => cell::or_none(""),
    };
    let suspended = match spec["suspend"].as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => "<unset>",
    };
    let [names, images] = cell::containers(&spec["jobTemplate"]["spec"]["template"]["spec"]);
    vec![
        Column::name(object),
        Column::text("Schedule", text(&spec["schedule"]).into()),
        Column::text("Timezone", cell::or_none(text(&spec["timeZone"]))),
        Column::flag("Suspend", suspended.into()),
        Column::number("Active", items(&status["active"]).len().into()),
        Column::text("Last Schedule", last),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide(
            "Selector",
            cell::selector(&spec["jobTemplate"]["spec"]["selector"]),
        ),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    let name = text(&object["metadata"]["name"]);
    if name.len() > MAX_CRON_JOB_NAME {
        let detail = format!("must be no more than {MAX_CRON_JOB_NAME} characters");
        errors.invalid(&FieldPath::root("metadata.name"), name, detail);
    }
    let schedule = spec.get("schedule");
    if schedule.text().contains("TZ") {
        schedule.invalid(
            "cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
            errors,
        );
    } else if schedule.require(errors)
        && let Err(error) = crate::cron::check(schedule.text())
    {
        schedule.invalid(error.to_string(), errors);
    }
    if let Some(error) = spec.value["timeZone"].as_str().and_then(time_zone_error) {
        spec.get("timeZone").invalid(error, errors);
    }
    let numbers = [
        "startingDeadlineSeconds",
        "successfulJobsHistoryLimit",
        "failedJobsHistoryLimit",
    ];
    spec.fields_not_negative(&numbers, errors);
    spec.get("concurrencyPolicy")
        .require_one_of(&["Allow", "Forbid", "Replace"], errors);
    let job_template = spec.get("jobTemplate");
    let job_spec = job_template.get("spec");
    if job_spec.value["manualSelector"] == true {
        let accepted = ["nil", "false"];
        errors.add(FieldError::not_supported(
            job_spec.field("manualSelector").to_string(),
            true,
            &accepted,
        ));
    }
    job::check_spec(job_spec, errors);
}

/// Returns an error message for an unknown time zone.
fn time_zone_error(zone: &str) -> Option<String> {
    if zone.is_empty() {
        return Some("timeZone must be nil or non-empty string".to_owned());
    }
    if zone.eq_ignore_ascii_case("Local") {
        return Some(
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
                .to_owned(),
        );
    }
    crate::cron::time_zone(zone)
        .is_none()
        .then(|| format!("unknown time zone {zone}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn change_of_the_schedule_is_recorded() {
        let cron_job = |spec: Value| json!({"metadata": {"name": "c"}, "spec": spec});
        let is_recorded =
            |object: &Value| object["metadata"]["annotations"][SCHEDULE_CHANGED_AT].is_string();
        let first = created(&KIND, cron_job(json!({"schedule": "@daily"})));
        let suspended = updated(
            &KIND,
            &first,
            cron_job(json!({"schedule": "@daily", "suspend": true})),
        );
        assert!(!is_recorded(&first) && !is_recorded(&suspended));
        for spec in [
            json!({"schedule": "@hourly"}),
            json!({"schedule": "@daily", "timeZone": "Asia/Tokyo"}),
        ] {
            let changed = updated(&KIND, &first, cron_job(spec.clone()));
            assert!(
                is_recorded(&changed) && is_recorded(&updated(&KIND, &changed, cron_job(spec)))
            );
        }
    }
}
