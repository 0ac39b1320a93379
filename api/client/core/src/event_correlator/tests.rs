//! Tests of event correlation in virtual time.

use super::*;

fn event(object: &str, message: &str) -> EventInfo {
    EventInfo {
        regarding: ObjectReference {
            kind: Some("Pod".into()),
            namespace: Some("default".into()),
            name: Some(object.into()),
            ..ObjectReference::default()
        },
        kind: EventType::Warning,
        reason: "BackOff".into(),
        action: String::new(),
        message: message.into(),
    }
}

fn at(seconds: i64) -> ClockReading {
    ClockReading {
        moment: Duration::from_secs(u64::try_from(seconds).expect("positive")),
        wall: Timestamp::new(seconds, 0).expect("in range"),
    }
}

#[test]
fn repeated_event_increases_the_count() {
    let mut correlator = EventCorrelator::new(4096);
    let CorrelateResult::Create(first) = correlator.correlate(event("a", "m"), at(1)) else {
        panic!("created")
    };
    assert_eq!((first.count, first.name.as_str()), (1, "a.3b9aca00"));
    let CorrelateResult::Update(second) = correlator.correlate(event("a", "m"), at(5)) else {
        panic!("updated")
    };
    assert_eq!(second.name, first.name);
    assert_eq!(
        (second.count, second.first, second.last),
        (2, first.first, at(5).wall)
    );
    assert!(matches!(
        correlator.correlate(event("b", "m"), at(6)),
        CorrelateResult::Create(_)
    ));
    correlator.forget(&second);
    assert!(matches!(
        correlator.correlate(event("a", "m"), at(7)),
        CorrelateResult::Create(_)
    ));
}

#[test]
fn events_with_many_different_messages_are_combined() {
    let mut correlator = EventCorrelator::new(4096);
    for n in 0..9 {
        assert!(
            matches!(
                correlator.correlate(event("a", &format!("m{n}")), at(n)),
                CorrelateResult::Create(_)
            ),
            "{n}"
        );
    }
    let CorrelateResult::Create(combined) = correlator.correlate(event("a", "m9"), at(9)) else {
        panic!("created")
    };
    assert_eq!(combined.event.message, "(combined from similar events): m9");
    let CorrelateResult::Update(combined) = correlator.correlate(event("a", "m10"), at(10)) else {
        panic!("updated")
    };
    assert_eq!(
        (combined.count, combined.event.message.as_str()),
        (2, "(combined from similar events): m10")
    );
    assert!(
        matches!(
            correlator.correlate(event("a", "m11"), at(2000)),
            CorrelateResult::Create(_)
        ),
        "after the interval"
    );
}

#[test]
fn events_of_a_noisy_object_are_dropped_until_its_bucket_refills() {
    let mut correlator = EventCorrelator::new(4096);
    let written = (0..40)
        .filter(|_| correlator.correlate(event("a", "m"), at(0)) != CorrelateResult::Dropped)
        .count();
    assert_eq!(written, 25);
    assert_eq!(
        correlator.correlate(event("a", "m"), at(200)),
        CorrelateResult::Dropped
    );
    assert_ne!(
        correlator.correlate(event("a", "m"), at(301)),
        CorrelateResult::Dropped
    );
    assert_ne!(
        correlator.correlate(event("b", "m"), at(0)),
        CorrelateResult::Dropped
    );
}

#[test]
fn number_of_remembered_events_is_limited() {
    let mut correlator = EventCorrelator::new(3);
    for n in 0..50 {
        correlator.correlate(event(&format!("pod{n}"), "m"), at(n));
    }
    assert_eq!(correlator.known.values.len(), 3);
    assert_eq!(correlator.known.order.len(), 3);
    assert!(matches!(
        correlator.correlate(event("pod49", "m"), at(51)),
        CorrelateResult::Update(_)
    ));
    assert!(matches!(
        correlator.correlate(event("pod1", "m"), at(52)),
        CorrelateResult::Create(_)
    ));
}
