//! Tests of the client against servers on loopback.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use reqwest::Method;
use reqwest::header::HeaderMap;

use super::*;

/// Starts a server, and returns its origin. `respond` gets `METHOD PATH?QUERY AUTHORIZATION BODY`.
async fn serve(respond: impl Fn(&str) -> Response + Clone + Send + Sync + 'static) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());

    let handle = move |request: Request| async move {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let authorization = head
            .headers
            .get("authorization")
            .map_or("-", |it| it.to_str().unwrap());
        respond(
            format!(
                "{} {} {authorization} {}",
                head.method,
                head.uri,
                String::from_utf8_lossy(&body)
            )
            .trim(),
        )
    };
    tokio::spawn(async { axum::serve(listener, axum::Router::new().fallback(handle)).await });
    origin
}

fn redirect(location: &str) -> Response {
    (StatusCode::TEMPORARY_REDIRECT, [("location", location)]).into_response()
}

fn challenge(realm: &str) -> Response {
    let challenge = format!(r#"Bearer realm="{realm}",service="s""#);
    (StatusCode::UNAUTHORIZED, [("www-authenticate", challenge)]).into_response()
}

/// Answers with the request for a token as the token, and with the request that has a token.
fn echo(request: &str) -> Response {
    if request.contains("Bearer") {
        request.to_owned().into_response()
    } else if request.contains(" /token") {
        format!(r#"{{"token": "{request}"}}"#).into_response()
    } else {
        challenge("/token")
    }
}

async fn get(registry: &str, credentials: Option<Credentials>) -> Result<String, Error> {
    let config = Config {
        url: registry.parse().unwrap(),
        scope: "a".to_owned(),
        credentials,
        tls: TlsConfig::default(),
        read_timeout: None,
        localhost: None,
    };
    let response = Client::new(config)
        .unwrap()
        .send(Method::GET, "/v2/", HeaderMap::new(), Bytes::new())
        .await?;
    Ok(response.text().await.unwrap())
}

#[tokio::test]
async fn each_kind_of_credentials_yields_a_token() {
    let registry = serve(echo).await;
    for (credentials, token) in [
        (None, "GET /token?service=s&scope=a -"),
        (
            Some(Credentials::Password("a".into(), "b".into())),
            "GET /token?service=s&scope=a Basic YTpi",
        ),
        (
            Some(Credentials::IdentityToken("r".into())),
            "POST /token - grant_type=refresh_token&client_id=orlop&refresh_token=r&service=s&scope=a",
        ),
        (Some(Credentials::RegistryToken("t".into())), "t"),
    ] {
        assert_eq!(
            get(&registry, credentials).await.unwrap(),
            format!("GET /v2/ Bearer {token}")
        );
    }
}

#[tokio::test]
async fn credentials_do_not_follow_redirects() {
    let other = serve(echo).await;
    let target = other.clone();
    let redirects_all = serve(move |_| redirect(&target)).await;
    let redirects_tokens = serve(move |request| {
        if request.contains("/v2/") {
            echo(request)
        } else {
            redirect(&format!("{other}/token"))
        }
    })
    .await;

    for credentials in [
        Credentials::Password("a".into(), "b".into()),
        Credentials::IdentityToken("r".into()),
    ] {
        let anonymous = get(&redirects_all, Some(credentials.clone()))
            .await
            .unwrap();
        assert_eq!(anonymous, "GET / Bearer GET /token?service=s&scope=a -");
        assert_eq!(
            get(&redirects_tokens, Some(credentials)).await.unwrap(),
            "GET /v2/ Bearer GET /token -"
        );
    }
}

#[tokio::test]
async fn metadata_service_is_never_requested() {
    const METADATA: &str = "http://169.254.169.254/latest";
    let by_token_server = |request: &str| {
        if request.contains("/token") {
            redirect(METADATA)
        } else {
            challenge("/token")
        }
    };

    for registry in [
        serve(|_| challenge(METADATA)).await,
        serve(|_| redirect(METADATA)).await,
        serve(by_token_server).await,
    ] {
        let error = get(&registry, None).await.unwrap_err();
        assert!(
            matches!(&error, Error::Protocol(message) if message.contains("refers to")),
            "{error}"
        );
    }
}

#[tokio::test]
async fn redirects_are_limited() {
    let error = get(&serve(|_| redirect("/again")).await, None)
        .await
        .unwrap_err();
    assert!(
        error.to_string().ends_with("redirects too often"),
        "{error}"
    );
}
