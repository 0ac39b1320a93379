//! Generates the releases of a seed, and runs them.

use anyhow::{Context as _, Result};
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::edits::{EDITS, Edit, EditKind, FIX};
use crate::known_failures::KnownFailure;
use crate::project::{Project, Role};
use crate::run::{Mutations, Prepared, Run};
use crate::script::{Release, Script};
use crate::violation::Violation;

/// Number of releases of a seed.
const RELEASES: usize = 8;
/// Number of releases that are drawn before a seed ends because all were impossible or avoided.
const MAX_DRAWS: usize = 100;
/// Seconds after which a second command begins: while pods stop or start, migrations run, or a release is observed.
const OVERLAPS: [u64; 6] = [1, 3, 6, 9, 15, 40];

/// Result of a seed.
pub struct Outcome {
    /// Its releases. It ends at the first violation.
    pub script: Script,
    /// Violations that no known failure tolerates.
    pub violations: Vec<Violation>,
}

/// Runs the random releases of a seed, except those that known failures avoid.
///
/// # Errors
/// If the cluster does something that is not modelled.
pub fn run_seed(seed: u64, known: &[KnownFailure]) -> Result<Outcome> {
    let mut script = Script::default();
    let violations = generate(&mut ChaCha8Rng::seed_from_u64(seed), known, &mut script);
    let violations = violations.with_context(|| format!("cannot run seed {seed}:\n{script}"))?;
    Ok(Outcome { script, violations })
}

fn generate(
    rng: &mut ChaCha8Rng,
    known: &[KnownFailure],
    script: &mut Script,
) -> Result<Vec<Violation>> {
    let mut run = Run::new(known, Mutations::default())?;
    for index in 0..RELEASES {
        let after = OVERLAPS
            .choose(rng)
            .copied()
            .filter(|_| index > 0 && rng.random_ratio(1, 3));
        run.wait(after)?;
        if !run.violations.is_empty() {
            break;
        }

        let Some((release, prepared)) = draw(rng, &run, index == 0, after)? else {
            break;
        };
        script.releases.push(release.clone());
        run.execute(&release, prepared)?;
    }
    run.wait(None)?;
    Ok(run.violations)
}

/// Returns a release that is possible, and that no known failure avoids.
fn draw(
    rng: &mut ChaCha8Rng,
    run: &Run,
    is_first: bool,
    after: Option<u64>,
) -> Result<Option<(Release, Prepared)>> {
    for _ in 0..MAX_DRAWS {
        let edits = if is_first {
            Some(shape(rng)?)
        } else {
            changes(rng, &run.project)?
        };
        let release = Release { after, edits };
        if let Some(prepared) = run.prepare(&release)? {
            return Ok(Some((release, prepared)));
        }
    }
    Ok(None)
}

/// Returns the edits of a first release.
fn shape(rng: &mut ChaCha8Rng) -> Result<Vec<Edit>> {
    let mut edits = Vec::new();
    for (role, percent) in [(Role::Database, 90), (Role::Migration, 40)] {
        if !rng.random_ratio(percent, 100) {
            break;
        }
        edits.extend(Edit::named("add", role));
    }

    let count = rng.random_range(0..=4);
    extend(rng, &Project::default(), edits, count, |kind| {
        kind.weights.0
    })
}

/// Returns the edits of a later release, or `None` for an undo.
fn changes(rng: &mut ChaCha8Rng, project: &Project) -> Result<Option<Vec<Edit>>> {
    if rng.random_ratio(1, 10) {
        return Ok(None);
    }

    // Most broken releases are fixed by the next one.
    let broken = project
        .services
        .iter()
        .filter(|(_, service)| service.is_broken() && rng.random_ratio(9, 10));
    let fixes: Vec<Edit> = broken
        .filter_map(|(&role, _)| Edit::named(FIX, role))
        .collect();
    let count = *[1, 1, 1, 2, 2, 3]
        .choose(rng)
        .context("there is no count")?
        - usize::from(!fixes.is_empty());
    extend(rng, project, fixes, count, |kind| kind.weights.1).map(Some)
}

/// Adds so many random edits that are possible after the given ones.
fn extend(
    rng: &mut ChaCha8Rng,
    project: &Project,
    mut edits: Vec<Edit>,
    count: usize,
    weight: fn(&EditKind) -> u32,
) -> Result<Vec<Edit>> {
    let edited = edits
        .iter()
        .try_fold(project.clone(), |project, edit| edit.applied_to(&project));
    let mut project = edited.context("an edit is impossible")?;

    let length = edits.len() + count;
    while edits.len() < length {
        let kind = EDITS.choose_weighted(rng, weight)?;
        let edit = Edit {
            kind,
            role: *kind.roles.choose(rng).context("an edit has no roles")?,
        };
        if let Some(edited) = edit.applied_to(&project) {
            project = edited;
            edits.push(edit);
        }
    }
    Ok(edits)
}
