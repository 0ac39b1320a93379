//! `RUN`.

use std::collections::BTreeMap;

use dockerfile_core::{Command, Heredoc, Instruction};

use super::mount::MountFlag;
use super::{Operation, is_proxy_variable};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::{ELEMENT_SIZE, StageBuilder};
use crate::step::{Action, Mount, MountKind, Run};
use crate::{paths, progress};

pub(super) const FLAGS: &[&str] = &["device", "mount", "network", "security"];

/// Maximum number of mounts of a command.
const MAX_MOUNTS: usize = 100;

/// Directory in the container for a heredoc that names its interpreter.
const SCRIPT_DIRECTORY: &str = "/dev/pipes";

/// `RUN`, before its variables are expanded.
struct RunInstruction {
    command: Command,
    heredocs: Vec<Heredoc>,
    mounts: Vec<MountFlag>,
    without_network: bool,
    /// Flag that needs access to the node.
    unsupported: Option<&'static str>,
}

pub(super) fn parse(instruction: &Instruction, flags: &Flags<'_>) -> Result<Operation, PlanError> {
    let network = flags.value("network")?;
    let security = flags.value("security")?;
    if !["", "default", "none", "host"].contains(&network.as_str()) {
        refuse!("invalid --network={network}: expected default or none");
    }
    if !["", "sandbox", "insecure"].contains(&security.as_str()) {
        refuse!("invalid --security={security}: expected sandbox");
    }
    let privileged = [
        (network == "host", "--network=host"),
        (security == "insecure", "--security=insecure"),
        (flags.has("device"), "--device"),
    ];
    let mounts = flags.values("mount")?;
    if mounts.len() > MAX_MOUNTS {
        refuse!("RUN has more than {MAX_MOUNTS} mounts");
    }
    let run = RunInstruction {
        command: instruction.command()?,
        heredocs: instruction.heredocs.clone(),
        mounts: mounts
            .iter()
            .map(|mount| MountFlag::parse(mount))
            .collect::<Result<_, _>>()?,
        without_network: network == "none",
        unsupported: privileged
            .into_iter()
            .find_map(|(is_used, flag)| is_used.then_some(flag)),
    };
    let reads = run
        .mounts
        .iter()
        .filter_map(MountFlag::from)
        .map(str::to_owned)
        .collect();
    Ok(Operation {
        reads,
        ..Operation::new(move |stage| run.apply(stage))
    })
}

impl RunInstruction {
    fn apply(&self, stage: &mut StageBuilder<'_, '_>) -> Result<(), PlanError> {
        if let Some(flag) = self.unsupported {
            refuse!(
                "RUN {flag} is not supported: commands run in a pod, without access to its node; remove the flag"
            );
        }
        let config = &stage.state.image.config;
        let mut run = Run {
            env: stage.state.variables.clone().into_iter().collect(),
            proxy_env: proxy_env(stage),
            user: config.user.clone(),
            working_dir: paths::resolve("/", &config.working_dir),
            without_network: self.without_network,
            ..Run::default()
        };
        run.args = match &self.command {
            Command::Exec(args) if args.is_empty() => refuse!("RUN needs a command"),
            Command::Exec(args) => args.clone(),
            Command::Shell(text) => stage.with_shell(self.shell_command(text, &mut run.mounts)?),
        };
        let proxy_size: usize = run.proxy_env.iter().map(|(_, value)| value.len()).sum();
        stage
            .shared
            .charge(proxy_size + run.args.len() * ELEMENT_SIZE)?;
        for mount in &self.mounts {
            stage.begin_independent_part();
            mount.add_to(&mut run, stage)?;
        }
        run.mounts.sort_by(|a, b| a.target.cmp(&b.target));

        let mut name = stage.describe(
            &run.secret_env
                .iter()
                .map(|secret| secret.name.as_str())
                .collect::<Vec<_>>(),
        );
        if let Some(script) = self.script() {
            name = progress::shorten(&format!(
                "{name} ({})",
                progress::summarize(&script.content)
            ));
        }
        let created_by = created_by(stage, &run.args);
        stage.add_step(&name, Action::Run(run), created_by)
    }

    /// Returns the heredoc that is the whole command, as in `RUN <<EOF`.
    fn script(&self) -> Option<&Heredoc> {
        match &self.command {
            Command::Shell(text) if Heredoc::from_word(text).is_some() => self.heredocs.first(),
            _ => None,
        }
    }

    /// Returns the text that the shell runs.
    fn shell_command(&self, text: &str, mounts: &mut Vec<Mount>) -> Result<String, PlanError> {
        let Some(script) = self.script() else {
            let heredocs = self
                .heredocs
                .iter()
                .flat_map(|heredoc| ["\n", &heredoc.content, &heredoc.name]);
            return Ok([text].into_iter().chain(heredocs).collect());
        };
        let content = script.text();
        if !content.starts_with("#!") {
            return Ok(content);
        }
        let name = heredoc_file_name(script)?;
        let path = format!("{SCRIPT_DIRECTORY}/{name}");
        mounts.push(Mount {
            target: SCRIPT_DIRECTORY.to_owned(),
            kind: MountKind::Script { name, content },
        });
        Ok(path)
    }
}

/// Returns the name of the file that a heredoc becomes.
pub(super) fn heredoc_file_name(heredoc: &Heredoc) -> Result<String, PlanError> {
    match paths::file_name(&heredoc.name) {
        Some(name) if name == heredoc.name => Ok(name),
        _ => refuse!(
            "the delimiter {:?} of the heredoc is not a file name",
            heredoc.name
        ),
    }
}

/// Returns the proxy variables of the build in both cases, except those that the stage sets itself.
fn proxy_env(stage: &StageBuilder<'_, '_>) -> Vec<(String, String)> {
    let proxies = stage
        .shared
        .options
        .build_args
        .iter()
        .filter(|(name, value)| is_proxy_variable(name) && !value.is_empty());
    let both_cases = proxies.flat_map(|(name, value)| {
        [
            (name.to_ascii_uppercase(), value.clone()),
            (name.to_ascii_lowercase(), value.clone()),
        ]
    });
    let env: BTreeMap<_, _> = both_cases
        .filter(|(name, _)| !stage.state.variables.contains_key(name))
        .collect();
    env.into_iter().collect()
}

/// Returns the entry for the history: `RUN |1 VERSION=2 /bin/sh -c make # buildkit`.
fn created_by(stage: &StageBuilder<'_, '_>, args: &[String]) -> String {
    let mut text = "RUN ".to_owned();
    if !stage.state.args.is_empty() {
        text.push_str(&format!("|{} ", stage.state.args.len()));
    }
    for name in &stage.state.args {
        text.extend([
            name.as_str(),
            "=",
            stage.state.variables.get(name).map_or("", String::as_str),
            " ",
        ]);
    }
    text + &args.join(" ") + " # buildkit"
}
