//! Simulates a cluster with all faults, in which a user deploys good and broken revisions of an App.

use std::cell::Cell;
use std::rc::Rc;

use api_typed::app::DEPENDS_ON;
use apiserver_core::User;
use client_core::error::ClientError;
use client_core::writes::PatchType;
use serde_json::{Value, json};

use super::full_cluster;
use crate::api_client::ApiClient;
use crate::checkers::apps::differences;
use crate::event_loop::{MS, SECOND, Sim};
use crate::faults::{self, FaultTargets};
use crate::network::HostId;
use crate::run::{Options, converge};

/// Name of the containers that exit again and again, as long as there are faults.
const CRASHING: &str = "crashing";

/// Content of a revision.
#[derive(Clone, Copy, Default)]
struct Release {
    /// Version of the web server and of its configuration.
    number: u64,
    database: u64,
    /// Version of the template of the task. A deployment changes it, and a restart does not.
    migration: u64,
    defect: Option<Defect>,
}

/// Defect of the web server of a revision. Migrations fail by chance.
#[derive(Clone, Copy, PartialEq)]
enum Defect {
    Crashes,
    NeverStarts,
}

/// Runs the simulation. Returns the number of revisions that the user has written.
pub fn run(sim: &Sim, options: Options) -> u64 {
    let (targets, _) = full_cluster::start(sim, 2);
    let user = User::from_certificate("admin", &["system:masters".into()]);
    let client = ApiClient::new(&targets.cluster, HostId::Host(500), user);
    let never = || false;
    let done = Rc::new(Cell::new(0));
    // The first revision has no faults, so that there is one to return to.
    let first = client.clone();
    let spec = spec(sim, Release::default());
    sim.spawn(sim.new_process(), async move {
        if let Err(error) = deploy(&first, spec).await {
            first
                .cluster
                .sim
                .report_violation("converges", format!("cannot create the App: {error}"));
        }
    });
    for _ in 0..100 {
        sim.run_until(sim.now() + 3 * SECOND, never);
        if differences(&targets.cluster.checkers.replicas.event_log().newest()).is_empty() {
            break;
        }
    }
    let injector = sim.new_process();
    faults::start(&targets, injector, options.faults);
    sim.spawn(injector, crash_containers(targets.clone()));
    sim.spawn(injector, deploy_releases(client, done.clone()));
    sim.run_until(sim.now() + options.duration * SECOND, never);

    sim.kill(injector);
    faults::heal(&targets);
    sim.run_until(sim.now() + 10 * SECOND, never);
    converge(sim, &targets.cluster);
    full_cluster::check_desired_state(sim, &targets);
    done.get()
}

/// Deploys new releases and returns to earlier ones, often before the last one has settled.
async fn deploy_releases(client: ApiClient, done: Rc<Cell<u64>>) {
    let sim = client.cluster.sim.clone();
    let mut releases = vec![Release::default()];
    let interval = sim.between(2 * SECOND, 25 * SECOND);
    loop {
        sim.sleep(sim.between(10 * MS, interval)).await;
        let last = releases.last().copied().unwrap_or_default();
        let number = releases.len() as u64;
        let spec = if sim.chance(0.15) {
            let mut earlier = spec(&sim, releases[sim.index(releases.len())]);
            earlier["rollbackTo"] = json!(1);
            earlier
        } else {
            let release = Release {
                number,
                database: if sim.chance(0.2) {
                    number
                } else {
                    last.database
                },
                migration: if sim.chance(0.4) {
                    number
                } else {
                    last.migration
                },
                defect: [None, None, Some(Defect::Crashes), Some(Defect::NeverStarts)]
                    [sim.index(4)],
            };
            releases.push(release);
            spec(&sim, release)
        };
        if deploy(&client, spec).await.is_ok() {
            done.set(done.get() + 1);
        }
    }
}

async fn deploy(client: &ApiClient, spec: Value) -> Result<(), ClientError> {
    let app = json!({"apiVersion": "orlop.dev/v1", "kind": "App", "metadata": {"name": "shop"}, "spec": spec});
    let kind = PatchType::ForcedApply("user");
    let path = format!(
        "/apis/orlop.dev/v1/namespaces/default/apps/shop{}",
        kind.query()
    );
    client
        .patch(&path, kind.content_type(), &app)
        .await
        .map(drop)
}

async fn crash_containers(targets: FaultTargets) {
    let sim = targets.cluster.sim.clone();
    loop {
        sim.sleep(sim.between(100 * MS, SECOND)).await;
        for agent in &targets.agents {
            let running = agent.runtime.running();
            running
                .iter()
                .filter(|(_, id)| id.0.contains(CRASHING))
                .for_each(|(uid, id)| agent.crash(uid, id));
        }
    }
}

fn spec(
    sim: &Sim,
    Release {
        number,
        database,
        migration,
        defect,
    }: Release,
) -> Value {
    let object = |api_version: &str, kind: &str, name: &str, field: &str, content: Value| json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, field: content});
    let template = |name: &str, version: u64| {
        let containers = json!([{"name": name, "image": format!("{name}:v{version}")}]);
        json!({"metadata": {"labels": {"app": name}}, "spec": {"terminationGracePeriodSeconds": 2, "containers": containers}})
    };
    let deployment = |name: &str, version: u64, replicas: u64, strategy: &str| {
        let spec = json!({"replicas": replicas, "strategy": {"type": strategy},
            "selector": {"matchLabels": {"app": name}}, "template": template(name, version)});
        object("apps/v1", "Deployment", name, "spec", spec)
    };
    let mut web = deployment("web", number, 2, "RollingUpdate");
    web["metadata"]["annotations"] = json!({DEPENDS_ON: "migrate=completed"});
    let pod = &mut web["spec"]["template"]["spec"];
    match defect {
        Some(Defect::Crashes) => pod["containers"][0]["name"] = json!(CRASHING),
        Some(Defect::NeverStarts) => pod["nodeSelector"] = json!({"missing": "label"}),
        None => {}
    }
    let is_first = number == 0;
    let mut job = json!({"backoffLimit": if is_first { 10 } else { 0 }, "template": template("migrate", migration)});
    job["template"]["spec"]["restartPolicy"] = json!("Never");
    job["ttlSecondsAfterFinished"] = json!([0, 100_000][sim.index(2)]);
    let mut migrate = object("batch/v1", "Job", "migrate", "spec", job);
    migrate["metadata"]["annotations"] = json!({DEPENDS_ON: "db=healthy"});
    let objects = [
        web,
        migrate,
        deployment("db", database, 1, "Recreate"),
        object(
            "v1",
            "Service",
            "web",
            "spec",
            json!({"selector": {"app": "web"}, "ports": [{"port": 80 + number}]}),
        ),
        object(
            "v1",
            "ConfigMap",
            "settings",
            "data",
            json!({"release": number.to_string()}),
        ),
        object(
            "v1",
            "ConfigMap",
            &format!("files-{number}"),
            "data",
            json!({"index.html": "hello"}),
        ),
    ];
    let deadline = if is_first { 200 } else { sim.between(5, 40) };
    let observation = if defect == Some(Defect::Crashes) {
        30
    } else {
        sim.between(0, 5)
    };
    json!({"objects": objects, "rollout": {"progressDeadlineSeconds": deadline, "observationSeconds": observation}})
}
