//! Flags of all commands that build.

use anyhow::{Result, ensure};
use build_protocol::PodOptions;
use clap::Args;

use super::BuildRequest;
use super::flags::{self, Environment};

/// Flags that apply to each build of a command. A message about a build advises only these.
#[derive(Args, Clone, Debug, Default)]
pub struct BuildFlags {
    /// Value of an ARG of the Dockerfile, as NAME=VALUE, or NAME for that of the environment; can be repeated
    #[arg(long = "build-arg", value_name = "ARG")]
    build_args: Vec<String>,
    /// Platform to build for, such as linux/arm64; the cluster needs a node of it. Default: that of most nodes
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<String>,
    /// Secret for `RUN --mount=type=secret`, as id=ID,src=FILE or id=ID,env=VARIABLE; can be repeated
    #[arg(long = "secret", value_name = "SECRET")]
    secrets: Vec<String>,
    /// ID of a secret whose value may be in the image, which otherwise fails the build; can be repeated
    #[arg(long, value_name = "ID")]
    allow_secret_in_image: Vec<String>,
    /// Run commands without a user namespace (hostUsers: true), so that they have users and groups above 65535. Needs the
    /// permission to create pods
    #[arg(long)]
    host_users: bool,
    /// CPU limit of a build, such as 2 or 500m
    #[arg(long, value_name = "QUANTITY")]
    cpus: Option<String>,
    /// Memory limit of a build, such as 2Gi. Builds never get more than their node has free
    #[arg(long, value_name = "QUANTITY", value_parser = flags::memory)]
    memory: Option<String>,
    /// Node to build on, also if it has taints. Default: a build host, or preferably the node with the namespace's cache
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl BuildFlags {
    /// Adds the flags to a request. They override what it has.
    ///
    /// # Errors
    /// If a flag is invalid, or a secret cannot be read.
    pub fn apply(&self, request: &mut BuildRequest, environment: Environment<'_>) -> Result<()> {
        request
            .options
            .build_args
            .extend(flags::build_args(&self.build_args, environment)?);
        for flag in &self.secrets {
            request.secrets.extend([flags::secret(flag, environment)?]);
        }
        request
            .options
            .secrets_allowed_in_image
            .extend(self.allow_secret_in_image.iter().cloned());
        request.options.host_users |= self.host_users;

        if let Some(platform) = &self.platform {
            ensure!(
                !platform.contains(','),
                "several platforms in one build are not supported"
            );
            request.pod.platform = Some(platform.parse()?);
        }
        self.apply_to_pod(&mut request.pod);
        Ok(())
    }

    /// Sets the limits and the node of a build.
    pub fn apply_to_pod(&self, pod: &mut PodOptions) {
        pod.cpu.clone_from(&self.cpus);
        pod.memory.clone_from(&self.memory);
        pod.node.clone_from(&self.node);
    }
}
