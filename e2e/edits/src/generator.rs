//! Generates the steps of a seed, and runs them.

use anyhow::{Context as _, Result, bail};
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::edits::{self, EDITS, Edit, EditKind, FIX};
use crate::image::{Behavior, Role};
use crate::project::Project;
use crate::run::{Mutations, Outcome, Run};
use crate::script::{Action, Step};

/// Number of steps of a seed.
const STEPS: usize = 10;
/// Maximum number of attempts to draw a step that is possible.
const MAX_DRAWS: usize = 100;
/// Seconds after which a second step begins: while pods stop or start, a task runs, a release is
/// observed, or just after a missed deadline.
const OVERLAPS: [u64; 7] = [1, 3, 6, 9, 15, 40, 320];
/// Edits that shape a project, each with its probability in percent.
const SHAPES: [(&str, Role, u32); 6] = [
    ("add", Role::Database, 75),
    ("add", Role::Migration, 40),
    ("add", Role::Worker, 35),
    ("packaged", Role::Web, 35),
    ("route", Role::Web, 45),
    ("behind-proxy", Role::Web, 20),
];

/// Runs the random steps of a seed, up to the first violation.
///
/// # Errors
/// If the cluster cannot be set up.
pub fn run_seed(seed: u64) -> Result<Outcome> {
    let mut run = Run::new(Mutations::default())?;
    let result = generate(&mut ChaCha8Rng::seed_from_u64(seed), &mut run);
    Ok(run.finish(result))
}

fn generate(rng: &mut ChaCha8Rng, run: &mut Run) -> Result<()> {
    let action = Action::Deploy(shape(rng)?);
    run.execute(&Step {
        after: None,
        action,
    })?;

    for _ in 1..STEPS {
        let after = if rng.random_ratio(1, 3) {
            Some(pick(rng, &OVERLAPS)?)
        } else {
            None
        };
        run.wait(after)?;
        if run.has_violations() {
            return Ok(());
        }
        execute_random_step(rng, run, after)?;
    }
    run.wait(None)
}

fn execute_random_step(rng: &mut ChaCha8Rng, run: &mut Run, after: Option<u64>) -> Result<()> {
    for _ in 0..MAX_DRAWS {
        let action = match rng.random_range(0..100) {
            0..9 => Action::Undo,
            9..15 => Action::Restart(pick(rng, &Role::ALL)?),
            15..29 => Action::Evict(pick(rng, &Role::ALL)?),
            29..37 => Action::Quit(pick(rng, &[Role::Worker, Role::Worker, Role::Web])?),
            37..40 => Action::Fail(pick(rng, &[Role::Worker, Role::Web])?),
            40..43 => Action::Deploy(Vec::new()),
            _ => Action::Deploy(changes(rng, &run.project)?),
        };
        if run.execute(&Step { after, action })? {
            return Ok(());
        }
    }
    bail!("no step is possible")
}

/// Returns the edits of a first release.
fn shape(rng: &mut ChaCha8Rng) -> Result<Vec<Edit>> {
    let project = Project::default();
    let mut edits = Vec::new();
    for (name, role, percent) in SHAPES {
        if rng.random_ratio(percent, 100) {
            let edit = Edit::named(name, role).context("a shape is no edit")?;
            push_if_possible(&project, &mut edits, edit);
        }
    }

    let count = rng.random_range(0..=3);
    extend(rng, &project, edits, count, |kind| kind.weights.0)
}

/// Returns the edits of a later release. Most releases fix what the previous release broke.
fn changes(rng: &mut ChaCha8Rng, project: &Project) -> Result<Vec<Edit>> {
    let mut fixes = Vec::new();
    for service in project.services.values() {
        let needs_fix = service.is_broken() || service.image.behavior == Behavior::Converts;
        if needs_fix && rng.random_ratio(9, 10) {
            fixes.extend(Edit::named(FIX, service.role()));
        }
    }

    let count = pick::<usize>(rng, &[1, 1, 2, 2, 2, 3])? - usize::from(!fixes.is_empty());
    extend(rng, project, fixes, count, |kind| kind.weights.1)
}

/// Adds `count` random edits that are possible after the given edits.
fn extend(
    rng: &mut ChaCha8Rng,
    project: &Project,
    mut edits: Vec<Edit>,
    count: usize,
    weight: fn(&EditKind) -> u32,
) -> Result<Vec<Edit>> {
    let length = edits.len() + count;
    while edits.len() < length {
        let kind = EDITS.choose_weighted(rng, weight)?;
        let role = pick(rng, kind.roles)?;
        push_if_possible(project, &mut edits, Edit { kind, role });
    }
    Ok(edits)
}

fn push_if_possible(project: &Project, edits: &mut Vec<Edit>, edit: Edit) {
    edits.push(edit);
    if edits::apply(project, edits).is_none() {
        edits.pop();
    }
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> Result<T> {
    choices.choose(rng).copied().context("there is no choice")
}
