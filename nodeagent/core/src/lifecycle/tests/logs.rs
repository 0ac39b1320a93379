//! Tests what `kubectl logs` says about a container that has not started.

use super::*;

#[test]
fn missing_log_is_explained() {
    let check = |event: PodEvent, seconds: i64, expected: &str| {
        let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
        node.handle(event);
        node.second = seconds;
        node.handle(PodEvent::Tick);
        let found = node.machine.missing_log_reason("a");
        let expected = format!("container \"a\" in pod \"p\" is waiting to start: {expected}");
        assert!(found.starts_with(&expected), "{found}");
    };
    check(PodEvent::Tick, 0, "ContainerCreating");
    let error = MountVolumesError {
        volume: "v".into(),
        cause: Arc::new(std::io::Error::other("no secret")),
    };
    let expected = "ContainerCreating: MountVolume.SetUp failed for volume \"v\" : no secret";
    check(PodEvent::VolumesMounted(Err(error)), 0, expected);
    let outcome = Err(ImagePullError::Pull("denied".into()));
    let pull = PodEvent::ImagePulled {
        container: "a".into(),
        outcome,
    };
    check(
        pull.clone(),
        0,
        "image can't be pulled: failed to pull image \"x\": denied",
    );
    check(pull, 3, "trying and failing to pull image");
    let outcome = Err(CreateContainerError::Config("no key".into()));
    check(
        PodEvent::Created {
            container: "a".into(),
            outcome,
        },
        0,
        "CreateContainerConfigError: no key",
    );
}
