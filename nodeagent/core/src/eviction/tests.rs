//! Tests of thresholds, ranking, limits and admission.

use serde_json::{Value, json};

use super::*;

const MI: u64 = 1 << 20;

fn pod(spec: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).expect("a pod")
}

fn disk(mebibytes: u64) -> DiskUsage {
    DiskUsage {
        bytes: mebibytes * MI,
        inodes: mebibytes,
    }
}

#[test]
fn thresholds_have_the_syntax_of_the_kubelet() {
    let text = "memory.available<500Mi,nodefs.inodesFree<2.5%,pid.available<0%";
    let parsed: Thresholds = text.parse().expect("thresholds");
    assert_eq!(parsed.to_string(), text);
    assert_eq!(parsed.amount(Signal::MemoryAvailable, 0), 500 * MI);
    assert_eq!(parsed.amount(Signal::NodeFsInodesFree, 1000), 25);
    assert_eq!(parsed.amount(Signal::PidAvailable, 1000), 0);
    // The default is a percentage of a small disk, and a fixed size of a large one.
    assert_eq!(parsed.amount(Signal::NodeFsAvailable, 2000 * MI), 100 * MI);
    assert_eq!(
        parsed.amount(Signal::NodeFsAvailable, 1_000_000 * MI),
        2048 * MI
    );
    for invalid in [
        "memory<1",
        "pid.available>1",
        "pid.available<-1",
        "pid.available<100%",
        "pid.available<NaN%",
    ] {
        assert!(invalid.parse::<Thresholds>().is_err(), "{invalid}");
    }
}

#[test]
fn condition_stays_for_the_transition_period_or_until_there_is_room() {
    let mut tracker = PressureTracker::new(EvictionConfig::default());
    let mut observe = |available: u64, seconds: u64| {
        let observation = Observation {
            capacity: 1000 * MI,
            available: available * MI,
        };
        let observed =
            [Signal::NodeFsAvailable, Signal::MemoryAvailable].map(|signal| (signal, observation));
        let met = tracker.observe(&observed.into(), Duration::from_secs(seconds), &|| false);
        (
            met.iter()
                .map(|met| met.signal.resource())
                .collect::<Vec<_>>()
                .join(" "),
            tracker.pressure().len(),
        )
    };
    assert_eq!(observe(100, 0), (String::new(), 0));
    assert_eq!(observe(10, 1), ("memory ephemeral-storage".to_owned(), 2));
    assert_eq!(observe(60, 100), ("memory".to_owned(), 2));
    assert_eq!(observe(60, 300), ("memory".to_owned(), 2));
    assert_eq!(observe(60, 301), ("memory".to_owned(), 1));
    assert_eq!(observe(120, 600), (String::new(), 1));
    assert_eq!(observe(120, 601), (String::new(), 0));

    // With room, the conditions end much earlier.
    assert_eq!(observe(10, 700).1, 2);
    assert_eq!(observe(125, 709), (String::new(), 2));
    assert_eq!(observe(125, 710), (String::new(), 0));
}

#[test]
fn pressure_that_ends_with_the_builds_sets_no_condition() {
    let has_condition = |observations: &[(u64, u64, bool)]| {
        let mut tracker = PressureTracker::new(EvictionConfig::default());
        for &(seconds, available, has_builds) in observations {
            let memory = Observation {
                capacity: 1000 * MI,
                available: available * MI,
            };
            let observed = [(Signal::MemoryAvailable, memory)].into();
            let met = tracker.observe(&observed, Duration::from_secs(seconds), &|| has_builds);
            assert_eq!(met.is_empty(), available >= 100);
        }
        !tracker.pressure().is_empty()
    };
    assert!(!has_condition(&[
        (0, 10, true),
        (2, 50, true),
        (4, 500, false),
        (100, 10, true)
    ]));
    assert!(has_condition(&[(0, 10, true), (2, 50, false)]));
    assert!(has_condition(&[(0, 10, true), (60, 10, true)]));
}

#[test]
fn build_is_evicted_first_even_within_its_request() {
    let resources = json!({"requests": {"memory": "1Gi", "ephemeral-storage": "1Gi"}});
    let container =
        json!({"name": "build", "image": cri::build::PAUSE_IMAGE, "resources": resources});
    let build = pod(json!({"containers": [container]}));
    let database = pod(json!({"priority": -1, "containers": [{"name": "db"}]}));
    let large = PodUsage {
        memory: 500 * MI,
        processes: 500,
        managed_files: disk(500),
        ..PodUsage::default()
    };
    let pods = [(&database, large), (&build, PodUsage::default())];
    for signal in [
        Signal::MemoryAvailable,
        Signal::NodeFsAvailable,
        Signal::PidAvailable,
    ] {
        for shared_host in [false, true] {
            let met = MetThreshold {
                signal,
                threshold: 100,
                available: 0,
            };
            assert_eq!(
                select_victim(&pods, met, shared_host).map(|(index, _)| index),
                Some(1)
            );
        }
    }
}

/// Returns the order of eviction of pods with a priority, a request and a usage (in MiB or as a
/// count).
fn eviction_order(signal: Signal, shared_host: bool, pods: &[(i32, u64, u64)]) -> Vec<usize> {
    let build = |&(priority, request, used): &(i32, u64, u64)| {
        let request = format!("{request}Mi");
        let resources = json!({"requests": {"memory": request, "ephemeral-storage": request}});
        let usage = PodUsage {
            memory: used * MI,
            processes: used,
            managed_files: disk(used),
            ..PodUsage::default()
        };
        (
            pod(
                json!({"priority": priority, "containers": [{"name": "a", "resources": resources}]}),
            ),
            usage,
        )
    };
    let mut left: Vec<_> = pods.iter().map(build).enumerate().collect();
    let met = MetThreshold {
        signal,
        threshold: 100 * MI,
        available: 0,
    };
    std::iter::from_fn(|| {
        let pods: Vec<_> = left
            .iter()
            .map(|(_, (pod, usage))| (pod, usage.clone()))
            .collect();
        let (index, _) = select_victim(&pods, met, shared_host)?;
        Some(left.remove(index).0)
    })
    .collect()
}

#[test]
fn pods_are_ranked_as_by_the_kubelet() {
    let pods = [
        (0, 900, 800),
        (1000, 0, 500),
        (0, 290, 300),
        (0, 0, 50),
        (2_000_000_000, 0, 9000),
        (-1, 10, 5),
    ];
    assert_eq!(
        eviction_order(Signal::MemoryAvailable, false, &pods),
        [3, 2, 1, 0]
    );
    assert_eq!(
        eviction_order(Signal::NodeFsAvailable, false, &pods),
        [3, 2, 1, 5, 0]
    );
    assert_eq!(
        eviction_order(Signal::NodeFsInodesFree, false, &pods),
        [5, 0, 2, 3, 1]
    );
    assert_eq!(
        eviction_order(Signal::PidAvailable, false, &pods),
        [5, 0, 2, 3, 1]
    );
    assert_eq!(
        eviction_order(Signal::MemoryAvailable, true, &pods),
        [2, 1, 0]
    );
}

#[test]
fn pods_are_spared_if_their_eviction_would_not_help() {
    let pod = pod(json!({"containers": [{"name": "a"}]}));
    let victim = |signal, available: u64, usages: &[u64]| {
        let mut pods = Vec::new();
        for &used in usages {
            let usage = PodUsage {
                memory: used * MI,
                managed_files: disk(used),
                ..PodUsage::default()
            };
            pods.push((&pod, usage));
        }
        let met = MetThreshold {
            signal,
            threshold: 1000 * MI,
            available: available * MI,
        };
        select_victim(&pods, met, false).map(|(index, _)| index)
    };
    assert_eq!(victim(Signal::MemoryAvailable, 0, &[1, 9]), None);
    assert_eq!(victim(Signal::MemoryAvailable, 80, &[30, 40]), None);
    assert_eq!(victim(Signal::MemoryAvailable, 60, &[30, 40]), Some(1));
    assert_eq!(victim(Signal::MemoryAvailable, 900, &[1, 100]), Some(1));
    assert_eq!(victim(Signal::NodeFsAvailable, 100, &[1, 9]), None);
    assert_eq!(victim(Signal::NodeFsAvailable, 99, &[1, 9]), Some(1));
}

#[test]
fn swap_counts_unless_the_host_thrashes() {
    let pressure = |full: &str| format!("some avg10=99.00 avg60=99.00\nfull {full} total=1");
    assert_eq!(usable_swap(MI, ""), MI);
    assert_eq!(usable_swap(MI, &pressure("avg10=80.00 avg60=20.00")), MI);
    assert_eq!(usable_swap(MI, &pressure("avg10=80.00 avg60=30.00")), 0);
}

#[test]
fn message_names_the_containers_above_their_request() {
    let container = |name| json!({"name": name, "resources": {"requests": {"memory": "10Mi"}}});
    let pod = pod(json!({"containers": [container("a"), container("b")]}));
    let used = |name: &str, memory| {
        (
            name.to_owned(),
            ContainerUsage {
                memory,
                disk: disk(0),
            },
        )
    };
    let usage = PodUsage {
        memory: 21 * MI,
        containers: [used("a", MI), used("b", 20 * MI)].into(),
        ..PodUsage::default()
    };
    let met = MetThreshold {
        signal: Signal::MemoryAvailable,
        threshold: 100 * MI,
        available: 7 * MI,
    };
    let (_, eviction) = select_victim(&[(&pod, usage)], met, false).expect("a victim");
    assert_eq!(
        eviction.message,
        "The node was low on resource: memory. Threshold quantity: 100Mi, available: 7Mi. \
         Container b was using 20Mi, request is 10Mi, has larger consumption of memory. "
    );
}

#[test]
fn pod_above_a_limit_is_evicted() {
    let container =
        |name| json!({"name": name, "resources": {"limits": {"ephemeral-storage": "10Mi"}}});
    let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "15Mi"}}]);
    let mut limited =
        pod(json!({"containers": [container("a"), container("b")], "volumes": volumes}));
    let check = |pod: &Pod, container: u64, volume: u64| {
        let usage = PodUsage {
            containers: [(
                "a".to_owned(),
                ContainerUsage {
                    memory: 0,
                    disk: disk(container),
                },
            )]
            .into(),
            volumes: [("v".to_owned(), disk(volume))].into(),
            ..PodUsage::default()
        };
        exceeded_limit(pod, &usage)
            .map(|eviction| eviction.message)
            .unwrap_or_default()
    };
    assert_eq!(check(&limited, 10, 10), "");
    assert_eq!(
        check(&limited, 0, 16),
        "Usage of EmptyDir volume \"v\" exceeds the limit \"15Mi\". "
    );
    assert!(check(&limited, 10, 11).ends_with("exceeds the total limit of containers 20Mi. "));
    assert_eq!(
        check(&limited, 11, 0),
        "Container a exceeded its local ephemeral storage limit \"10Mi\". "
    );
    assert!(has_limits(&limited) && !has_limits(&pod(json!({"containers": [{"name": "a"}]}))));
    limited.spec.as_mut().expect("a spec").priority = Some(2_000_000_000);
    assert_eq!(check(&limited, 99, 99), "");
}

#[test]
fn node_under_pressure_rejects_pods() {
    let best_effort = pod(json!({"containers": [{"name": "a"}]}));
    let tolerating =
        pod(json!({"containers": [{"name": "a"}], "tolerations": [{"operator": "Exists"}]}));
    let burstable =
        pod(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]}));
    let critical = pod(json!({"containers": [{"name": "a"}], "priority": 2_000_000_000}));
    let admitted = |pressure: &[NodePressure]| {
        let pressure = pressure.iter().copied().collect();
        [&best_effort, &tolerating, &burstable, &critical].map(|pod| admit(pod, &pressure).is_ok())
    };
    assert_eq!(admitted(&[]), [true; 4]);
    assert_eq!(admitted(&[NodePressure::Memory]), [false, true, true, true]);
    assert_eq!(
        admitted(&[NodePressure::Memory, NodePressure::Disk]),
        [false, false, false, true]
    );
}
