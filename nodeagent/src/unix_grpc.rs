//! gRPC client for the plugins of a node, which listen on Unix sockets.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

/// Returns a connection for a generated client. It does not reconnect.
pub(crate) async fn connect(socket: &Path) -> Result<Channel, Status> {
    let unavailable =
        |error| Status::unavailable(format!("cannot connect to {}: {error}", socket.display()));
    let mut stream = Some(TokioIo::new(dial(socket).await.map_err(unavailable)?));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(
            stream
                .take()
                .ok_or_else(|| io::Error::other("the plugin closed the connection")),
        )
    });
    Ok(Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector))
}

/// Returns whether a process listens on a socket.
pub(crate) async fn is_listening(socket: &Path) -> bool {
    match dial(socket).await {
        Ok(_) => true,
        // `WouldBlock` means that a process listens, but that its backlog is full.
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    }
}

/// Connects through a descriptor, because the path may be longer than the 107 bytes of a socket
/// address.
async fn dial(socket: &Path) -> io::Result<UnixStream> {
    let file = rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}

/// Sends a message with `method`, a unary method of a generated client, on a connection of its own.
pub(crate) async fn call<Q, R, F>(
    socket: &Path,
    message: Q,
    timeout: Duration,
    method: impl FnOnce(Channel, Request<Q>) -> F,
) -> Result<R, Status>
where
    F: Future<Output = Result<Response<R>, Status>>,
{
    let exchange = async {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        method(connect(socket).await?, request).await
    };

    match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        // Only errors of the connection have a source. The plugin may have got the request.
        Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
            Err(Status::unavailable(status.message()))
        }
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {timeout:?}"
        ))),
    }
}

/// Formats an error as gRPC for Go does, because that is what users search for.
pub(crate) fn describe(status: &Status) -> String {
    format!(
        "rpc error: code = {:?} desc = {}",
        status.code(),
        status.message()
    )
}

#[cfg(test)]
mod tests {
    use proto::health::{HealthCheckRequest, health_client::HealthClient};
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn silent_plugin_behind_a_long_path_times_out() {
        let folder = tempfile::tempdir().unwrap();
        let short = folder.path().join("s");
        let long = folder.path().join("s".repeat(200));
        let _listener = tokio::net::UnixListener::bind(&short).unwrap();
        std::fs::rename(short, &long).unwrap();
        connect(&long).await.unwrap();
        let check = |channel, request| async { HealthClient::new(channel).check(request).await };
        let outcome = call(
            &long,
            HealthCheckRequest::default(),
            Duration::from_millis(20),
            check,
        )
        .await;
        assert!(matches!(
            outcome.err().map(|status| status.code()),
            Some(Code::DeadlineExceeded | Code::Unavailable)
        ));
    }
}
