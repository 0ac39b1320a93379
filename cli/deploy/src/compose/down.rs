//! `compose down`: deletes the App of a project, and with `--volumes` its claims.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use admin_commands::plan_output::PlanOutputArgs;
use api_typed::anonymous_volume::ANONYMOUS_LABEL;
use api_typed::app::{APP_LABEL, App, ObjectId, pod_inputs};
use api_typed::object::{Object as _, TypedObject};
use clap::Args;
use client::core::object::ObjectRef;
use client::core::writes::{Precondition, Propagation};
use client::params::{DeleteOptions, ListParams};
use client::unless_missing;
use command_plan::{Action, Impact, Object, Plan, Step};
use compose_core::seeded_claims::is_directory_claim;
use compose_core::volume_claims;
use compose_model::Project;
use image_commands::command_error;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::client_config::{CliSession, GlobalArgs, text_at};
use kubectl::confirmation::confirm;
use kubectl::error::{Result, message};
use kubectl::{pod_lookup, report};
use serde_json::Value;

use super::deployed::{find_app, pods};
use crate::cluster::Target;
use crate::origin::Origin;
use crate::project::{Disk, ProjectArgs};
use crate::record::{self, Record};

/// Time to wait for the deletion, in addition to the longest grace period of the pods.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delete the App of the project with its pods and revisions. Its volumes and its namespace are
/// kept
#[derive(Args, Debug)]
pub struct DownArgs {
    /// Also delete the named and the anonymous volumes of the project, with their data
    #[arg(short, long)]
    volumes: bool,
    /// Seconds after which containers are killed, if that is less than their stop_grace_period
    #[arg(short, long, value_name = "SECONDS")]
    timeout: Option<u32>,
    /// Also delete services that are no longer in the Compose file; they are always deleted
    #[arg(long)]
    remove_orphans: bool,
    /// Only show what would be deleted and kept
    #[arg(long)]
    dry_run: bool,
    /// Ask for no confirmation if the App was deployed from what looks like another project
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
}

/// Runs `compose down`.
pub async fn run(
    arguments: &DownArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let (session, name) = project.open(connection).await?;
    let app = find_app(&session, &name).await?;
    let namespace = session.namespace.as_str();
    let own = ListParams::all().labels(format!("{APP_LABEL}={name}"));
    let claims = session
        .client
        .list::<PersistentVolumeClaim>(Some(namespace), &own)
        .await?
        .items;
    let declared = if claims.is_empty() {
        None
    } else {
        declared_claims(app.as_ref(), || project.load(&[]))
    };
    let (deleted, kept): (Vec<_>, Vec<_>) = claims
        .iter()
        .partition(|claim| arguments.reason_to_keep(claim, declared.as_ref()).is_none());
    if !deleted.is_empty() {
        let all = pod_lookup::list(&session, Some(namespace), ListParams::all()).await?;
        deleted
            .iter()
            .try_for_each(|claim| check_unused(claim.name(), &name, &all))?;
    }

    if arguments.dry_run {
        let mut plan = Plan::default();
        match &app {
            Some(app) => plan_app(&mut plan, app),
            None => plan
                .warnings
                .push(format!("the namespace {namespace} has no app/{name}")),
        }
        for claim in &claims {
            plan_claim(
                &mut plan,
                claim,
                arguments.reason_to_keep(claim, declared.as_ref()),
            );
        }
        return arguments.plan_output.print(&plan);
    }

    let target = Target {
        client: session.client.clone(),
        name: name.clone(),
        namespace: namespace.to_owned(),
    };
    if !arguments.yes
        && let Some(warning) = other_project(project, &target, app.as_ref())
            .await
            .map_err(command_error)?
    {
        report!("warning: {warning}");
        confirm("Delete it anyway?", "nothing was deleted").await?;
    }

    match &app {
        Some(app) => {
            // Each deployment has made this copy. The user may lack the permission for Secrets.
            if let Err(error) = crate::variables::store_copy(&target).await {
                report!("warning: the next deployment may get earlier variables: {error:#}");
            }

            delete(&session, app, Propagation::Foreground).await?;
            wait_for_app(&session, arguments, app).await?;
            report!("app/{name} deleted");
        }
        None => report!("warning: the namespace {namespace} has no app/{name}"),
    }
    for claim in &deleted {
        delete(&session, *claim, Propagation::Background).await?;
    }
    for claim in deleted {
        let target = ObjectRef::to(claim);
        kubectl::delete::wait_until_deleted(&session, &target, Some(claim.uid()), Some(TIMEOUT))
            .await?;
        report!("persistentvolumeclaim/{} deleted", claim.name());
    }
    if arguments.volumes && kept.is_empty() {
        record::store_copy(&target, None).await;
    }
    for claim in kept {
        let reason = arguments
            .reason_to_keep(claim, declared.as_ref())
            .unwrap_or_default();
        report!("persistentvolumeclaim/{} kept ({reason})", claim.name());
    }
    Ok(())
}

/// Returns a warning if the App has the name of the local project, but was deployed from what looks
/// like another one.
async fn other_project(
    project: &ProjectArgs,
    target: &Target,
    app: Option<&App>,
) -> anyhow::Result<Option<String>> {
    let options = project.options(None)?;
    // Error ignored: the command needs no valid Compose file.
    let local = project
        .name
        .is_none()
        .then(|| compose_model::load(&options, &Disk(&|_| ())).ok());
    let Some(local) = local.flatten() else {
        return Ok(None);
    };

    let last = Record::last(target, app).await?.origin;
    Ok(last
        .and_then(|last| Origin::of_project(&local, &options).other_project(&last, &target.name)))
}

/// Adds the deletion of an App and its objects to a plan.
fn plan_app(plan: &mut Plan, app: &App) {
    let own = Object::new("App", app.namespace(), app.name());
    plan.steps.push(Step::new(
        Action::Delete,
        own.clone(),
        format!("delete {own}"),
    ));

    // After a rollback, the cluster has objects that the spec lacks.
    let mut ids: BTreeSet<ObjectId> = app.spec.objects.iter().map(ObjectId::of).collect();
    ids.extend(
        app.status
            .iter()
            .flat_map(|status| &status.objects)
            .cloned(),
    );

    for id in ids.iter().filter(|id| !id.is_claim()) {
        let object = Object::new(&id.kind, app.namespace(), &id.name);
        if id.workload_kind().is_some() {
            plan.interruptions
                .push(Impact::new(&object, "it is deleted"));
        }
        plan.steps
            .push(Step::new(Action::Delete, object, format!("delete {id}")));
    }
}

/// Adds a claim to a plan. It is deleted unless there is a reason to keep it.
fn plan_claim(plan: &mut Plan, claim: &PersistentVolumeClaim, reason_to_keep: Option<&str>) {
    let object = Object::new(PersistentVolumeClaim::KIND, claim.namespace(), claim.name());
    if let Some(reason) = reason_to_keep {
        let message = format!("keep {object} ({reason})");
        plan.steps.push(Step::new(Action::Keep, object, message));
    } else {
        plan.data_loss
            .push(Impact::new(&object, "it is deleted with its data"));
        let message = format!("delete {object}");
        plan.steps.push(Step::new(Action::Delete, object, message));
    }
}

/// Returns the names of the claims that the App declares, or else the Compose file. `None` if there
/// is neither.
fn declared_claims(
    app: Option<&App>,
    load: impl FnOnce() -> anyhow::Result<Project>,
) -> Option<BTreeSet<String>> {
    if let Some(app) = app {
        let ids = app.spec.objects.iter().map(ObjectId::of);
        return Some(ids.filter(ObjectId::is_claim).map(|id| id.name).collect());
    }
    let project = load()
        .inspect_err(|error| report!("warning: the volumes of the project are unknown: {error:#}"));
    project.ok().as_ref().map(volume_claims)
}

/// Fails if a pod that is not deleted with the App has the claim.
fn check_unused(claim: &str, app: &str, pods: &[Value]) -> Result<()> {
    let id = ObjectId::new("", PersistentVolumeClaim::KIND, claim);
    let has_claim = |pod: &&Value| pod_inputs(pod).contains(&id);
    match pods
        .iter()
        .filter(|pod| pod["metadata"]["labels"][APP_LABEL] != app)
        .find(has_claim)
    {
        None => Ok(()),
        Some(pod) => message(format!(
            "the pod {} uses the claim {claim}, and is not of this project; delete it, or leave out --volumes. \
             Nothing was deleted",
            text_at(pod, "/metadata/name")
        )),
    }
}

/// Deletes an object, but no other one that has replaced it.
async fn delete<K: TypedObject>(
    session: &CliSession,
    object: &K,
    propagation: Propagation,
) -> Result<()> {
    let precondition = Precondition {
        uid: Some(object.uid().to_owned()),
        resource_version: None,
    };
    let options = DeleteOptions {
        precondition,
        propagation: Some(propagation),
        ..DeleteOptions::default()
    };
    unless_missing(
        session
            .client
            .delete_object(&ObjectRef::to(object), &options)
            .await,
    )?;
    Ok(())
}

/// Waits until the App and its pods are gone, and shortens their grace periods to `--timeout`.
async fn wait_for_app(session: &CliSession, arguments: &DownArgs, app: &App) -> Result<()> {
    let start = Instant::now();
    let name = app.name();
    let namespace = app.namespace();
    let mut grace_period = 0;
    loop {
        let pods = pods(session, name).await?;
        match find_app(session, name).await? {
            Some(found) if found.uid() != app.uid() => {
                return message(format!("app/{name} was deployed again"));
            }
            None if pods.is_empty() => return Ok(()),
            _ => {}
        }
        for pod in &pods {
            grace_period = grace_period.max(
                pod["spec"]["terminationGracePeriodSeconds"]
                    .as_u64()
                    .unwrap_or(0),
            );
            let Some(seconds) = arguments.shorter_grace_period(pod) else {
                continue;
            };
            let options = DeleteOptions {
                grace_period_seconds: Some(seconds),
                ..DeleteOptions::default()
            };
            unless_missing(
                session
                    .client
                    .delete_object(&pod_lookup::target(pod), &options)
                    .await,
            )?;
        }
        if start.elapsed() > TIMEOUT.saturating_add(Duration::from_secs(grace_period)) {
            let left = pods.first().map_or(format!("app/{name}"), |pod| {
                format!("pod/{}", text_at(pod, "/metadata/name"))
            });
            return message(format!(
                "{left} still exists, and no volume was deleted; for the cause, run: orlop why {left} -n {namespace}"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

// === impl DownArgs ===

impl DownArgs {
    /// Returns why a claim with the label of the App is not deleted. Docker keeps the same data.
    fn reason_to_keep(
        &self,
        claim: &PersistentVolumeClaim,
        declared: Option<&BTreeSet<String>>,
    ) -> Option<&'static str> {
        if is_directory_claim(claim) {
            Some("it has the data of a mounted directory; `orlop delete pvc` deletes it")
        } else if claim.label(ANONYMOUS_LABEL).is_some() {
            (!self.volumes).then_some(
                "it has anonymous volumes, which the next deployment uses; --volumes deletes it",
            )
        } else if declared.is_none() {
            Some(
                "no App or Compose file declares it; `orlop delete pvc` deletes it, or --volumes \
                 with the project's --file",
            )
        } else if declared.is_some_and(|names| !names.contains(claim.name())) {
            Some("the project no longer declares it; `orlop delete pvc` deletes it")
        } else {
            (!self.volumes).then_some("--volumes deletes it")
        }
    }

    /// Returns the grace period for a pod that is being deleted with a longer one. With 0, its
    /// containers could outlive it.
    fn shorter_grace_period(&self, pod: &Value) -> Option<i64> {
        let seconds = i64::from(self.timeout?).max(1);
        (pod["metadata"]["deletionGracePeriodSeconds"].as_i64()? > seconds).then_some(seconds)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    use api_typed::app::AppSpec;
    use compose_model::Options;
    use serde_json::json;

    use super::*;
    use crate::test_arguments::{parse, try_parse};

    #[test]
    fn only_named_volumes_are_deleted_and_only_on_request() {
        let entry = |name: &str| {
            let metadata = json!({"name": name});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata})
        };
        let app = App::new(
            "shop",
            AppSpec {
                objects: vec![entry("db"), entry("data")],
                ..AppSpec::default()
            },
        );
        let mut directory = entry("data");
        directory["metadata"]["annotations"][directory_core::DIRECTORY] = json!("./data");
        let claims: [PersistentVolumeClaim; 3] = [entry("db"), directory, entry("old")]
            .map(|claim| serde_json::from_value(claim).unwrap());
        let deleted = |line: &str, app: Option<&App>, file: Option<&str>| {
            let path: PathBuf = std::env::temp_dir().join("compose.yaml");
            let files = BTreeMap::from_iter(file.map(|text| (path, text.to_owned())));
            let options = Options {
                current_directory: std::env::temp_dir(),
                files: vec!["compose.yaml".into()],
                project_name: Some("shop".to_owned()),
                ..Options::default()
            };
            let declared = declared_claims(app, || Ok(compose_model::load(&options, &files)?));
            claims.each_ref().map(|claim| {
                parse::<DownArgs>(line)
                    .reason_to_keep(claim, declared.as_ref())
                    .is_none()
            })
        };
        let file = "{services: {a: {image: a, volumes: ['DB:/a', 'old:/b']}}, volumes: {DB: {}, old: {external: true}}}";
        assert_eq!(
            deleted("--remove-orphans", Some(&app), Some(file)),
            [false; 3]
        );
        assert_eq!(deleted("", None, Some(file)), [false; 3]);
        assert_eq!(deleted("--volumes", Some(&app), None), [true, false, false]);
        assert_eq!(deleted("-v", None, Some(file)), [true, false, false]);
        assert_eq!(deleted("-v", None, None), [false; 3]);
        assert!(
            try_parse::<DownArgs>("web").is_err(),
            "the name of a service must not delete all of them"
        );
    }

    #[test]
    fn anonymous_volumes_are_deleted_on_request_also_without_their_service() {
        let claim =
            json!({"metadata": {"name": "anonymous-old-2", "labels": {ANONYMOUS_LABEL: "old"}}});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        let is_deleted = |line| {
            parse::<DownArgs>(line)
                .reason_to_keep(&claim, Some(&BTreeSet::new()))
                .is_none()
        };
        assert_eq!(["", "--volumes"].map(is_deleted), [false, true]);
    }

    #[test]
    fn plan_interrupts_all_workloads_and_loses_deleted_claims() {
        let entry = |version: &str, kind: &str, name: &str| {
            let metadata = json!({"namespace": "prod", "name": name});
            json!({"apiVersion": version, "kind": kind, "metadata": metadata})
        };
        let claim = |name| entry("v1", "PersistentVolumeClaim", name);
        let objects = [
            claim("db"),
            entry("v1", "Service", "web"),
            entry("apps/v1", "Deployment", "web"),
        ];
        let mut app = entry("orlop.dev/v1", "App", "shop");
        app["spec"] = json!({"objects": objects});
        app["status"] =
            json!({"objects": [{"group": "apps", "kind": "Deployment", "name": "api"}]});

        let mut plan = Plan::default();
        plan_app(&mut plan, &serde_json::from_value(app).unwrap());
        plan_claim(
            &mut plan,
            &serde_json::from_value(claim("db")).unwrap(),
            None,
        );
        plan_claim(
            &mut plan,
            &serde_json::from_value(claim("files")).unwrap(),
            Some("it is mounted"),
        );

        let expected = [
            "delete App/shop",
            "delete Service/web",
            "delete Deployment/api",
            "delete Deployment/web",
            "delete PersistentVolumeClaim/db",
            "keep PersistentVolumeClaim/files (it is mounted)",
            "interruption: Deployment/api in namespace prod: it is deleted",
            "interruption: Deployment/web in namespace prod: it is deleted",
            "data loss: PersistentVolumeClaim/db in namespace prod: it is deleted with its data",
        ];
        assert_eq!(plan.lines(), expected);
        assert!(
            parse::<DownArgs>("--dry-run -o json").dry_run
                && try_parse::<DownArgs>("-o json").is_err()
        );
    }

    #[test]
    fn claim_of_a_foreign_pod_is_refused() {
        let volumes = json!([{"persistentVolumeClaim": {"claimName": "db"}}]);
        let spec = json!({"containers": [], "volumes": volumes});
        let pods = [json!({"metadata": {"labels": {APP_LABEL: "blog"}}, "spec": spec})];
        assert!(check_unused("db", "shop", &pods).is_err());
        assert!(
            check_unused("db", "blog", &pods).is_ok()
                && check_unused("cache", "shop", &pods).is_ok()
        );
    }

    #[test]
    fn timeout_shortens_grace_periods() {
        let pod = json!({"metadata": {"deletionGracePeriodSeconds": 10}});
        let seconds = |line| parse::<DownArgs>(line).shorter_grace_period(&pod);
        assert_eq!(
            ["", "--timeout 0", "-t 3", "-t 10"].map(seconds),
            [None, Some(1), Some(3), None]
        );
    }
}
