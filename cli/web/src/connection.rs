//! WebSocket of one tab, which carries all its streams as JSON messages.
//!
//! | Sender | Message | Meaning |
//! |---|---|---|
//! | page | `{id, open: NAME, params}` | Start a stream |
//! | page | `{id, input}` | Keys of a terminal, or the confirmation of an action |
//! | page | `{id}` | Stop the stream |
//! | server | `{id, data}` | Next value of the stream |
//! | server | `{id, end: true}`, `{id, error, code}` | The stream has ended |
//! | server | `{heartbeat: {outage, now}}` | Each second: why the API server cannot be used, if so |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, ClientError};
use futures::{SinkExt as _, StreamExt as _};
use http::Method;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kubectl::error::{Error, message};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_util::task::AbortOnDropHandle;

use crate::login::Login;
use crate::session::Session;
use crate::stream::{Output, Stream, error_text};
use crate::streams;

/// Maximum size of a message of the page. An edit contains an object twice.
const MAX_MESSAGE_BYTES: usize = 8 << 20;
/// Maximum size of a message that opens no action.
const MAX_SMALL_BYTES: usize = 32 << 10;
/// Maximum number of values in a message. Each needs far more memory than its text.
const MAX_VALUES: usize = 128;
/// Maximum number of messages with input that wait for one stream.
const MAX_INPUTS: usize = 128;
/// Maximum number of streams of a tab.
const MAX_STREAMS: usize = 32;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an API server that does not respond counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a browser that does not read is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct Request {
    id: u64,
    open: Option<String>,
    #[serde(default)]
    params: Value,
    input: Option<Value>,
}

/// Running streams by ID, with the senders of their input.
type Running = BTreeMap<u64, (mpsc::Sender<Value>, AbortOnDropHandle<()>)>;

/// Serves a tab until it is closed or its login ends. All its streams end with it.
pub async fn serve(upgraded: Upgraded, login: Login) {
    let limit = Some(MAX_MESSAGE_BYTES);
    let config = WebSocketConfig::default()
        .max_message_size(limit)
        .max_frame_size(limit);
    let socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let (mut sink, mut source) = socket.split();
    let (sender, mut outgoing) = mpsc::channel::<String>(4);
    let write = async {
        while let Some(text) = outgoing.recv().await
            && let Ok(Ok(())) = timeout(SEND_TIMEOUT, sink.send(Message::text(text))).await
        {
        }
    };
    let read = async {
        let mut running = Running::new();
        while let Some(Ok(received)) = source.next().await {
            if let Message::Text(text) = received {
                let Some(request) = parse(&text) else { return };
                handle(request, &login, &sender, &mut running).await;
            }
        }
    };
    tokio::select! {
        () = write => {}
        () = read => {}
        () = send_heartbeats(&login, &sender) => {}
        () = login.ended.cancelled() => {}
    }
    // The connection is closed in any case.
    let _ = timeout(PROBE_TIMEOUT, sink.close()).await;
}

fn parse(text: &str) -> Option<Request> {
    let mut bytes = text.bytes();
    let mut is_in_string = false;
    let mut values = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => values += 1,
            _ => {}
        }
    }
    let request: Request = (values <= MAX_VALUES)
        .then(|| serde_json::from_str(text))?
        .ok()?;
    (text.len() <= MAX_SMALL_BYTES || request.open.as_deref() == Some("action")).then_some(request)
}

async fn handle(
    request: Request,
    login: &Login,
    sender: &mpsc::Sender<String>,
    running: &mut Running,
) {
    let Request {
        id,
        open,
        params,
        input,
    } = request;
    let output = Output {
        id,
        sender: sender.clone(),
    };
    running.retain(|_, (_, task)| !task.is_finished());
    match (open, input) {
        (Some(_), _) if running.len() >= MAX_STREAMS => {
            output.end(message("too many streams are open")).await
        }
        (Some(name), _) => {
            let permit = streams::has_input(&name)
                .then(|| Arc::clone(&login.quota.with_input).try_acquire_owned());
            let Ok(permit) = permit.transpose() else {
                return output
                    .end(message(
                        "too many actions and terminals are open; close one",
                    ))
                    .await;
            };
            let (inputs, input) = mpsc::channel(if permit.is_some() { MAX_INPUTS } else { 1 });
            let stream = Stream {
                session: Arc::clone(&login.session),
                params,
                output: output.clone(),
                input,
            };
            let task = tokio::spawn(async move {
                output.end(streams::run(&name, stream).await).await;
                drop(permit);
            });
            running.insert(id, (inputs, AbortOnDropHandle::new(task)));
        }
        (None, Some(input)) => {
            // Input with a gap could be another command.
            if running
                .get(&id)
                .is_some_and(|(inputs, _)| inputs.try_send(input).is_err())
            {
                running.remove(&id);
                output.end(message("the input is not being read")).await;
            }
        }
        (None, None) => drop(running.remove(&id)),
    }
}

/// Reports the state of the API server until the login has expired, or its token is no longer accepted.
async fn send_heartbeats(login: &Login, sender: &mpsc::Sender<String>) {
    let Session {
        client,
        user,
        namespace,
        ..
    } = &*login.session;
    let hello = json!({"user": user, "namespace": namespace, "server": client.server_url()});
    // The receiver outlives this future.
    let _ = sender.send(json!({"hello": hello}).to_string()).await;
    while login.is_valid() {
        let heartbeat = match timeout(PROBE_TIMEOUT, probe(client)).await {
            Ok(Ok(now)) => json!({"now": now}),
            Ok(Err(error)) => json!({"outage": match error.code() {
                Some(401) if login.expires.is_some() => return login.ended.cancel(),
                Some(401) => "The API server no longer accepts your kubeconfig.".to_owned(),
                Some(_) => "The API server is not ready. It may have lost its quorum.".to_owned(),
                None => format!("{}.", error_text(&Error::Server(error))),
            }}),
            Err(_) => json!({"outage": "The API server does not respond."}),
        };
        // A browser that does not read must not delay the next check of its login.
        let _ = timeout(
            HEARTBEAT_INTERVAL,
            sender.send(json!({"heartbeat": heartbeat}).to_string()),
        )
        .await;
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Checks that the server is ready and accepts the credentials, and returns its time.
async fn probe(client: &Client) -> Result<Option<jiff::Timestamp>, ClientError> {
    let get = |path| async move {
        match client
            .request_with_date(Client::new_request(Method::GET, path)?)
            .await
        {
            Err(error) if error.code() == Some(403) => Ok(None),
            response => Ok::<_, ClientError>(response?.0),
        }
    };
    let now = get("/readyz").await?;
    get("/api").await.map(|_| now)
}

#[test]
fn only_the_text_of_an_action_is_large() {
    let accepts = |open, value| {
        parse(&json!({"id": 1, "open": open, "params": {"yaml": value}}).to_string()).is_some()
    };
    let text = json!("\"[,".repeat(MAX_SMALL_BYTES));
    assert!(accepts("action", text.clone()) && accepts("state", json!([0, 0])));
    assert!(!accepts("state", text) && !accepts("action", json!(vec![0; MAX_VALUES])));
}
