//! State of a stage while its instructions are applied to it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use dockerfile_core::{ExpandError, Expander, Variables};
use oci::ConfigFile;

use crate::error::{PlanError, Warning, refuse};
use crate::graph::Executed;
use crate::options::BuildOptions;
use crate::step::{Action, Source, Step};
use crate::{paths, progress};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Maximum number of variables of a stage.
const MAX_VARIABLES: usize = 2000;
/// Maximum number of steps of a build.
const MAX_STEPS: usize = 2000;
/// Maximum number of warnings of a build.
const MAX_WARNINGS: usize = 100;
/// Maximum size of a plan in bytes, as [`Shared::charge`] estimates it.
const MAX_PLAN_SIZE: usize = 32 << 20;
/// Estimated memory in bytes that an element of a list or map needs besides its text.
pub(crate) const ELEMENT_SIZE: usize = 64;

/// What all stages of a build have in common.
pub(crate) struct Shared<'a> {
    pub options: &'a BuildOptions,
    pub expander: Expander,
    /// Platform arguments, and those that are declared before the first `FROM`.
    pub global_args: BTreeMap<String, String>,
    pub warnings: BTreeSet<Warning>,
    /// Given secrets that no `RUN` has mounted so far.
    pub unused_secrets: BTreeSet<String>,
    size: usize,
    steps: usize,
}

/// What a stage passes on to the stages that are based on it.
#[derive(Clone, Default)]
pub(crate) struct StageState {
    pub image: ConfigFile,
    /// History of the instructions of this build. Their times and layers are not known yet.
    pub instructions: Vec<Executed>,
    /// Values of `ENV` and `ARG`. The later instruction wins.
    pub variables: BTreeMap<String, String>,
    /// Names that `ARG` has declared, in order.
    pub args: Vec<String>,
    /// Set if the configuration of the base image is not known.
    pub unknown: Option<Unknown>,
    /// Estimated size in bytes.
    pub size: usize,
}

/// Values that depend on a base image whose configuration is not known. So do all variables that are not set.
#[derive(Clone)]
pub(crate) struct Unknown {
    variables: BTreeSet<String>,
    working_dir: bool,
}

/// Stage whose instructions are being applied.
pub(crate) struct StageBuilder<'a, 'b> {
    pub shared: &'b mut Shared<'a>,
    pub state: StageState,
    /// Steps so far. Their names have no prefix yet.
    pub steps: Vec<Step>,
    /// Keywords of the instructions so far that replace the effect of an earlier one.
    pub seen: BTreeSet<&'static str>,
    sources: &'b BTreeMap<String, Source>,
    current: Position,
    /// Whether the current instruction has used an [`Unknown`] value.
    has_guessed: bool,
}

/// Instruction that is being applied.
#[derive(Clone, Default)]
pub(crate) struct Position {
    pub line: usize,
    /// Instruction as it is written, without its heredocs.
    pub text: String,
    /// Whether it is an `ONBUILD` trigger of the base.
    pub is_trigger: bool,
}

/// Variables that remember which of them were read.
struct Lookups<'a> {
    variables: &'a BTreeMap<String, String>,
    names: RefCell<BTreeSet<String>>,
}

// === impl Shared ===

impl<'a> Shared<'a> {
    pub fn new(options: &'a BuildOptions, escape: char) -> Self {
        let (global_args, warnings) = Default::default();
        Self {
            options,
            expander: Expander::new(escape),
            global_args,
            warnings,
            unused_secrets: options.secret_ids.clone(),
            size: 0,
            steps: 0,
        }
    }

    pub fn warn(&mut self, line: Option<usize>, message: &str) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.insert(Warning {
                line,
                message: progress::shorten(message),
            });
        }
    }

    /// Accounts for memory. A short Dockerfile can describe a huge plan, since each step has a copy of the environment.
    pub fn charge(&mut self, bytes: usize) -> Result<(), PlanError> {
        self.size = self.size.saturating_add(bytes);
        if self.size > MAX_PLAN_SIZE {
            refuse!(
                "the plan of the build is larger than {} MiB; use fewer steps or shorter variables",
                MAX_PLAN_SIZE >> 20
            );
        }
        Ok(())
    }
}

// === impl StageState ===

impl StageState {
    /// Returns the state after `FROM scratch`.
    pub fn scratch() -> Self {
        let mut state = Self::default();
        state.image.config.working_dir = "/".to_owned();
        state
    }

    /// Returns the state after `FROM` with an image whose configuration is not known.
    pub fn unknown() -> Self {
        let unknown = Unknown {
            variables: BTreeSet::from(["PATH".to_owned()]),
            working_dir: true,
        };
        Self {
            unknown: Some(unknown),
            ..Self::default()
        }
    }
}

// === impl StageBuilder ===

impl<'a, 'b> StageBuilder<'a, 'b> {
    /// Begins a stage. `sources` has the file systems that its instructions name.
    pub fn new(
        shared: &'b mut Shared<'a>,
        mut state: StageState,
        sources: &'b BTreeMap<String, Source>,
    ) -> Result<Self, PlanError> {
        shared.charge(state.size)?;
        let config = &mut state.image.config;
        config.on_build.clear();
        if config.env.len() > MAX_VARIABLES {
            refuse!("the base image has more than {MAX_VARIABLES} environment variables");
        }
        if !config
            .env
            .iter()
            .any(|entry| split_variable(entry).0 == "PATH")
        {
            config.env.push(format!("PATH={DEFAULT_PATH}"));
        }
        let env = config.env.iter().map(|entry| split_variable(entry));
        state
            .variables
            .extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let (steps, seen, current) = Default::default();
        Ok(Self {
            shared,
            state,
            steps,
            seen,
            sources,
            current,
            has_guessed: false,
        })
    }

    /// Applies an instruction.
    pub fn apply(
        &mut self,
        position: &Position,
        apply: impl FnOnce(&mut Self) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        self.current = position.clone();
        self.has_guessed = false;
        match apply(self) {
            // It may be correct with the real base image. Planning with that image reports it otherwise.
            Err(_) if self.has_guessed => self
                .shared
                .charge(0)
                .map_err(|error| error.at(position.line)),
            Err(error) if position.is_trigger => {
                let trigger = progress::shorten(&position.text);
                Err(
                    PlanError::new(format!("ONBUILD {trigger}: {}", error.message))
                        .at(position.line),
                )
            }
            result => result.map_err(|error| error.at(position.line)),
        }
    }

    /// Declares that what follows does not depend on what the instruction has expanded so far.
    pub fn begin_independent_part(&mut self) {
        self.has_guessed = false;
    }

    pub fn warn(&mut self, message: &str) {
        if !self.has_guessed {
            self.shared.warn(Some(self.current.line), message);
        }
    }

    /// Warns if an instruction of which only the last one counts is repeated.
    pub fn expect_once(&mut self, keyword: &'static str) {
        if !self.seen.insert(keyword) {
            self.warn(&format!(
                "the stage has several {keyword} instructions; only the last one takes effect"
            ));
        }
    }

    pub fn expand(&mut self, text: &str) -> Result<String, PlanError> {
        self.expand_with(text, Expander::word)
    }

    pub fn expand_with<T>(
        &mut self,
        text: &str,
        expand: impl FnOnce(&Expander, &str, &dyn Variables) -> Result<T, ExpandError>,
    ) -> Result<T, PlanError> {
        let lookups = Lookups {
            variables: &self.state.variables,
            names: RefCell::default(),
        };
        let result = expand(&self.shared.expander, text, &lookups);
        // Each name costs a search in the text.
        let mut searches = 0..MAX_WARNINGS;
        for name in lookups.names.into_inner() {
            let is_set = self.state.variables.contains_key(&name);
            if let Some(unknown) = &self.state.unknown {
                self.has_guessed |= !is_set || unknown.variables.contains(&name);
            } else if !is_set
                && searches.next().is_some()
                && !self.state.args.contains(&name)
                && (text.contains(&format!("${name}")) || text.contains(&format!("${{{name}}}")))
            {
                self.warn(&format!(
                    "variable ${name} is not defined in this stage; declare it with ARG or ENV"
                ));
            }
        }
        Ok(result?)
    }

    /// Sets a variable for the following instructions.
    pub fn set_variable(&mut self, name: &str, value: &str) -> Result<(), PlanError> {
        if self.state.variables.len() >= MAX_VARIABLES && !self.state.variables.contains_key(name) {
            refuse!("the stage has more than {MAX_VARIABLES} variables");
        }
        // `ENV` searches the list of variables, so this also bounds the time.
        self.shared.charge(self.state.variables.len())?;
        self.grow(name.len() + value.len() + ELEMENT_SIZE)?;
        self.state
            .variables
            .insert(name.to_owned(), value.to_owned());
        match &mut self.state.unknown {
            Some(unknown) if self.has_guessed => unknown.variables.insert(name.to_owned()),
            Some(unknown) => unknown.variables.remove(name),
            None => false,
        };
        Ok(())
    }

    pub fn declare_arg(&mut self, name: &str) -> Result<(), PlanError> {
        // Bounds the time of the searches.
        self.shared.charge(self.state.args.len())?;
        if !self.state.args.iter().any(|declared| declared == name) {
            if self.state.args.len() >= MAX_VARIABLES {
                refuse!("the stage has more than {MAX_VARIABLES} variables");
            }
            self.state.args.push(name.to_owned());
        }
        Ok(())
    }

    /// Returns the absolute and clean form of a path that may be relative to the working directory.
    pub fn resolve(&mut self, path: &str) -> String {
        self.has_guessed |= !path.starts_with('/')
            && self
                .state
                .unknown
                .as_ref()
                .is_some_and(|unknown| unknown.working_dir);
        paths::resolve(&self.state.image.config.working_dir, path)
    }

    pub fn set_working_dir(&mut self, path: String) {
        self.state.image.config.working_dir = path;
        if let Some(unknown) = &mut self.state.unknown {
            unknown.working_dir = self.has_guessed;
        }
    }

    /// Returns the arguments that run a command in shell form.
    pub fn with_shell(&self, command: String) -> Vec<String> {
        let shell = &self.state.image.config.shell;
        let mut args = if shell.is_empty() {
            vec!["/bin/sh".to_owned(), "-c".to_owned()]
        } else {
            shell.clone()
        };
        args.push(command);
        args
    }

    /// Returns the file system that `from` names. Without a name, that is the build context.
    pub fn source(&self, from: &str) -> Source {
        self.sources.get(from).cloned().unwrap_or(Source::Context)
    }

    /// Returns the current instruction for the progress output. The values of `secrets` are shown as asterisks.
    pub fn describe(&self, secrets: &[&str]) -> String {
        let variable = |name: &str| {
            if secrets.contains(&name) {
                Some("****")
            } else {
                Variables::get(&self.state.variables, name)
            }
        };
        progress::describe(&self.current.text, variable)
    }

    /// Adds an instruction that changes only the configuration to the history.
    pub fn record(&mut self, created_by: String) -> Result<(), PlanError> {
        self.add_history(Executed {
            created_by,
            is_step: false,
        })
    }

    /// Adds a step, and its entry in the history.
    pub fn add_step(
        &mut self,
        name: &str,
        action: Action,
        created_by: String,
    ) -> Result<(), PlanError> {
        self.begin_independent_part();
        self.shared.steps += 1;
        if self.shared.steps > MAX_STEPS {
            refuse!("the build has more than {MAX_STEPS} steps; combine RUN or COPY instructions");
        }
        let variables = if let Action::Run(run) = &action {
            run.env.len()
        } else {
            0
        };
        self.shared.charge(
            serde_json::to_vec(&action).map_err(PlanError::new)?.len() + variables * ELEMENT_SIZE,
        )?;
        let trigger = if self.current.is_trigger {
            "ONBUILD "
        } else {
            ""
        };
        let instruction = format!("{trigger}{}", progress::shorten(self.current.text.trim()));
        self.steps.push(Step {
            line: self.current.line,
            name: format!("{trigger}{name}"),
            instruction,
            action,
        });
        self.add_history(Executed {
            created_by,
            is_step: true,
        })
    }

    /// Accounts for memory that the stages which are based on this one need again.
    pub fn grow(&mut self, bytes: usize) -> Result<(), PlanError> {
        self.state.size += bytes;
        self.shared.charge(bytes)
    }

    fn add_history(&mut self, entry: Executed) -> Result<(), PlanError> {
        // The configuration has the same text once more.
        self.grow(2 * entry.created_by.len() + ELEMENT_SIZE)?;
        self.state.instructions.push(entry);
        Ok(())
    }
}

/// Splits an entry of an image's environment into name and value.
pub(crate) fn split_variable(entry: &str) -> (&str, &str) {
    entry.split_once('=').unwrap_or((entry, ""))
}

// === impl Lookups ===

impl Variables for Lookups<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.names.borrow_mut().insert(name.to_owned());
        Variables::get(self.variables, name)
    }
}
