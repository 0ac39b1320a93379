//! Tests when the pod state machine sets up and updates volumes.

use super::*;

fn node_with_volume() -> TestNode {
    TestNode::new(pod(
        json!({"containers": [{"name": "a", "image": "x"}], "volumes": [{"name": "v"}]}),
    ))
}

/// Removes the pending requests to set up volumes, and returns their number.
fn take_updates(node: &mut TestNode) -> usize {
    node.pending
        .extract_if(.., |action| *action == PodAction::MountVolumes)
        .count()
}

fn set_label(node: &mut TestNode, value: &str) {
    let mut pod = (**node.machine.pod()).clone();
    pod.metadata.labels = Some([("tier".to_owned(), value.to_owned())].into());
    node.handle(PodEvent::PodUpdated(Arc::new(pod)));
}

#[test]
fn changed_labels_update_volumes_at_once_but_never_concurrently() {
    let mut node = node_with_volume();
    node.settle();
    set_label(&mut node, "1");
    set_label(&mut node, "2");
    assert_eq!(take_updates(&mut node), 1);
    node.complete(PodAction::MountVolumes);
    assert_eq!(take_updates(&mut node), 1);
    node.complete(PodAction::MountVolumes);
    set_label(&mut node, "2");
    assert_eq!(take_updates(&mut node), 0);
}

#[test]
fn failed_update_does_not_prevent_restarts() {
    let mut node = node_with_volume();
    node.settle();
    node.take_log();
    node.handle(PodEvent::VolumesOutdated);
    assert_eq!(take_updates(&mut node), 1);
    let cause = Arc::new(std::io::Error::other("not found"));
    node.handle(PodEvent::VolumesMounted(Err(MountVolumesError {
        volume: "v".into(),
        cause,
    })));
    node.exit("a", 1);
    assert_eq!(node.take_log(), "create a/1, start a");
}

fn running_job_with_claim() -> TestNode {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let spec = json!({"containers": [{"name": "a", "image": "x"}], "volumes": volumes, "restartPolicy": "Never"});
    let mut node = TestNode::new(pod(spec));
    node.settle();
    node.take_log();
    node
}

#[test]
fn completed_pod_releases_its_claims() {
    let mut node = running_job_with_claim();
    node.exit("a", 0);
    node.settle();
    assert_eq!(node.take_log(), "release");
}

#[test]
fn pod_does_not_finish_until_its_resource_claims_are_unprepared() {
    let claims = json!([{"name": "g", "resourceClaimName": "gpu"}]);
    let spec = json!({"containers": [{"name": "a", "image": "x"}], "resourceClaims": claims, "restartPolicy": "Never"});
    let mut node = TestNode::new(pod(spec));
    node.settle();
    node.handle(PodEvent::PodRemoved);
    while node.pending[0] != PodAction::ReleaseVolumes {
        let action = node.pending.remove(0);
        node.complete(action);
    }
    let phase = |node: &TestNode| node.machine.status(jiff::Timestamp::UNIX_EPOCH).phase;
    assert_eq!(phase(&node).as_deref(), Some("Running"));
    node.settle();
    assert!(matches!(
        phase(&node).as_deref(),
        Some("Succeeded" | "Failed")
    ));
}

#[test]
fn pod_directory_stays_until_the_claims_are_released() {
    let mut node = running_job_with_claim();
    node.handle(PodEvent::PodRemoved);
    while node.pending[0] != PodAction::ReleaseVolumes {
        let action = node.pending.remove(0);
        node.complete(action);
    }
    node.pending.remove(0);
    let cause = Arc::new(std::io::Error::other("no driver"));
    node.handle(PodEvent::VolumesReleased(Err(
        ReleaseVolumesError::Volume {
            unique_name: "v".into(),
            cause,
        },
    )));
    node.settle();
    assert!(node.take_log().ends_with("release") && !node.machine.awaits_volume_release());
    node.second += 1;
    node.handle(PodEvent::Tick);
    node.settle();
    assert_eq!(node.take_log(), "release, unmount");
}
