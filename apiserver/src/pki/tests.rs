//! Tests of the CA and its key files.

use std::os::unix::fs::PermissionsExt as _;

use admin_types::certificates::{ids, issuer_of, validity};
use rcgen::DnType;

use super::*;

/// Returns the keyrings during a rotation: the next CA is staged, then in use, then the previous CA
/// is dropped.
fn rotation_steps(ca: &CertificateAuthority) -> [Keyring; 3] {
    let now = jiff::Timestamp::now();
    let mut staged = ca.keyring();
    staged.ca.stage(ca.new_ca().expect("created"), 0);
    staged.token_key.stage(new_token_key().expect("created"), 0);
    let mut active = staged.clone();
    let next = active.ca.next.take().expect("staged").key;
    let key = std::mem::replace(&mut active.ca.current, next);
    active.ca.retired = vec![apiserver_core::keyring::RetiredKey { key, until: now }];
    let mut dropped = active.clone();
    dropped.ca.retired.clear();
    [staged, active, dropped]
}

/// Whether a client that trusts `roots` accepts the certificate of a server.
fn accepted(roots: &RootCertStore, issued: &IssuedCert) -> bool {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(
        Arc::new(roots.clone()),
        provider,
    )
    .build()
    .expect("a verifier");
    let chain = issued.chain();
    let name = rustls::pki_types::ServerName::try_from("kubernetes").expect("a name");
    let now = rustls::pki_types::UnixTime::now();
    rustls::client::danger::ServerCertVerifier::verify_server_cert(
        &*verifier,
        &chain[0],
        &chain[1..],
        &name,
        &[],
        now,
    )
    .is_ok()
}

#[test]
fn clients_that_trust_the_previous_ca_accept_servers_until_it_is_dropped() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let server = || ca.issue_server(&[]).expect("issued");
    let before = ca.roots().expect("roots");
    let old_server = server();
    let old_signer = ca.signing_keys()[0].id().to_owned();
    let [staged, active, dropped] = rotation_steps(&ca);

    assert!(ca.apply_keyring(&staged).expect("applied"));
    assert!(
        !ca.apply_keyring(&staged).expect("applied"),
        "nothing has changed"
    );
    assert_eq!(
        server().issuer,
        old_server.issuer,
        "the next CA is not used yet"
    );
    assert_eq!(ca.signing_keys()[0].id(), old_signer);
    assert_eq!(ca.signing_keys().len(), 2);
    let both = ca.roots().expect("roots");

    ca.apply_keyring(&active).expect("applied");
    let new_server = server();
    assert_eq!(new_server.issuer, active.ca.current.id);
    assert!(
        accepted(&before, &new_server),
        "by the cross-signed certificate"
    );
    assert!(accepted(&both, &new_server) && accepted(&both, &old_server));
    assert!(accepted(&ca.roots().expect("roots"), &old_server));
    assert_eq!(ids(&ca.ca_pem()).len(), 2);
    assert_eq!(
        issuer_of(&new_server.cert_pem, &ca.ca_pem()),
        Some(new_server.issuer)
    );
    assert_eq!(
        issuer_of(&old_server.cert_pem, &ca.ca_pem()),
        Some(old_server.issuer.clone())
    );

    ca.apply_keyring(&dropped).expect("applied");
    assert!(
        !accepted(&before, &server()),
        "the cross-signed certificate is gone"
    );
    assert!(!accepted(&ca.roots().expect("roots"), &old_server));
    assert!(accepted(&ca.roots().expect("roots"), &server()));

    // The next start loads the keyring, and the separate key files are gone.
    let reloaded = CertificateAuthority::load_or_create(dir.path()).expect("loaded");
    assert!(reloaded.keyring() == dropped);
    assert!(!dir.path().join("ca.key").exists() && !dir.path().join("sa.key").exists());
    let bundle = std::fs::read_to_string(dir.path().join("ca.crt")).expect("a bundle");
    assert_eq!(ids(&bundle), [dropped.ca.current.id]);
}

#[test]
fn reload_applies_changes_of_another_process() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let other = CertificateAuthority::load_or_create(dir.path()).expect("loaded");
    let mut changes = other.changes();
    other.reload().expect("read");
    assert!(!changes.has_changed().expect("open"));
    let [staged, ..] = rotation_steps(&ca);
    ca.apply_keyring(&staged).expect("applied");
    other.reload().expect("read");
    assert!(changes.has_changed().expect("open") && other.ca_pem() == ca.ca_pem());
    changes.mark_unchanged();
    other.reload().expect("read");
    assert!(!changes.has_changed().expect("open"));
}

#[test]
fn unused_store_keys_are_deleted_except_the_newest() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let numbers = |ca: &CertificateAuthority| -> Vec<u64> {
        ca.store_keys().iter().map(|key| key.number).collect()
    };
    ca.make_store_key(2).expect("created");
    assert_eq!(numbers(&ca), [2, 0]);
    assert_eq!(
        numbers(&CertificateAuthority::load_or_create(dir.path()).expect("loaded")),
        [2, 0]
    );
    ca.drop_store_keys(|_| false).expect("nothing is unused");
    assert_eq!(numbers(&ca), [2, 0]);
    ca.drop_store_keys(|_| true).expect("dropped");
    assert_eq!(numbers(&ca), [2], "the newest is never dropped");
    assert_eq!(
        numbers(&CertificateAuthority::load_or_create(dir.path()).expect("loaded")),
        [2]
    );
}

#[test]
fn second_load_returns_the_same_keys() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let first = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let second = CertificateAuthority::load_or_create(dir.path()).expect("loaded");
    assert_eq!(first.ca_pem(), second.ca_pem());
    assert_eq!(first.front_proxy_pem(), second.front_proxy_pem());
    assert!(first.keyring() == second.keyring());
    assert_eq!(
        first.store_keys()[0].material,
        second.store_keys()[0].material
    );
    for file in ["ca.key", "sa.key", "store.key"] {
        let mode = std::fs::metadata(dir.path().join(file))
            .expect("exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "{file}");
    }
}

#[test]
fn missing_key_is_never_created_again() {
    let rotated = |dir: &Path| {
        let ca = CertificateAuthority::load_or_create(dir).expect("created");
        let [staged, ..] = rotation_steps(&ca);
        ca.apply_keyring(&staged).expect("applied");
    };
    for (is_rotated, file, reported) in [
        (false, "ca.key", "ca.key"),
        (false, "ca.crt", "ca.crt"),
        (false, "sa.key", "sa.key"),
        (false, "store.key", "store.key"),
        (true, "keyring.json", "keyring.json"),
        (true, "store.key", "store.key"),
    ] {
        let dir = tempfile::tempdir().expect("temporary folder");
        CertificateAuthority::load_or_create(dir.path()).expect("created");
        if is_rotated {
            rotated(dir.path());
        }
        std::fs::write(dir.path().join(STORE_MARKER), "").expect("written");
        std::fs::remove_file(dir.path().join(file)).expect("removed");
        for _ in 0..2 {
            let Err(error) = CertificateAuthority::load_or_create(dir.path()) else {
                panic!("a lost {file} was accepted")
            };
            let text = error.to_string();
            assert!(
                text.contains(&format!("{reported} is missing")) && text.contains("backup"),
                "{text}"
            );
        }
        assert!(!dir.path().join(file).exists(), "{file}");
    }
}

#[test]
fn interrupted_first_start_is_completed() {
    for files in [
        &["sa.key", "store.key"][..],
        &["ca.crt", "sa.key", "store.key"],
        &["store.key"],
    ] {
        let dir = tempfile::tempdir().expect("temporary folder");
        CertificateAuthority::load_or_create(dir.path()).expect("created");
        for file in files {
            std::fs::remove_file(dir.path().join(file)).expect("removed");
        }
        CertificateAuthority::load_or_create(dir.path()).expect("completed");
    }
}

#[test]
fn only_the_key_of_a_signing_request_is_used() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let key = KeyPair::generate().expect("key");
    let mut csr_params = ca_params();
    // A request has no issuer yet.
    csr_params.use_authority_key_identifier_extension = false;
    csr_params
        .distinguished_name
        .push(DnType::OrganizationName, "system:masters");
    let request = csr_params
        .serialize_request(&key)
        .expect("request")
        .pem()
        .expect("PEM");
    let ada = Subject {
        user: "ada",
        uid: Some("a-1"),
        group: Some("crew"),
    };
    let pem = ca
        .sign_client(&request, &ada, COMPONENT_LIFETIME)
        .expect("signed");
    let certificate = parse_cert(Path::new("signed"), &pem).expect("PEM");
    let subject = crate::tls::certificate_user(&certificate).expect("parsed");
    assert_eq!((&*subject.name, &*subject.uid), ("ada", "a-1"));
    assert_eq!(subject.groups, ["crew", "system:authenticated"]);
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).expect("parsed");
    assert!(!parsed.is_ca());
    assert!(check_pair(Path::new("signed"), &certificate, &key).is_ok());
    assert!(
        ca.sign_client("no request", &ada, COMPONENT_LIFETIME)
            .is_err()
    );
}

#[test]
fn client_certificate_contains_user_and_group() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let issued = ca
        .issue_client("ada", Some("crew"), ADMIN_LIFETIME)
        .expect("issued");
    let user = crate::tls::certificate_user(&issued.cert_der).expect("parsed");
    assert_eq!((&*user.name, &*user.uid), ("ada", ""));
    assert_eq!(user.groups, ["crew", "system:authenticated"]);
}

#[test]
fn only_certificates_whose_key_leaves_the_server_depend_on_the_clock() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let now = jiff::Timestamp::now();
    let years = 30 * ADMIN_LIFETIME;
    let check = |pem: &str, expected: [bool; 3]| {
        let (from, until) = validity(pem).expect("a certificate");
        assert_eq!(
            [now - years, now, now + years].map(|time| (from..=until).contains(&time)),
            expected
        );
    };
    check(&ca.ca_pem(), [true; 3]);
    check(
        &ca.new_ca()
            .expect("created")
            .cross_signed
            .expect("cross-signed"),
        [true; 3],
    );
    check(&ca.issue_server(&[]).expect("issued").cert_pem, [true; 3]);
    check(
        &ca.issue_in_memory("peer", "servers")
            .expect("issued")
            .cert_pem,
        [true; 3],
    );
    check(
        &ca.issue_administrator("admin").expect("issued").cert_pem,
        [true, true, false],
    );
    check(
        &ca.issue_client("ada", None, ADMIN_LIFETIME)
            .expect("issued")
            .cert_pem,
        [false, true, false],
    );
}

#[test]
fn server_certificate_has_the_additional_names() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let ca = CertificateAuthority::load_or_create(dir.path()).expect("created");
    let issued = ca
        .issue_server(&["192.0.2.1".to_owned(), "api.example".to_owned()])
        .expect("issued");
    let parsed = rustls::server::ParsedCertificate::try_from(&issued.cert_der).expect("parsed");
    let has = |name: &str| {
        let name = rustls::pki_types::ServerName::try_from(name).expect("a name");
        rustls::client::verify_server_name(&parsed, &name).is_ok()
    };
    assert_eq!(
        ["192.0.2.1", "api.example", "kubernetes", "other.example"].map(has),
        [true, true, true, false]
    );
}
