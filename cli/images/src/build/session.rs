//! The connection of a build: sends what the node needs, and shows its events.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use build_protocol::{
    Event, Failure, FrameError, FrameReader, KEEP_ALIVE_INTERVAL, MAX_CONTEXT_ENTRIES, Request,
    Start, UPGRADE_PROTOCOL, write_frame,
};
use client::Client;
use http::{HeaderValue, Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use image_repository::response;
use oci::Digest;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::BuiltImage;
use super::context::Context;
use super::display::Display;

/// Time after which a silent cluster is given up.
const SILENCE_TIMEOUT: Duration = response::IDLE_TIMEOUT;
/// Time between two updates of the display.
const TICK: Duration = Duration::from_millis(100);
/// What to do if the result of a build is unknown.
const LOST_ADVICE: &str =
    "the connection to the cluster was lost during the build; `orlop get builds` shows its result";

/// Opens the connection for a build in a namespace.
pub async fn connect(client: &Client, namespace: &str) -> Result<impl AsyncRead + AsyncWrite> {
    let connect = async {
        let mut request = Client::new_request(Method::POST, &format!("/v2/_builds/{namespace}"))?;
        request
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        request
            .headers_mut()
            .insert(header::UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
        let response = client.send(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response::check(
                response,
                "a build needs the permissions to create builds and to update images",
            )
            .await?;
            bail!("the connection was not upgraded; a proxy before the API server must allow that");
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    };
    response::in_time(connect)
        .await
        .context("cannot start the build")
}

/// Runs a build until its last event. The outer error is one of this side, or of the connection.
pub async fn run(
    connection: impl AsyncRead + AsyncWrite,
    start: Start,
    context: &Context,
    display: &mut Display,
) -> Result<Result<BuiltImage, Failure>> {
    let (input, output) = tokio::io::split(connection);
    let mut events = FrameReader::new(input);
    // Each file and each listing is needed at most once.
    let (needs, needed) = mpsc::channel(4 * MAX_CONTEXT_ENTRIES);
    let sent_bytes = Cell::new(0);
    let mut sender = pin!(send(output, start, context, needed, &sent_bytes));
    let mut is_sending = true;
    let mut last_event = Instant::now();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let event = tokio::select! {
            event = events.read::<Event>() => match event {
                Ok(Some(event)) => event,
                // The cause only says how TLS or TCP has noticed it.
                Ok(None) | Err(FrameError::Io(_)) => bail!(LOST_ADVICE),
                Err(error) => return Err(error.into()),
            },
            sent = &mut sender, if is_sending => match sent {
                // If the other side has closed the connection, its last event says why.
                Err(error) if !matches!(error.downcast_ref(), Some(FrameError::Io(_))) => return Err(error),
                _ => {
                    is_sending = false;
                    continue;
                }
            },
            _ = ticks.tick() => {
                ensure!(last_event.elapsed() < SILENCE_TIMEOUT, "{LOST_ADVICE}");
                display.tick(sent_bytes.get());
                continue;
            }
        };
        last_event = Instant::now();
        match event {
            Event::Need(digests) => {
                let is_full = |digest| {
                    matches!(
                        needs.try_send(digest),
                        Err(mpsc::error::TrySendError::Full(_))
                    )
                };
                ensure!(
                    !digests.into_iter().any(is_full),
                    "the node asks for more files than the context has"
                );
            }
            Event::Done { names, digest } => {
                let image = BuiltImage {
                    names,
                    digest,
                    sent_bytes: sent_bytes.get(),
                };
                display.done(&image);
                return Ok(Ok(image));
            }
            Event::Failed(failure) => return Ok(Err(failure)),
            event => display.event(event),
        }
    }
}

/// Sends the first frame, and then each content that is needed.
async fn send(
    mut output: impl AsyncWrite + Unpin,
    start: Start,
    context: &Context,
    mut needed: mpsc::Receiver<Digest>,
    sent_bytes: &Cell<u64>,
) -> Result<()> {
    write_frame(&mut output, &Request::Start(Box::new(start))).await?;
    loop {
        let digest = match timeout(KEEP_ALIVE_INTERVAL, needed.recv()).await {
            Ok(Some(digest)) => digest,
            Ok(None) => return Ok(()),
            Err(_) => {
                write_frame(&mut output, &Request::KeepAlive).await?;
                continue;
            }
        };
        let mut content = context.open(&digest)?;
        let mut is_complete = false;
        while !is_complete {
            let (bytes, last) = content.next_chunk()?;
            let frame = Request::data(digest.clone(), bytes, last);
            write_frame(&mut output, &frame).await?;
            sent_bytes.set(sent_bytes.get() + frame.transferred_bytes() as u64);
            is_complete = last;
        }
    }
}
