//! The flags that `orlop deploy` and `orlop compose up` share.

use std::time::Duration;

use admin_commands::plan_output::PlanOutputArgs;
use anyhow::Context as _;
use api::flag_duration::parse_duration;
use clap::{Args, Command, FromArgMatches as _, ValueEnum};
use compose_core::{HostOption, InvalidHost};
use image_commands::build::{BuildFlags, ProgressMode};
use kubectl::report;
use kubectl::rollout::ConsentArgs;

/// Flags for the hosts of an application.
#[derive(Args, Clone, Debug, Default)]
pub struct HostArgs {
    /// Hostname under which the gateway serves a service, with a certificate if the name is public;
    /// can be repeated. Later deployments keep the hosts, until --host or --no-host is given
    #[arg(long = "host", value_name = "[SERVICE[:PORT]=]HOST", value_parser = check_host)]
    pub hosts: Vec<String>,
    /// ACME issuer of the certificates, such as letsencrypt-staging, or `none` for plain HTTP.
    /// Later deployments keep it
    #[arg(long, value_name = "NAME")]
    pub issuer: Option<String>,
}

/// Flags of a deployment.
#[derive(Args, Clone, Debug)]
pub struct RolloutArgs {
    /// Hosts.
    #[command(flatten)]
    pub hosts: HostArgs,
    /// Remove the hosts and the issuer that earlier deployments have set with --host and --issuer
    #[arg(long, conflicts_with = "hosts")]
    pub no_host: bool,
    /// Let the server check the objects, and show the plan. Nothing is built or changed
    #[arg(long, conflicts_with = "watch")]
    pub dry_run: bool,
    /// Format of the plan.
    #[command(flatten)]
    pub plan_output: PlanOutputArgs,
    /// Harmful steps that are allowed.
    #[command(flatten)]
    pub consent: ConsentArgs,
    /// When to resolve the tags of images, instead of their pull_policy. Without a value: always
    #[arg(long, value_name = "POLICY", num_args = 0..=1, default_missing_value = "always")]
    pub pull: Option<Pull>,
    /// Run all steps of all builds, also if nothing has changed
    #[arg(long)]
    pub no_cache: bool,
    /// Deploy your version of a mounted file although a service has changed it too, such as
    /// ./config/app.conf. A directory stands for all such files in it; can be repeated
    #[arg(long, value_name = "PATH", conflicts_with = "watch")]
    pub use_local: Vec<String>,
    /// Keep the cluster's version of a mounted file or directory, and leave out the changes that
    /// you have made to it so far; can be repeated
    #[arg(long, value_name = "PATH", conflicts_with = "watch")]
    pub use_cluster: Vec<String>,
    /// What to wait for
    #[arg(long, value_name = "STATE", default_value = "succeeded", default_missing_value = "succeeded",
        num_args = 0..=1, require_equals = true)]
    pub wait: Wait,
    /// Stop after this time, such as 10m, with exit status 1; a rollout that has begun goes on. 0
    /// sets no limit
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = parse_duration, conflicts_with = "watch")]
    pub timeout: Duration,
    /// How long to wait for addresses, certificates and the first response of each host. 0 does not
    /// check them
    #[arg(long, value_name = "DURATION", default_value = "90s", value_parser = parse_duration)]
    pub url_timeout: Duration,
    /// Deploy again whenever a file is saved, until Ctrl+C
    #[arg(short, long, conflicts_with_all = ["wait", "output"])]
    pub watch: bool,
    /// Make the new namespace a preview, which is deleted with all its data this long after its
    /// last deployment, such as 72h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Description of the revision in `orlop rollout history`. Default: "orlop deploy by USER"
    #[arg(short, long, value_name = "TEXT")]
    pub message: Option<String>,
    /// How to show the progress
    #[arg(
        long,
        value_name = "MODE",
        default_value = "auto",
        env = "BUILDKIT_PROGRESS"
    )]
    pub progress: ProgressMode,
    /// Flags of the builds.
    #[command(flatten)]
    pub builds: BuildFlags,
    /// Flags that only `compose up` has.
    #[arg(skip)]
    pub up: ServiceFlags,
    /// Flags that only `deploy` has.
    #[arg(skip)]
    pub docker: DockerFlags,
}

/// Flags of `deploy` for a project that runs under Docker.
#[derive(Args, Clone, Debug, Default)]
pub struct DockerFlags {
    /// Stop the project's containers under Docker, and start with a copy of their volumes and
    /// directories. The value is a Docker host, such as ssh://root@old. Default: as for `docker`
    #[arg(long, value_name = "HOST", num_args = 0..=1, require_equals = true,
        default_missing_value = "", conflicts_with_all = ["watch", "pull"])]
    pub from_docker: Option<String>,
    /// Name of the project under Docker, if it has another name there
    #[arg(long, value_name = "NAME", requires = "from_docker")]
    pub docker_project: Option<String>,
}

/// Flags of `compose up` for single services.
#[derive(Args, Clone, Debug, Default)]
pub struct ServiceFlags {
    /// Services to deploy, with their dependencies. The others stay as they run. Default: all
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
    /// Leave the dependencies of the named services as they run too
    #[arg(long)]
    pub no_deps: bool,
    /// Replace the pods of the named services, or of all, also if nothing has changed
    #[arg(long, conflicts_with = "watch")]
    pub force_recreate: bool,
    /// Number of replicas of a service in this deployment; can be repeated
    #[arg(long, value_name = "SERVICE=N", value_parser = parse_scale)]
    pub scale: Vec<(String, u32)>,
    /// Fail if an image would have to be built
    #[arg(long)]
    pub no_build: bool,
}

/// Docker's flag for the time that containers get to stop.
#[derive(Args, Debug)]
pub struct StopTimeoutArgs {
    /// Ignored with a warning: containers get their stop_grace_period
    #[arg(short = 't', long = "timeout", value_name = "SECONDS")]
    stop_timeout: Option<u32>,
}

/// Value of `--pull`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Pull {
    /// All images and base images
    Always,
    /// Only images that are not deployed yet
    Missing,
    /// None; an image must be deployed already, or be in the cluster
    Never,
}

/// State of a revision that a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Wait {
    /// The revision is ready, and had no crashes or errors during its observation
    Succeeded,
    /// All workloads are ready; the revision can still be rolled back
    Ready,
    /// The App is written
    None,
}

fn check_host(text: &str) -> Result<String, InvalidHost> {
    text.parse::<HostOption>().map(|_| text.to_owned())
}

fn parse_scale(text: &str) -> anyhow::Result<(String, u32)> {
    let (service, count) = text
        .split_once('=')
        .context("write SERVICE=N, such as web=3")?;
    Ok((service.to_owned(), count.parse()?))
}

// === impl RolloutArgs ===

impl RolloutArgs {
    /// Returns the flags of a command line that has none.
    pub fn defaults() -> Result<Self, clap::Error> {
        Self::from_arg_matches(
            &Self::augment_args(Command::new("orlop")).try_get_matches_from(["orlop"])?,
        )
    }
}

// === impl StopTimeoutArgs ===

impl StopTimeoutArgs {
    /// Warns if the flag is given.
    pub fn warn(&self) {
        if self.stop_timeout.is_some() {
            report!("warning: --timeout is ignored; set stop_grace_period in the Compose file");
        }
    }
}

#[test]
fn ttl_is_a_duration() {
    assert_eq!(
        crate::test_arguments::parse::<RolloutArgs>("--ttl 2h").ttl,
        Some(Duration::from_secs(7200))
    );
}
