//! HTTP routes, and the checks of `Host` and `Origin` that come before all of them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use client::Client;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use kubectl::client_config::text_at;
use kubectl::error::{Result, message};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use url::Url;

use crate::login::Logins;
use crate::login::oidc::Provider;
use crate::session::Session;
use crate::stream::error_text;
use crate::{assets, connection};

/// Maximum size of the body of a request.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Subprotocol of the WebSocket. A browser cannot set other headers, so it offers its login token as a second one.
const SUBPROTOCOL: &str = "orlop";

/// Headers of each response that does not set them itself.
const DEFAULT_HEADERS: &[(&str, &str)] = &[
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
/// Further default headers, which mean nothing for scripts and style sheets.
const DOCUMENT_HEADERS: &[(&str, &str)] = &[
    (
        "content-security-policy",
        "default-src 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
];

/// State of all routes.
pub struct Server {
    /// The only origin that is served, such as `http://127.0.0.1:8001`.
    origin: String,
    logins: Logins,
    team: Option<Team>,
}

/// What `orlop ui serve` needs to log users in.
pub struct Team {
    /// Address and CA of the API server.
    pub without_credentials: Client,
    pub oidc: Option<Arc<Provider>>,
}

impl Team {
    /// Maximum duration of a login.
    pub const LOGIN_TIME: Duration = Duration::from_hours(24);

    /// Returns a session if the API server accepts the token.
    async fn session(&self, token: &str) -> Result<Arc<Session>> {
        let session = Session::open(self.without_credentials.with_token(token)?, None).await?;
        if session.user == "system:anonymous" {
            return message("the API server does not accept the token");
        }
        // Otherwise each pod could log in, and its stolen token would work wherever the page can be reached.
        if session.is_pod {
            return message("the token of a pod cannot log in; use `orlop ui link`");
        }
        Ok(Arc::new(session))
    }
}

// === impl Server ===

impl Server {
    pub fn new(url: &Url, logins: Logins, team: Option<Team>) -> Self {
        Self {
            origin: url.origin().ascii_serialization(),
            logins,
            team,
        }
    }

    pub fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/login/{step}", post(login))
            .route("/socket", get(socket))
            .fallback(get(assets::serve))
            .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
            .layer(middleware::from_fn_with_state(Arc::clone(&self), guard))
            .with_state(self)
    }

    /// Returns a one-time link. Its code is in the fragment, which reaches neither proxies nor link previews.
    pub fn link(&self, session: Arc<Session>) -> Result<String> {
        Ok(format!(
            "{}/#code={}",
            self.origin,
            self.logins.add_code(session)?
        ))
    }

    async fn login_step(&self, step: &str, body: &Value) -> Result<Value> {
        let token = text_at(body, "/token");
        let code = text_at(body, "/code");
        let oidc = self.team.as_ref().and_then(|team| team.oidc.as_ref());
        Ok(match (step, &self.team, oidc) {
            ("state", team, _) => {
                json!({"valid": self.logins.get(token).is_some(), "team": team.is_some(), "oidc": oidc.is_some()})
            }
            ("code", ..) => self.logins.redeem(code)?.into(),
            ("end", ..) => self.logins.end(token).into(),
            ("link", Some(team), _) => self.link(team.session(token).await?)?.into(),
            ("oidc-start", _, Some(oidc)) => oidc.start(),
            ("oidc-finish", Some(team), Some(oidc)) => {
                let tokens = oidc.finish(code, text_at(body, "/verifier")).await?;
                let session = team.session(&tokens.id_token).await?;
                tokio::spawn(Arc::clone(oidc).keep_refreshed(tokens, Arc::downgrade(&session)));
                self.logins.add(session)?.into()
            }
            _ => return message("this way to log in is not enabled"),
        })
    }
}

async fn guard(State(server): State<Arc<Server>>, request: Request, next: Next) -> Response {
    let mut response = if is_from_origin(&server.origin, request.method(), request.headers()) {
        next.run(request).await
    } else {
        (
            StatusCode::FORBIDDEN,
            "Forbidden: use the address that `orlop ui` has printed\n",
        )
            .into_response()
    };
    let media_type = response
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok()?.split(';').next());
    let further = if matches!(media_type, Some("text/javascript" | "text/css")) {
        &[]
    } else {
        DOCUMENT_HEADERS
    };
    for &(name, value) in DEFAULT_HEADERS.iter().chain(further) {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Whether a request is for the host of `origin`, which excludes DNS rebinding, and is not sent by another origin.
fn is_from_origin(origin: &str, method: &Method, headers: &HeaderMap) -> bool {
    let host = origin.split_once("://").map_or(origin, |(_, host)| host);
    let only_reads_a_file = method.is_safe() && !headers.contains_key(header::UPGRADE);
    headers.get(header::HOST).is_some_and(|value| value == host)
        && headers
            .get(header::ORIGIN)
            .map_or(only_reads_a_file, |value| value == origin)
}

async fn login(
    State(server): State<Arc<Server>>,
    Path(step): Path<String>,
    body: Bytes,
) -> Response {
    let Ok(body) = serde_json::from_slice(&body) else {
        return (StatusCode::BAD_REQUEST, "the body is not JSON").into_response();
    };
    match server.login_step(&step, &body).await {
        Ok(value) => (
            [(header::CONTENT_TYPE, "application/json")],
            value.to_string(),
        )
            .into_response(),
        Err(error) => (StatusCode::FORBIDDEN, error_text(&error)).into_response(),
    }
}

async fn socket(State(server): State<Arc<Server>>, mut request: Request) -> Response {
    let offered = request
        .headers()
        .get(header::SEC_WEBSOCKET_PROTOCOL)
        .and_then(|value| value.to_str().ok());
    let Some(login) =
        offered.and_then(|protocols| server.logins.get(protocols.rsplit(',').next()?.trim()))
    else {
        return (StatusCode::FORBIDDEN, "not logged in").into_response();
    };
    let Ok(permit) = Arc::clone(&login.quota.connections).try_acquire_owned() else {
        return (StatusCode::TOO_MANY_REQUESTS, "too many tabs are open").into_response();
    };
    let Ok(mut response) = create_response_with_body(&request, Body::empty) else {
        return (StatusCode::BAD_REQUEST, "expected a WebSocket handshake").into_response();
    };
    response.headers_mut().insert(
        header::SEC_WEBSOCKET_PROTOCOL,
        HeaderValue::from_static(SUBPROTOCOL),
    );
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            connection::serve(upgraded, login).await;
        }
        drop(permit);
    });
    response
}

#[test]
fn other_hosts_and_origins_are_refused() {
    let allows = |method, headers: &[(&'static str, &'static str)]| {
        let header = |&(name, value)| {
            (
                http::HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        is_from_origin(
            "http://127.0.0.1:81",
            &method,
            &headers.iter().map(header).collect(),
        )
    };
    let host = ("host", "127.0.0.1:81");
    assert!(
        allows(Method::GET, &[host])
            && allows(Method::POST, &[host, ("origin", "http://127.0.0.1:81")])
    );
    assert!(!allows(Method::GET, &[]) && !allows(Method::GET, &[("host", "rebound.example:81")]));
    assert!(
        !allows(Method::POST, &[host]) && !allows(Method::GET, &[host, ("upgrade", "websocket")])
    );
    for origin in [
        "null",
        "http://127.0.0.1:810",
        "http://127.0.0.1",
        "https://127.0.0.1:81",
    ] {
        assert!(
            !allows(Method::GET, &[host, ("origin", origin)]),
            "{origin}"
        );
    }
}
