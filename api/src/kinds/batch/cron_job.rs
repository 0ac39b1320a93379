//! CronJob: creates Jobs on a schedule.

use super::job;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "batch",
        version: "v1",
        kind: "CronJob",
        plural: "cronjobs",
        short: &["cj"],
        categories: &["all"],
    },
    subresources: &[STATUS],
    set_defaults,
    validate,
    columns: COLUMNS,
    pod_template: &["spec", "jobTemplate", "spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

const COLUMNS: Columns = Columns {
    definitions: &[
        NAME,
        Column::text("Schedule"),
        Column::text("Timezone"),
        Column::flag("Suspend"),
        Column::number("Active"),
        Column::text("Last Schedule"),
        AGE,
        Column::wide("Containers"),
        Column::wide("Images"),
        Column::wide("Selector"),
    ],
    cells,
};

/// Maximum length of a CronJob name. The names of its Jobs have a suffix of 11 characters.
const MAX_CRON_JOB_NAME: usize = 52;

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else { return };
    set_default(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    if let Some(job) = child(spec, "jobTemplate").and_then(|template| child(template, "spec")) {
        pod_defaults::template(job);
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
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
        cell::name(object),
        cell::str(&spec["schedule"]).into(),
        cell::or_none(cell::str(&spec["timeZone"])),
        suspended.into(),
        cell::list(&status["active"]).len().into(),
        last,
        cell::age(object, now),
        names,
        images,
        cell::selector(&spec["jobTemplate"]["spec"]["selector"]),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    let name = text(&object["metadata"]["name"]);
    if name.len() > MAX_CRON_JOB_NAME {
        let detail = format!("must be no more than {MAX_CRON_JOB_NAME} characters");
        errors.invalid(&FieldPath::root("metadata.name"), name, detail);
    }
    let schedule = text(&spec["schedule"]);
    match schedule {
        "" => errors.required(&root.field("schedule"), ""),
        schedule if schedule.contains("TZ") => {
            let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            errors.invalid(&root.field("schedule"), schedule, detail);
        }
        schedule => {
            if let Err(error) = crate::cron::check(schedule) {
                errors.invalid(&root.field("schedule"), schedule, error.to_string());
            }
        }
    }
    if let Some(error) = spec["timeZone"].as_str().and_then(time_zone_error) {
        errors.invalid(&root.field("timeZone"), spec["timeZone"].clone(), error);
    }
    for field in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        errors.not_negative(&root.field(field), &spec[field]);
    }
    errors.one_of(
        &root.field("concurrencyPolicy"),
        &spec["concurrencyPolicy"],
        &["Allow", "Forbid", "Replace"],
    );
    let (template, job_template) = (&spec["jobTemplate"]["spec"], root.field("jobTemplate"));
    let job_spec = job_template.field("spec");
    if template["manualSelector"] == true {
        let accepted = ["nil", "false"];
        errors.add(FieldError::not_supported(job_spec.field("manualSelector").to_string(), true, &accepted));
    }
    job::check_spec(template, &job_spec, errors);
}

/// Returns an error message for an unknown time zone.
fn time_zone_error(zone: &str) -> Option<String> {
    if zone.is_empty() {
        return Some("timeZone must be nil or non-empty string".to_owned());
    }
    if zone.eq_ignore_ascii_case("Local") {
        return Some(
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".to_owned(),
        );
    }
    crate::cron::time_zone(zone).is_none().then(|| format!("unknown time zone {zone}"))
}
