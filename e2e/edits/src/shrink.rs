//! Shortens a script that violates a promise.

use crate::edits::Edit;
use crate::known_failures::KnownFailure;
use crate::project::Project;
use crate::run::{Mutations, replay};
use crate::script::Script;
use crate::violation::Violation;

/// Returns a script with the same violation, from which no release, edit or overlap can be removed.
pub fn shrink(
    script: &Script,
    violation: &Violation,
    known: &[KnownFailure],
    mutations: Mutations,
) -> Script {
    // A script that cannot run does not have the violation.
    let fails = |script: &Script| {
        has_possible_edits(script)
            && replay(script, known, mutations)
                .is_ok_and(|(violations, _)| violations.contains(violation))
    };

    // After a success, the search continues at the same position: earlier candidates would mostly fail again.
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

/// Returns all scripts that are simpler by one step, the shortest first.
fn simpler(script: &Script) -> Vec<Script> {
    let mut without_release = Vec::new();
    let mut others = Vec::new();
    for (index, release) in script.releases.iter().enumerate() {
        let mut shorter = script.clone();
        shorter.releases.remove(index);
        without_release.push(shorter.clone());

        // The next release can make the edits instead.
        let next = shorter
            .releases
            .get_mut(index)
            .and_then(|next| next.edits.as_mut());
        if let Some((next, edits)) = next.zip(release.edits.as_ref()) {
            next.splice(..0, edits.iter().copied());
            without_release.push(shorter);
        }

        for edits in release.edits.iter().flat_map(|edits| fewer(edits)) {
            let mut shorter = script.clone();
            shorter.releases[index].edits = Some(edits);
            others.push(shorter);
        }

        if release.after.is_some() {
            let mut waiting = script.clone();
            waiting.releases[index].after = None;
            others.push(waiting);
        }
    }
    without_release.into_iter().chain(others).collect()
}

/// Returns the edits without one, and without two of one service, of which the second may need or revert the first.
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

/// Rejects most impossible scripts without running them. The project after an undo is not known here.
fn has_possible_edits(script: &Script) -> bool {
    let mut edits = script
        .releases
        .iter()
        .map_while(|release| release.edits.as_ref())
        .flatten();
    edits
        .try_fold(Project::default(), |project, edit| {
            edit.applied_to(&project)
        })
        .is_some()
}
