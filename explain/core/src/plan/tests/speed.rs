//! Measures explanations and plans with 5,000 pods on 1,000 nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use apiserver_core::{ClusterState, StateIndexes, storage_keys};
use explain_types::plan::PlanSpec;
use explain_types::review::{Answer, Question};
use explain_types::{Confidence, ObjectId, Verdict};
use serde_json::{Value, json};

use super::{Fixture, app, apply, eviction_cycle, node};
use crate::answer::{self, Step};
use crate::observation::Observations;
use crate::plan;
use crate::{Context, ObjectCache, View};

/// Limit for the findings about an object, after an earlier question.
const FINDINGS: Duration = Duration::from_millis(10);
/// Limit for a plan, and for a first answer with its fixes.
const ANSWER: Duration = Duration::from_secs(1);
/// Number of runs, of which the fastest counts: other programs can only add time.
const RUNS: usize = 4;

/// Two states that differ in a rollout. Runs alternate between them, so that no cache is up to date.
struct Measurements {
    states: [(Fixture, StateIndexes); 2],
    missed: Vec<String>,
}

#[test]
#[ignore = "measures time: cargo test --release -p explain-core -- --ignored --nocapture large_cluster"]
fn large_cluster() {
    let before = cluster();
    let mut after = before.clone();
    after.apply(vec![rollout("app-1-1")]);
    let states =
        [before, after].map(|fixture| (fixture.clone(), StateIndexes::build(&fixture.snapshot)));
    let mut measurements = Measurements {
        states,
        missed: Vec::new(),
    };

    let writes = vec![apply(rollout("app-0-0"))];
    measurements.plan(
        "rollout",
        &PlanSpec {
            writes,
            ..PlanSpec::default()
        },
    );
    measurements.plan(
        "drain",
        &PlanSpec {
            drain: "node-7".into(),
            ..PlanSpec::default()
        },
    );
    measurements.plan(
        "loss",
        &PlanSpec {
            lose: "node-7".into(),
            ..PlanSpec::default()
        },
    );
    measurements.why("apps", "Deployment", "broken");
    measurements.why("", "Service", "broken");
    measurements.why("", "Pod", "large");
    let answer = measurements.why("apps", "Deployment", "misplaced");
    assert_eq!(
        answer.recommended_fixes()[0].confidence,
        Confidence::Simulated
    );
    let problems = measurements
        .answer("all problems", &Question::default())
        .problems;
    for name in ["broken", "large", "misplaced"] {
        assert!(
            problems
                .iter()
                .flat_map(|problem| &problem.affected)
                .any(|id| id.name == name),
            "{name}"
        );
    }

    let fixture = &mut measurements.states[0].0;
    let start = Instant::now();
    fixture.plan(&PlanSpec {
        writes: eviction_cycle().map(apply).into(),
        ..PlanSpec::default()
    });
    println!("plan of a cycle: {:.1?}", start.elapsed());
    assert_eq!(fixture.report.incomplete, "the cluster does not settle");
    assert!(
        measurements.missed.is_empty(),
        "too slow: {:?}",
        measurements.missed
    );
}

fn cluster() -> Fixture {
    let mut fixture = Fixture::new();
    let mut nodes: Vec<Value> = (0..1000)
        .map(|number| node(&format!("node-{number}"), "8"))
        .collect();
    nodes[0]["metadata"]["labels"]["pool"] = "database".into();
    nodes
        .chunks(250)
        .for_each(|nodes| fixture.apply(nodes.to_vec()));
    for batch in 0..10 {
        fixture.apply(
            (0..50)
                .flat_map(|number| app(&format!("app-{batch}-{number}"), 10, "1"))
                .collect(),
        );
    }
    assert_eq!(fixture.snapshot.prefix(storage_keys::PODS).count(), 5000);

    // The pods of one Deployment wait for a ConfigMap, a Service selects no pod, and two pods fit on no node.
    let [mut broken, mut service] = app("broken", 10, "1");
    let [mut misplaced, _] = app("misplaced", 1, "0");
    broken["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "missing"}}]);
    service["spec"]["selector"]["app"] = "nothing".into();
    misplaced["spec"]["template"]["spec"]["nodeSelector"] = json!({"pool": "databse"});
    let container =
        json!({"name": "app", "image": "app:1", "resources": {"requests": {"cpu": "9"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "large"}, "spec": {"containers": [container]}});
    fixture.apply(vec![broken, service, misplaced, pod]);
    fixture
}

fn rollout(name: &str) -> Value {
    let [mut deployment, _] = app(name, 10, "1");
    deployment["spec"]["template"]["spec"]["containers"][0]["image"] = "other".into();
    deployment["patch"] = true.into();
    deployment
}

// === impl Measurements ===

impl Measurements {
    fn plan(&mut self, title: &str, spec: &PlanSpec) {
        self.time(
            format!("plan of a {title}"),
            ANSWER,
            &mut |Fixture {
                      user, now, voters, ..
                  },
                  state| {
                let report = plan::plan(
                    plan::Input {
                        state,
                        user,
                        now: *now,
                        voters,
                    },
                    spec,
                )
                .unwrap();
                assert!(
                    report.incomplete.is_empty() && !report.workloads.is_empty(),
                    "{report:?}"
                );
            },
        );
    }

    fn why(&mut self, group: &str, kind: &str, name: &str) -> Answer {
        let id = ObjectId::new(group, kind, "default", name);
        let registry = crate::kinds::registry();
        let observations = Observations::new();
        self.time_with_caches(
            &format!("findings about {id}"),
            FINDINGS,
            &mut |fixture, state, cache| {
                let view = View::with_cache(state, &fixture.user, Arc::clone(cache));
                let findings =
                    Context::new(view, fixture.now, &registry, &observations).explain(&id);
                assert_eq!(Verdict::of(&findings), Verdict::Broken);
            },
        );
        let resource = kind.into();
        let name = name.into();
        let namespace = "default".into();
        self.answer(
            &format!("answer about {id}"),
            &Question {
                resource,
                name,
                namespace,
                ..Question::default()
            },
        )
    }

    fn answer(&mut self, title: &str, question: &Question) -> Answer {
        let observations = &Observations::new();
        let mut last = Answer::default();
        self.time_with_caches(
            title,
            ANSWER,
            &mut |Fixture { user, now, .. }, state, cache| {
                let input = answer::Input {
                    state,
                    user,
                    now: *now,
                    observations,
                    can_observe: false,
                    cache,
                };
                let Ok(Step::Done(answer)) = answer::answer(input, question) else {
                    panic!("no answer")
                };
                last = *answer;
            },
        );
        last
    }

    /// Measures with an empty cache, and with that of the run before.
    fn time_with_caches(
        &mut self,
        title: &str,
        limit: Duration,
        run: &mut dyn FnMut(&Fixture, ClusterState<'_>, &Arc<ObjectCache>),
    ) {
        // As in a server, they are freed after the answer.
        let caches: [Arc<ObjectCache>; RUNS] = Default::default();
        let mut empty = caches.iter();
        self.time(format!("{title}, first"), ANSWER, &mut |fixture, state| {
            run(fixture, state, empty.next().unwrap())
        });
        self.time(format!("{title}, next"), limit, &mut |fixture, state| {
            run(fixture, state, &caches[1])
        });
    }

    fn time(
        &mut self,
        title: String,
        limit: Duration,
        run: &mut dyn FnMut(&Fixture, ClusterState<'_>),
    ) {
        let mut fastest = Duration::MAX;
        for (fixture, derived) in self.states.iter().cycle().take(RUNS) {
            let start = Instant::now();
            run(
                fixture,
                ClusterState {
                    snapshot: &fixture.snapshot,
                    derived,
                    config: &fixture.config,
                },
            );
            fastest = fastest.min(start.elapsed());
        }
        println!("{title}: {fastest:.1?}");
        if fastest > limit {
            self.missed.push(title);
        }
    }
}
