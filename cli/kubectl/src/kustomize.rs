//! `kustomize` and `-k`: builds manifests with the installed program `kustomize`.

use std::process::{Command, Stdio};

use clap::Args;

use super::error::{Error, Result, message};

/// Build manifests from a kustomization, with the installed kustomize
#[derive(Args, Debug)]
pub struct KustomizeArgs {
    /// Directory with a kustomization.yaml, or URL of a Git repository
    #[arg(value_name = "DIR", default_value = ".")]
    directory: String,
    /// Run functions with your user and group
    #[arg(long)]
    as_current_user: bool,
    /// Allow the plugins of kustomize
    #[arg(long)]
    enable_alpha_plugins: bool,
    /// Allow the generator for Helm charts
    #[arg(long)]
    enable_helm: bool,
    /// Environment variable for functions; can be repeated
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// API version that Helm reports in Capabilities.APIVersions; can be repeated
    #[arg(long, value_name = "VERSION")]
    helm_api_versions: Vec<String>,
    /// Path of helm
    #[arg(long, value_name = "FILE")]
    helm_command: Option<String>,
    /// Show the debug output of Helm
    #[arg(long)]
    helm_debug: bool,
    /// Version that Helm reports in Capabilities.KubeVersion
    #[arg(long, value_name = "VERSION")]
    helm_kube_version: Option<String>,
    /// LoadRestrictionsNone allows files outside of the kustomization's directory
    #[arg(long, value_name = "RESTRICTION")]
    load_restrictor: Option<String>,
    /// Storage to mount into the containers of functions; can be repeated
    #[arg(long, value_name = "OPTIONS")]
    mount: Vec<String>,
    /// Allow network access for functions that declare it
    #[arg(long)]
    network: bool,
    /// Docker network for the containers of functions
    #[arg(long, value_name = "NAME")]
    network_name: Option<String>,
    /// File or directory to write to, instead of stdout
    #[arg(short, long, value_name = "PATH")]
    output: Option<String>,
}

/// Runs `kustomize`.
pub async fn run(arguments: &KustomizeArgs) -> Result<()> {
    execute(&arguments.directory, &arguments.flags(), Stdio::inherit()).map(drop)
}

/// Returns the manifests of a kustomization.
pub fn build(directory: &str) -> Result<Vec<u8>> {
    execute(directory, &[], Stdio::piped())
}

fn execute(directory: &str, flags: &[String], stdout: Stdio) -> Result<Vec<u8>> {
    let mut command = Command::new("kustomize");
    command
        .arg("build")
        .args(flags)
        .args(["--", directory])
        .stdout(stdout)
        .stderr(Stdio::inherit());
    let output = command.output().map_err(|error| {
        Error::Message(match error.kind() {
            std::io::ErrorKind::NotFound => format!(
                "cannot build \"{directory}\": kustomize is not on the PATH; install it from https://kustomize.io"
            ),
            _ => format!("cannot run kustomize: {error}"),
        })
    })?;
    if !output.status.success() {
        return message(format!(
            "kustomize could not build \"{directory}\" ({})",
            output.status
        ));
    }
    Ok(output.stdout)
}

// === impl KustomizeArgs ===

impl KustomizeArgs {
    /// Returns the flags of `kustomize build`.
    fn flags(&self) -> Vec<String> {
        let switches = [
            ("as-current-user", self.as_current_user),
            ("enable-alpha-plugins", self.enable_alpha_plugins),
            ("enable-helm", self.enable_helm),
            ("helm-debug", self.helm_debug),
            ("network", self.network),
        ];
        let mut flags: Vec<String> = switches
            .iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| format!("--{name}"))
            .collect();
        for (name, values) in [
            ("env", self.env.as_slice()),
            ("helm-api-versions", self.helm_api_versions.as_slice()),
            ("helm-command", self.helm_command.as_slice()),
            ("helm-kube-version", self.helm_kube_version.as_slice()),
            ("load-restrictor", self.load_restrictor.as_slice()),
            ("mount", self.mount.as_slice()),
            ("network-name", self.network_name.as_slice()),
            ("output", self.output.as_slice()),
        ] {
            flags.extend(values.iter().map(|value| format!("--{name}={value}")));
        }
        flags
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_passed_on() {
        let line = "--as-current-user --enable-alpha-plugins --enable-helm --helm-debug --network --env=A \
            --helm-api-versions=v1 --helm-command=h --helm-kube-version=1 --load-restrictor=r --mount=m \
            --network-name=n --output=o";
        assert_eq!(
            crate::test_arguments::parse::<KustomizeArgs>(line)
                .flags()
                .join(" "),
            line
        );
    }
}
