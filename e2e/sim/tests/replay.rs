//! Runs are reproducible: the same seed produces the same trace.

use sim::run::{Level, Options, run};

fn hash(level: Level, seed: u64) -> u64 {
    let report = run(Options {
        seed,
        level,
        duration: 15,
        faults: None,
        action: None,
        trace: false,
    });
    assert_eq!(
        report.violation, None,
        "seed {seed}: {:#?}",
        report.last_lines
    );
    assert!(report.operations > 0);
    report.hash
}

#[test]
fn trace_depends_only_on_the_seed() {
    for level in [Level::Store, Level::Cluster] {
        assert_eq!(hash(level, 7), hash(level, 7), "{level:?}");
    }
    assert_ne!(hash(Level::Store, 7), hash(Level::Store, 8));
}
