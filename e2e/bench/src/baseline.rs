//! Baseline server: axum and rustls with constant responses. The difference to it is the cost of Orlop's own code.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use futures::StreamExt;
use http::{Method, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::broadcast;
use tokio_rustls::TlsAcceptor;

use crate::server::Server;
use crate::target::Target;

/// Size of a ConfigMap with 1 KiB of data. API servers add about 200 bytes of managed fields.
const OBJECT_BYTES: usize = 1400;
/// Number of objects in a list.
const LIST_OBJECTS: usize = 1000;

/// Constant responses, and the channel that triggers watch events.
struct Constant {
    object: Bytes,
    list: Bytes,
    line: Bytes,
    notify: broadcast::Sender<()>,
}

/// Starts this executable as a baseline server, in a separate process so that its CPU time can be measured.
pub async fn start(folder: &Path) -> Result<Server> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(["baseline-server", "--folder", &folder.to_string_lossy()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let pid = child
        .id()
        .context("the baseline server exited immediately")?;
    let stdout = child.stdout.take().context("no standard output")?;
    let address = BufReader::new(stdout)
        .lines()
        .next_line()
        .await?
        .context("the baseline server printed no address")?;
    let ca = std::fs::read(folder.join("baseline.crt"))?;
    Ok(Server::new(
        Target::new(address, pid, &ca, None)?,
        vec![child],
    ))
}

/// Prints the server's address and serves requests until the process is killed.
pub async fn serve(folder: &Path) -> Result<()> {
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned(), "localhost".to_owned()])?
        .self_signed(&key)?;
    std::fs::write(folder.join("baseline.crt"), certificate.pem())?;
    let mut tls = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()?
    .with_no_client_auth()
    .with_single_cert(
        vec![certificate.der().clone()],
        PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())?,
    )?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    let router = router();
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let acceptor = acceptor.clone();
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            // Errors mean that the client has disconnected.
            if let Ok(stream) = acceptor.accept(stream).await {
                auto::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service)
                    .await
                    .ok();
            }
        });
    }
}

fn router() -> Router {
    let json = |size: usize| {
        let start = r#"{"metadata":{"resourceVersion":"1"},"data":""#;
        format!("{start}{}\"}}", "x".repeat(size - start.len() - 2))
    };
    let constant = Constant {
        object: json(OBJECT_BYTES).into(),
        list: json(OBJECT_BYTES * LIST_OBJECTS).into(),
        line: format!("{}\n", json(OBJECT_BYTES)).into(),
        notify: broadcast::channel(1 << 16).0,
    };
    Router::new()
        .fallback(respond)
        .with_state(Arc::new(constant))
}

/// Responds to the same requests as an API server. Each POST is an event for all watches.
async fn respond(
    State(constant): State<Arc<Constant>>,
    method: Method,
    uri: Uri,
    _body: Bytes,
) -> Body {
    if method == Method::POST {
        // Fails if there are no watchers, as in most runs.
        constant.notify.send(()).ok();
    } else if uri
        .query()
        .is_some_and(|query| query.starts_with("watch=true"))
    {
        return watch(&constant);
    } else if uri.path().ends_with("/configmaps") {
        return constant.list.clone().into();
    }
    constant.object.clone().into()
}

fn watch(constant: &Constant) -> Body {
    let notified =
        futures::stream::unfold(constant.notify.subscribe(), |mut receiver| async move {
            receiver.recv().await.ok().map(|()| ((), receiver))
        });
    let line = constant.line.clone();
    Body::from_stream(notified.map(move |()| Ok::<_, std::convert::Infallible>(line.clone())))
}
