//! Tests of the findings about certificates. Fixtures are asked on January 1, 2026.

use k8s_openapi::ByteString;
use rcgen::{CertificateParams, CustomExtension, DnType, Issuer, KeyPair, date_time_ymd};
use serde_json::{Value, json};

const INGRESS: &str = "object {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: orlop}, spec: {controller: orlop.dev/gateway}}\n\
    object {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: site}, status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}, \
    spec: {ingressClassName: orlop, tls: [{hosts: [a.example], secretName: cert}], defaultBackend: {service: {name: shop, port: {number: 80}}}}}\n";

/// Returns a certificate for `a.example` that is valid from one month of 2025 until a day of January 2026.
fn params(name: &str, month: u8, day: u8) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(2025, month, 30);
    params.not_after = date_time_ymd(2026, 1, day);
    params
}

/// Asks about an Ingress with this Secret, after the steps `before`.
fn check(chain: &str, key: &KeyPair, annotations: Value, before: &str, expected: &str) {
    let data = json!({"tls.crt": ByteString(chain.into()), "tls.key": ByteString(key.serialize_pem().into())});
    let metadata = json!({"name": "cert", "annotations": annotations});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data});
    let network = include_str!("../testdata/network.txt");
    crate::fixture::check(&format!(
        "{network}{INGRESS}object {secret}\n{before}\nwhy ingress/site\n{expected}"
    ));
}

#[test]
fn expiry_depends_on_who_renews() {
    let key = KeyPair::generate().unwrap();
    let acme = json!({"orlop.dev/acme-directory": "https://ca.example"});
    let cert_manager = json!({"cert-manager.io/certificate-name": "site"});
    let renewal = "object {apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: site}, \
        status: {renewalTime: '2026-01-05T00:00:00Z'}}";

    for (month, day, annotations, before, expected) in [
        (10, 31, json!({}), "", "verdict healthy"),
        (
            10,
            15,
            json!({}),
            "",
            "verdict notice\nroot CertificateExpires secret/cert",
        ),
        (12, 3, json!({}), "", "verdict broken\nsays expires in 47h"),
        (
            10,
            1,
            json!({}),
            "",
            "root CertificateExpires secret/cert\nsays expired",
        ),
        (12, 3, acme.clone(), "", "verdict healthy"),
        (10, 15, acme, "", "verdict broken\nsays renewal is overdue"),
        (10, 15, cert_manager.clone(), renewal, "verdict healthy"),
        (10, 15, cert_manager, "", "verdict notice"),
    ] {
        let chain = params("leaf", month, day).self_signed(&key).unwrap().pem();
        check(&chain, &key, annotations, before, expected);
    }
}

#[test]
fn chain_needs_its_intermediate_after_the_leaf() {
    let issuer = |name| Issuer::new(params(name, 10, 31), KeyPair::generate().unwrap());
    let key = KeyPair::generate().unwrap();
    let other_key = KeyPair::generate().unwrap();
    let intermediate = params("R3", 10, 31)
        .signed_by(&other_key, &issuer("Root"))
        .unwrap()
        .pem();

    let mut leaf = params("leaf", 10, 31);
    let of_private_ca = leaf.signed_by(&key, &issuer("Root")).unwrap().pem();
    // Authority Information Access, with caIssuers at the URI `u`.
    let access = vec![
        0x30, 15, 0x30, 13, 6, 8, 0x2b, 6, 1, 5, 5, 7, 0x30, 2, 0x86, 1, b'u',
    ];
    leaf.custom_extensions
        .push(CustomExtension::from_oid_content(
            &[1, 3, 6, 1, 5, 5, 7, 1, 1],
            access,
        ));
    let leaf = leaf.signed_by(&key, &issuer("R3")).unwrap().pem();

    for (chain, expected) in [
        (of_private_ca, "verdict healthy"),
        (format!("{leaf}{intermediate}"), "verdict healthy"),
        (
            format!("{intermediate}{leaf}"),
            "verdict broken\nsays wrong order",
        ),
        (
            leaf,
            "verdict notice\nroot CertificateChainIncomplete secret/cert",
        ),
    ] {
        check(&chain, &key, json!({}), "", expected);
    }
}
