//! `cp`: copies files to and from a container, as an archive of the container's `tar`.

use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use futures::future::LocalBoxFuture;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde_json::Value;
use tokio::io::AsyncWrite;
use tokio_util::io::SyncIoBridge;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result, message};
use super::exec::connection::{self, Input, Output};
use super::{exec, flag_help, pod_lookup};
use crate::RunningCommand;
use crate::help::examples;

pub mod archive;

/// Size of the buffer between the connection and the thread that reads or writes the archive.
const BUFFER_BYTES: usize = 256 * 1024;

/// Copy files and directories to and from a container
///
/// The container must have the program tar. Symbolic links are not copied out of a container.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Copy a file into a directory of a pod", "orlop cp app.conf web-7d4b9:/etc/app"),
    ("Copy a directory out of a container in the namespace shop", "orlop cp shop/db-0:/var/dump ./dump -c postgres"),
]))]
pub struct CpArgs {
    #[arg(help = "What to copy: a local PATH, or [NAMESPACE/]POD:PATH")]
    source: String,
    #[arg(help = "Where to copy it: a local PATH, or [NAMESPACE/]POD:PATH")]
    destination: String,
    #[arg(short, long, help = flag_help::CONTAINER)]
    container: Option<String>,
    /// Do not keep the owner and permissions of files that are copied into the container
    #[arg(long)]
    no_preserve: bool,
    /// Number of times to resume a copy out of the container after the connection broke; negative for no limit
    #[arg(
        long,
        default_value_t = 0,
        value_name = "COUNT",
        allow_negative_numbers = true
    )]
    retries: i64,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Source or destination.
#[derive(Debug, PartialEq, Eq)]
struct FileSpec<'a> {
    /// Namespace and name of the pod; `None` for a local file.
    pod: Option<(Option<&'a str>, &'a str)>,
    path: &'a str,
}

/// Container in which commands run.
pub struct Container<'a> {
    /// Connection to its cluster.
    pub session: &'a CliSession,
    /// Its pod.
    pub pod: &'a Value,
    /// Its name.
    pub name: &'a str,
    /// Words before each command.
    pub prefix: &'a [String],
}

/// Function that writes an archive.
pub type Pack = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;
/// Function that reads an archive.
pub type Unpack = Box<dyn FnOnce(&mut dyn Read) -> io::Result<()> + Send>;

/// Runs `cp`.
pub async fn run(arguments: &CpArgs) -> Result<()> {
    let source = FileSpec::parse(&arguments.source)?;
    let destination = FileSpec::parse(&arguments.destination)?;
    let (namespace, pod) = match (source.pod, destination.pod) {
        (Some(_), Some(_)) => {
            return message("one of src or dest must be a local file specification");
        }
        _ if source.path.is_empty() || destination.path.is_empty() => {
            return message("filepath can not be empty");
        }
        (None, None) => return message("one of src or dest must be a remote file specification"),
        (None, Some(_)) if !Path::new(source.path).exists() => {
            return message(format!("{} doesn't exist in local filesystem", source.path));
        }
        (Some(pod), None) | (None, Some(pod)) => pod,
    };

    let mut session = CliSession::open(&arguments.connection, "kubectl").await?;
    if let Some(namespace) = namespace {
        session.namespace = namespace.to_owned();
    }
    let pod = pod_lookup::one(&session, pod).await?;
    let name = pod_lookup::container(&pod, arguments.container.as_deref())?;
    let container = Container {
        session: &session,
        pod: &pod,
        name: &name,
        prefix: &[],
    };
    if source.pod.is_none() {
        return upload(
            &container,
            source.path,
            destination.path,
            arguments.no_preserve,
        )
        .await;
    }

    let prefix = source.path.to_owned();
    let destination = PathBuf::from(destination.path);
    let unpack: Unpack = Box::new(move |input| {
        archive::unpack(input, &prefix, &destination, |warning| {
            report!("warning: {warning}")
        })
    });
    container
        .download(&["tar", "cf", "-", source.path], arguments.retries, unpack)
        .await
}

async fn upload(
    container: &Container<'_>,
    source: &str,
    destination: &str,
    no_preserve: bool,
) -> Result<()> {
    // Error ignored: without the program `test`, the destination is the name of the copy, as in kubectl.
    let is_directory = container.test("-d", destination).await.unwrap_or(false);
    let (directory, name) = if is_directory {
        (destination, split_path(source).1)
    } else {
        split_path(destination)
    };
    let flags: &[&str] = if no_preserve {
        &["--no-same-permissions", "--no-same-owner"]
    } else {
        &[]
    };
    let command = [&["tar"], flags, &["-xmf", "-", "-C", directory]].concat();

    let source = PathBuf::from(source);
    let name = PathBuf::from(name);
    container
        .upload(
            &command,
            Box::new(move |output| archive::pack(&source, &name, false, output)),
        )
        .await
}

fn output(stdout: Box<dyn AsyncWrite + Unpin>) -> Output {
    Output {
        stdout,
        received: 0,
        escapes_errors: true,
    }
}

/// Returns the directory and the last component of a path.
pub fn split_path(path: &str) -> (&str, &str) {
    let start = if path.starts_with('/') { "/" } else { "." };
    let (directory, name) = path
        .trim_end_matches('/')
        .rsplit_once('/')
        .unwrap_or((start, path.trim_matches('/')));
    (
        if directory.is_empty() { "/" } else { directory },
        if matches!(name, "" | "..") { "." } else { name },
    )
}

// === impl FileSpec ===

impl<'a> FileSpec<'a> {
    fn parse(argument: &'a str) -> Result<Self> {
        let Some((pod, path)) = argument.split_once(':') else {
            return Ok(Self {
                pod: None,
                path: argument,
            });
        };
        let (namespace, name) = pod
            .split_once('/')
            .map_or((None, pod), |(namespace, name)| (Some(namespace), name));
        if name.is_empty() || name.contains('/') {
            return message(
                "filespec must match the canonical format: [[namespace/]pod:]file/path",
            );
        }
        Ok(Self {
            pod: Some((namespace.filter(|namespace| !namespace.is_empty()), name)),
            path,
        })
    }
}

// === impl Container ===

impl Container<'_> {
    /// Returns the result of the container's program `test` for a path, with an operator such as `-d`.
    pub fn test<'a>(
        &'a self,
        operator: &'a str,
        path: &'a str,
    ) -> LocalBoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let mut output = output(Box::new(tokio::io::sink()));
            let status = self
                .run(&["test", operator, path], Input::default(), &mut output)
                .await?;
            match exec::check_exit_status(status, true) {
                Err(Error::Exit(1)) => Ok(false),
                result => result.map(|()| true),
            }
        })
    }

    /// Runs a command that reads an archive from stdin.
    pub fn upload<'a>(&'a self, command: &'a [&'a str], pack: Pack) -> RunningCommand<'a> {
        Box::pin(async move {
            let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
            let mut writer = SyncIoBridge::new(writer);
            let packing = tokio::task::spawn_blocking(move || pack(&mut writer));
            let input = Input {
                stdin: Some(Box::new(reader)),
                ..Input::default()
            };
            let status = self
                .run(command, input, &mut output(Box::new(tokio::io::sink())))
                .await;

            match packing.await.map_err(io::Error::from)? {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
                // If tar has stopped reading, its status says why.
                _ => exec::check_exit_status(status?, false),
            }
        })
    }

    /// Runs a command that writes an archive to stdout. Continues after a broken connection, at most `retries` times.
    pub fn download<'a>(
        &'a self,
        command: &'a [&'a str],
        retries: i64,
        unpack: Unpack,
    ) -> RunningCommand<'a> {
        Box::pin(async move {
            let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
            let mut reader = SyncIoBridge::new(reader);
            let unpacking = tokio::task::spawn_blocking(move || {
                unpack(&mut reader)?;
                // tar pads the archive, and can only exit after it has written that.
                io::copy(&mut reader, &mut io::sink()).map(drop)
            });
            let received = self
                .receive(command, retries, output(Box::new(writer)))
                .await;

            match (received, unpacking.await.map_err(io::Error::from)?) {
                (Err(error), _) if !error.is_broken_pipe() => Err(error),
                (_, unpacked) => Ok(unpacked?),
            }
        })
    }

    async fn receive(&self, command: &[&str], retries: i64, mut output: Output) -> Result<()> {
        let mut attempt = 0;
        loop {
            let script = format!("\"$@\" | tail -c+{}", output.received + 1);
            let resume: &[&str] = if output.received == 0 {
                &[]
            } else {
                &["sh", "-c", &script, "sh"]
            };
            let status = self
                .run(&[resume, command].concat(), Input::default(), &mut output)
                .await?;
            if status.is_some() || attempt == retries {
                return exec::check_exit_status(status, false);
            }
            attempt += 1;
            report!(
                "Resuming copy at {} bytes, retry {attempt}/{retries}",
                output.received
            );
        }
    }

    async fn run(
        &self,
        command: &[&str],
        input: Input,
        output: &mut Output,
    ) -> Result<Option<Status>> {
        let mut words = self.prefix.to_vec();
        words.extend(command.iter().map(|word| (*word).to_owned()));
        connection::communicate(
            &self.session.client,
            self.pod,
            self.name,
            Some(&words),
            input,
            output,
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_specs_name_a_pod_before_the_first_colon() {
        let parse = |argument| {
            FileSpec::parse(argument)
                .ok()
                .map(|spec| (spec.pod, spec.path))
        };
        assert_eq!(parse("dir/file"), Some((None, "dir/file")));
        assert_eq!(parse("web:/a:b"), Some((Some((None, "web")), "/a:b")));
        assert_eq!(
            parse("shop/web:a"),
            Some((Some((Some("shop"), "web")), "a"))
        );
        assert_eq!([parse(":a"), parse("a/b/c:d")], [None, None]);
    }

    #[test]
    fn paths_are_split_into_directory_and_name() {
        let paths = ["/tmp/a", "/a", "a", "a/", "a/b//", "a/.", ".."];
        let expected = [
            ("/tmp", "a"),
            ("/", "a"),
            (".", "a"),
            (".", "a"),
            ("a", "b"),
            ("a", "."),
            (".", "."),
        ];
        assert_eq!(paths.map(split_path), expected);
        assert_eq!(split_path("/"), ("/", "."));
    }
}
