//! `httpGet` of probes and lifecycle hooks, with the headers and redirect rules of the kubelet
//! (`pkg/probe/http`).

use std::io;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http::header::{ACCEPT, AUTHORIZATION, CONNECTION, HOST, LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::HTTPGetAction;
use nodeagent_core::probe_worker::ProbeResult;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::either::Either;
use tokio_util::io::{InspectWriter, ReaderStream, StreamReader};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use url::{Position, Url};

use super::dialer::{Dialer, authority};
use super::tls;

/// Maximum number of requests, including redirects.
const MAX_REQUESTS: usize = 10;
/// Maximum number of headers of an action. `HeaderMap` panics when it is full.
const MAX_HEADERS: usize = 1000;
/// Maximum number of bytes of a response body that are read.
const MAX_BODY_BYTES: usize = 10 * 1024;

/// Request of a probe or hook.
#[derive(Clone)]
pub(super) struct HttpGet {
    url: Url,
    headers: HeaderMap,
    /// Whether to use HTTP/2 without TLS.
    h2c: bool,
}

/// Reason why an action is not a valid request.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidRequest {
    #[error("invalid URL {text:?}: {cause}")]
    Url {
        text: String,
        cause: url::ParseError,
    },
    #[error("too many httpHeaders: at most {MAX_HEADERS} are supported")]
    TooManyHeaders,
    #[error("invalid header {0:?}")]
    Header(String),
}

/// Request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("Get \"{url}\": {}", describe(.error))]
pub(super) struct GetError {
    /// Last URL, after redirects.
    url: Url,
    error: io::Error,
}

fn describe(error: &io::Error) -> String {
    if tls::is_plaintext_response(error) {
        return "http: server gave HTTP response to HTTPS client".to_owned();
    }
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

impl HttpGet {
    /// Builds the request of an action.
    pub(super) fn new(
        action: &HTTPGetAction,
        host: &str,
        port: u16,
        user_agent: &'static str,
    ) -> Result<Self, InvalidRequest> {
        let scheme = if action.scheme.as_deref() == Some("HTTPS") {
            "https"
        } else {
            "http"
        };
        let path = action.path.as_deref().unwrap_or_default();
        // If `path` is a complete URL, only its path and query are used.
        let complete_url = Url::parse(path).ok().filter(Url::has_host);
        let path = complete_url
            .as_ref()
            .map_or(path, |url| &url[Position::BeforePath..]);
        let text = format!(
            "{scheme}://{}/{}",
            authority(host, port),
            path.strip_prefix('/').unwrap_or(path)
        );
        let url = Url::parse(&text).map_err(|cause| InvalidRequest::Url { text, cause })?;

        if action
            .http_headers
            .as_ref()
            .is_some_and(|headers| headers.len() > MAX_HEADERS)
        {
            return Err(InvalidRequest::TooManyHeaders);
        }
        let mut headers = HeaderMap::new();
        for header in action.http_headers.iter().flatten() {
            let invalid = || InvalidRequest::Header(header.name.clone());
            let name = HeaderName::try_from(&header.name).map_err(|_| invalid())?;
            let value = HeaderValue::try_from(&header.value).map_err(|_| invalid())?;
            headers.try_append(name, value).map_err(|_| invalid())?;
        }

        // Add the default headers. An empty value in the action removes the header.
        for (name, default) in [(USER_AGENT, user_agent), (ACCEPT, "*/*"), (HOST, "")] {
            let value = headers
                .entry(&name)
                .or_insert(HeaderValue::from_static(default));
            if value.is_empty() {
                headers.remove(name);
            }
        }

        Ok(Self {
            url,
            headers,
            h2c: action.protocol.as_deref() == Some("HTTP2"),
        })
    }

    /// Sends the request of a probe.
    pub(super) async fn probe(mut self, dialer: Dialer<'_>) -> ProbeResult {
        let response = match self.get(dialer).await {
            Ok(response) => response,
            Err(error) => {
                let error = GetError {
                    url: self.url,
                    error,
                };
                return ProbeResult::Failure(error.to_string());
            }
        };

        match response.status().as_u16() {
            200..300 => ProbeResult::Success,
            300..400 => {
                let body = response.body();
                ProbeResult::Warning(format!("Probe terminated redirects, Response body: {body}"))
            }
            status => ProbeResult::Failure(format!("HTTP probe failed with statuscode: {status}")),
        }
    }

    /// Sends the request of a hook, which succeeds with any status code. If the server does not
    /// speak TLS, sends it again without TLS and credentials, and returns a warning.
    pub(super) async fn call_hook(
        mut self,
        dialer: Dialer<'_>,
    ) -> Result<Option<String>, GetError> {
        let Err(error) = self.get(dialer).await else {
            return Ok(None);
        };

        let mut plaintext_request = self.clone();
        plaintext_request.headers.remove(AUTHORIZATION);
        if tls::is_plaintext_response(&error)
            && plaintext_request.url.set_scheme("http").is_ok()
            && plaintext_request
                .url
                .set_port(self.url.port_or_known_default())
                .is_ok()
            && plaintext_request.get(dialer).await.is_ok()
        {
            let host = self.url.authority();
            return Ok(Some(format!(
                "request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP \
                 succeeded"
            )));
        }
        Err(GetError {
            url: self.url,
            error,
        })
    }

    async fn get(&mut self, dialer: Dialer<'_>) -> io::Result<Response<String>> {
        let timeout = dialer.timeout;
        let outcome = tokio::time::timeout(timeout, Box::pin(self.follow_redirects(dialer))).await;
        outcome.map_err(|_| {
            io::Error::other(format!(
                "context deadline exceeded (no response within {timeout:?})"
            ))
        })?
    }

    /// Follows redirects to the same host, with any port and scheme. A redirect to another host is
    /// returned as the response.
    async fn follow_redirects(&mut self, dialer: Dialer<'_>) -> io::Result<Response<String>> {
        for _ in 0..MAX_REQUESTS {
            let response = self.round_trip(dialer).await?;
            let is_redirect = matches!(response.status().as_u16(), 301..=303 | 307 | 308);
            let location = match response.headers().get(LOCATION) {
                Some(location) if is_redirect && !location.is_empty() => location,
                _ => return Ok(response),
            };

            let location = String::from_utf8_lossy(location.as_bytes());
            let next = self.url.join(&location).map_err(|error| {
                io::Error::other(format!(
                    "failed to parse Location header {location:?}: {error}"
                ))
            })?;
            if next.host() != self.url.host() {
                return Ok(response);
            }

            // The `Host` header of the action only applies to relative redirects.
            if Url::parse(&location).is_ok() {
                self.headers.remove(HOST);
            }
            self.url = next;
        }
        Err(io::Error::other(format!(
            "stopped after {MAX_REQUESTS} redirects"
        )))
    }

    /// Sends one request on a connection of its own.
    async fn round_trip(&self, dialer: Dialer<'_>) -> io::Result<Response<String>> {
        let tls_protocols: &[&str] = match self.url.scheme() {
            "https" => &["h2", "http/1.1"],
            "http" => &[],
            other => {
                return Err(io::Error::other(format!(
                    "unsupported protocol scheme {other:?}"
                )));
            }
        };
        let host = self
            .url
            .host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']']);
        let port = self.url.port_or_known_default().unwrap_or_default();
        let stream = dialer.connect(host, port, tls_protocols).await?;
        let is_http2 = match &stream {
            Either::Left(_) => self.h2c,
            Either::Right(tls) => {
                let (_, session) = tls.get_ref();
                session.alpn_protocol() == Some(b"h2")
            }
        };

        let request = self.request(is_http2).map_err(io::Error::other)?;
        let exchange = async {
            if is_http2 {
                let (mut sender, connection) =
                    http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
                let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
                return Ok(read_body(sender.send_request(request).await?).await);
            }

            let (mut sender, connection) = http1::Builder::new()
                .title_case_headers(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .ignore_invalid_headers_in_responses(true)
                .handshake(TokioIo::new(read_after_write(stream)))
                .await?;
            let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
            hyper::Result::Ok(read_body(sender.send_request(request).await?).await)
        };
        exchange.await.map_err(io::Error::other)
    }

    fn request(&self, is_http2: bool) -> http::Result<Request<Empty<Bytes>>> {
        let mut headers = self.headers.clone();
        let host = match headers.remove(HOST) {
            Some(host) => host,
            None => HeaderValue::try_from(&self.url[Position::BeforeHost..Position::AfterPort])?,
        };

        let mut uri = http::Uri::builder()
            .path_and_query(&self.url[Position::BeforePath..Position::AfterQuery]);
        if is_http2 {
            uri = uri.scheme(self.url.scheme()).authority(host.as_bytes());
        } else {
            headers.insert(HOST, host);
            headers
                .entry(CONNECTION)
                .or_insert(HeaderValue::from_static("close"));
        }

        let mut request = Request::get(uri.build()?).body(Empty::new())?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Delays reading until the request is written. Servers such as `echo … | nc -l` respond without
/// waiting for the request, and hyper refuses a response on an idle connection.
fn read_after_write(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
) -> impl AsyncRead + AsyncWrite + Send + Unpin {
    let (read, write) = tokio::io::split(stream);
    let written = CancellationToken::new();
    let read = written
        .clone()
        .cancelled_owned()
        .map(|()| ReaderStream::new(read))
        .flatten_stream()
        .boxed();
    tokio::io::join(
        StreamReader::new(read),
        InspectWriter::new(write, move |_| written.cancel()),
    )
}

/// Reads the start of the body, so that the server does not see a reset connection. Errors are
/// ignored: the status decides, and many servers end a TLS connection without `close_notify`.
async fn read_body(response: Response<Incoming>) -> Response<String> {
    let (head, mut body) = response.into_parts();
    let mut start = Vec::new();
    while start.len() < MAX_BODY_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        start.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    start.truncate(MAX_BODY_BYTES);
    Response::from_parts(head, String::from_utf8_lossy(&start).into_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::config::KubeletConfig;

    /// Starts an HTTP server on the loopback interface, and returns a request to it by name.
    async fn request(action: Value) -> HttpGet {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = Vec::with_capacity(8192);
                stream.read_buf(&mut head).await.unwrap();
                let response = match String::from_utf8_lossy(&head).split(' ').nth(1) {
                    Some("/ok?a=b%20c") => "200 OK",
                    Some("/to-ok") => "302 Found\r\nLocation: ok?a=b c",
                    Some("/to-error") => "308 Moved\r\nLocation: /error",
                    Some("/loop") => "302 Found\r\nLocation: /loop",
                    Some("/away") => "302 Found\r\nLocation: http://other.invalid/",
                    _ => "500 Error",
                };
                stream
                    .write_all(format!("HTTP/1.0 {response}\r\n\r\nbody").as_bytes())
                    .await
                    .unwrap();
            }
        });
        HttpGet::new(
            &serde_json::from_value(action).unwrap(),
            "localhost",
            port,
            "agent",
        )
        .unwrap()
    }

    #[tokio::test]
    async fn probes_follow_redirects_to_the_same_host() {
        let dialer = Dialer {
            node: &KubeletConfig::new("n", "", vec![]),
            timeout: Duration::from_secs(60),
        };
        for (path, expected) in [
            ("ok?a=b c", "Success"),
            ("/to-ok", "Success"),
            ("/to-error", "statuscode: 500"),
            ("/loop", "stopped after 10 redirects"),
            (
                "/away",
                "Warning(\"Probe terminated redirects, Response body: body",
            ),
        ] {
            let found = format!(
                "{:?}",
                request(json!({"path": path})).await.probe(dialer).await
            );
            assert!(found.contains(expected), "{path}: {found}");
        }
    }

    #[tokio::test]
    async fn hooks_accept_any_status_and_fall_back_to_http() {
        let dialer = Dialer {
            node: &KubeletConfig::new("n", "", vec![]),
            timeout: Duration::from_secs(60),
        };
        assert_eq!(
            request(json!({"path": "/error"}))
                .await
                .call_hook(dialer)
                .await
                .unwrap(),
            None
        );
        let warning = request(json!({"scheme": "HTTPS"}))
            .await
            .call_hook(dialer)
            .await;
        assert!(matches!(warning, Ok(Some(_))), "{warning:?}");
    }

    #[tokio::test]
    async fn headers_of_the_action_replace_the_defaults() {
        let headers = [
            ("accept", ""),
            ("User-Agent", "mine"),
            ("Host", "a.example"),
        ]
        .map(|(name, value)| json!({"name": name, "value": value}));
        let get = request(json!({"httpHeaders": headers})).await;
        let expected = r#"{"user-agent": "mine", "host": "a.example", "connection": "close"}"#;
        assert_eq!(
            format!("{:?}", get.request(false).unwrap().headers()),
            expected
        );
        assert_eq!(get.request(true).unwrap().uri(), "http://a.example/");
    }

    #[tokio::test]
    async fn early_response_is_read_after_the_request() {
        let (client, mut server) = tokio::io::duplex(16);
        server.write_u8(7).await.unwrap();
        let mut client = read_after_write(client);
        assert!(client.read_u8().now_or_never().is_none());
        client.write_u8(1).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    }

    #[test]
    fn too_many_headers_are_refused() {
        let action = HTTPGetAction {
            http_headers: Some(vec![Default::default(); MAX_HEADERS + 1]),
            ..HTTPGetAction::default()
        };
        assert!(
            HttpGet::new(&action, "localhost", 80, "agent")
                .is_err_and(|error| matches!(error, InvalidRequest::TooManyHeaders))
        );
    }
}
