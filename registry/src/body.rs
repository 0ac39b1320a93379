//! Streamed bodies that fail if either side stalls.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;

use crate::clock::timeout;

/// How long a transfer may make no progress.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a body that fails if its sender stalls. It holds `guard` until it ends.
pub(crate) fn with_idle_timeout(body: Body, guard: impl Send + 'static) -> Body {
    Body::from_stream(stream::try_unfold(
        (body.into_data_stream(), guard),
        |(mut chunks, guard)| async move {
            let stalled =
                |_| io::Error::new(io::ErrorKind::TimedOut, "no data has arrived for 60 s");
            let chunk = timeout(IDLE_TIMEOUT, chunks.next())
                .await
                .map_err(stalled)?;
            io::Result::Ok(
                chunk
                    .transpose()
                    .map_err(io::Error::other)?
                    .map(|chunk| (chunk, (chunks, guard))),
            )
        },
    ))
}

/// Returns a body for a client. `body` and `guard` are released even if the client stops reading.
pub(crate) fn relay(body: Body, guard: impl Send + 'static) -> Body {
    let (sender, receiver) = mpsc::channel(2);
    tokio::spawn(async move {
        let mut chunks = body.into_data_stream();
        let _guard = guard;
        loop {
            let item = chunks.next().await.transpose().map_err(io::Error::other);
            let is_last = !matches!(item, Ok(Some(_)));
            if !matches!(timeout(IDLE_TIMEOUT, sender.send(item)).await, Ok(Ok(()))) || is_last {
                return;
            }
        }
    });
    Body::from_stream(stream::try_unfold(receiver, |mut receiver| async move {
        // Without the explicit end, a body that was cut off would look complete.
        let chunk: Option<Bytes> = receiver.recv().await.ok_or(io::ErrorKind::TimedOut)??;
        io::Result::Ok(chunk.map(|chunk| (chunk, receiver)))
    }))
}

/// Reads a whole body. One of more than `limit` bytes fails with [`io::ErrorKind::FileTooLarge`].
pub(crate) async fn read(body: Body, limit: usize) -> io::Result<Bytes> {
    let mut chunks = with_idle_timeout(body, ()).into_data_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(io::Error::other)?;
        if bytes.len() + chunk.len() > limit {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("it has more than {limit} bytes"),
            ));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}
