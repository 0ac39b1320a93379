//! Tests of the queue with simulated time.

use k8s_openapi::api::core::v1::Pod;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
    pod_with_label(name, priority, "")
}

fn pod_with_label(name: &str, priority: i32, label: &str) -> Arc<PodInfo> {
    let pod: Pod = serde_json::from_value(serde_json::json!({
        "metadata": {"namespace": "d", "name": name, "uid": name, "labels": {"l": label}},
        "spec": {"priority": priority, "containers": []},
    }))
    .expect("a pod");
    Arc::new(PodInfo::read(&pod))
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn pop(queue: &mut SchedulingQueue, now: MonotonicTime) -> Option<String> {
    queue.pop(now).map(|pod| pod.key.name.to_string())
}

#[test]
fn pops_by_priority_then_age() {
    let mut queue = SchedulingQueue::new();
    for (name, priority) in [("a", 0), ("b", 0), ("c", 10), ("d", -1)] {
        queue.set(pod(name, priority), MonotonicTime::ZERO);
    }
    queue.set(pod("d", 5), MonotonicTime::ZERO);
    let order: Vec<String> = std::iter::from_fn(|| pop(&mut queue, MonotonicTime::ZERO)).collect();
    assert_eq!(order, ["c", "d", "a", "b"]);
}

#[test]
fn unschedulable_pod_waits_for_relevant_change_and_backoff() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    assert_eq!(pop(&mut queue, MonotonicTime::ZERO).as_deref(), Some("a"));
    queue.unschedulable(
        &key("a"),
        "a",
        ClusterEvents::NODE_CAPACITY,
        MonotonicTime::ZERO,
    );
    queue.move_to_active_or_backoff(ClusterEvents::NODE_TAINTS, 2 * SECOND, |_, _| true);
    queue.move_to_active_or_backoff(ClusterEvents::NODE_CAPACITY, 2 * SECOND, |_, _| false);
    assert_eq!(queue.depths(), (0, 0, 1));
    queue.move_to_active_or_backoff(ClusterEvents::NODE_CAPACITY, SECOND / 2, |_, _| true);
    assert_eq!(queue.depths(), (0, 1, 0));
    assert_eq!(queue.poll_timeout(), Some(SECOND));
    assert_eq!(pop(&mut queue, SECOND / 2), None);
    assert_eq!(pop(&mut queue, SECOND).as_deref(), Some("a"));
}

/// An uncordoned node keeps its taint for a moment. The pod failed because of `unschedulable`, but
/// then waits for the removal of the taint.
#[test]
fn pod_is_requeued_for_reason_hidden_by_first_one() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    assert_eq!(pop(&mut queue, MonotonicTime::ZERO).as_deref(), Some("a"));
    queue.unschedulable(
        &key("a"),
        "a",
        ClusterEvents::NODE_UNCORDONED,
        MonotonicTime::ZERO,
    );
    queue.move_to_active_or_backoff(ClusterEvents::NODE_UNCORDONED, 2 * SECOND, |_, _| false);
    assert_eq!(queue.depths(), (0, 0, 1));
    queue.move_to_active_or_backoff(ClusterEvents::NODE_TAINTS, 2 * SECOND, |_, _| true);
    assert_eq!(pop(&mut queue, 2 * SECOND).as_deref(), Some("a"));
}

#[test]
fn failures_back_off_from_one_to_ten_seconds() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    let mut now = MonotonicTime::ZERO;
    let mut delays = Vec::new();
    for _ in 0..6 {
        assert!(pop(&mut queue, now).is_some());
        queue.failed(&key("a"), "a", now);
        let at = queue.poll_timeout().expect("it waits");
        delays.push((at - now).as_secs());
        now = at;
    }
    assert_eq!(delays, [1, 2, 4, 8, 10, 10]);
}

#[test]
fn unschedulable_pod_is_retried_after_five_minutes() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    queue.pop(MonotonicTime::ZERO);
    queue.unschedulable(
        &key("a"),
        "a",
        ClusterEvents::NODE_TAINTS,
        MonotonicTime::ZERO,
    );
    assert_eq!(queue.poll_timeout(), Some(MAX_UNSCHEDULABLE_DURATION));
    assert_eq!(pop(&mut queue, MAX_UNSCHEDULABLE_DURATION - SECOND), None);
    assert_eq!(
        pop(&mut queue, MAX_UNSCHEDULABLE_DURATION).as_deref(),
        Some("a")
    );
}

#[test]
fn only_relevant_pod_update_requeues() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    queue.pop(MonotonicTime::ZERO);
    queue.unschedulable(
        &key("a"),
        "a",
        ClusterEvents::NODE_LABELS,
        MonotonicTime::ZERO,
    );
    queue.set(pod("a", 0), 5 * SECOND);
    assert_eq!(queue.depths(), (0, 0, 1));
    queue.set(pod_with_label("a", 0, "new"), 5 * SECOND);
    assert_eq!(queue.depths(), (1, 0, 0));
}

#[test]
fn pod_waits_until_its_resource_claims_are_generated() {
    let with_claim = |claim: Option<&str>| {
        let mut pod = (*pod("a", 0)).clone();
        let entry = "gpu".to_owned();
        let claim = claim.map(str::to_owned);
        pod.device_claims.push(crate::pod::DeviceClaimUse {
            entry,
            claim,
            is_generated: true,
        });
        Arc::new(pod)
    };
    let mut queue = SchedulingQueue::new();
    queue.set(with_claim(None), MonotonicTime::ZERO);
    assert_eq!(pop(&mut queue, MonotonicTime::ZERO), None);
    queue.set(with_claim(Some("a-gpu")), MonotonicTime::ZERO);
    assert!(pop(&mut queue, MonotonicTime::ZERO).is_some());
}

#[test]
fn gated_pod_waits_for_removal_of_gates() {
    let mut gated = (*pod("a", 0)).clone();
    gated.gated = true;
    let mut queue = SchedulingQueue::new();
    queue.set(Arc::new(gated), MonotonicTime::ZERO);
    assert_eq!(
        (pop(&mut queue, MonotonicTime::ZERO), queue.gated_count()),
        (None, 1)
    );
    let [queued_at, started_at] = [5, 7].map(Duration::from_secs);
    queue.set(pod("a", 0), queued_at);
    assert_eq!(
        (pop(&mut queue, started_at).as_deref(), queue.gated_count()),
        (Some("a"), 0)
    );
    assert_eq!(
        queue.attempts(&key("a")),
        Some(SchedulingAttempts {
            count: 1,
            queued_at,
            started_at
        })
    );
}

#[test]
fn ignores_results_of_deleted_pod_with_same_name() {
    let mut queue = SchedulingQueue::new();
    queue.set(pod("a", 0), MonotonicTime::ZERO);
    queue.pop(MonotonicTime::ZERO);
    let mut next = (*pod("a", 0)).clone();
    next.uid = "a2".into();
    queue.set(Arc::new(next), MonotonicTime::ZERO);
    queue.bound(&key("a"), "a");
    queue.failed(&key("a"), "a", MonotonicTime::ZERO);
    assert_eq!(
        queue
            .pop(MonotonicTime::ZERO)
            .map(|pod| pod.uid.clone())
            .as_deref(),
        Some("a2")
    );
    queue.bound(&key("a"), "a2");
    assert_eq!(queue.depths(), (0, 0, 0));
    assert_eq!(queue.poll_timeout(), None);
}
