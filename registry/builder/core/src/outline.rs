//! Stages of a Dockerfile as it is written: `FROM`, global arguments, and what the names of stages and images mean.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use dockerfile_core::{Dockerfile, Instruction};
use oci::Platform;
use oci::qualified_name::familiar;

use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::instructions::{Operation, declarations, is_proxy_variable};
use crate::options::{BuildOptions, DIRECTORY_PREFIX};
use crate::stage_builder::{ELEMENT_SIZE, Shared};
use crate::step::Source;

/// Maximum number of stages of a Dockerfile.
const MAX_STAGES: usize = 500;
/// Maximum number of instructions of a Dockerfile.
const MAX_INSTRUCTIONS: usize = 10_000;
/// Maximum length of the name of a stage or an image in bytes.
const MAX_NAME_LENGTH: usize = 512;

/// All stages of a Dockerfile. Its [`Source::Stage`]s are indices into `stages`.
pub(crate) struct Outline {
    pub stages: Vec<WrittenStage>,
    pub target: usize,
    /// Named contexts, by the [short form](short_name) of their names.
    replacements: BTreeMap<String, Replacement>,
}

/// Image of a named context.
struct Replacement {
    image: String,
    is_used: Cell<bool>,
}

/// `FROM` and the instructions after it.
pub(crate) struct WrittenStage {
    /// Name in lower case.
    pub name: Option<String>,
    pub line: usize,
    pub operations: Vec<Operation>,
    base: String,
    platform: String,
    /// Whether `base` is the image of a named context, which replaces the whole stage.
    is_replaced: bool,
}

// === impl Outline ===

impl Outline {
    /// Checks the form of all instructions, and sets the global arguments in `shared`.
    pub fn new(dockerfile: &Dockerfile, shared: &mut Shared<'_>) -> Result<Self, PlanError> {
        check_directives(dockerfile, shared)?;
        if dockerfile.instructions.len() > MAX_INSTRUCTIONS {
            refuse!("the Dockerfile has more than {MAX_INSTRUCTIONS} instructions");
        }
        let replacements = shared.options.named_contexts.iter().map(|(name, image)| {
            (
                short_name(name).to_owned(),
                Replacement {
                    image: image.clone(),
                    is_used: Cell::new(false),
                },
            )
        });
        let mut outline = Self {
            stages: Vec::new(),
            target: 0,
            replacements: replacements.collect(),
        };
        let mut globals = Vec::new();
        for instruction in &dockerfile.instructions {
            let line = instruction.line as usize;
            if instruction.keyword == "FROM" {
                outline
                    .add_stage(instruction, shared)
                    .map_err(|error| error.at(line))?;
                continue;
            }
            let operation = Operation::parse(instruction)?;
            match outline.stages.last_mut() {
                Some(stage) if stage.is_replaced => {}
                Some(stage) => stage.operations.push(operation),
                None if instruction.keyword == "ARG" => globals.push(instruction),
                None => {
                    return Err(PlanError::new(format!(
                        "{} needs a FROM before it",
                        instruction.keyword
                    ))
                    .at(line));
                }
            }
        }
        outline.target = outline.find_target(shared.options)?;
        shared.global_args = platform_args(
            shared.options,
            outline.stages[outline.target].name.as_deref(),
        );
        for instruction in globals {
            set_global_args(instruction, shared)
                .map_err(|error| error.at(instruction.line as usize))?;
        }
        warn_about_undeclared_args(dockerfile, shared);
        Ok(outline)
    }

    /// Returns what a stage is based on: an earlier stage, an image or `scratch`.
    pub fn base(&self, index: usize, shared: &Shared<'_>) -> Result<Source, PlanError> {
        let stage = &self.stages[index];
        if stage.is_replaced {
            return image(&stage.base);
        }
        if !stage.platform.is_empty() {
            let text = shared.expander.word(&stage.platform, &shared.global_args)?;
            let wanted = text.parse::<Platform>().map_err(PlanError::new)?;
            let own = &shared.options.platform;
            if wanted != *own {
                refuse!(
                    "FROM --platform={wanted} is not supported in a build for {own}; build with --platform {wanted}, or remove the flag"
                );
            }
        }
        let name = shared.expander.word(&stage.base, &shared.global_args)?;
        if name.is_empty() {
            refuse!(
                "the image {} is empty; declare its variables with ARG before the first FROM, and give them values",
                stage.base
            );
        }
        self.find(&name, index).map_or_else(
            || self.replaced_image(&name),
            |earlier| Ok(Source::Stage(earlier)),
        )
    }

    /// Returns what `--from` means in a stage.
    pub fn source(&self, index: usize, from: &str) -> Result<Source, PlanError> {
        let number = from.parse::<usize>().ok();
        match number
            .or_else(|| self.find(from, index))
            .or_else(|| self.find(from, self.stages.len()))
        {
            Some(earlier) if earlier < index => Ok(Source::Stage(earlier)),
            Some(same) if same == index => refuse!("the stage {from} cannot read from itself"),
            Some(later) if later < self.stages.len() => {
                refuse!("the stage {from} must be defined before the stage that reads from it")
            }
            Some(_) => refuse!("there is no stage {from}; the first stage is 0"),
            None => self.replaced_image(from),
        }
    }

    fn add_stage(
        &mut self,
        instruction: &Instruction,
        shared: &mut Shared<'_>,
    ) -> Result<(), PlanError> {
        if self.stages.len() == MAX_STAGES {
            refuse!("the Dockerfile has more than {MAX_STAGES} stages");
        }
        let line = instruction.line as usize;
        let platform = Flags::parse(instruction, &["platform"])?.value("platform")?;
        let (base, name) = match &instruction.fields()[..] {
            [base] => (base.clone(), None),
            [base, keyword, name] if keyword.eq_ignore_ascii_case("as") => {
                (base.clone(), Some(stage_name(name)?))
            }
            _ => refuse!("FROM has the form FROM IMAGE or FROM IMAGE AS NAME"),
        };
        if let Some(name) = name
            .as_ref()
            .filter(|name| self.find(name, self.stages.len()).is_some())
        {
            shared.warn(
                Some(line),
                &format!("an earlier stage also has the name {name}"),
            );
        }
        let replacement = name
            .as_ref()
            .and_then(|name| self.replacement(name))
            .map(str::to_owned);
        let is_replaced = replacement.is_some();
        self.stages.push(WrittenStage {
            name,
            line,
            operations: Vec::new(),
            base: replacement.unwrap_or(base),
            platform,
            is_replaced,
        });
        Ok(())
    }

    fn find_target(&self, options: &BuildOptions) -> Result<usize, PlanError> {
        let Some(last) = self.stages.len().checked_sub(1) else {
            refuse!("the Dockerfile has no FROM")
        };
        let Some(target) = options
            .target
            .as_deref()
            .filter(|target| !target.is_empty())
        else {
            return Ok(last);
        };
        self.find(target, self.stages.len()).ok_or_else(|| {
            let names: Vec<&str> = self
                .stages
                .iter()
                .filter_map(|stage| stage.name.as_deref())
                .collect();
            let hint = if names.is_empty() {
                "name one with FROM IMAGE AS NAME".to_owned()
            } else {
                format!("choose one of {}", names.join(", "))
            };
            PlanError::new(format!("the Dockerfile has no stage {target:?}; {hint}"))
        })
    }

    /// Returns the last stage before `end` that has a name.
    fn find(&self, name: &str, end: usize) -> Option<usize> {
        self.stages[..end].iter().rposition(|stage| {
            stage
                .name
                .as_ref()
                .is_some_and(|own| own.eq_ignore_ascii_case(name))
        })
    }

    fn replaced_image(&self, name: &str) -> Result<Source, PlanError> {
        image(if name == "scratch" {
            name
        } else {
            self.replacement(short_name(name)).unwrap_or(name)
        })
    }

    /// Returns the image of a named context, which then counts as used.
    fn replacement(&self, name: &str) -> Option<&str> {
        let replacement = self.replacements.get(name)?;
        replacement.is_used.set(true);
        Some(&replacement.image)
    }

    /// Returns the named contexts that have replaced nothing so far.
    pub fn unused_contexts(&self) -> impl Iterator<Item = &String> {
        self.replacements
            .iter()
            .filter(|(_, replacement)| !replacement.is_used.get())
            .map(|(name, _)| name)
    }
}

/// Checks the name of an image for the mistakes that variables cause. The node that pulls it checks the rest.
fn image(name: &str) -> Result<Source, PlanError> {
    if name == "scratch" {
        return Ok(Source::Scratch);
    }
    if name.len() > MAX_NAME_LENGTH {
        refuse!("the name of the image is longer than {MAX_NAME_LENGTH} bytes");
    }
    if let Some(directory) = name.strip_prefix(DIRECTORY_PREFIX) {
        return Ok(Source::Directory(directory.to_owned()));
    }
    let is_part = |part: &str| {
        !part.is_empty()
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    // A registry may have an IPv6 address.
    let rest = name
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']')?.1.strip_prefix([':', '/']))
        .unwrap_or(name);
    if !rest.split(['/', ':', '@']).all(is_part) {
        refuse!("{name:?} is neither a stage nor a valid name of an image");
    }
    Ok(Source::Image(name.to_owned()))
}

/// Returns the name of an image without the parts that are defaults.
fn short_name(name: &str) -> &str {
    let name = familiar(name);
    name.strip_suffix(":latest").unwrap_or(name)
}

fn stage_name(written: &str) -> Result<String, PlanError> {
    let is_valid = written.starts_with(|c: char| c.is_ascii_alphabetic())
        && written
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && written.len() <= MAX_NAME_LENGTH;
    if !is_valid {
        refuse!(
            "invalid name {written:?} of a stage: begin with a letter, and use only letters, digits, -, _ and ."
        );
    }
    Ok(written.to_ascii_lowercase())
}

fn check_directives(dockerfile: &Dockerfile, shared: &mut Shared<'_>) -> Result<(), PlanError> {
    if let Some(frontend) = shared
        .options
        .build_args
        .get("BUILDKIT_SYNTAX")
        .filter(|frontend| !frontend.is_empty())
    {
        check_frontend(frontend)?;
    } else if let Some(syntax) = &dockerfile.syntax {
        check_frontend(&syntax.value).map_err(|error| error.at(syntax.line as usize))?;
    }
    if let Some(check) = dockerfile
        .check
        .as_ref()
        .filter(|check| check.value.replace(' ', "").contains("error=true"))
    {
        shared.warn(
            Some(check.line as usize),
            "check=error=true has no effect: the build checks of BuildKit are not run",
        );
    }
    for warning in &dockerfile.warnings {
        shared.warn(Some(warning.line as usize), &warning.message);
    }
    Ok(())
}

/// Accepts Docker's frontend, also under the prefix of a registry that caches Docker Hub. It is never pulled.
fn check_frontend(frontend: &str) -> Result<(), PlanError> {
    let mut parts = frontend
        .split(['@', ' '])
        .next()
        .unwrap_or_default()
        .rsplit('/');
    let name = parts.next().and_then(|name| name.split(':').next());
    if !matches!(
        (parts.next(), name),
        (Some("docker"), Some("dockerfile" | "dockerfile-upstream"))
    ) {
        refuse!(
            "the frontend {frontend} is not supported; only the syntax of docker/dockerfile is"
        );
    }
    Ok(())
}

/// Returns the global arguments that need no declaration.
fn platform_args(options: &BuildOptions, target: Option<&str>) -> BTreeMap<String, String> {
    let platform = &options.platform;
    let values = [
        ("PLATFORM", &platform.to_string()),
        ("OS", &platform.os),
        ("OSVERSION", &String::new()),
        ("ARCH", &platform.architecture),
        ("VARIANT", &platform.variant),
    ];
    let mut args = BTreeMap::from([(
        "TARGETSTAGE".to_owned(),
        target.unwrap_or("default").to_owned(),
    )]);
    for prefix in ["BUILD", "TARGET"] {
        args.extend(values.map(|(name, value)| (format!("{prefix}{name}"), value.clone())));
    }
    for (name, value) in &mut args {
        if let Some(given) = options.build_args.get(name) {
            value.clone_from(given);
        }
    }
    args
}

fn set_global_args(instruction: &Instruction, shared: &mut Shared<'_>) -> Result<(), PlanError> {
    for (name, default) in declarations(instruction)? {
        let value = match (shared.options.build_args.get(&name), default) {
            (Some(value), _) => value.clone(),
            (None, Some(default)) => shared.expander.word(&default, &shared.global_args)?,
            (None, None) => continue,
        };
        shared.charge(name.len() + value.len() + ELEMENT_SIZE)?;
        shared.global_args.insert(name, value);
    }
    Ok(())
}

fn warn_about_undeclared_args(dockerfile: &Dockerfile, shared: &mut Shared<'_>) {
    let unwrapped = dockerfile.instructions.iter().filter_map(|instruction| {
        match instruction.keyword.as_str() {
            "ARG" => Some(instruction.clone()),
            "ONBUILD" => instruction
                .trigger()
                .ok()
                .filter(|trigger| trigger.keyword == "ARG"),
            _ => None,
        }
    });
    // An invalid declaration is reported where it is applied.
    let declared: BTreeSet<String> = unwrapped
        .flat_map(|arg| declarations(&arg).unwrap_or_default())
        .map(|(name, _)| name)
        .collect();
    for name in shared.options.build_args.keys() {
        let is_built_in = is_proxy_variable(name)
            || ["SOURCE_DATE_EPOCH", "BUILDKIT_SYNTAX"].contains(&name.as_str());
        if !is_built_in && !declared.contains(name) && !shared.global_args.contains_key(name) {
            shared.warn(
                None,
                &format!("no ARG of the Dockerfile declares the build argument {name}"),
            );
        }
    }
}
