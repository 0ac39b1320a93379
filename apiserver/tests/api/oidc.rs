//! OIDC authentication with an issuer on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, atomic::AtomicUsize, atomic::Ordering};

use apiserver::oidc::config::OidcOptions;
use apiserver::pki::CertificateAuthority;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::support::Cluster;

/// Issuer of ID tokens.
pub struct Issuer {
    url: String,
    key: Mutex<EcdsaKeyPair>,
    /// Number of times that the keys were fetched.
    fetches: AtomicUsize,
}

fn new_key() -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let document =
        EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).expect("a key");
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref(), &random)
        .expect("a key")
}

impl Issuer {
    /// Starts an HTTPS server with the issuer's documents, which runs until the test ends.
    async fn start(ca: &CertificateAuthority) -> Arc<Issuer> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .expect("a port");
        let address: SocketAddr = listener.local_addr().expect("an address");
        let issued = ca
            .issue_server(&[Ipv4Addr::LOCALHOST.to_string()])
            .expect("a certificate");
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert_der.clone()], issued.key_der())
        .expect("a certificate");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let issuer = Arc::new(Issuer {
            url: format!("https://{address}"),
            key: Mutex::new(new_key()),
            fetches: AtomicUsize::new(0),
        });
        let served = issuer.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let issuer = served.clone();
                let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
                    let document = issuer.document(request.uri().path());
                    async move {
                        Ok::<_, std::convert::Infallible>(Response::new(Full::<Bytes>::from(
                            document.to_string(),
                        )))
                    }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        });
        issuer
    }

    fn document(&self, path: &str) -> Value {
        if path == "/.well-known/openid-configuration" {
            return json!({"issuer": self.url, "jwks_uri": format!("{}/keys", self.url)});
        }
        self.fetches.fetch_add(1, Ordering::SeqCst);
        let key = self.key.lock();
        let point = key.public_key().as_ref();
        json!({"keys": [{"kty": "EC", "crv": "P-256", "use": "sig", "kid": BASE64.encode(&point[1..9]),
            "x": BASE64.encode(&point[1..33]), "y": BASE64.encode(&point[33..])}]})
    }

    pub fn token(&self, user: &str, seconds: i64) -> String {
        let key = self.key.lock();
        let header =
            json!({"alg": "ES256", "kid": BASE64.encode(&key.public_key().as_ref()[1..9])});
        let claims = json!({"iss": self.url, "aud": "cluster", "sub": user, "groups": ["dev"],
            "exp": jiff::Timestamp::now().as_second() + seconds});
        let message = format!(
            "{}.{}",
            BASE64.encode(header.to_string()),
            BASE64.encode(claims.to_string())
        );
        let signature = key
            .sign(&SystemRandom::new(), message.as_bytes())
            .expect("a signature");
        format!("{message}.{}", BASE64.encode(signature.as_ref()))
    }
}

/// Starts an issuer, and a cluster that trusts it.
pub async fn cluster_with_issuer() -> (Cluster, Arc<Issuer>) {
    let dir = tempfile::tempdir().expect("temporary folder");
    let issuer_ca = CertificateAuthority::load_or_create(dir.path()).expect("a CA");
    let issuer = Issuer::start(&issuer_ca).await;
    let flags = OidcOptions {
        issuer_url: issuer.url.clone(),
        client_id: "cluster".into(),
        username_prefix: Some("corp:".into()),
        groups_claim: Some("groups".into()),
        groups_prefix: Some("corp:".into()),
        signing_algorithms: vec!["ES256".into()],
        authority: Some(issuer_ca.ca_pem().to_owned()),
        ..OidcOptions::default()
    };
    let trusted = flags.issuer().expect("an issuer");
    (
        Cluster::start_with(|options| options.issuers = vec![trusted]).await,
        issuer,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_tokens_authenticate_users() {
    let (cluster, issuer) = cluster_with_issuer().await;
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});

    // The first token is accepted even if the keys have not been fetched yet.
    let mut client = cluster
        .client(None)
        .await
        .with_token(&issuer.token("jane", 60));
    let (status, response) = client.post(path, &review).await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
    assert_eq!(response["status"]["userInfo"]["username"], "corp:jane");
    assert!(
        response["status"]["userInfo"]["groups"]
            .as_array()
            .expect("groups")
            .contains(&"corp:dev".into())
    );

    // The user has no permissions by default.
    let (status, _) = client.get("/api/v1/namespaces/default/pods").await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    let mut expired = cluster
        .client(None)
        .await
        .with_token(&issuer.token("jane", -1));
    assert_eq!(
        expired.post(path, &review).await.0,
        StatusCode::UNAUTHORIZED
    );

    // Tokens with unpublished keys are rejected, and the issuer is not called for each of them.
    let published_key = std::mem::replace(&mut *issuer.key.lock(), new_key());
    let forged = issuer.token("jane", 60);
    *issuer.key.lock() = published_key;
    for _ in 0..5 {
        let mut client = cluster.client(None).await.with_token(&forged);
        assert_eq!(
            client.text(Method::GET, "/api", "").await.0,
            StatusCode::UNAUTHORIZED
        );
    }
    let fetches = issuer.fetches.load(Ordering::SeqCst);
    assert!(fetches <= 2, "fetched {fetches} times");
    cluster.stop().await;
}
