//! `cp`: copies files to and from a container, as an archive of the container's `tar`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Args;
use futures::FutureExt as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::AttachedProcess;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio_util::io::SyncIoBridge;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Result, message};
use super::{exec, flag_help, pod_lookup};
use crate::help::examples;
use crate::terminal_text::StreamFilter;

mod archive;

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
    #[arg(long, default_value_t = 0, value_name = "COUNT", allow_negative_numbers = true)]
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
struct Container {
    session: CliSession,
    pod: Value,
    name: String,
}

/// Runs `cp`.
pub async fn run(arguments: &CpArgs) -> Result<()> {
    let source = FileSpec::parse(&arguments.source)?;
    let destination = FileSpec::parse(&arguments.destination)?;
    match (source.pod, destination.pod) {
        (Some(_), Some(_)) => message("one of src or dest must be a local file specification"),
        _ if source.path.is_empty() || destination.path.is_empty() => message("filepath can not be empty"),
        (None, None) => message("one of src or dest must be a remote file specification"),
        (Some(pod), None) => {
            let container = Container::find(arguments, pod).await?;
            download(&container, source.path, destination.path, arguments.retries).await
        }
        (None, Some(_)) if !Path::new(source.path).exists() => {
            message(format!("{} doesn't exist in local filesystem", source.path))
        }
        (None, Some(pod)) => {
            let container = Container::find(arguments, pod).await?;
            upload(&container, source.path, destination.path, arguments.no_preserve).await
        }
    }
}

async fn upload(container: &Container, source: &str, destination: &str, no_preserve: bool) -> Result<()> {
    let (directory, name) = match container.is_directory(destination).await {
        true => (destination, split_path(source).1),
        false => split_path(destination),
    };
    let flags: &[&str] = if no_preserve { &["--no-same-permissions", "--no-same-owner"] } else { &[] };
    let command = [&["tar"], flags, &["-xmf", "-", "-C", directory]].concat();
    let mut process = container.start(&command, true).await?;
    let Some(mut stdin) = process.stdin() else { return message("the server did not open stdin of tar") };
    let (writer, mut reader) = tokio::io::duplex(BUFFER_BYTES);
    let source = PathBuf::from(source);
    let name = PathBuf::from(name);
    let writer = SyncIoBridge::new(writer);
    let packing = tokio::task::spawn_blocking(move || archive::pack(&source, &name, writer));
    let sending = tokio::spawn(async move {
        tokio::io::copy(&mut reader, &mut stdin).await?;
        stdin.shutdown().await
    });
    let status = wait(process, tokio::io::sink(), &mut 0).await;
    // Writes to a process that has exited block for ever.
    sending.abort();
    match packing.await.map_err(io::Error::from)? {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        // If tar has stopped reading, its status says why.
        _ => check_status(status?),
    }
}

async fn download(container: &Container, source: &str, destination: &str, retries: i64) -> Result<()> {
    let (mut writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let prefix = source.to_owned();
    let destination = PathBuf::from(destination);
    let mut reader = SyncIoBridge::new(reader);
    let unpacking = tokio::task::spawn_blocking(move || {
        archive::unpack(&mut reader, &prefix, &destination, |warning| report!("warning: {warning}"))?;
        // tar pads the archive, and can only exit after it has written that.
        io::copy(&mut reader, &mut io::sink()).map(drop)
    });
    let received = receive(container, source, retries, &mut writer).await;
    drop(writer);
    match (received, unpacking.await.map_err(io::Error::from)?) {
        (Err(error), _) if !error.is_broken_pipe() => Err(error),
        (_, unpacked) => Ok(unpacked?),
    }
}

/// Writes the archive of `path` to `output`. Continues after a broken connection, at most `retries` times.
async fn receive(
    container: &Container,
    path: &str,
    retries: i64,
    mut output: impl AsyncWrite + Unpin,
) -> Result<()> {
    let mut received = 0;
    let mut attempt = 0;
    loop {
        let script = format!("tar cf - \"$0\" | tail -c+{}", received + 1);
        let command = if received == 0 { ["tar", "cf", "-", path] } else { ["sh", "-c", &script, path] };
        let process = container.start(&command, false).await?;
        let status = wait(process, &mut output, &mut received).await?;
        if status.is_some() || attempt == retries {
            return check_status(status);
        }
        attempt += 1;
        report!("Resuming copy at {received} bytes, retry {attempt}/{retries}");
    }
}

/// Prints the stderr of a process in the container, with control characters escaped.
async fn print_errors(mut from: impl tokio::io::AsyncRead + Unpin) -> io::Result<()> {
    let mut filter = StreamFilter::enabled();
    let mut chunk = [0; 1024];
    while let count @ 1.. = tokio::io::AsyncReadExt::read(&mut from, &mut chunk).await? {
        io::Write::write_all(&mut io::stderr(), &filter.push(&chunk[..count]))?;
    }
    io::Write::write_all(&mut io::stderr(), &filter.finish(&[]))
}

/// Copies the output of a process until it has exited, and adds the bytes of stdout to `count`. Returns its status, or
/// `None` if the connection broke.
async fn wait(
    mut process: AttachedProcess,
    mut stdout: impl AsyncWrite + Unpin,
    count: &mut u64,
) -> Result<Option<Status>> {
    let (Some(status), Some(from), Some(errors)) =
        (process.take_status(), process.stdout(), process.stderr())
    else {
        return message("the server did not open the streams of the command");
    };
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    let output = async {
        while let chunk @ [_, ..] = from.fill_buf().await? {
            // Not `write_all`: the count must be exact if this is cancelled.
            let written = stdout.write(chunk).await?;
            from.consume(written);
            *count += written as u64;
        }
        stdout.flush().await
    };
    let copying = async { tokio::try_join!(output, print_errors(errors)) };
    let status = status.shared();
    tokio::select! {
        copied = copying => copied?,
        // The streams of a broken connection never end.
        None = status.clone() => return Ok(None),
    };
    Ok(status.await)
}

fn check_status(status: Option<Status>) -> Result<()> {
    match status {
        Some(_) => exec::check_exit_status(status),
        None => message("the connection to the container broke, and the copy is incomplete"),
    }
}

/// Returns the directory and the last component of a path.
fn split_path(path: &str) -> (&str, &str) {
    let (directory, name) =
        path.trim_end_matches('/').rsplit_once('/').unwrap_or((".", path.trim_matches('/')));
    (if directory.is_empty() { "/" } else { directory }, if matches!(name, "" | "..") { "." } else { name })
}

// === impl FileSpec ===

impl<'a> FileSpec<'a> {
    fn parse(argument: &'a str) -> Result<Self> {
        let Some((pod, path)) = argument.split_once(':') else {
            return Ok(Self { pod: None, path: argument });
        };
        let (namespace, name) =
            pod.split_once('/').map_or((None, pod), |(namespace, name)| (Some(namespace), name));
        if name.is_empty() || name.contains('/') {
            return message("filespec must match the canonical format: [[namespace/]pod:]file/path");
        }
        Ok(Self { pod: Some((namespace.filter(|namespace| !namespace.is_empty()), name)), path })
    }
}

// === impl Container ===

impl Container {
    async fn find(arguments: &CpArgs, (namespace, pod): (Option<&str>, &str)) -> Result<Self> {
        let mut session = CliSession::open(&arguments.connection, "kubectl").await?;
        if let Some(namespace) = namespace {
            session.namespace = namespace.to_owned();
        }
        let pod = pod_lookup::one(&session, pod).await?;
        let name = pod_lookup::container(&pod, arguments.container.as_deref())?;
        Ok(Self { session, pod, name })
    }

    async fn start(&self, command: &[&str], stdin: bool) -> Result<AttachedProcess> {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        exec::open(&self.session, &self.pod, &self.name, Some(&command), stdin, false).await
    }

    /// Whether the path is a directory. False also if the container has no program `test`.
    async fn is_directory(&self, path: &str) -> bool {
        let status = async {
            let process = self.start(&["test", "-d", path], false).await?;
            wait(process, tokio::io::sink(), &mut 0).await
        };
        matches!(status.await, Ok(Some(status)) if status.status.as_deref() == Some("Success"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_specs_name_a_pod_before_the_first_colon() {
        let parse = |argument| FileSpec::parse(argument).ok().map(|spec| (spec.pod, spec.path));
        assert_eq!(parse("dir/file"), Some((None, "dir/file")));
        assert_eq!(parse("web:/a:b"), Some((Some((None, "web")), "/a:b")));
        assert_eq!(parse("shop/web:a"), Some((Some((Some("shop"), "web")), "a")));
        assert_eq!([parse(":a"), parse("a/b/c:d")], [None, None]);
    }

    #[test]
    fn paths_are_split_into_directory_and_name() {
        let paths = ["/tmp/a", "/a", "a", "a/", "a/b//", "a/.", ".."];
        let expected =
            [("/tmp", "a"), ("/", "a"), (".", "a"), (".", "a"), ("a", "b"), ("a", "."), (".", ".")];
        assert_eq!(paths.map(split_path), expected);
    }
}
