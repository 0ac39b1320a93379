//! Runs an unmodified kubectl.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use preconditions::programs;
use serde_json::Value;

use crate::{transcript, wait};

/// kubectl, and other versions of it in the same folder, with names such as `kubectl.1.30`.
pub fn all() -> Vec<PathBuf> {
    let Some(first) = programs::kubectl() else {
        return Vec::new();
    };
    let beside = first
        .canonicalize()
        .ok()
        .and_then(|path| std::fs::read_dir(path.parent()?).ok());
    let entries = beside
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut others: Vec<PathBuf> = entries.filter(|path| is_version(path)).collect();
    others.sort();
    std::iter::once(first).chain(others).collect()
}

/// Version of a kubectl binary.
///
/// # Errors
/// If `kubectl version` fails.
pub fn version_of(program: &Path) -> Result<transcript::Version> {
    let output = Command::new(program)
        .args(["version", "--client", "-o", "json"])
        // Some kubectl wrappers start the kubectl that matches the server's version. Without a server they cannot.
        .env("KUBECONFIG", "/dev/null")
        .output()
        .with_context(|| format!("starting {}", program.display()))?;
    let output: Value = serde_json::from_slice(&output.stdout).context("parsing the version")?;
    transcript::version(
        output["clientVersion"]["gitVersion"]
            .as_str()
            .unwrap_or_default(),
    )
}

/// The oldest and the two newest versions of kubectl. Searches [`all`], files such as `kubectl.1.30` on `PATH`, and
/// `more`.
pub fn oldest_and_newest(more: &[PathBuf]) -> Vec<(transcript::Version, PathBuf)> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let entries = std::env::split_paths(&path).filter_map(|folder| std::fs::read_dir(folder).ok());
    let named = entries
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| is_version(path));
    let every = all().into_iter().chain(named).chain(more.iter().cloned());
    let known = every.filter_map(|path| Some((version_of(&path).ok()?, path)));
    let by_version: BTreeMap<transcript::Version, PathBuf> = known.collect();
    let newest = by_version.len().saturating_sub(2);
    let selected = by_version
        .into_iter()
        .enumerate()
        .filter(|(index, _)| *index == 0 || *index >= newest);
    selected.map(|(_, kubectl)| kubectl).collect()
}

/// Whether the file name is `kubectl.` and a version.
fn is_version(path: &Path) -> bool {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    name.strip_prefix("kubectl.")
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// kubectl with a kubeconfig and a namespace.
#[derive(Clone, Debug)]
pub struct Kubectl {
    program: PathBuf,
    kubeconfig: PathBuf,
    home: PathBuf,
    namespace: String,
}

/// Output of one call.
#[derive(Clone, Debug)]
pub struct Output {
    /// Exit status; -1 if a signal killed it.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Kubectl {
    /// kubectl with a kubeconfig and the namespace `default`; `home` becomes its `HOME`.
    ///
    /// # Errors
    /// If kubectl is not installed.
    pub fn new(kubeconfig: &Path, home: &Path) -> Result<Kubectl> {
        let program = programs::kubectl().context("kubectl is not installed")?;
        let kubeconfig = kubeconfig.to_owned();
        let home = home.to_owned();
        Ok(Kubectl {
            program,
            kubeconfig,
            home,
            namespace: "default".to_owned(),
        })
    }

    /// The same kubectl with another namespace.
    pub fn namespaced(&self, namespace: &str) -> Kubectl {
        Kubectl {
            namespace: namespace.to_owned(),
            ..self.clone()
        }
    }

    /// Creates a namespace and returns a kubectl for it. Waits for the service account and the CA ConfigMap that the
    /// controllers create, because pods need them.
    ///
    /// # Errors
    /// If the namespace cannot be created or these objects do not appear.
    pub fn create_namespace(&self, name: &str) -> Result<Kubectl> {
        self.ok(&["create", "namespace", name])?;
        let inside = self.namespaced(name);
        wait::eventually("the namespace has its default objects", || {
            inside.ok(&[
                "get",
                "serviceaccount/default",
                "configmap/kube-root-ca.crt",
            ])
        })?;
        Ok(inside)
    }

    /// The same settings with another kubectl binary.
    pub fn with_program(&self, program: &Path) -> Kubectl {
        Kubectl {
            program: program.to_owned(),
            ..self.clone()
        }
    }

    /// The namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// A kubectl command, not started yet. See [`wait::scale_timeouts`] for `--timeout=`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .env("HOME", &self.home)
            .env("KUBECONFIG", &self.kubeconfig)
            .env_remove("KUBERNETES_SERVICE_HOST")
            .args(["--namespace", &self.namespace])
            .args(
                arguments
                    .iter()
                    .map(|argument| wait::scale_timeouts(argument)),
            );
        command
    }

    /// Runs kubectl with `input` on its standard input.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn run_with(&self, arguments: &[&str], input: &str) -> Result<Output> {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("starting kubectl")?;
        let stdin = child.stdin.take();
        // Before 1.33, kubectl parses all input that begins with a brace as JSON, even YAML in flow style.
        let is_flow_yaml = input.starts_with('{') && serde_json::from_str::<Value>(input).is_err();
        let input = if is_flow_yaml {
            format!("---\n{input}")
        } else {
            input.to_owned()
        };
        let output = std::thread::scope(|scope| {
            scope.spawn(move || {
                // Writing fails if kubectl exits early; its exit status and output show why.
                stdin.map(|mut stdin| stdin.write_all(input.as_bytes()))
            });
            child.wait_with_output()
        })?;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let code = output.status.code().unwrap_or(-1);
        Ok(Output {
            code,
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        })
    }

    /// Runs kubectl.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn run(&self, arguments: &[&str]) -> Result<Output> {
        self.run_with(arguments, "")
    }

    /// Runs kubectl, which must succeed, and returns its standard output.
    ///
    /// # Errors
    /// If it fails.
    pub fn ok(&self, arguments: &[&str]) -> Result<String> {
        self.ok_with(arguments, "")
    }

    /// Like [`Kubectl::ok`], with `input` on its standard input.
    ///
    /// # Errors
    /// If it fails.
    pub fn ok_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        let output = self.run_with(arguments, input)?;
        if output.code != 0 {
            bail!(
                "kubectl {} exited with {}: {}{}",
                arguments.join(" "),
                output.code,
                output.stderr,
                output.stdout
            );
        }
        Ok(output.stdout)
    }

    /// Runs kubectl, which must fail, and returns its standard error.
    ///
    /// # Errors
    /// If it succeeds.
    pub fn fails(&self, arguments: &[&str]) -> Result<String> {
        self.fails_with(arguments, "")
    }

    /// Like [`Kubectl::fails`], with `input` on its standard input.
    ///
    /// # Errors
    /// If it succeeds.
    pub fn fails_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        let output = self.run_with(arguments, input)?;
        if output.code == 0 {
            bail!(
                "kubectl {} succeeded: {}",
                arguments.join(" "),
                output.stdout
            );
        }
        Ok(output.stderr)
    }

    /// Runs `kubectl apply -f -`.
    ///
    /// # Errors
    /// If it fails.
    pub fn apply(&self, manifest: &str) -> Result<String> {
        self.ok_with(&["apply", "-f", "-"], manifest)
    }

    /// Runs `kubectl get -o json` and returns the object or list.
    ///
    /// # Errors
    /// If kubectl fails.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.ok(&[&["get", "-o", "json"], arguments].concat())?;
        serde_json::from_str(&text).context("parsing kubectl's output")
    }

    /// Reads a field of an object with a JSONPath expression.
    ///
    /// # Errors
    /// If kubectl fails.
    pub fn path(&self, object: &str, path: &str) -> Result<String> {
        self.ok(&["get", object, "-o", &format!("jsonpath={path}")])
    }

    /// Waits until a field, given as JSONPath, has the value `wanted`.
    ///
    /// # Errors
    /// If it does not get this value in time; names the last value.
    pub fn until(&self, object: &str, path: &str, wanted: &str) -> Result<()> {
        wait::eventually(&format!("{object} {path} is {wanted:?}"), || {
            let found = self.path(object, path)?;
            if found == wanted {
                Ok(())
            } else {
                bail!("it is {found:?}")
            }
        })
    }

    /// Waits until a pod has finished and returns its log.
    ///
    /// # Errors
    /// If it does not finish in time.
    pub fn log_of_finished(&self, pod: &str) -> Result<String> {
        wait::eventually_within(
            Duration::from_secs(90),
            &format!("pod {pod} finishes"),
            || match self
                .path(&format!("pod/{pod}"), "{.status.phase}")?
                .as_str()
            {
                "Succeeded" | "Failed" => Ok(()),
                other => bail!("its phase is {other}"),
            },
        )?;
        self.ok(&["logs", pod])
    }
}
