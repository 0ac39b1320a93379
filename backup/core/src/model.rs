//! Model-based test: random sequences of commands and failures, in which a command may crash before
//! any of its effects.
//!
//! The model has the effects of the commands, and this crate makes their decisions. Unlike the
//! decisions, the checks know the true order of writes and backups. `bugs/` has patches that they
//! must catch.

mod backups;
mod restores;
mod world;

use std::collections::BTreeSet;

use self::world::{CLAIMS, NODES, Outcome, Stop, World};
use crate::volume_file::Choice;

const SEQUENCES: u64 = 10_000;
const STEPS: usize = 30;

/// SplitMix64, so that a seed gives the same sequence with any version of a library.
struct Random(u64);

#[derive(Clone, Copy, Debug)]
enum Step {
    Apply,
    Write {
        claim: &'static str,
    },
    DeleteClaim {
        claim: &'static str,
    },
    BackUp {
        keep: usize,
    },
    Prune {
        keep: usize,
    },
    DeleteBackup {
        pick: usize,
    },
    Move {
        claim: &'static str,
        to: &'static str,
        choice: Choice,
    },
    LoseNode {
        node: &'static str,
        with_disk: bool,
    },
    StartNodes,
    Reinstall {
        with_disks: bool,
    },
    RestoreCluster {
        pick: Option<usize>,
    },
    RestoreVolumes {
        pick: Option<usize>,
        to: &'static str,
        choice: Choice,
    },
    RestoreNamespace {
        pick: Option<usize>,
        to: &'static str,
        choice: Choice,
    },
    ShiftClock {
        seconds: i64,
    },
}

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn step(&mut self) -> Step {
        let claim = CLAIMS[self.below(CLAIMS.len())];
        let node = NODES[self.below(NODES.len())];
        let choice = Choice {
            adopt: self.one_in(4),
            overwrite: self.one_in(4),
        };
        let keep = 1 + self.below(3);
        let pick = self.one_in(3).then(|| self.below(100));
        match self.below(28) {
            0..2 => Step::Apply,
            2..7 => Step::Write { claim },
            7 => Step::DeleteClaim { claim },
            8..13 => Step::BackUp { keep },
            13 => Step::Prune { keep },
            14 => Step::DeleteBackup {
                pick: self.below(100),
            },
            15..18 => Step::Move {
                claim,
                to: node,
                choice,
            },
            18 => Step::LoseNode {
                node,
                with_disk: self.one_in(2),
            },
            19 => Step::StartNodes,
            20 => Step::Reinstall {
                with_disks: self.one_in(2),
            },
            21 => Step::RestoreCluster { pick },
            22..24 => Step::RestoreVolumes {
                pick,
                to: node,
                choice,
            },
            24..26 => Step::RestoreNamespace {
                pick,
                to: node,
                choice,
            },
            _ => Step::ShiftClock {
                seconds: self.below(60 * 86_400) as i64 - 30 * 86_400,
            },
        }
    }
}

fn execute(world: &mut World, step: Step) -> Outcome {
    match step {
        Step::Apply => world.apply(),
        Step::Write { claim } => world.write(claim),
        Step::DeleteClaim { claim } => world.delete_claim(claim),
        Step::BackUp { keep } => world.back_up(keep),
        Step::Prune { keep } => world.prune(keep),
        Step::DeleteBackup { pick } => world.delete_backup(pick),
        Step::Move { claim, to, choice } => world.move_volume(claim, to, choice),
        Step::LoseNode { node, with_disk } => world.lose_node(node, with_disk),
        Step::StartNodes => world.start_nodes(),
        Step::Reinstall { with_disks } => world.reinstall(with_disks),
        Step::RestoreCluster { pick } => world.restore_cluster(pick),
        Step::RestoreVolumes { pick, to, choice } => world.restore_volumes(pick, to, choice),
        Step::RestoreNamespace { pick, to, choice } => world.restore_namespace(pick, to, choice),
        Step::ShiftClock { seconds } => world.step_clock(seconds),
    }
}

/// Executes a step, and checks what must hold whether it has succeeded, was refused or has crashed.
fn execute_and_check(world: &mut World, step: Step) -> Outcome {
    let moves_data = matches!(
        step,
        Step::Move { .. } | Step::RestoreVolumes { .. } | Step::RestoreNamespace { .. }
    );
    let before = if moves_data {
        world.surviving()
    } else {
        BTreeSet::new()
    };
    let outcome = execute(world, step);
    if moves_data && !before.is_subset(&world.surviving()) {
        return Err(Stop::Violation(
            "a command has deleted the only copy of some data",
        ));
    }
    world.check_backups().and(outcome)
}

#[test]
fn no_sequence_loses_data_or_reports_a_false_success() {
    let mut succeeded = 0;
    let mut crashed = 0;
    for seed in 0..SEQUENCES {
        let mut random = Random(seed);
        let mut world = World::new();
        let mut history = Vec::new();
        for step in [Step::Apply]
            .into_iter()
            .chain(Vec::from_iter((0..STEPS).map(|_| random.step())))
        {
            world.effects_until_crash = random.one_in(4).then(|| random.below(5));
            let outcome = execute_and_check(&mut world, step);
            history.push((step, outcome));
            assert!(
                !matches!(outcome, Err(Stop::Violation(_))),
                "seed {seed}: {outcome:?} after {history:#?}"
            );
            if matches!(step, Step::RestoreNamespace { .. }) {
                succeeded += u64::from(outcome.is_ok());
                crashed += u64::from(outcome == Err(Stop::Crashed));
            }
        }
    }
    // A model in which all restores are refused would pass the other checks.
    assert!(
        succeeded > SEQUENCES / 4 && crashed > SEQUENCES / 100,
        "{succeeded} succeeded, {crashed} crashed"
    );
}
