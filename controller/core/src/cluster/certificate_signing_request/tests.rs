//! Tests of approving, signing and deleting CertificateSigningRequests.

use std::ops::RangeInclusive;

use api::component::certificate_request::{CLIENT_SIGNER, NODE_SERVING_SIGNER};
use k8s_openapi::ByteString;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::*;
use crate::fake_cluster::FakeCluster;
use crate::framework::settings::IssueError;

const PLURAL: &str = "certificatesigningrequests";
const NODE: (&str, &str) = ("system:node:a", "system:nodes");
const CLIENT: &[&str] = &["client auth", "digital signature"];
const SERVER: &[&str] = &["server auth", "digital signature", "key encipherment"];

/// Issues the text `USER SECONDS`.
#[derive(Debug)]
struct FakeIssuer;

impl CertificateIssuer for FakeIssuer {
    fn issue(
        &self,
        request: &CertificateRequest,
        _: &[String],
        validity: RangeInclusive<Timestamp>,
    ) -> Result<String, IssueError> {
        Ok(format!(
            "{} {}",
            request.common_name,
            validity.end().as_second() - validity.start().as_second()
        ))
    }
}

fn cluster() -> FakeCluster {
    let settings = ControllerSettings {
        certificate_issuer: Some(Arc::new(FakeIssuer)),
        ..ControllerSettings::default()
    };
    FakeCluster::with(&settings, 1, &[CertificateController::NAME])
}

fn request(signer: &str, (user, group): (&str, &str), names: &[&str], usages: &[&str]) -> Value {
    let mut params = CertificateParams::new(
        names
            .iter()
            .map(|name| name.to_string())
            .collect::<Vec<_>>(),
    )
    .unwrap();
    params.distinguished_name.push(DnType::CommonName, user);
    params
        .distinguished_name
        .push(DnType::OrganizationName, group);
    let pem = params
        .serialize_request(&KeyPair::generate().unwrap())
        .unwrap()
        .pem()
        .unwrap();
    json!({
        "metadata": { "name": "r", },
        "spec": {
            "signerName": signer,
            "request": ByteString(pem.into_bytes()),
            "usages": usages,
            "username": NODE.0,
        },
    })
}

fn approved(mut request: Value) -> Value {
    request["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    request
}

/// Returns the certificate, or else the message of the last condition.
fn outcome(cluster: &mut FakeCluster) -> String {
    cluster.settle();
    let request: CertificateSigningRequest =
        serde_json::from_value(cluster.get(PLURAL, "r").clone()).unwrap();
    let pem = certificate(&request).map(|pem| String::from_utf8_lossy(pem).into_owned());
    pem.or_else(|| request.conditions().last()?.message.clone())
        .unwrap_or_default()
}

fn check(request: Value, expected: &str) {
    let mut cluster = cluster();
    cluster.put(PLURAL, request);
    assert_eq!(outcome(&mut cluster), expected);
}

#[test]
fn approved_requests_are_signed_if_they_follow_the_rules_of_their_signer() {
    let check = |signer, subject, names, usages, expected| {
        check(approved(request(signer, subject, names, usages)), expected)
    };
    check(
        CLIENT_SIGNER,
        ("jane", "dev"),
        &[],
        &["client auth"],
        "jane 31536000",
    );
    check(
        CLIENT_SIGNER,
        ("jane", "dev"),
        &[],
        &["client auth", "server auth"],
        "usage \"server auth\" is not allowed",
    );
    check(
        CLIENT_SIGNER,
        ("jane", "dev"),
        &[],
        &["digital signature"],
        "usage \"client auth\" is required",
    );
    check(
        NODE_CLIENT_SIGNER,
        NODE,
        &["a"],
        CLIENT,
        "subjectAltNames are not allowed",
    );
    check(
        NODE_CLIENT_SIGNER,
        (NODE.0, "system:masters"),
        &[],
        CLIENT,
        "subject organization is not system:nodes",
    );
    check(
        NODE_CLIENT_SIGNER,
        ("jane", NODE.1),
        &[],
        CLIENT,
        "subject common name does not begin with system:node:",
    );
    check(
        NODE_SERVING_SIGNER,
        NODE,
        &["10.0.0.1"],
        SERVER,
        "system:node:a 31536000",
    );
    check(
        NODE_SERVING_SIGNER,
        NODE,
        &[],
        SERVER,
        "DNS or IP subjectAltName is required",
    );
    check("example.com/signer", NODE, &[], CLIENT, "");
}

#[test]
fn requests_can_shorten_the_lifetime_but_not_extend_it() {
    for (seconds, expected) in [
        (600, "jane 900"),
        (86400, "jane 86400"),
        (i32::MAX, "jane 31536000"),
    ] {
        let mut request = approved(request(CLIENT_SIGNER, ("jane", "dev"), &[], CLIENT));
        request["spec"]["expirationSeconds"] = seconds.into();
        check(request, expected);
    }
}

#[test]
fn only_client_certificates_of_nodes_are_approved_and_only_with_permission() {
    let other = ("system:node:b", NODE.1);
    for (signer, subject, names, usages, permission, is_issued) in [
        (
            NODE_CLIENT_SIGNER,
            NODE,
            &[][..],
            CLIENT,
            "selfnodeclient",
            true,
        ),
        (
            NODE_CLIENT_SIGNER,
            other,
            &[],
            CLIENT,
            "selfnodeclient",
            false,
        ),
        (NODE_CLIENT_SIGNER, other, &[], CLIENT, "nodeclient", true),
        (
            NODE_CLIENT_SIGNER,
            (NODE.0, "system:masters"),
            &[],
            CLIENT,
            "nodeclient",
            false,
        ),
        (
            NODE_SERVING_SIGNER,
            NODE,
            &["a"],
            SERVER,
            "nodeclient",
            false,
        ),
        (CLIENT_SIGNER, NODE, &[], CLIENT, "nodeclient", false),
    ] {
        let mut cluster = cluster();
        cluster.put(PLURAL, request(signer, subject, names, usages));
        assert_eq!(outcome(&mut cluster), "");
        cluster.permissions.push((NODE.0, permission));
        cluster.advance(1);
        let expected = if is_issued {
            format!("{} 31536000", subject.0)
        } else {
            String::new()
        };
        assert_eq!(
            outcome(&mut cluster),
            expected,
            "{signer} {subject:?} {permission}"
        );
    }
}

#[test]
fn requests_are_deleted_an_hour_after_their_end_or_after_a_day() {
    let mut params = CertificateParams::default();
    params.not_after = std::time::SystemTime::from(add_seconds(cluster().now, 600)).into();
    let expiring = ByteString(
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .pem()
            .into_bytes(),
    );
    let with = |kind: &str| json!([{"type": kind, "status": "True"}]);
    for (status, seconds) in [
        (json!({}), 24 * HOUR),
        (json!({"conditions": with("Approved")}), 24 * HOUR),
        (json!({"conditions": with("Denied")}), HOUR),
        (
            json!({"conditions": with("Approved"), "certificate": "AAAA"}),
            HOUR,
        ),
        (
            json!({"conditions": with("Approved"), "certificate": expiring}),
            600,
        ),
    ] {
        let mut cluster = cluster();
        let mut request = request("example.com/signer", NODE, &[], CLIENT);
        request["status"] = status;
        cluster.put(PLURAL, request);
        for (step, left) in [(seconds - 1, 1), (1, 0)] {
            cluster.advance(step);
            cluster.settle();
            assert_eq!(cluster.list(PLURAL).len(), left, "{seconds}");
        }
    }
}
