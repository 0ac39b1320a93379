//! Tests of pulls from fake registries.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use cri::AuthConfig;
use parking_lot::Mutex;

use super::*;

/// Registry on loopback that requires a bearer token. It interrupts the first download of its layer in the middle. In
/// repositories below `slow/`, it only pauses there.
struct FakeRegistry {
    address: String,
    layer: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakeRegistry {
    fn start(blobs: BTreeMap<String, Vec<u8>>, manifest: Vec<u8>, layer: String) -> FakeRegistry {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let own = address.clone();
        let name = layer.clone();
        std::thread::spawn(move || {
            std::thread::scope(|scope| {
                for stream in listener.incoming().flatten() {
                    scope.spawn(|| handle_connection(stream, &own, &blobs, &manifest, &name, &log));
                }
            });
        });
        FakeRegistry {
            address,
            layer,
            requests,
        }
    }

    fn count(&self, part: &str) -> usize {
        self.requests
            .lock()
            .iter()
            .filter(|line| line.contains(part))
            .count()
    }
}

fn handle_connection(
    mut stream: TcpStream,
    own: &str,
    blobs: &BTreeMap<String, Vec<u8>>,
    manifest: &[u8],
    layer: &str,
    log: &Mutex<Vec<String>>,
) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    let mut range = None;
    let mut token = false;
    reader.read_line(&mut line)?;
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header)? <= 2 {
            break;
        }
        let header = header.to_ascii_lowercase();
        if let Some(from) = header.strip_prefix("range: bytes=") {
            range = from
                .split('-')
                .next()
                .and_then(|from| from.parse::<usize>().ok());
        }
        token |= header.trim() == "authorization: bearer secret";
    }
    let path = line.split(' ').nth(1).unwrap_or_default().to_owned();
    let was_interrupted = log.lock().iter().any(|line| line.contains(layer));
    if !path.starts_with("/token") && token {
        log.lock().push(format!("{path} {range:?}"));
    }
    let mut send = |status: &str, headers: &str, body: &[u8], content_length: usize| {
        write!(
            stream,
            "HTTP/1.1 {status}\r\nconnection: close\r\n{headers}content-length: {content_length}\r\n\r\n"
        )?;
        stream.write_all(body)
    };
    if path.starts_with("/token") {
        let body = br#"{"token":"secret","expires_in":300}"#;
        return send(
            "200 OK",
            "content-type: application/json\r\n",
            body,
            body.len(),
        );
    }
    if !token {
        let challenge =
            format!("www-authenticate: Bearer realm=\"http://{own}/token\",service=\"test\"\r\n");
        return send("401 Unauthorized", &challenge, b"", 0);
    }
    if path.contains("/manifests/v1") {
        let kind = "content-type: application/vnd.oci.image.manifest.v1+json\r\n";
        return send("200 OK", kind, manifest, manifest.len());
    }
    match path
        .rsplit('/')
        .next()
        .and_then(|digest| blobs.get_key_value(digest))
    {
        Some((digest, body)) if digest == layer && !was_interrupted => {
            let (first, rest) = body.split_at(body.len() / 2);
            send("200 OK", "", first, body.len())?;
            if !path.starts_with("/v2/slow/") {
                return Ok(());
            }
            // Give another pull time to request the same layer.
            std::thread::sleep(std::time::Duration::from_millis(500));
            stream.write_all(rest)
        }
        Some((_, body)) => match range {
            Some(from) => send("206 Partial Content", "", &body[from..], body.len() - from),
            None => send("200 OK", "", body, body.len()),
        },
        None if path == "/v2/" => send("200 OK", "", b"", 0),
        None => {
            let body = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
            send("404 Not Found", "", body, body.len())
        }
    }
}

fn start_registry() -> FakeRegistry {
    let noise: String = (0..200_000u32)
        .map(|n| char::from(b'a' + (n.wrapping_mul(2_654_435_761) >> 28) as u8))
        .collect();
    let plain = Layer::new().file("hello", &noise).bytes();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let layer = gzip.finish().unwrap();
    let config = format!(
        r#"{{"architecture":"{ARCHITECTURE}","os":"linux","config":{{"Cmd":["/hello"]}},
            "rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
        digest_of(&plain)
    );
    let manifest = format!(
        r#"{{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json",
            "config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{}","size":{}}},
            "layers":[{{"mediaType":"application/vnd.oci.image.layer.v1.tar+gzip","digest":"{}","size":{}}}]}}"#,
        digest_of(config.as_bytes()),
        config.len(),
        digest_of(&layer),
        layer.len()
    );
    let name = digest_of(&layer);
    let blobs = BTreeMap::from([
        (digest_of(config.as_bytes()), config.into_bytes()),
        (name.clone(), layer),
    ]);
    FakeRegistry::start(blobs, manifest.into_bytes(), name)
}

pub fn in_runtime<T>(work: impl std::future::Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

pub fn pull_is_authorized_resumed_and_shared() {
    let dir = tempfile::tempdir().unwrap();
    let images = store(&dir.path().join("content"), "node-1");
    let registry = start_registry();
    let name = format!("{}/team/hello:v1", registry.address);
    let (one, two) = in_runtime(async {
        futures::future::join(images.pull(&name, None), images.pull(&name, None)).await
    });
    let record = one.unwrap();
    assert_eq!(record.id, two.unwrap().id);
    assert_eq!(
        registry.count("/manifests/v1"),
        1,
        "two pulls of one image are one"
    );
    assert!(registry.count("Some(") >= 1, "the download was not resumed");
    assert_eq!(images.find(&name).unwrap().unwrap().id, record.id);
    assert!(record.digests[0].starts_with(&format!("{}/team/hello@sha256:", registry.address)));
    let text =
        std::fs::read_to_string(images.layers_dir().join(&record.layers[0]).join("hello")).unwrap();
    assert_eq!(text.len(), 200_000);
    assert_eq!(
        images.find(&record.digests[0]).unwrap().unwrap().id,
        record.id
    );
    assert!(
        Image::from(&*record).last_used_at.is_some(),
        "an image that has just come is not the oldest"
    );
}

pub fn nodes_with_shared_content_download_layer_once() {
    let dir = tempfile::tempdir().unwrap();
    let content = dir.path().join("content");
    let one = store(&content, "node-1");
    let two = store(&content, "node-2");
    let registry = start_registry();
    let name = format!("{}/slow/hello:v1", registry.address);
    let (first, second) = in_runtime(async {
        futures::future::join(one.pull(&name, None), two.pull(&name, None)).await
    });
    assert_eq!(first.unwrap().layers, second.unwrap().layers);
    assert_eq!(registry.count(&registry.layer), 1);
}

pub fn registry_error_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let images = store(&dir.path().join("content"), "node-1");
    let registry = start_registry();
    let name = format!("{}/team/hello:v2", registry.address);
    let error = in_runtime(images.pull(&name, None)).unwrap_err();
    assert!(
        matches!(&error, ImageError::Registry(text) if text.to_lowercase().contains("manifest unknown")),
        "{error:?}"
    );
    let free = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let error = in_runtime(images.pull(&format!("{free}/x:v1"), None)).unwrap_err();
    assert!(
        error.to_string().to_lowercase().contains("refused"),
        "{error}"
    );
}

/// Starts a server that answers each request head with a status line, further headers and a body. Returns its address.
pub fn serve(
    tls: Option<Arc<rustls::ServerConfig>>,
    respond: impl Fn(&str) -> (String, Vec<u8>) + Send + 'static,
) -> String {
    trait Stream: Read + Write {}
    impl<T: Read + Write> Stream for T {}
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream: Box<dyn Stream> = match tls.clone() {
                Some(tls) => Box::new(rustls::StreamOwned::new(
                    rustls::ServerConnection::new(tls).unwrap(),
                    stream,
                )),
                None => Box::new(stream),
            };
            let mut request = [0; 8192];
            let Ok(length) = stream.read(&mut request) else {
                continue;
            };
            let (head, body) = respond(&String::from_utf8_lossy(&request[..length]));
            let head = format!(
                "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                body.len()
            );
            // The client may have given up.
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    address
}

/// Answers requests for an image that has more layers than are downloaded in parallel, some of them equal.
fn serve_image(request: &str) -> (String, Vec<u8>) {
    let mut blobs = Blobs::default();
    let image =
        blobs.image(&["a", "b", "a", "a", "c"].map(|name| Layer::new().file(name, "").bytes()));
    let wanted = if request.contains("/manifests/v1") {
        image["digest"].as_str().unwrap()
    } else {
        request
    };
    let found = blobs
        .0
        .into_iter()
        .find(|(digest, _)| wanted.contains(digest));
    found.map_or(("404 Not Found".to_owned(), Vec::new()), |(_, body)| {
        ("200 OK".to_owned(), body)
    })
}

pub fn password_goes_only_to_the_registry() {
    let storage = serve(None, |request| {
        if request.contains("authorization") {
            ("400 Bad Request".to_owned(), Vec::new())
        } else {
            serve_image(request)
        }
    });
    let registry = serve(None, move |request| {
        if request.contains("Basic YTpi") {
            (
                format!(
                    "307 Moved\r\nlocation: http://{storage}{}",
                    request.split(' ').nth(1).unwrap()
                ),
                Vec::new(),
            )
        } else {
            (
                "401 Unauthorized\r\nwww-authenticate: Basic realm=\"r\"".to_owned(),
                Vec::new(),
            )
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let images = store(dir.path(), "n");
    let name = format!("{registry}/a:v1");
    let pull = |password: &str| {
        images.pull(
            &name,
            Some(AuthConfig {
                username: "a".into(),
                password: password.into(),
            }),
        )
    };
    let (right, wrong) = in_runtime(futures::future::join(pull("b"), pull("wrong")));
    assert_eq!(right.unwrap().layers.len(), 5);
    assert!(wrong.unwrap_err().to_string().contains("401"));
}

pub fn registry_cannot_refer_to_a_metadata_service() {
    let dir = tempfile::tempdir().unwrap();
    let images = store(dir.path(), "n");
    for head in [
        "401 Unauthorized\r\nwww-authenticate: Bearer realm=\"http://169.254.169.254/\"",
        "307 Moved\r\nlocation: http://169.254.169.254/",
    ] {
        let registry = serve(None, move |_| (head.to_owned(), Vec::new()));
        let error = in_runtime(images.pull(&format!("{registry}/a:v1"), None)).unwrap_err();
        assert!(error.to_string().contains("link-local"), "{error}");
    }
}

pub fn registries_file_sets_mirrors_and_tls() {
    // Another test may have installed it.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let dir = tempfile::tempdir().unwrap();
    let images = store(dir.path(), "n");
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let ca = dir.path().join("ca.pem");
    let key = dir.path().join("key.pem");
    std::fs::write(&ca, own.cert.pem()).unwrap();
    std::fs::write(&key, own.signing_key.serialize_pem()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(own.cert.der().clone()).unwrap();
    let tls = rustls::ServerConfig::builder()
        .with_client_cert_verifier(
            rustls::server::WebPkiClientVerifier::builder(roots.into())
                .build()
                .unwrap(),
        )
        .with_single_cert(
            vec![own.cert.der().clone()],
            own.signing_key.serialize_der().try_into().unwrap(),
        );
    let secure = serve(Some(tls.unwrap().into()), serve_image);
    let plain = serve(None, serve_image);
    let pull = |endpoint: String, tls: &str| {
        let file = format!(
            "mirrors: {{'*': {{endpoint: ['{endpoint}']}}}}\n\
             configs: {{'{secure}': {{tls: {{cert_file: {ca:?}, key_file: {key:?}, {tls}}}}}}}"
        );
        std::fs::write(dir.path().join("registries.yaml"), file).unwrap();
        in_runtime(images.pull("127.0.0.1:1/a:v1", None)).map_err(|error| error.to_string())
    };
    pull(format!("http://{plain}"), "").unwrap();
    pull(format!("https://{secure}"), &format!("ca_file: {ca:?}")).unwrap();
    pull(format!("https://{secure}"), "insecure_skip_verify: true").unwrap();
    for (host, expected) in [(&plain, "does not use TLS"), (&secure, "unknown CA")] {
        let error = pull(format!("https://{host}"), "").unwrap_err();
        assert!(
            error.contains(expected) && error.contains("registries.yaml"),
            "{error}"
        );
    }
}
