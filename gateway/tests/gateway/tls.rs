//! TLS towards clients and backends.

use std::sync::Arc;

use gateway_core::model::{
    BackendTls, Certificate, ClientCertificate, ClientValidation, Filter, Protocol, Route,
    ServerTls, Service, StreamRoute,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::backend::Backend;
use crate::fixture::*;

const URI: &str = "spiffe://test/web";

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, name: &str) -> Certificate {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params
            .subject_alt_names
            .push(SanType::URI(URI.try_into().unwrap()));
        Certificate {
            chain_pem: params.signed_by(&key, &self.0).unwrap().pem(),
            key_pem: key.serialize_pem(),
        }
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        Arc::new(roots)
    }

    /// Connects to the gateway as a client that trusts this authority.
    async fn connect(
        &self,
        name: &str,
        alpn: &str,
        own: Option<&Certificate>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let builder = ClientConfig::builder().with_root_certificates(self.roots());
        let mut config = match own.map(parse) {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![alpn.into()];
        TlsConnector::from(Arc::new(config))
            .connect(name.to_owned().try_into().unwrap(), connect().await)
            .await
    }

    /// Returns the status of a request with HTTP/1.1. Empty if there is no response.
    async fn status(&self, server_name: &str, host: &str, own: Option<&Certificate>) -> String {
        let Ok(stream) = self.connect(server_name, "http/1.1", own).await else {
            return String::new();
        };
        exchange(stream, &get(host, "/"))
            .await
            .split(' ')
            .nth(1)
            .unwrap_or_default()
            .to_owned()
    }

    async fn backend(&self, name: &str, requires_client_certificate: bool) -> Backend {
        let verifier = if requires_client_certificate {
            WebPkiClientVerifier::builder(self.roots()).build().unwrap()
        } else {
            WebPkiClientVerifier::no_client_auth()
        };
        let (chain, key) = parse(&self.issue(name));
        let config = ServerConfig::builder()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key);
        Backend::with_tls(Some(TlsAcceptor::from(Arc::new(config.unwrap())))).await
    }
}

fn parse(certificate: &Certificate) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let chain = vec![CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes()).unwrap()];
    (
        chain,
        PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap(),
    )
}

fn server_tls(certificates: &[&str]) -> ServerTls {
    ServerTls {
        certificates: certificates.iter().map(|name| name.to_string()).collect(),
        client_validation: None,
    }
}

fn stream_routes(service: &str) -> Vec<StreamRoute> {
    vec![StreamRoute {
        name: service.into(),
        hostnames: Vec::new(),
        backends: backends(service),
    }]
}

pub async fn server_name_selects_certificate_and_protocol() {
    let ca = Authority::new();
    let next_ca = Authority::new();
    let plain = Backend::start().await;
    let encrypted = ca.backend("passthrough.test", false).await;
    let hosts = vec![
        (
            "*.test",
            Protocol::Https(server_tls(&["broken", "a", "b"]), vec![route("web")]),
        ),
        (
            "passthrough.test",
            Protocol::TlsPassthrough(stream_routes("encrypted")),
        ),
        (
            "terminate.test",
            Protocol::TlsTerminate(server_tls(&["terminate"]), stream_routes("web")),
        ),
    ];
    let mut config = config(hosts, service(&[plain.address]));
    config.listeners.push(listener(
        "127.0.0.1:81",
        vec![("", Protocol::Tcp(stream_routes("web")))],
    ));
    config
        .services
        .insert("encrypted".into(), service(&[encrypted.address]));
    config.certificates.extend(
        ["a", "b", "terminate"].map(|name| (name.into(), ca.issue(&format!("{name}.test")))),
    );
    let broken = Certificate {
        key_pem: ca.issue("other").key_pem,
        ..ca.issue("a.test")
    };
    config.certificates.insert("broken".into(), broken);
    let gateway = Gateway::start(config.clone()).await;

    let stream = ca.connect("a.test", "h2", None).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let mut client = Client::http2(stream).await;
    assert_eq!(
        client.post("/", "").await.headers()["echo-x-forwarded-proto"],
        "https"
    );
    for name in ["b.test", "passthrough.test", "terminate.test"] {
        assert_eq!(ca.status(name, name, None).await, "200", "{name}");
    }
    assert_eq!(encrypted.requests().len(), 1);
    assert_eq!(ca.status("other.org", "other.org", None).await, "");
    let tcp = exchange(
        TcpStream::connect("127.0.0.1:81").await.unwrap(),
        &get("a.test", "/"),
    )
    .await;
    assert!(
        tcp.starts_with("HTTP/1.1 200") && !tcp.contains("forwarded"),
        "{tcp}"
    );

    config
        .certificates
        .insert("a".into(), next_ca.issue("a.test"));
    gateway.configure(config);
    until(async || next_ca.status("a.test", "a.test", None).await == "200").await;
    assert_eq!(client.post("/", "").await.status(), 200);
}

pub async fn client_certificates_are_validated() {
    let ca = Authority::new();
    let backend = Backend::start().await;
    let https = |ca_pem, insecure_fallback| {
        let client_validation = Some(ClientValidation {
            ca_pem,
            insecure_fallback,
            policy: None,
        });
        Protocol::Https(
            ServerTls {
                client_validation,
                ..server_tls(&["all"])
            },
            vec![route("web")],
        )
    };
    let hosts = vec![
        ("strict.a.test", https(ca.0.pem(), false)),
        ("fallback.a.test", https(ca.0.pem(), true)),
        ("invalid.a.test", https(String::new(), false)),
    ];
    let mut config = config(hosts, service(&[backend.address]));
    config
        .certificates
        .insert("all".into(), ca.issue("*.a.test"));
    let _gateway = Gateway::start(config).await;
    let valid = ca.issue("client");
    let foreign = Authority::new().issue("client");
    for (server_name, host, certificate, expected) in [
        ("strict", "strict", Some(&valid), "200"),
        ("strict", "strict", Some(&foreign), ""),
        ("strict", "strict", None, ""),
        ("fallback", "fallback", Some(&foreign), "200"),
        ("fallback", "strict", None, "421"),
        ("invalid", "invalid", Some(&valid), ""),
    ] {
        let status = ca
            .status(
                &format!("{server_name}.a.test"),
                &format!("{host}.a.test"),
                certificate,
            )
            .await;
        assert_eq!(status, expected, "{server_name} {host}");
    }
}

pub async fn client_certificates_are_required_for_each_request() {
    let ca = Authority::new();
    let other_ca = Authority::new();
    let backend = Backend::start().await;
    let policy = |ca: &Authority| ClientCertificate {
        ca_pem: ca.0.pem(),
        ..ClientCertificate::default()
    };
    let https = |host: Option<ClientCertificate>, own: Option<ClientCertificate>| {
        let filters = Vec::from_iter(own.map(Filter::ClientCertificate));
        let tls = ServerTls {
            client_validation: host.map(Into::into),
            ..server_tls(&["all"])
        };
        Protocol::Https(
            tls,
            vec![Route {
                filters,
                ..route("web")
            }],
        )
    };
    let named = ClientCertificate {
        subject_pattern: Some("^CN=ann$".into()),
        ..policy(&ca)
    };
    let hosts = vec![
        ("a.test", https(Some(policy(&ca)), None)),
        ("open.a.test", https(None, None)),
        ("route.a.test", https(None, Some(policy(&ca)))),
        (
            "other.a.test",
            https(Some(policy(&other_ca)), Some(policy(&ca))),
        ),
        ("named.a.test", https(Some(named), None)),
    ];
    let mut config = config(hosts, service(&[backend.address]));
    config.certificates.extend([
        ("all".into(), ca.issue("*.a.test")),
        ("a".into(), ca.issue("a.test")),
    ]);
    if let Protocol::Https(tls, _) = &mut config.listeners[0].hosts[0].protocol {
        tls.certificates = vec!["a".into()];
    }
    let _gateway = Gateway::start(config).await;
    let valid = ca.issue("client");
    let foreign = other_ca.issue("client");
    for (server_name, certificate, expected) in [
        ("a.test", Some(&foreign), "400"),
        ("a.test", None, "400"),
        ("route.a.test", Some(&valid), "400"),
        ("other.a.test", Some(&foreign), "400"),
        ("named.a.test", Some(&valid), "403"),
    ] {
        assert_eq!(
            ca.status(server_name, server_name, certificate).await,
            expected,
            "{server_name}"
        );
    }
    // A browser reuses a connection of HTTP/2 for other hosts. The client asks for `a.test`.
    let mut coalesced = Client::http2(ca.connect("open.a.test", "h2", None).await.unwrap()).await;
    assert_eq!(coalesced.post("/", "").await.status(), 421);
    assert!(backend.requests().is_empty());
    let mut client = Client::http2(ca.connect("a.test", "h2", Some(&valid)).await.unwrap()).await;
    let response = client.post("/", "").await;
    assert_eq!(response.headers()["echo-ssl-client-verify"], "SUCCESS");
    assert_eq!(
        response.headers()["echo-ssl-client-subject-dn"],
        "CN=rcgen self signed cert"
    );
}

pub async fn backend_certificates_are_validated() {
    let ca = Authority::new();
    let backend = ca.backend("web.test", true).await;
    let valid = BackendTls {
        skip_verification: false,
        server_name: "web.test".into(),
        ca_pem: ca.0.pem(),
        subject_alt_names: Vec::new(),
        client_certificate: Some("client".into()),
    };
    let named = |server_name: &str, names: &[&str]| {
        let subject_alt_names = names.iter().map(|name| name.to_string()).collect();
        BackendTls {
            server_name: server_name.into(),
            subject_alt_names,
            ..valid.clone()
        }
    };
    let cases = [
        (valid.clone(), 200),
        (named("other.test", &[]), 503),
        (named("other.test", &["x.test", "web.test"]), 200),
        (named("other.test", &[URI]), 200),
        (named("web.test", &["spiffe://test/other"]), 503),
        (
            BackendTls {
                ca_pem: Authority::new().0.pem(),
                ..valid.clone()
            },
            503,
        ),
        (
            BackendTls {
                ca_pem: String::new(),
                ..valid.clone()
            },
            503,
        ),
        (
            BackendTls {
                skip_verification: true,
                ca_pem: String::new(),
                server_name: String::new(),
                ..valid.clone()
            },
            200,
        ),
        (
            BackendTls {
                client_certificate: None,
                ..valid.clone()
            },
            503,
        ),
    ];
    let names: Vec<String> = (0..cases.len())
        .map(|index| format!("case-{index}"))
        .collect();
    let hosts = names
        .iter()
        .map(|name| (name.as_str(), Protocol::Http(vec![route(name)])));
    let mut config = config(hosts.collect(), Service::default());
    config
        .certificates
        .insert("client".into(), ca.issue("gateway"));
    for (name, (tls, _)) in names.iter().zip(&cases) {
        config.services.insert(
            name.clone(),
            Service {
                tls: Some(tls.clone()),
                ..service(&[backend.address])
            },
        );
    }
    let _gateway = Gateway::start(config).await;
    for (name, (_, status)) in names.iter().zip(cases) {
        let response = exchange(connect().await, &get(name, "/")).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{name}: {response}"
        );
    }
}

pub async fn acme_challenge_has_its_own_certificate() {
    let ca = Authority::new();
    let mut config = config(
        vec![("", Protocol::Https(server_tls(&[]), Vec::new()))],
        Service::default(),
    );
    config
        .acme
        .tls_alpn01
        .insert("a.test".into(), ca.issue("a.test"));
    let mut params = CertificateParams::new(["b.test".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    params
        .custom_extensions
        .push(rcgen::CustomExtension::new_acme_identifier(&[0; 32]));
    let real = Certificate {
        chain_pem: params.self_signed(&key).unwrap().pem(),
        key_pem: key.serialize_pem(),
    };
    config.acme.tls_alpn01.insert("b.test".into(), real);
    let _gateway = Gateway::start(config).await;
    let stream = ca.connect("a.test", "acme-tls/1", None).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"acme-tls/1"[..]));
    assert!(ca.connect("a.test", "http/1.1", None).await.is_err());
    // This client does not know the extension of a real challenge, but its error shows that it was
    // sent.
    let error = ca.connect("b.test", "acme-tls/1", None).await.unwrap_err();
    assert!(
        error.to_string().contains("UnsupportedCriticalExtension"),
        "{error}"
    );
}
