//! Root shell on another host, through one process of the system's `ssh`.
//!
//! All scripts and data go to the standard input of that shell. So the user authenticates once, and no secret is in the
//! arguments of a process. Because a shell reads ahead, nothing is sent before the host has answered the previous step.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use kubectl::error::{Error, Result, message};
use kubectl::report;
use kubectl::ssh_sharing::Sharing;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, timeout};

use super::destination::{Destination, FIXED_OPTIONS};
use crate::token::random_text;

/// Maximum size of the output of one script.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// Maximum number of lines that are shown of what a host has printed during a failed login.
const MAX_LOGIN_LINES: usize = 5;
/// Maximum duration of one script, or of a login with its prompts.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Time between two messages about a long upload.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Options that `--ssh-option` can override.
const DEFAULT_OPTIONS: [&str; 2] = ["-oConnectTimeout=20", "-oServerAliveInterval=15"];
/// Lock that the shell holds until it exits. The file has its process ID.
const LOCK: &str = "/run/orlop-node.lock";

/// Flags for the SSH connection.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "SSH options")]
pub struct SshArgs {
    /// Private key for SSH. Default: the keys of ssh-agent and ~/.ssh/config
    #[arg(short, long, value_name = "FILE")]
    identity_file: Option<PathBuf>,
    /// Option for ssh, such as ProxyJump=bastion. Can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    ssh_option: Vec<String>,
    /// Read the password for sudo from stdin, instead of asking for it: one line for each host that needs one
    #[arg(long)]
    sudo_password_stdin: bool,
}

/// Whether ssh may offer to accept an unknown host key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKey {
    /// As the user has configured.
    Configured,
    /// No: the user has not named this destination.
    MustBeKnown,
}

/// Shell on another host.
pub struct Shell {
    /// Name of the host in messages.
    label: String,
    /// Start of the lines that end a step. It is random, so that no banner or log contains it.
    marker: String,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// Output since the last marker.
    unfinished: String,
    _process: Child,
}

/// Result of a script.
#[derive(Debug)]
pub struct Output {
    /// Whether its exit status was 0.
    pub is_success: bool,
    /// Its stdout and stderr.
    pub text: String,
}

/// Returns a word of a POSIX shell with exactly this value.
fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

// === impl SshArgs ===

impl SshArgs {
    /// Returns the arguments of `ssh` up to the host. Of two values for an option, ssh uses the first.
    fn arguments(&self, destination: &Destination, host_key: HostKey) -> Vec<std::ffi::OsString> {
        let mut arguments: Vec<std::ffi::OsString> = FIXED_OPTIONS.map(Into::into).into();
        if host_key == HostKey::MustBeKnown {
            arguments.push("-oStrictHostKeyChecking=yes".into());
        }
        arguments.extend(
            self.identity_file
                .iter()
                .flat_map(|file| ["-i".into(), file.into()]),
        );
        arguments.extend(
            self.ssh_option
                .iter()
                .flat_map(|option| ["-o".into(), option.into()]),
        );
        arguments.extend(DEFAULT_OPTIONS.map(Into::into));
        arguments.extend(destination.arguments().into_iter().map(Into::into));
        arguments
    }

    /// Returns the name or address that ssh connects to, which differs from the destination for an alias.
    pub async fn host_name(&self, destination: &Destination) -> Result<String> {
        let mut command = Command::new("ssh");
        command
            .arg("-G")
            .args(self.arguments(destination, HostKey::Configured));
        let output = command
            .stdin(Stdio::null())
            .output()
            .await
            .map_err(|error| cannot_run(&error))?;
        match String::from_utf8_lossy(&output.stdout)
            .lines()
            .find_map(|line| line.strip_prefix("hostname "))
        {
            Some(name) => Ok(name.trim().trim_end_matches('.').to_ascii_lowercase()),
            None => message(format!(
                "ssh rejects its options: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            )),
        }
    }

    /// Logs in and becomes root. Fails if another `orlop node` command is working on the host.
    pub async fn connect(&self, destination: &Destination, host_key: HostKey) -> Result<Shell> {
        let arguments = self.arguments(destination, host_key);
        let sharing = Sharing::select(&arguments)
            .await
            .map_err(|error| cannot_run(&error))?;
        let mut command = Command::new("ssh");
        command.args(sharing.options).args(arguments).arg("sh");

        let label = destination.to_string();
        let mut shell =
            Shell::log_in(command, label.clone(), || self.sudo_password(&label)).await?;
        let path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
        shell
            .step(&format!("export PATH={path} LC_ALL=C; umask 022; cd /"))
            .await?;
        // The checks of the host explain why other systems are not supported.
        let lock = format!(
            "! command -v flock || {{ exec 9>>{LOCK}; flock -w 10 9 && echo $$ >{LOCK}; }}"
        );
        if !shell.step(&lock).await?.is_success {
            let process = shell.run(&format!("cat {LOCK}"), &[]).await?.text;
            return message(format!(
                "another `orlop node` command is working on {destination}; wait for it. If it has lost its connection, end process {process} on the host"
            ));
        }
        Ok(shell)
    }

    fn sudo_password(&self, label: &str) -> Result<String> {
        if self.sudo_password_stdin {
            let line = std::io::stdin().lines().next().transpose()?;
            return line
                .ok_or_else(|| Error::Message("--sudo-password-stdin: stdin is empty".to_owned()));
        }
        kubectl::read_password(&format!("Password for sudo on {label}: "))?.ok_or_else(|| {
            Error::Message(format!(
                "sudo on {label} needs a password; use a terminal or --sudo-password-stdin"
            ))
        })
    }
}

fn cannot_run(error: &std::io::Error) -> Error {
    Error::Message(format!(
        "cannot run ssh: {error}; install the client of OpenSSH"
    ))
}

// === impl Shell ===

impl Shell {
    fn start(mut command: Command, label: String) -> Result<Shell> {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut process = command.spawn().map_err(|error| cannot_run(&error))?;
        let (Some(input), Some(output)) = (process.stdin.take(), process.stdout.take()) else {
            return message("cannot connect to the input and output of ssh");
        };
        let marker = format!("orlop-{}", random_text(16));
        Ok(Shell {
            label,
            marker,
            input,
            output: BufReader::new(output),
            unfinished: String::new(),
            _process: process,
        })
    }

    /// Starts `ssh`, and becomes root. `password` is called if sudo needs one.
    async fn log_in(
        ssh: Command,
        label: String,
        password: impl FnOnce() -> Result<String>,
    ) -> Result<Shell> {
        let mut shell = Shell::start(ssh, label)?;
        let Ok(login) = shell.run("id -u", &[]).await else {
            // An account that is disabled, or a forced command, says why on stdout.
            let lines = Vec::from_iter(shell.unfinished.trim().lines());
            let last = lines
                .iter()
                .skip(lines.len().saturating_sub(MAX_LOGIN_LINES));
            let said: String = last.flat_map(|line| ["\n  ", line]).collect();
            return message(format!(
                "cannot log in to {}; check that `ssh` can, with the same options{said}",
                shell.label
            ));
        };
        if login.text != "0" {
            shell.become_root(password).await?;
        }
        Ok(shell)
    }

    async fn become_root(&mut self, password: impl FnOnce() -> Result<String>) -> Result<()> {
        let label = self.label.clone();
        let marker = self.marker.clone();
        if !self.run("command -v sudo", &[]).await?.is_success {
            return message(format!(
                "{label} is not root, and the host has no sudo; log in as root"
            ));
        }
        let root_shell = quote(&format!("echo; echo {marker} 0; exec sh"));
        let without_password = self.run("LC_ALL=C sudo -k -n sh -c :", &[]).await?;
        if without_password.is_success {
            self.send(format!("exec sudo -n sh -c {root_shell}\n").as_bytes())
                .await?;
            return self.receive().await.map(drop);
        }
        // A terminal would change the bytes of an upload.
        if without_password.text.contains("must have a tty") {
            return message(format!(
                "sudo on {label} requires a terminal; log in as root, or set `Defaults:USER !requiretty` in its sudoers"
            ));
        }
        let password = password()?;
        // A wrong password must not end the shell. `printf` is built in, so no process has the password as an argument.
        let check = self
            .run(
                "printf '%s\\n' \"$1\" | sudo -k -S -p '' sh -c :",
                &[&password],
            )
            .await?;
        if !check.is_success {
            return message(format!(
                "cannot become root on {label} with sudo: {}",
                check.text
            ));
        }
        self.send(
            format!("echo {marker} 0; exec sudo -k -S -p '' sh -c {root_shell}\n").as_bytes(),
        )
        .await?;
        self.receive().await?;
        self.send(format!("{password}\n").as_bytes()).await?;
        self.receive().await.map(drop)
    }

    /// Runs a script with `set -e` and these arguments. Once it has started, a lost connection does not stop it.
    pub async fn run(&mut self, script: &str, arguments: &[&str]) -> Result<Output> {
        self.step(&Self::captured(&format!(
            "{} </dev/null",
            Self::subshell(script, arguments)
        )))
        .await
    }

    /// Like [`Shell::run`], but returns only the output, and fails with `cannot {action}` if the script does.
    pub async fn check(
        &mut self,
        action: &str,
        script: &str,
        arguments: &[&str],
    ) -> Result<String> {
        let output = self.run(script, arguments).await?;
        self.require(action, output)
    }

    /// Like [`Shell::check`], with `data` as the standard input of the script.
    pub async fn upload(
        &mut self,
        action: &str,
        script: &str,
        arguments: &[&str],
        data: &[u8],
    ) -> Result<()> {
        // What the script does not read must never reach the shell, which would run it.
        let source = format!("{{ head -c {} || kill -9 $$; }}", data.len());
        let sink = format!(
            "{{ {}; status=$?; cat >/dev/null; exit $status; }}",
            Self::subshell(script, arguments)
        );
        let command = Self::captured(&format!("{source} | {sink}"));
        let marker = self.marker.clone();
        self.send(format!("{{ echo {marker} 0; {command}; echo {marker} $?; }}\n").as_bytes())
            .await?;
        self.receive().await?;
        let mut sent = 0;
        let mut reported = Instant::now();
        for chunk in data.chunks(1 << 16) {
            self.send(chunk).await?;
            sent += chunk.len();
            if reported.elapsed() >= PROGRESS_INTERVAL {
                report!("  {} of {} MiB", sent >> 20, data.len() >> 20);
                reported = Instant::now();
            }
        }
        let output = self.receive().await?;
        self.require(action, output).map(drop)
    }

    fn require(&self, action: &str, output: Output) -> Result<String> {
        if output.is_success {
            Ok(output.text)
        } else {
            message(format!(
                "cannot {action} on {}:\n{}",
                self.label, output.text
            ))
        }
    }

    fn subshell(script: &str, arguments: &[&str]) -> String {
        let arguments: Vec<String> = arguments.iter().map(|argument| quote(argument)).collect();
        format!("(set -e -- {}\n{script}\n) 2>&1 9>&-", arguments.join(" "))
    }

    /// Delays the output of a command until its end, so that it gets no SIGPIPE.
    fn captured(command: &str) -> String {
        format!("output=$( {command} ); status=$?; printf '%s\\n' \"$output\"; (exit $status)")
    }

    /// Runs a command in the shell itself. Because of the braces, a truncated command is a syntax error.
    async fn step(&mut self, command: &str) -> Result<Output> {
        let marker = self.marker.clone();
        let sent = self
            .send(format!("{{ echo; echo {marker} 0; {command}; echo {marker} $?; }}\n").as_bytes())
            .await;
        // This skips what the user's startup files have printed. If the shell has ended, it reads why.
        self.receive().await.and(sent)?;
        self.receive().await
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let sending = async {
            self.input.write_all(bytes).await?;
            self.input.flush().await
        };
        if matches!(timeout(STEP_TIMEOUT, sending).await, Ok(Ok(()))) {
            Ok(())
        } else {
            Err(self.lost())
        }
    }

    /// Returns the output up to the next marker.
    async fn receive(&mut self) -> Result<Output> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let mut output = (&mut self.output).take(MAX_OUTPUT_BYTES);
        loop {
            let mut line = Vec::new();
            match tokio::time::timeout_at(deadline, output.read_until(b'\n', &mut line)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Err(self.lost()),
                Err(_) => {
                    return message(format!(
                        "{} has not answered for {STEP_TIMEOUT:?}",
                        self.label
                    ));
                }
            }
            let line = String::from_utf8_lossy(&line);
            if let Some(status) = line.strip_prefix(&self.marker) {
                let text = std::mem::take(&mut self.unfinished);
                return Ok(Output {
                    is_success: status.trim() == "0",
                    text: text.trim_end().to_owned(),
                });
            }
            self.unfinished.push_str(&line);
        }
    }

    fn lost(&self) -> Error {
        Error::Message(format!(
            "lost the connection to {}; repeat the command to continue",
            self.label
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        ssh: SshArgs,
    }

    #[test]
    fn options_of_the_user_override_only_the_defaults() {
        let cli = TestCli::parse_from([
            "t",
            "--identity-file",
            "key",
            "--ssh-option",
            "ConnectTimeout=1",
        ]);
        let arguments = cli
            .ssh
            .arguments(&"root@a".parse().unwrap(), HostKey::MustBeKnown);
        assert_eq!(
            arguments.join(" ".as_ref()),
            "-T -a -x -oClearAllForwardings=yes -oRemoteCommand=none -oStrictHostKeyChecking=yes -i key \
             -o ConnectTimeout=1 -oConnectTimeout=20 -oServerAliveInterval=15 -l root -- a"
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn banners_arguments_and_unread_data_are_never_run_or_returned() {
        let mut command = Command::new("sh");
        command.args(["-c", "printf 'Welcome, without a newline'; exec sh"]);
        let mut shell = Shell::start(command, "a".to_owned()).unwrap();
        let hostile = "'; exit 3\n$(exit 4) \\";
        assert_eq!(
            shell
                .check("print", "printf %s \"$1\"", &[hostile])
                .await
                .unwrap(),
            hostile
        );
        let data = b"exit 5\n".repeat(100_000);
        let error = shell
            .upload("write", "echo full >&2; false; true", &[], &data)
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "cannot write on a:\nfull");
        shell
            .upload("count", "[ $(wc -c) = $1 ]", &["700000"], &data)
            .await
            .unwrap();
        assert!(!shell.run("false; true", &[]).await.unwrap().is_success);
        assert!(
            shell
                .run("kill -9 $$", &[])
                .await
                .unwrap_err()
                .to_string()
                .starts_with("lost the connection")
        );
    }

    /// Logs in through a fake ssh that runs `login`, on a host whose sudo begins with the script `sudo`.
    #[cfg(target_os = "linux")]
    async fn log_in(login: &str, sudo: &str, password: Option<&str>) -> String {
        let dir = tempfile::tempdir().unwrap();
        // The shell writes the programs: a file that this process has open for writing could not be executed.
        let setup = r#"cd "$1"; echo 'echo ${FAKE_UID:-1000}' >id; printf '%s\n' "$2" >sudo; chmod +x id sudo; PATH=$1:$PATH"#;
        let sudo =
            format!("{sudo}\nwhile [ \"$1\" != sh ]; do shift; done; FAKE_UID=0 exec \"$@\"");
        let mut ssh = Command::new("sh");
        ssh.args(["-c", &format!("{setup}; {login}"), "ssh"])
            .arg(dir.path())
            .arg(sudo);
        let password = || {
            password
                .map(str::to_owned)
                .ok_or(Error::Message("asked for a password".to_owned()))
        };
        match Shell::log_in(ssh, "a".to_owned(), password).await {
            Ok(mut shell) => shell.check("run id", "id -u", &[]).await.unwrap(),
            Err(error) => error.to_string(),
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn login_ends_in_a_root_shell_or_says_why_not() {
        let noisy = "printf 'Last login\\n0\\n\\033]0;title\\007'; exec sh";
        let asks = r#"case "$*" in *-S*) read -r line; [ "$line" = "it's \\x" ] || { echo wrong; exit 1; } ;; *) exit 1 ;; esac
            printf lecture"#;
        let requires_tty = "echo 'sudo: sorry, you must have a tty to run sudo' >&2; exit 1";
        for (login, sudo, password, expected) in [
            (noisy, "printf notice", None, "0"),
            (noisy, asks, Some("it's \\x"), "0"),
            (noisy, asks, Some("other"), "with sudo: wrong"),
            (noisy, requires_tty, None, "!requiretty` in its sudoers"),
            (
                "echo 'Use the account ubuntu.'",
                "",
                None,
                "same options\n  Use the account ubuntu.",
            ),
        ] {
            let outcome = log_in(login, sudo, password).await;
            assert!(outcome.ends_with(expected), "{outcome}");
        }
    }
}
