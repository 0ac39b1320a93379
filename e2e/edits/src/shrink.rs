//! Shortens a script that has a violation.

use crate::checks::Violation;
use crate::edits::{self, Edit};
use crate::project::Project;
use crate::run::{Mutations, replay};
use crate::script::{Action, Script};

/// Returns a script with the same violation, from which no step, edit or overlap can be removed.
pub fn shrink(script: &Script, violation: &Violation, mutations: Mutations) -> Script {
    // A script that cannot run does not have the violation.
    let fails = |script: &Script| {
        has_possible_edits(script)
            && replay(script, mutations).is_ok_and(|outcome| outcome.violations.contains(violation))
    };

    // After a success, the search continues at the same position: earlier candidates would mostly
    // be rejected again.
    let mut script = script.clone();
    let mut position = 0;
    let mut failures = 0;
    loop {
        let mut candidates = simpler(&script);
        if failures >= candidates.len() {
            return script;
        }

        position %= candidates.len();
        let candidate = candidates.swap_remove(position);
        if fails(&candidate) {
            script = candidate;
            failures = 0;
        } else {
            position += 1;
            failures += 1;
        }
    }
}

/// Returns all scripts that are simpler by one change, the shortest first.
fn simpler(script: &Script) -> Vec<Script> {
    let mut without_step = Vec::new();
    let mut others = Vec::new();
    for (index, step) in script.steps.iter().enumerate() {
        let mut shorter = script.clone();
        shorter.steps.remove(index);
        without_step.push(shorter.clone());

        if let Action::Deploy(edits) = &step.action {
            // The next deployment can make the edits instead.
            if let Some(next) = shorter.steps.get_mut(index)
                && let Action::Deploy(later) = &mut next.action
            {
                later.splice(..0, edits.iter().copied());
                without_step.push(shorter);
            }

            for edits in fewer(edits) {
                let mut smaller = script.clone();
                smaller.steps[index].action = Action::Deploy(edits);
                others.push(smaller);
            }
        }

        if step.after.is_some() {
            let mut waiting = script.clone();
            waiting.steps[index].after = None;
            others.push(waiting);
        }
    }
    without_step.into_iter().chain(others).collect()
}

/// Returns the lists that lack one edit, or two edits of one service: the second edit may need or
/// revert the first.
fn fewer(edits: &[Edit]) -> Vec<Vec<Edit>> {
    let without = |removed: [usize; 2]| {
        let kept = edits
            .iter()
            .enumerate()
            .filter(|(position, _)| !removed.contains(position));
        kept.map(|(_, edit)| *edit).collect()
    };

    let pairs =
        (0..edits.len()).flat_map(|first| (first..edits.len()).map(move |second| [first, second]));
    pairs
        .filter(|[first, second]| edits[*first].role == edits[*second].role)
        .map(without)
        .collect()
}

/// Rejects most impossible scripts without running them. The project after an undo is unknown here.
fn has_possible_edits(script: &Script) -> bool {
    let mut all: Vec<Edit> = Vec::new();
    for step in &script.steps {
        match &step.action {
            Action::Deploy(edits) => all.extend(edits),
            Action::Undo => break,
            _ => {}
        }
    }
    edits::apply(&Project::default(), &all).is_some()
}
