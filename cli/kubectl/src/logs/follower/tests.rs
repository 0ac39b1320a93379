//! Tests of the follower, with responses that are cut at every byte.

use serde_json::json;

use super::*;
use crate::logs::cursor::MAX_LINE_BYTES;

fn status(restarts: u64, is_running: bool) -> Option<Instance> {
    Some(Instance {
        restarts,
        is_running,
        exited_id: String::new(),
    })
}

/// Returns a response in which `@1 ` stands for a timestamp.
fn log(text: &str) -> Vec<u8> {
    text.replace('@', "2026-01-01T00:00:00.")
        .replace(' ', "Z ")
        .into_bytes()
}

fn attempt(follower: &mut Follower) -> Attempt {
    for _ in 0..2 {
        if let Action::Read(attempt) = follower.poll_action() {
            return attempt;
        }
    }
    panic!("no attempt: {follower:?}");
}

/// Makes one attempt, and returns the printed lines, each followed by a comma.
fn read(follower: &mut Follower, previous: &str, current: &[u8], outcome: Outcome) -> String {
    if attempt(follower).with_previous && !previous.is_empty() {
        follower.handle_data(&log(previous));
        follower.handle_previous_end();
    }
    follower.handle_data(current);
    follower.handle_outcome(outcome);
    let text =
        |line: &Line| String::from_utf8_lossy(&line.bytes[line.content_start..]).into_owned() + ",";
    follower.take_lines().iter().map(text).collect()
}

#[test]
fn lines_of_a_search_are_not_repeated() {
    let mut follower = Follower::after(status(1, true), "2026-01-01T00:00:00.2Z".parse().unwrap());
    assert_eq!(
        read(
            &mut follower,
            "@1 a\n@2 b\n@2 c\n@3 d\n",
            &log("@4 e\n"),
            Outcome::Ended
        ),
        "d,e,"
    );
}

#[test]
fn lines_are_printed_once_wherever_a_response_ends() {
    let all = log("@1 a\n@2 a\n@2 a\n@2 \n@3 last");
    for outcome in [Outcome::Ended, Outcome::Failed] {
        for cut in 0..=all.len() {
            let mut follower = Follower::new(status(0, true), None);
            let mut out = read(&mut follower, "", &all[..cut], outcome);
            follower.handle_status(status(0, false), false);
            while !follower.is_drained {
                out += &read(&mut follower, "", &all, Outcome::Ended);
            }
            assert_eq!(out, "a,a,a,,last,", "{cut}");
            assert_eq!(follower.poll_action(), Action::Wait(None));
            assert!(!follower.take_gap());
        }
    }
}

#[test]
fn restart_that_the_status_does_not_show_yet_loses_nothing() {
    let mut follower = Follower::new(status(0, true), None);
    assert_eq!(
        read(&mut follower, "", &log("@1 a\n@1 b"), Outcome::Failed),
        "a,"
    );
    assert_eq!(
        read(
            &mut follower,
            "@1 a\n@1 bc",
            &log("@2 d\n"),
            Outcome::Failed
        ),
        "bc,d,"
    );
    follower.handle_status(status(1, true), false);
    assert_eq!(
        read(
            &mut follower,
            "@1 a\n@1 bc",
            &log("@2 d\n@3 e\n"),
            Outcome::Ended
        ),
        "e,"
    );
    assert!(!follower.take_gap());
}

#[test]
fn tail_can_start_among_equal_timestamps() {
    for (tail, expected) in [(0, ""), (1, "b,")] {
        let mut follower = Follower::new(status(0, true), Some(tail));
        assert_eq!(read(&mut follower, "", &log("@1 b\n"), Outcome::Failed), "");
        assert_eq!(
            read(&mut follower, "", &log("@1 b\n"), Outcome::Ended),
            expected
        );
        assert_eq!(
            read(
                &mut follower,
                "",
                &log("@1 a\n@1 b\n@2 c\n"),
                Outcome::Ended
            ),
            "c,"
        );
    }
    let mut follower = Follower::new(status(0, true), Some(3));
    assert_eq!(
        read(&mut follower, "", &log("@1 b\n@2 c\n"), Outcome::Failed),
        "b,c,"
    );
    assert_eq!(
        read(
            &mut follower,
            "",
            &log("@1 a\n@1 b\n@2 c\n@2 d\n"),
            Outcome::Ended
        ),
        "d,"
    );
}

#[test]
fn only_containers_that_start_later_are_shown_completely() {
    assert!(!attempt(&mut Follower::new(status(3, true), None)).with_previous);
    let mut follower = Follower::new(None, Some(10));
    assert_eq!(follower.poll_action(), Action::Wait(None));
    follower.handle_status(status(1, false), false);
    assert_eq!(
        attempt(&mut follower),
        Attempt {
            since: None,
            tail: None,
            follow: false,
            with_previous: true
        }
    );
}

#[test]
fn deleted_pod_has_a_gap_unless_its_log_has_ended() {
    for (outcome, has_gap) in [(Outcome::Ended, false), (Outcome::Failed, true)] {
        let mut follower = Follower::new(status(0, true), None);
        assert_eq!(read(&mut follower, "", &log("@1 a\n@2 bye"), outcome), "a,");
        follower.handle_status(status(0, false), true);
        assert_eq!(read(&mut follower, "", b"", Outcome::Missing), "bye,");
        assert_eq!(
            (follower.take_gap(), follower.poll_action()),
            (has_gap, Action::Stop)
        );
    }
}

#[test]
fn instances_that_the_node_has_removed_are_a_gap() {
    let mut follower = Follower::new(status(0, true), None);
    read(&mut follower, "", b"", Outcome::Failed);
    follower.handle_status(status(2, true), false);
    attempt(&mut follower);
    assert!(follower.take_gap());
}

#[test]
fn long_lines_are_split_and_a_clock_that_goes_back_hides_nothing() {
    let all = log(&format!("@2 {}\n", "x".repeat(2 * MAX_LINE_BYTES)));
    let mut follower = Follower::new(status(0, true), None);
    let mut out = read(
        &mut follower,
        "",
        &all[..MAX_LINE_BYTES + 9],
        Outcome::Failed,
    );
    out += &read(
        &mut follower,
        "",
        &[all, log("@1 y\n")].concat(),
        Outcome::Ended,
    );
    assert_eq!(
        (out.matches('x').count(), out.matches(',').count()),
        (2 * MAX_LINE_BYTES, 4)
    );
}

#[test]
fn container_has_a_log_once_it_has_run() {
    let of =
        |status: Value| Instance::of(&json!({"status": {"initContainerStatuses": [status]}}), "c");
    assert_eq!(of(json!({"name": "c", "state": {"waiting": {}}})), None);
    assert_eq!(
        of(json!({"name": "c", "state": {"terminated": {"exitCode": 137}}})),
        None
    );
    assert_eq!(
        of(json!({"name": "c", "state": {"running": {}}, "restartCount": 2})),
        status(2, true)
    );
    assert!(of(json!({"name": "c", "lastState": {"terminated": {"containerID": "a"}}})).is_some());
}
