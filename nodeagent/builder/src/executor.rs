//! Runs the stages of a plan concurrently, and takes the results of steps from the cache where it
//! can.

use std::collections::BTreeSet;
use std::path::PathBuf;

use build_protocol::Event;
use builder_core::{Action, Source, Stage, Step};
use futures::TryStreamExt;
use futures::channel::mpsc::UnboundedSender;
use futures::stream::FuturesUnordered;
use oci::Digest;

use crate::build::{Build, Snapshot, StepResult};
use crate::cache::Lease;
use crate::claims::Claim;
use crate::error::Result;
use crate::events::StepReport;
use crate::secrets::{FoundSecrets, Secrets, check_allowed};
use crate::{copy_step, eviction, integrity, run_step};

/// Returns the indices of the target and the stages that it is based on, the target first.
pub fn target_chain(stages: &[Stage]) -> Vec<usize> {
    let base = |index: &usize| {
        if let Source::Stage(base) = stages[*index].base {
            Some(base)
        } else {
            None
        }
    };
    std::iter::successors(stages.len().checked_sub(1), base).collect()
}

/// Runs all stages. `image_steps` gets the results of the steps that make up the image, in order.
pub async fn run_stages(build: &Build, image_steps: UnboundedSender<StepResult>) -> Result<()> {
    let chain = target_chain(&build.plan.stages);
    let stages: FuturesUnordered<_> = (0..build.plan.stages.len())
        .map(|index| run_stage(build, index, chain.contains(&index).then_some(&image_steps)))
        .collect();
    stages.try_collect().await
}

async fn run_stage(
    build: &Build,
    index: usize,
    results: Option<&UnboundedSender<StepResult>>,
) -> Result<()> {
    let stage = &build.plan.stages[index];
    let mut snapshot = build.snapshot(&stage.base).await?;
    for step in &stage.steps {
        wait_for_stages(build, step, &snapshot).await?;
        let report = build.events.step(&step.name);
        // The semaphore is never closed.
        let slot = build.slots.acquire().await;
        let result = tokio::select! {
            result = cached_or_executed(build, step, &snapshot, results.is_some(), &report) => result,
            error = eviction::disk_full(&build.lease.cache) => Err(error),
        };
        drop(slot);

        let result = report.end(result).await.map_err(|mut error| {
            // An image that cannot be pulled has the line of its own instruction.
            if error.0.line.is_none() {
                error.0.instruction = Some(step.instruction.clone());
            }
            error.at(step.line)
        })?;
        snapshot.push(&result);
        if let Some(results) = results {
            // If the export has failed, the build ends with that error.
            let _ = results.unbounded_send(result);
        }
    }
    // Only this function sets it.
    let _ = build.stages[index].set(snapshot);
    Ok(())
}

/// Waits for the stages that a step reads. If they are not all cached, the step will probably run,
/// so the image of its own stage is unpacked meanwhile.
async fn wait_for_stages(build: &Build, step: &Step, parent: &Snapshot) -> Result<()> {
    for source in step.dependencies() {
        let Source::Stage(index) = source else {
            continue;
        };
        let stage = &build.stages[*index];
        tokio::select! {
            biased;
            _ = stage.wait() => {}
            _ = build.missed.wait() => {
                build.layers(parent).await?;
                stage.wait().await;
            }
        }
    }
    Ok(())
}

async fn cached_or_executed(
    build: &Build,
    step: &Step,
    parent: &Snapshot,
    is_in_image: bool,
    report: &StepReport,
) -> Result<StepResult> {
    let mut inputs = copy_step::Inputs::default();
    let key = match &step.action {
        Action::Run(run) => step.cache_key(&parent.key, &run_step::inputs(build, run).await?),
        Action::Copy(copy) => {
            inputs = copy_step::inputs(build, copy, parent, report).await?;
            let scratch = build.plan.base_key(&[]);
            let base = if copy_step::is_independent(copy, &inputs) {
                &scratch
            } else {
                &parent.key
            };
            step.cache_key(base, &inputs.digests)
        }
        Action::Mkdir(_) => step.cache_key(&parent.key, &[]),
    };
    let exposed = exposed_secrets(build, step).await?;
    let secret_key = exposed.cache_key(&key);
    let check = |found: &FoundSecrets| {
        if is_in_image {
            check_allowed(found, &build.secrets_allowed_in_image)
        } else {
            Ok(())
        }
    };

    let mut _claim = None;
    if !build.no_cache {
        _claim = Some(claim(build, step, &key).await);
        let keys = [secret_key.clone(), key.clone()];
        if let Some(result) = build
            .lease
            .blocking(move |lease| find(lease, &keys))
            .await?
        {
            return check(&result.secrets).map(|()| result);
        }
    }

    // It may be set already.
    let _ = build.missed.set(());
    report.start().await;
    let layer = match &step.action {
        Action::Run(run) => Some(run_step::run(build, run, parent, report).await?),
        Action::Copy(copy) => Some(copy_step::copy(build, copy, inputs, parent, report).await?),
        Action::Mkdir(mkdir) => copy_step::mkdir(build, mkdir, parent).await?,
    };

    let mut found = FoundSecrets::new();
    if let Some(layer) = layer.clone() {
        found = build
            .lease
            .blocking(move |lease| exposed.find_in(&layer, &lease.budget))
            .await?;
    }
    check(&found)?;

    let key = if found.is_empty() { key } else { secret_key };
    build
        .lease
        .blocking(move |lease| store(lease, &key, layer, found))
        .await
}

/// Returns the secrets that a step can put into its layer.
async fn exposed_secrets(build: &Build, step: &Step) -> Result<Secrets> {
    let mut in_sources = BTreeSet::new();
    for source in step.dependencies() {
        in_sources.extend(build.snapshot(source).await?.secrets);
    }
    Ok(build.secrets.exposed_to(step, &in_sources))
}

/// Waits for a stage or a build that runs the same step, whose result is then in the cache.
async fn claim(build: &Build, step: &Step, key: &Digest) -> Claim {
    let wants = [build.lease.want(&format!("step/{key}"), 1)];
    let status = format!(
        "line {}: waiting for the same step of another stage or build",
        step.line
    );
    build
        .lease
        .cache
        .claims
        .claim_or_announce(&wants, build.events.send(Event::Status(status)))
        .await
}

/// Returns the first intact result that the cache has under one of the keys.
fn find(lease: &Lease, keys: &[Digest]) -> Result<Option<StepResult>> {
    for mut result in keys
        .iter()
        .filter_map(|key| lease.record::<StepResult>(key))
    {
        if result.has_layer {
            result.layer = integrity::find_layer(lease, &result.id)?;
        }
        if result.has_layer == result.layer.is_some() {
            return Ok(Some(result));
        }
    }
    Ok(None)
}

fn store(
    lease: &Lease,
    key: &Digest,
    layer: Option<PathBuf>,
    secrets: FoundSecrets,
) -> Result<StepResult> {
    let id = format!("{:032x}", rand::random::<u128>());
    let layer = layer
        .map(|layer| integrity::insert_layer(lease, &id, &layer))
        .transpose()?;
    let created = jiff::Timestamp::now().as_second();
    let result = StepResult {
        id,
        created,
        has_layer: layer.is_some(),
        secrets,
        layer,
    };
    lease.set_record(key, &result)?;
    Ok(result)
}
