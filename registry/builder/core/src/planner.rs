//! Finds the stages that the target needs, and applies their instructions.

use std::collections::BTreeMap;

use oci::Platform;

use crate::context_paths::INCOMPLETE_CONTEXT;
use crate::error::{PlanError, Warning, refuse};
use crate::graph::{NeededImage, Plan, Planned, Stage};
use crate::instructions::Operation;
use crate::options::{BuildOptions, DIRECTORY_PREFIX, parse_epoch};
use crate::outline::Outline;
use crate::stage_builder::{Shared, StageBuilder, StageState};
use crate::step::Source;
use crate::{image_config, progress};

/// Maximum number of different images that a build uses.
pub const MAX_IMAGES: usize = 64;
/// Maximum number of `ONBUILD` triggers of a base image.
const MAX_TRIGGERS: usize = 200;
/// Estimated memory in bytes that a byte of a configuration or of a trigger needs when it is parsed.
const PARSED_SIZE_FACTOR: usize = 4;

/// Configurations of images, by the names that [`Planned::NeedsImages`] has asked for.
type Images = BTreeMap<String, Vec<u8>>;

/// Checks everything about a build that does not depend on its base images, and returns the warnings.
///
/// # Errors
/// If an instruction of any stage is malformed, or a stage that the target needs uses something that is invalid, is not
/// supported, or is missing from the options.
pub fn check(dockerfile: &str, options: &BuildOptions) -> Result<Vec<Warning>, PlanError> {
    let mut planner = Planner::new(dockerfile, options, None)?;
    let needed = planner.needed_stages()?;
    Ok(planner.build(needed)?.warnings)
}

/// Plans a build. `images` has the JSON configurations of the images that earlier calls have asked for. It can take
/// several calls, because the `ONBUILD` triggers of one image can name another.
///
/// # Errors
/// As [`check`], and if the configuration of an image or one of its triggers is invalid, or a step reads files
/// that the client has left out.
pub fn plan(
    dockerfile: &str,
    options: &BuildOptions,
    images: &BTreeMap<String, Vec<u8>>,
) -> Result<Planned, PlanError> {
    let mut planner = Planner::new(dockerfile, options, Some(images))?;
    let needed = planner.needed_stages()?;
    let missing = planner
        .used_images
        .iter()
        .filter(|(name, _)| !images.contains_key(*name));
    let missing: Vec<_> = missing
        .map(|(name, line)| NeededImage {
            name: name.clone(),
            line: *line,
        })
        .collect();
    if !missing.is_empty() {
        return Ok(Planned::NeedsImages(missing));
    }

    let plan = planner.build(needed)?;
    if options
        .context_paths
        .as_ref()
        .is_some_and(|sent| !plan.reads_only(sent))
    {
        refuse!("{INCOMPLETE_CONTEXT}");
    }
    Ok(Planned::Ready(Box::new(plan)))
}

/// Returns the instruction that fills an empty stage with the directory of a named context, for the `FROM` in `line`.
fn copy_directory(name: &str, line: usize) -> Result<Vec<Operation>, PlanError> {
    let parsed = dockerfile_core::parse(format!("COPY --from={DIRECTORY_PREFIX}{name} / /"))?;
    let mut operations = parsed
        .instructions
        .iter()
        .map(Operation::parse)
        .collect::<Result<Vec<_>, _>>()?;
    operations
        .iter_mut()
        .for_each(|operation| operation.position.line = line);
    Ok(operations)
}

struct Planner<'a> {
    shared: Shared<'a>,
    outline: Outline,
    /// `None` if the Dockerfile is only checked.
    images: Option<&'a Images>,
    /// Images that the needed stages use, and a line that does.
    used_images: BTreeMap<String, usize>,
}

/// Stage that the target needs. Its [`Source::Stage`]s are indices into the [`Outline`].
struct NeededStage {
    index: usize,
    base: Source,
    /// State after `FROM`, unless the base is a stage.
    state: StageState,
    triggers: Vec<Operation>,
    /// Meaning of each `--from`.
    sources: BTreeMap<String, Source>,
}

impl<'a> Planner<'a> {
    fn new(
        dockerfile: &str,
        options: &'a BuildOptions,
        images: Option<&'a Images>,
    ) -> Result<Self, PlanError> {
        let dockerfile = dockerfile_core::parse(dockerfile)?;
        let mut shared = Shared::new(options, dockerfile.escape);
        let outline = Outline::new(&dockerfile, &mut shared)?;
        Ok(Self {
            shared,
            outline,
            images,
            used_images: BTreeMap::new(),
        })
    }

    /// Returns the stages that the target needs, in the order of the Dockerfile. A stage can only name earlier ones, so
    /// one pass from the target backwards finds them all, and there are no cycles.
    fn needed_stages(&mut self) -> Result<Vec<NeededStage>, PlanError> {
        let mut is_needed = vec![false; self.outline.target];
        is_needed.push(true);
        let mut stages = Vec::new();
        for index in (0..is_needed.len()).rev() {
            if !is_needed[index] {
                continue;
            }
            let stage = self
                .resolve(index)
                .map_err(|error| error.at(self.outline.stages[index].line))?;
            for source in stage.sources.values().chain([&stage.base]) {
                if let Source::Stage(earlier) = source {
                    is_needed[*earlier] = true;
                }
            }
            stages.push(stage);
        }
        stages.reverse();
        Ok(stages)
    }

    /// Finds the base of a stage, its triggers, and what it reads.
    fn resolve(&mut self, index: usize) -> Result<NeededStage, PlanError> {
        let line = self.outline.stages[index].line;
        let base = self.outline.base(index, &self.shared)?;
        let (state, triggers) = match &base {
            Source::Image(name) => self
                .load_image(name, line)
                .map_err(|error| PlanError::new(format!("cannot use {name}: {}", error.message)))?,
            Source::Stage(earlier) => {
                let mut triggers = Vec::new();
                for trigger in self.outline.stages[*earlier]
                    .operations
                    .iter()
                    .filter_map(|operation| operation.trigger.as_deref())
                {
                    self.shared.charge(
                        PARSED_SIZE_FACTOR * (size_of::<Operation>() + trigger.text().len()),
                    )?;
                    triggers.push(Operation::parse_trigger(trigger, line)?);
                }
                (StageState::default(), triggers)
            }
            Source::Directory(name) => (StageState::scratch(), copy_directory(name, line)?),
            Source::Scratch | Source::Context => (StageState::scratch(), Vec::new()),
        };
        let mut sources = BTreeMap::new();
        for operation in triggers
            .iter()
            .chain(&self.outline.stages[index].operations)
        {
            for from in &operation.reads {
                let source = self
                    .outline
                    .source(index, from)
                    .map_err(|error| error.at(operation.position.line))?;
                if let Source::Image(name) = &source {
                    self.used_images
                        .entry(name.clone())
                        .or_insert(operation.position.line);
                }
                sources.insert(from.clone(), source);
            }
        }
        if self.used_images.len() > MAX_IMAGES {
            refuse!("the build uses more than {MAX_IMAGES} images");
        }
        Ok(NeededStage {
            index,
            base,
            state,
            triggers,
            sources,
        })
    }

    /// Returns the state after `FROM` with an image, and the image's triggers.
    fn load_image(
        &mut self,
        name: &str,
        line: usize,
    ) -> Result<(StageState, Vec<Operation>), PlanError> {
        self.used_images.insert(name.to_owned(), line);
        let Some(json) = self.images.and_then(|images| images.get(name)) else {
            return Ok((StageState::unknown(), Vec::new()));
        };
        let size = PARSED_SIZE_FACTOR * json.len();
        self.shared.charge(size)?;
        let image = image_config::parse(json)?;
        let own = &self.shared.options.platform;
        if !image.os.is_empty() && image.os != own.os {
            refuse!("it is an image for {}, not for {}", image.os, own.os);
        }
        if !image.architecture.is_empty()
            && Platform::linux(&image.architecture).architecture != own.architecture
        {
            self.shared.warn(
                Some(line),
                &format!(
                    "{name} is an image for {}, but the build is for {own}",
                    image.architecture
                ),
            );
        }
        if image.config.on_build.len() > MAX_TRIGGERS {
            refuse!("it has more than {MAX_TRIGGERS} ONBUILD triggers");
        }
        let mut triggers = Vec::new();
        for text in &image.config.on_build {
            match dockerfile_core::parse(text)
                .as_ref()
                .map(|parsed| &parsed.instructions[..])
            {
                Ok([instruction]) => triggers.push(Operation::parse_trigger(instruction, line)?),
                _ => refuse!(
                    "its ONBUILD trigger {:?} is not one instruction",
                    progress::shorten(text)
                ),
            }
        }
        Ok((
            StageState {
                image,
                size,
                ..StageState::default()
            },
            triggers,
        ))
    }

    fn build(mut self, needed: Vec<NeededStage>) -> Result<Plan, PlanError> {
        let options = self.shared.options;
        let epoch = options
            .build_args
            .get("SOURCE_DATE_EPOCH")
            .or(self.shared.global_args.get("SOURCE_DATE_EPOCH"));
        let source_date_epoch = parse_epoch(epoch.map(String::as_str))?;

        let indices: Vec<usize> = needed.iter().map(|stage| stage.index).collect();
        let mut stages = Vec::new();
        let mut states = Vec::new();
        for mut stage in needed {
            for source in stage.sources.values_mut().chain([&mut stage.base]) {
                if let Source::Stage(index) = source {
                    *index = indices.partition_point(|earlier| earlier < index);
                }
            }
            let (stage, state) = self.build_stage(stage, &states)?;
            stages.push(stage);
            states.push(state);
        }
        let StageState {
            mut image,
            instructions,
            ..
        } = states.pop().unwrap_or_default();
        image_config::default_platform(&mut image, &options.platform);
        image.config.labels.extend(options.labels.clone());
        for id in std::mem::take(&mut self.shared.unused_secrets) {
            self.shared.warn(
                None,
                &format!("no RUN of this build mounts the secret {id}"),
            );
        }
        for name in self.outline.unused_contexts() {
            self.shared.warn(
                None,
                &format!("no FROM or --from of this build names the build context {name}"),
            );
        }
        let warnings = self.shared.warnings.into_iter().collect();
        Ok(Plan {
            stages,
            platform: options.platform.clone(),
            source_date_epoch,
            warnings,
            image,
            instructions,
        })
    }

    /// Applies the instructions of a stage whose sources are indices into `states`.
    fn build_stage(
        &mut self,
        stage: NeededStage,
        states: &[StageState],
    ) -> Result<(Stage, StageState), PlanError> {
        let written = &self.outline.stages[stage.index];
        let (base, state) = match stage.base {
            Source::Image(name) => (Source::Image(name), stage.state),
            Source::Stage(index) => (Source::Stage(index), states[index].clone()),
            Source::Scratch | Source::Context | Source::Directory(_) => {
                (Source::Scratch, stage.state)
            }
        };
        let mut builder = StageBuilder::new(&mut self.shared, state, &stage.sources)
            .map_err(|error| error.at(written.line))?;
        for operation in stage.triggers.iter().chain(&written.operations) {
            operation.apply(&mut builder)?;
        }
        let StageBuilder {
            mut steps, state, ..
        } = builder;

        let name = written
            .name
            .clone()
            .unwrap_or_else(|| format!("stage-{}", stage.index));
        let shown_name =
            (self.outline.stages.len() > 1 || written.name.is_some()).then_some(name.as_str());
        let pulls = usize::from(matches!(base, Source::Image(_)));
        let total = pulls + steps.len();
        for (done, step) in steps.iter_mut().enumerate() {
            step.name
                .insert_str(0, &progress::prefix(shown_name, pulls + done + 1, total));
        }
        let base_name = match &base {
            Source::Image(image) => {
                format!("{}FROM {image}", progress::prefix(shown_name, 1, total))
            }
            _ => String::new(),
        };
        Ok((
            Stage {
                name,
                line: written.line,
                base,
                base_name,
                steps,
            },
            state,
        ))
    }
}
