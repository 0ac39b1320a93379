//! Runs some seeds of each level. `cargo xtask sim-sweep` runs many.

use sim::run::{Level, Options, run};

/// Returns the number of preempted pods.
fn sweep(level: Level, seeds: std::ops::Range<u64>, duration: u64) -> u64 {
    let mut preemptions = 0;
    for seed in seeds {
        let report = run(Options {
            seed,
            level,
            duration,
            faults: None,
            action: None,
            trace: false,
        });
        let name = level.name();
        assert_eq!(
            report.violation, None,
            "cargo run --profile sim -p sim -- --seed {seed} --level {name} --duration {duration}\n{:#?}",
            report.last_lines
        );
        preemptions += report.preemptions;
    }
    preemptions
}

#[test]
fn store_has_no_violations() {
    sweep(Level::Store, 100..120, 40);
}

#[test]
fn cluster_has_no_violations() {
    // These runs take longest, so they use two cores.
    let preemptions = std::thread::scope(|scope| {
        let first_half = scope.spawn(|| sweep(Level::Cluster, 100..104, 40));
        sweep(Level::Cluster, 104..108, 40) + first_half.join().expect("no violation")
    });
    assert!(
        preemptions > 0,
        "no pod was preempted, so the checker of preemptions had nothing to check"
    );
}

#[test]
fn lost_nodes_heal() {
    sweep(Level::NodeLoss, 100..101, 100);
}

#[test]
fn stalls_evict_nothing() {
    sweep(Level::Stalls, 100..101, 130);
}

/// These seeds hang a disk for 11 minutes, pause a server for 15 s, and hang a disk for 60 s.
#[test]
fn long_stalls_leave_no_stale_watch() {
    sweep(Level::LongStalls, 2..5, 1);
}

#[test]
fn stale_watch_is_noticed() {
    let violation = sim::run::hang_unchecked_server(0).expect("a violation");
    assert_eq!(violation.checker, "watch-current");
}

#[test]
fn clock_steps_change_no_duration() {
    sweep(Level::ClockSteps, 100..102, 60);
}

#[test]
fn apps_end_on_one_revision() {
    sweep(Level::Apps, 100..101, 60);
}

/// These seeds isolate the primary, and drain it.
#[test]
fn replicated_volumes_fail_over_and_switch_over() {
    sweep(Level::Replication, 0..2, 1);
}

/// These seeds fail the disk of the primary, fail a file, and let the primary forget its handover.
#[test]
fn unusable_volumes_are_handed_over() {
    sweep(Level::Replication, 8..11, 1);
}

/// `ORLOP_PLAN_SEEDS=10000` runs more seeds, from `ORLOP_PLAN_FIRST_SEED` on. At most one in a thousand may differ.
#[test]
fn plans_predict_the_simulated_cluster() {
    let number = |name, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("ORLOP_PLAN_FIRST_SEED", 0);
    let seeds = number("ORLOP_PLAN_SEEDS", 4);
    let mut differences = 0;
    for seed in first..first + seeds {
        if let Some(text) = sim::run::plans::compare(seed) {
            println!("seed {seed}: {text}");
            differences += 1;
        }
    }
    println!("{differences} of {seeds} plans differ");
    assert!(differences <= seeds / 1000);
}
