//! Hooks of CDI specs. libcontainer runs the hooks for a container's start. This module runs the
//! `poststop` hooks after its exit.
//! <https://github.com/opencontainers/runtime-spec/blob/main/config.md#posix-platform-hooks>

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::CdiError;
use crate::embedded::metadata;

const POSTSTOP: &str = "poststop";
/// Supported hooks. `startContainer` is missing: it would run a program of the image before the
/// container has lost the privileges of the host.
const STAGES: [&str; 5] = [
    "prestart",
    "createRuntime",
    "createContainer",
    "poststart",
    POSTSTOP,
];
/// File in a container's directory with the `poststop` hooks that have not run yet.
const POSTSTOP_FILE: &str = "poststop.json";
/// Maximum duration of a `poststop` hook without a timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Entry of `hooks`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Hook {
    hook_name: String,
    path: PathBuf,
    /// Arguments, beginning with the name of the program.
    args: Vec<String>,
    env: Vec<String>,
    /// In seconds.
    timeout: Option<u32>,
}

// === impl Hook ===

impl Hook {
    pub(super) fn check(&self) -> Result<(), CdiError> {
        if !STAGES.contains(&self.stage()) {
            return Err(CdiError::HookType(self.hook_name.clone()));
        }
        if self.path.is_absolute() {
            Ok(())
        } else {
            Err(CdiError::RelativePath(self.path.clone()))
        }
    }

    /// Returns the name of its list in an OCI runtime spec.
    pub(super) fn stage(&self) -> &str {
        &self.hook_name
    }

    pub(super) fn to_oci(&self) -> Value {
        let timeout = self.timeout.filter(|seconds| *seconds > 0);
        json!({"path": self.path, "args": self.args, "env": self.env, "timeout": timeout})
    }

    async fn run(&self, state: &str) -> io::Result<()> {
        let mut command = Command::new(&self.path);
        if let Some((name, args)) = self.args.split_first() {
            command.arg0(name).args(args);
        }
        command
            .env_clear()
            .envs(self.env.iter().filter_map(|pair| pair.split_once('=')));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true);

        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // Fails if the hook has exited without reading the state. Its exit code counts.
            let _ = stdin.write_all(state.as_bytes()).await;
        }

        let timeout = match self.timeout {
            None | Some(0) => DEFAULT_TIMEOUT,
            Some(seconds) => Duration::from_secs(seconds.into()),
        };
        let status = tokio::time::timeout(timeout, child.wait()).await??;
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(status.to_string()))
        }
    }
}

/// Records the `poststop` hooks among `hooks` in a container's directory.
///
/// # Errors
/// If the file cannot be written.
pub fn save_poststop(dir: &Path, hooks: &[Hook]) -> io::Result<()> {
    let hooks: Vec<_> = hooks
        .iter()
        .filter(|hook| hook.stage() == POSTSTOP)
        .collect();
    if hooks.is_empty() {
        Ok(())
    } else {
        metadata::write(&dir.join(POSTSTOP_FILE), &hooks)
    }
}

/// Runs the `poststop` hooks of a container that has exited, unless they have run. Their failures
/// are only logged, as the OCI specification demands.
pub async fn run_poststop(dir: &Path, id: &str) {
    let file = dir.join(POSTSTOP_FILE);
    let Some(hooks) = metadata::read::<Vec<Hook>>(&file) else {
        return;
    };

    // Of two callers, only one can remove the file.
    if let Err(error) = fs::remove_file(&file) {
        tracing::debug!(container = id, %error, "cannot claim the poststop hooks; skipping them");
        return;
    }

    let bundle = dir.to_string_lossy();
    let state =
        json!({"ociVersion": "1.0.2", "id": id, "status": "stopped", "bundle": bundle}).to_string();
    for hook in hooks {
        if let Err(error) = hook.run(&state).await {
            tracing::warn!(container = id, path = ?hook.path, %error, "a poststop hook has failed");
        }
    }
}
