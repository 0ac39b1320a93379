//! gRPC client for the plugins of a node, which listen on Unix sockets.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;
use tonic::Status;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// Message without fields, or one whose fields are not needed.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Empty {}

/// Returns a client that is ready for a call. It does not reconnect.
pub(crate) async fn connect(socket: &Path) -> Result<Grpc<Channel>, Status> {
    let unavailable = |error| Status::unavailable(format!("cannot connect to {}: {error}", socket.display()));
    let mut stream = Some(TokioIo::new(dial(socket).await.map_err(unavailable)?));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(stream.take().ok_or_else(|| io::Error::other("the plugin closed the connection")))
    });
    let mut client =
        Grpc::new(Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector));
    client.ready().await.map_err(|error| unavailable(io::Error::other(error)))?;
    Ok(client)
}

/// Connects through a descriptor, because the path may be longer than the 107 bytes of a socket address.
async fn dial(socket: &Path) -> io::Result<UnixStream> {
    let file = rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}

/// Calls a unary method, such as `/csi.v1.Node/NodeGetInfo`, on a connection of its own.
pub(crate) async fn call<Q, R>(
    socket: &Path,
    method: &'static str,
    message: Q,
    timeout: Duration,
) -> Result<R, Status>
where
    Q: prost::Message + 'static,
    R: prost::Message + Default + 'static,
{
    let exchange = async {
        let mut request = tonic::Request::new(message);
        request.set_timeout(timeout);
        let mut client = connect(socket).await?;
        client.unary(request, PathAndQuery::from_static(method), ProstCodec::<Q, R>::default()).await
    };
    match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        // Only errors of the connection have a source. The plugin may have got the request.
        Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
            Err(Status::unavailable(status.message()))
        }
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
    }
}

/// Formats an error as gRPC for Go does, because that is what users search for.
pub(crate) fn describe(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn silent_plugin_behind_a_long_path_times_out() {
        let folder = tempfile::tempdir().unwrap();
        let (short, long) = (folder.path().join("s"), folder.path().join("s".repeat(200)));
        let _listener = tokio::net::UnixListener::bind(&short).unwrap();
        std::fs::rename(short, &long).unwrap();
        connect(&long).await.unwrap();
        let outcome = call::<_, Empty>(&long, "/a/b", Empty {}, Duration::from_millis(20)).await;
        assert!(matches!(
            outcome.err().map(|it| it.code()),
            Some(Code::DeadlineExceeded | Code::Unavailable)
        ));
    }
}
