//! Runs subcommands of `orlop backup` with the settings of the cluster, for this server and for clients.
//!
//! Each one is a process, so that its memory is freed afterwards, and neither a failure nor a storage that hangs can
//! affect the server.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use admin_commands::backup::settings::{self, ACTIVE, Settings};
use admin_commands::backup::{PIPE_VARIABLE, READ_ONLY_VARIABLE, ServerCommand, TARGET_VARIABLE};
use admin_types::backup_command::{KEEPALIVE_INTERVAL, Output, SECRET};
use admin_types::leader_records::NAMESPACE;
use anyhow::{Context as _, Result, bail, ensure};
use api::status::{GroupResource, Status};
use api_typed::object::ObjectKey;
use apiserver::{BackupCall, BackupRunner};
use client::{ChangeStream, InformerFactory, ListScope, SharedInformer};
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Secret;
use tokio::io::{AsyncBufReadExt as _, BufReader, Split};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of commands that a server runs for clients at a time. Each needs memory for the repository's index.
const MAX_CLIENT_COMMANDS: usize = 4;

/// Settings of the Secret, or of the flags of this server.
#[derive(Clone)]
pub struct Source {
    /// Schedule and retention. Only the settings of the Secret have a recovery file.
    pub settings: Settings,
    /// Location of the repository.
    pub repository: String,
    /// Value of `--backup-key-file`; `None` for the settings of the Secret.
    pub key_file: Option<String>,
}

/// Starts the commands of one server.
#[derive(Clone)]
pub struct BackupCommands {
    /// Name of the server.
    pub server: String,
    /// Its member ID.
    pub member: u64,
    /// Kubeconfig of the administrator.
    pub kubeconfig: PathBuf,
    /// Settings of the flags, which apply while the Secret has none.
    pub flags: Option<Source>,
    /// Whether no command may write to the repository, because the cluster is a test restore.
    pub is_read_only: bool,
}

/// Follows one key of the Secret with the settings.
pub(crate) struct SecretKey {
    key: &'static str,
    informer: SharedInformer<Secret>,
    changes: ChangeStream<Secret>,
}

/// Command of a client. It is killed when it is dropped.
struct Running {
    server: String,
    child: Child,
    /// The process exits when this is closed, which `Child::wait` would do.
    _stdin: Option<ChildStdin>,
    stdout: Split<BufReader<ChildStdout>>,
    stderr: Split<BufReader<ChildStderr>>,
    _permit: OwnedSemaphorePermit,
}

/// Returns the scope of one object in `kube-system`.
pub(crate) fn scope_of(name: &str) -> ListScope {
    ListScope {
        namespace: Some(NAMESPACE.to_owned()),
        ..ListScope::name(name)
    }
}

// === impl BackupCommands ===

impl BackupCommands {
    /// Returns the settings in a value of the Secret, or else the settings of the flags.
    pub(crate) fn source(&self, value: Option<&[u8]>) -> Result<Option<Source>> {
        let Some(value) = value else {
            return Ok(self.flags.clone());
        };
        let settings = Settings::decode(value)?;
        let target = settings
            .target()
            .with_context(|| format!("invalid repository in the Secret {SECRET}"))?;
        Ok(Some(Source {
            settings,
            repository: target.location.to_string(),
            key_file: None,
        }))
    }

    /// Returns the process for a subcommand. `arguments` have the form of [`ServerCommand::arguments`].
    pub(crate) fn command(&self, source: &Source, arguments: &[String]) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("orlop").arg("backup").args(arguments.first());
        // Clients read the output of the process, so it must not inherit the level of this server.
        command.env_remove(config::logging::FILTER_VARIABLE);
        match &source.key_file {
            Some(file) => command
                .arg(format!("--repository={}", source.repository))
                .arg(format!("--key-file={file}")),
            // Other users of the host can read the arguments of a process, but not its environment.
            None => command.env(TARGET_VARIABLE, &source.settings.recovery_file),
        };
        command.envs(self.is_read_only.then_some((READ_ONLY_VARIABLE, "1")));

        if arguments.first().is_some_and(|name| name == "create") {
            let timeout = format!("={}ms", source.settings.freeze_timeout.as_millis());
            for (flag, value) in [
                ("--require-repository", ""),
                ("--freeze-timeout", timeout.as_str()),
            ] {
                if !arguments.iter().any(|given| given.starts_with(flag)) {
                    command.arg(format!("{flag}{value}"));
                }
            }
        }

        command
            .args(arguments.iter().skip(1))
            .env("KUBECONFIG", &self.kubeconfig);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Runs a subcommand for at most `limit`, and returns its messages.
    pub(crate) async fn run(
        &self,
        source: &Source,
        arguments: &[String],
        limit: Duration,
    ) -> Result<String> {
        let mut command = self.command(source, arguments);
        let output = tokio::time::timeout(limit, command.output()).await;
        let Ok(output) = output else {
            bail!("timed out after {} minutes", limit.as_secs() / 60)
        };
        let output = output.context("cannot start `orlop backup`")?;

        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        // Its stderr is a pipe, so the warnings of the command reach the journal only from here.
        for line in messages.lines() {
            if let Some((_time, warning)) = line.split_once(" WARN ") {
                tracing::warn!("`orlop backup` logged: {warning}");
            }
        }

        if output.status.success() {
            return Ok(messages);
        }
        match messages
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("error: "))
        {
            Some(error) => bail!("{error}"),
            None => bail!("`orlop backup` has ended with {}", output.status),
        }
    }

    /// Returns the function with which the API server starts the commands of clients.
    pub(crate) fn runner(&self) -> BackupRunner {
        let this = self.clone();
        let permits = Arc::new(Semaphore::new(MAX_CLIENT_COMMANDS));
        Arc::new(move |call: BackupCall| this.start_for_client(&call, &permits))
    }

    fn start_for_client(
        &self,
        call: &BackupCall,
        permits: &Arc<Semaphore>,
    ) -> Result<BoxStream<'static, String>, Box<Status>> {
        let invalid = |error: anyhow::Error| Box::new(Status::bad_request(format!("{error:#}")));
        let command = ServerCommand::parse(call.arguments.iter().map(OsString::from).collect())
            .map_err(invalid)?;
        if (command.needs_all_permissions || !call.body.is_empty()) && !call.has_all_permissions {
            let why = "this command needs all permissions, such as those of the ClusterRole cluster-admin";
            return Err(Box::new(Status::forbidden(
                GroupResource {
                    group: "",
                    resource: "",
                },
                "",
                why,
            )));
        }

        let Ok(permit) = permits.clone().try_acquire_owned() else {
            let message = format!(
                "the server already runs {MAX_CLIENT_COMMANDS} backup commands; try again later"
            );
            return Err(Box::new(Status::too_many_requests(message, 10)));
        };
        Ok(self
            .spawn(call, &command.arguments, permit)
            .map_err(invalid)?
            .into_lines())
    }

    fn spawn(
        &self,
        call: &BackupCall,
        arguments: &[String],
        permit: OwnedSemaphorePermit,
    ) -> Result<Running> {
        ensure!(
            arguments.len() == call.arguments.len(),
            "expected --FLAG=VALUE, and no flags of a connection"
        );
        let secret = call
            .secret
            .as_deref()
            .map(serde_json::from_slice::<Secret>)
            .transpose()?;
        let stored = secret.and_then(|secret| settings::value_of(&secret, ACTIVE));
        let value = if call.body.is_empty() {
            stored.as_deref()
        } else {
            Some(&call.body[..])
        };
        let source = self.source(value)?.context(
            "backups are not enabled; run `orlop backup enable --repository LOCATION`, or name a repository with --recovery-file or --repository",
        )?;

        let mut command = self.command(&source, arguments);
        command.env(PIPE_VARIABLE, "1").stdin(Stdio::piped());
        let mut child = command.spawn().context("cannot start `orlop backup`")?;
        let (stdout, stderr) = child
            .stdout
            .take()
            .zip(child.stderr.take())
            .context("the process has no pipes")?;
        Ok(Running {
            server: self.server.clone(),
            _stdin: child.stdin.take(),
            child,
            stdout: BufReader::new(stdout).split(b'\n'),
            stderr: BufReader::new(stderr).split(b'\n'),
            _permit: permit,
        })
    }
}

// === impl Running ===

impl Running {
    fn into_lines(self) -> BoxStream<'static, String> {
        Box::pin(futures::stream::unfold(Some(self), |running| async move {
            let mut running = running?;
            let next = tokio::time::timeout(KEEPALIVE_INTERVAL, running.next());
            // Error ignored: a command may be silent for long.
            let output = next.await.unwrap_or(Output::Keepalive);
            let rest = (!matches!(output, Output::Exit(_))).then_some(running);
            Some((format!("{}\n", serde_json::json!(output)), rest))
        }))
    }

    async fn next(&mut self) -> Output {
        let text = |line: Vec<u8>| String::from_utf8_lossy(&line).into_owned();
        tokio::select! {
            biased;
            Ok(Some(line)) = self.stdout.next_segment() => Output::Stdout(text(line)),
            Ok(Some(line)) = self.stderr.next_segment() => {
                let line = text(line);
                // Paths and hosts in an error are those that this server sees.
                let named = line.strip_prefix("error: ").map(|error| format!("error: server {}: {error}", self.server));
                Output::Stderr(named.unwrap_or(line))
            }
            else => match self.child.wait().await {
                Ok(status) => Output::Exit(status.code()),
                Err(error) => {
                    tracing::warn!(%error, "cannot wait for a backup command; reporting a failure");
                    Output::Exit(None)
                }
            },
        }
    }
}

// === impl SecretKey ===

impl SecretKey {
    pub fn new(informers: &InformerFactory, key: &'static str) -> Self {
        let informer = informers.get::<Secret>(scope_of(SECRET));
        Self {
            key,
            changes: informer.subscribe(),
            informer,
        }
    }

    /// Returns the present value.
    pub async fn value(&mut self) -> Option<Vec<u8>> {
        self.informer.synced().await;
        let secret = self.informer.find(&ObjectKey::new(NAMESPACE, SECRET))?;
        settings::value_of(&secret, self.key)
    }

    /// Waits until the value is not `seen`.
    pub async fn changed(&mut self, seen: Option<&[u8]>) {
        while self.value().await.as_deref() == seen {
            if self.changes.next().await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }
}
