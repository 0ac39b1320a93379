//! Tests of the revisions of `restart`, `stop`, `start` and `up SERVICE`.

use api_typed::app::{App, AppSpec, ObjectId, is_stopped};

use super::*;
use crate::{Operation, Selected, operate};

const PROJECT: &str = "
services:
  db: {image: postgres, restart: always, volumes: [data:/data], environment: {A: one}}
  migrate: {build: migrate, depends_on: [db]}
  web: {build: web, restart: always, environment: {B: one},
    depends_on: {migrate: {condition: service_completed_successfully}}}
  proxy: {image: nginx, restart: always, depends_on: {web: {condition: service_started, restart: true}}}
volumes: {data: }
";

fn spec(text: &str) -> AppSpec {
    translate(&load(text), &options(), &Inputs::default())
        .unwrap()
        .spec
}

fn app(spec: &AppSpec, status: Value) -> App {
    serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": spec, "status": status}))
        .unwrap()
}

fn names(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Returns the names of the entries that differ, the stopped ones with a `!`.
fn changed(before: &AppSpec, after: &AppSpec) -> String {
    let changed = after
        .objects
        .iter()
        .filter(|entry| !before.objects.contains(entry));
    let name = |entry: &Value| ObjectId::of(entry).name + if is_stopped(entry) { "!" } else { "" };
    let mut changed: Vec<String> = changed.map(name).collect();
    changed.sort();
    changed.join(" ")
}

/// Applies an operation to an App whose migration has completed.
fn after(running: &AppSpec, operation: Operation, services: &str) -> AppSpec {
    let app = app(
        running,
        json!({"jobs": [{"name": "migrate", "state": "Completed"}]}),
    );
    operate(&app, running, operation, &names(services), true, "first").unwrap()
}

fn up(running: &AppSpec, text: &str, services: &str, with_dependencies: bool) -> AppSpec {
    let selected = Selected::new(&load(text), &names(services), with_dependencies);
    selected.revision(None, running, spec(text), None, "second")
}

#[test]
fn operations_affect_the_services_that_docker_does() {
    let running = spec(PROJECT);
    let check = |running: &AppSpec, operation, services| {
        changed(running, &after(running, operation, services))
    };
    assert_eq!(check(&running, Operation::Restart, "db"), "db");
    assert_eq!(check(&running, Operation::Restart, "web"), "proxy web");
    assert_eq!(check(&running, Operation::Stop, "db"), "db!");
    assert_eq!(check(&running, Operation::Start, "web"), "");
    assert_eq!(check(&running, Operation::Start, "migrate"), "migrate");

    let stopped = after(&running, Operation::Stop, "db web proxy");
    assert_eq!(check(&stopped, Operation::Start, "web"), "db web");
    let unknown = operate(
        &app(&running, json!({})),
        &running,
        Operation::Stop,
        &names("wbe"),
        true,
        "",
    );
    assert!(
        unknown
            .unwrap_err()
            .to_string()
            .starts_with("the service wbe is not deployed")
    );
}

#[test]
fn up_keeps_restarts_and_ends_stops() {
    let restarted = after(&spec(PROJECT), Operation::Restart, "");
    assert_eq!(up(&restarted, PROJECT, "", true), restarted);

    let stopped = after(&restarted, Operation::Stop, "db proxy");
    assert_eq!(
        changed(&stopped, &up(&stopped, PROJECT, "", true)),
        "db proxy"
    );
    assert_eq!(changed(&stopped, &up(&stopped, PROJECT, "web", true)), "db");
    assert_eq!(up(&stopped, PROJECT, "web", false), stopped);

    let web = Selected::new(&load(PROJECT), &names("web"), false);
    let recreated =
        Selected::default().revision(None, &restarted, spec(PROJECT), Some(&web), "second");
    assert_eq!(changed(&restarted, &recreated), "web");
}

#[test]
fn up_of_one_service_leaves_the_others_with_their_secrets_and_claims() {
    let running = spec(PROJECT);
    let edited = PROJECT.replace("one", "two").replace("data", "files");

    let only_web = up(&running, &edited, "web", false);
    assert_eq!(changed(&running, &only_web), "web");
    assert_eq!(only_web.objects.len(), running.objects.len());
    let kept = only_web
        .secrets
        .iter()
        .filter(|name| running.secrets.contains(name));
    assert_eq!(
        kept.map(|name| name.starts_with("db-")).collect::<Vec<_>>(),
        [true]
    );
    assert_eq!(only_web.secrets.len(), 2);

    assert_eq!(
        changed(&running, &up(&running, &edited, "web", true)),
        "db files web"
    );
}

#[test]
fn only_the_images_of_selected_services_are_required() {
    let project = load(PROJECT);
    let check = |with_dependencies| {
        let mut required = requirements(&project, &options()).unwrap();
        Selected::new(&project, &names("web"), with_dependencies).restrict(&project, &mut required);
        let builds = required.builds.into_iter().flat_map(|build| build.services);
        builds
            .chain(required.images.into_keys())
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(check(false), "web");
    assert_eq!(check(true), "migrate web postgres");
}

#[test]
fn migration_of_an_earlier_release_runs_only_if_it_is_named() {
    let running = spec(PROJECT);
    let status = json!({"targetRevision": 1, "revisions": [{"number": 1}, {"number": 2}],
        "jobs": [{"name": "migrate", "state": "Completed", "completedDigest": "newer"}]});
    let rolled_back = app(&running, status);
    let restart = |services| {
        operate(
            &rolled_back,
            &running,
            Operation::Restart,
            &names(services),
            true,
            "now",
        )
        .unwrap()
    };
    assert_eq!(changed(&running, &restart("db")), "db migrate!");
    assert_eq!(changed(&running, &restart("migrate")), "migrate");

    let skipped = restart("db");
    assert_eq!(
        changed(&skipped, &after(&skipped, Operation::Start, "")),
        ""
    );
}

#[test]
fn selected_tasks_run_in_each_deployment_that_changes_something() {
    let deploy = |running: &AppSpec, text: &str, services: &str| {
        let selected = Selected::new(&load(text), &names(services), false);
        let app = app(running, json!({}));
        selected.revision(Some(&app), running, spec(text), None, "now")
    };
    let running = spec(PROJECT);
    let edited = PROJECT.replace("nginx", "caddy");

    let next = deploy(&running, &edited, "");
    assert_eq!(changed(&running, &next), "migrate proxy");
    assert_eq!(deploy(&next, &edited, ""), next);
    assert_eq!(
        changed(&running, &deploy(&running, &edited, "proxy")),
        "proxy"
    );

    // The task would fail without its database.
    let stopped = after(&running, Operation::Stop, "db");
    assert_eq!(
        changed(&stopped, &deploy(&stopped, &edited, "proxy migrate")),
        "proxy"
    );
}

#[test]
fn deployment_and_start_begin_a_service_that_has_exited() {
    let running = spec(PROJECT);
    let proxy = json!({"kind": "Deployment", "name": "proxy", "hasExitedPods": true});
    let app = app(&running, json!({"workloads": [proxy]}));
    let check = |operation, services| {
        let next = operate(&app, &running, operation, &names(services), true, "now");
        changed(&running, &next.unwrap())
    };

    let deployed = Selected::default().revision(Some(&app), &running, spec(PROJECT), None, "now");
    assert_eq!(changed(&running, &deployed), "proxy");
    assert_eq!(check(Operation::Start, "proxy"), "proxy");
    assert_eq!(check(Operation::Restart, "db"), "db");
}

#[test]
fn task_is_not_repeated_while_an_indirect_dependency_is_stopped() {
    let task = "services:
  fill: {image: tool, depends_on: [migrate], deploy: {mode: replicated-job}}";
    let running = spec(&PROJECT.replace("services:", task));
    let check = |stopped_service| {
        let stopped = after(&running, Operation::Stop, stopped_service);
        let mut next = stopped.clone();
        next.repeat_tasks(&app(&stopped, json!({})), &|_| true);
        changed(&stopped, &next)
    };

    assert_eq!(check("proxy"), "fill migrate");
    assert_eq!(check("db"), "");
}
