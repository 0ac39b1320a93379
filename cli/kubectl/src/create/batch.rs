//! Generates Jobs and CronJobs from flags.

use clap::Args;
use client::core::object::RestMapping;
use serde_json::{Value, json};

use super::generators::named_object;
use crate::client_config::CliSession;
use crate::error::{Result, message};

/// Arguments of `create job`.
#[derive(Args, Debug)]
pub struct CreateJobArgs {
    /// Name of the Job
    name: String,
    /// Container image
    #[arg(long)]
    image: Option<String>,
    /// CronJob whose template to run now: cronjob/NAME
    #[arg(long, value_name = "CRONJOB")]
    from: Option<String>,
    /// Command of the container, after --
    #[arg(last = true)]
    command: Vec<String>,
}

/// Arguments of `create cronjob`.
#[derive(Args, Debug)]
pub struct CreateCronJobArgs {
    /// Name of the CronJob
    name: String,
    /// Container image
    #[arg(long)]
    image: String,
    /// Schedule in cron format and UTC, such as '30 2 * * *'
    #[arg(long)]
    schedule: String,
    /// Restart policy of the pods: OnFailure or Never
    #[arg(long, value_name = "POLICY", default_value = "OnFailure")]
    restart: String,
    /// Command of the container, after --
    #[arg(last = true)]
    command: Vec<String>,
}

// === impl CreateJobArgs ===

impl CreateJobArgs {
    /// Returns the Job.
    pub async fn object(&self, session: &CliSession) -> Result<Value> {
        let mut job = named_object("batch/v1", "Job", &self.name);
        match (&self.image, &self.from) {
            (Some(image), None) => {
                job["spec"] = job_spec(&self.name, image, &self.command, "Never")
            }
            (None, Some(_)) if !self.command.is_empty() => {
                return message("cannot specify --from and command");
            }
            (None, Some(from)) => {
                let cron_jobs = RestMapping::new("batch", "v1", "CronJob", "cronjobs", true);
                let path =
                    cron_jobs.object_path(Some(&session.namespace), cron_job_name(from)?, None);
                let cron_job = session.get_path(&path).await?;
                instantiate(&cron_job, &mut job);
            }
            _ => return message("either --image or --from must be specified"),
        }
        job["status"] = json!({});
        Ok(job)
    }
}

fn cron_job_name(from: &str) -> Result<&str> {
    let (resource, name) = from.split_once('/').unwrap_or_default();
    match resource
        .to_lowercase()
        .trim_end_matches(".batch")
        .trim_end_matches(".v1")
    {
        "cronjob" | "cronjobs" | "cj" if !name.is_empty() => Ok(name),
        _ => message(format!(
            "cannot create a job from {from:?}: use --from=cronjob/NAME"
        )),
    }
}

/// Fills a Job from the template of a CronJob, which becomes its owner.
fn instantiate(cron_job: &Value, job: &mut Value) {
    let owner = &cron_job["metadata"];
    let template = &cron_job["spec"]["jobTemplate"];
    let mut annotations = template["metadata"]["annotations"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    annotations
        .entry("cronjob.kubernetes.io/instantiate")
        .or_insert("manual".into());
    job["metadata"]["annotations"] = annotations.into();
    if let Some(labels) = template["metadata"].get("labels") {
        job["metadata"]["labels"] = labels.clone();
    }
    job["metadata"]["ownerReferences"] = json!([{"apiVersion": "batch/v1", "controller": true, "kind": "CronJob",
        "name": owner["name"], "uid": owner["uid"]}]);
    job["spec"] = template["spec"].clone();
}

// === impl CreateCronJobArgs ===

impl CreateCronJobArgs {
    /// Returns the CronJob.
    pub fn object(&self) -> Value {
        let mut cron_job = named_object("batch/v1", "CronJob", &self.name);
        let spec = job_spec(&self.name, &self.image, &self.command, &self.restart);
        cron_job["spec"] = json!({"jobTemplate": {"metadata": {"name": self.name}, "spec": spec}, "schedule": self.schedule});
        cron_job["status"] = json!({});
        cron_job
    }
}

fn job_spec(name: &str, image: &str, command: &[String], restart_policy: &str) -> Value {
    let mut container = json!({"image": image, "name": name, "resources": {}});
    if !command.is_empty() {
        container["command"] = json!(command);
    }
    json!({"template": {"metadata": {}, "spec": {"containers": [container], "restartPolicy": restart_policy}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_from_a_cron_job_has_its_template_and_owner() {
        assert_eq!(cron_job_name("cronjob.batch/c").unwrap(), "c");
        assert!(cron_job_name("deployment/c").is_err());
        let [name, image, schedule, restart] = ["c", "i", "@daily", "Never"].map(String::from);
        let cron_job = CreateCronJobArgs {
            name,
            image,
            schedule,
            restart,
            command: Vec::new(),
        }
        .object();
        let mut job = named_object("batch/v1", "Job", "j");
        instantiate(&cron_job, &mut job);
        assert_eq!(
            job["spec"]["template"]["spec"]["containers"][0]["image"],
            "i"
        );
        assert_eq!(
            [
                &job["metadata"]["name"],
                &job["metadata"]["ownerReferences"][0]["name"]
            ],
            ["j", "c"]
        );
    }
}
