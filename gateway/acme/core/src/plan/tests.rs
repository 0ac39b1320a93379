//! Tests of the plans, in simulated time.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::SignedDuration;
use k8s_openapi::ByteString;
use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};
use serde_json::{Value, json};

use super::*;
use crate::record::PendingOrder;
use crate::request::Challenge;
use crate::source::{CONDITION, ISSUER_ANNOTATION};
use crate::{storage, tls_secret};

const DAY: i64 = 24 * 60 * 60;

/// Objects of a cluster. Each plan is computed from them alone, as after a restart.
#[derive(Default)]
struct Cluster {
    /// Ingresses and Gateways.
    objects: Vec<Value>,
    tls_secrets: Indexer<Secret>,
    storage: Indexer<Secret>,
    fragments: Indexer<Secret>,
    running: BTreeSet<ObjectKey>,
    now: Timestamp,
    requeue_at: Option<Timestamp>,
    /// Reason and message of each event.
    events: Vec<String>,
}

impl Cluster {
    fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        Self {
            objects: objects.into_iter().collect(),
            now: "2027-01-01T00:00:00Z".parse().unwrap(),
            ..Self::default()
        }
    }

    fn plan(&self) -> Plan {
        let source = |object: &Value| {
            if object["kind"] == "Gateway" {
                Source::of_gateway(&serde_json::from_value(object.clone()).unwrap())
            } else {
                Source::of_ingress(&serde_json::from_value(object.clone()).unwrap())
            }
        };
        let sources: Vec<Source> = self.objects.iter().map(source).collect();
        let Self {
            tls_secrets,
            storage,
            fragments,
            running,
            ..
        } = self;
        plan(
            &Snapshot {
                sources: &sources,
                is_complete: true,
                tls_secrets,
                storage,
                fragments,
                running,
            },
            self.now,
        )
    }

    /// Executes the writes of a plan, and returns its attempts.
    fn reconcile(&mut self) -> Vec<Request> {
        let plan = self.plan();
        for (write, event) in plan.writes {
            self.events
                .extend(event.map(|event| format!("{}: {}", event.reason, event.message)));
            let key = write.key();
            let is_target = |object: &&mut Value| {
                object["metadata"]["namespace"] == *key.namespace
                    && object["metadata"]["name"] == *key.name
            };
            match write {
                ApiWrite::Patch { body, .. } => {
                    api::patch::merge(self.objects.iter_mut().find(is_target).unwrap(), &body)
                        .unwrap()
                }
                _ => drop(self.storage.remove(&key)),
            }
        }
        assert!(self.plan().writes.is_empty(), "the plan is not idempotent");
        self.requeue_at = plan.requeue_at;
        plan.attempts
    }

    /// Fails unless nothing is ordered, and the last event begins with `expected`.
    #[track_caller]
    fn check_waits(&mut self, expected: &str) {
        assert!(self.reconcile().is_empty());
        assert!(
            self.events.last().unwrap().starts_with(expected),
            "{:#?}",
            self.events
        );
    }

    /// Sends an order, and changes its record.
    fn order(&mut self, request: &Request, change: impl FnOnce(&mut Record, Timestamp)) {
        let stored = self
            .storage
            .get_by_name(storage::NAMESPACE, &record::secret_name(&request.secret));
        let mut record = stored
            .map(Record::decode)
            .unwrap_or_default()
            .for_request(request);
        record.count_order(self.now);
        change(&mut record, self.now);
        put(&mut self.storage, record.encode());
    }

    fn reject(&mut self, request: &Request) {
        self.order(request, |record, now| {
            record.fail(Failure::rejected("no DNS record"), None, now, 0.0)
        });
    }

    fn issue(&mut self, request: &Request) {
        self.order(request, |record, _| record.succeed(request));
        let chain = certificate(request, &KeyPair::generate().unwrap(), self.now);
        let Some(ApiWrite::Create { mut object, .. }) =
            tls_secret::write(request, None, &chain, "key")
        else {
            panic!()
        };
        object["metadata"]["namespace"] = json!(&*request.secret.namespace);
        put(
            &mut self.tls_secrets,
            serde_json::from_value(object).unwrap(),
        );
    }

    fn configure_issuer(&mut self, name: &str, key: &str, value: &str) {
        put(
            &mut self.storage,
            storage::secret(&crate::issuer::secret_name(name), key, value.into()),
        );
    }

    /// Adds an object with the record that it has when Orlop serves it, and has granted it its
    /// first hostname.
    fn serve(&mut self, mut object: Value, shared_with: &str) {
        let uid = format!("uid-{}", self.objects.len());
        let rank = self.objects.len();
        object["metadata"]["uid"] = json!(uid);
        let claim =
            json!({"name": {"Hostname": object["spec"]["tls"][0]["hosts"][0]}, "address": "All"});
        let claimant = json!({"uid": uid, "namespace": object["metadata"]["namespace"], "sharedWith": shared_with});
        let record = json!({"claimant": claimant, "held": [[claim, rank]]}).to_string();
        let metadata = json!({"name": uid, "annotations": {RECORD_ANNOTATION: record}});
        put(
            &mut self.fragments,
            serde_json::from_value(json!({"metadata": metadata})).unwrap(),
        );
        self.objects.push(object);
    }

    /// Configures the issuer `letsencrypt` with a webhook for DNS, and with another key.
    fn configure_dns(&mut self, key: &str, value: &str) {
        let mut secret = storage::secret(
            &crate::issuer::secret_name("letsencrypt"),
            "dns-provider",
            "webhook".into(),
        );
        for (key, value) in [("dns-url", "https://dns.example"), (key, value)] {
            secret
                .data
                .as_mut()
                .unwrap()
                .insert(key.into(), ByteString(value.into()));
        }
        put(&mut self.storage, secret);
    }

    /// Moves the clock to the time that the last plan has asked for. Returns the seconds that have
    /// passed.
    fn wait(&mut self) -> i64 {
        let before = std::mem::replace(&mut self.now, self.requeue_at.unwrap());
        self.now.as_second() - before.as_second()
    }
}

fn put(secrets: &mut Indexer<Secret>, secret: Secret) {
    secrets.insert(secret.key(), Arc::new(secret));
}

/// Returns a certificate that is valid for 90 days.
fn certificate(request: &Request, key: &KeyPair, now: Timestamp) -> String {
    let mut params = CertificateParams::new(Vec::from_iter(request.hostnames.clone())).unwrap();
    params.not_before = SystemTime::from(now).into();
    params.not_after = params.not_before + Duration::from_secs(90 * DAY as u64);
    params.self_signed(key).unwrap().pem()
}

fn ingress(namespace: &str, name: &str, hostname: &str) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": namespace, "name": name, "annotations": {ISSUER_ANNOTATION: "letsencrypt"}},
        "spec": {"tls": [{"secretName": name, "hosts": [hostname]}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}})
}

fn shop() -> Value {
    ingress("shop", "web", "shop.example")
}

#[test]
fn certificate_is_ordered_once_and_renewed_with_jitter() {
    let mut cluster = Cluster::new([shop()]);
    let mut intervals = BTreeSet::new();
    for _ in 0..10 {
        let [request] = &cluster.reconcile()[..] else {
            panic!("{:#?}", cluster.events)
        };
        cluster.running.insert(request.secret.clone());
        assert!(cluster.reconcile().is_empty());
        cluster.issue(request);
        cluster.running.clear();
        cluster.check_waits("CertificateIssued: Secret web: the certificate is valid until");
        intervals.insert(cluster.wait());
    }
    assert!(
        intervals.len() > 1
            && intervals
                .iter()
                .all(|time| (54 * DAY..=60 * DAY).contains(time)),
        "{intervals:?}"
    );
}

#[test]
fn new_hostname_or_issuer_needs_a_new_certificate() {
    for (pointer, value) in [
        ("/spec/tls/0/hosts/0", "www.example"),
        (
            "/metadata/annotations/orlop.dev~1acme-issuer",
            "letsencrypt-staging",
        ),
    ] {
        let mut cluster = Cluster::new([shop()]);
        let request = cluster.reconcile().remove(0);
        cluster.issue(&request);
        *cluster.objects[0].pointer_mut(pointer).unwrap() = value.into();
        assert_eq!(cluster.reconcile().len(), 1, "{pointer}");
    }
}

#[test]
fn rejected_orders_back_off_until_the_request_changes() {
    let mut cluster = Cluster::new([shop()]);
    let minutes = [(); 11].map(|()| {
        let request = cluster.reconcile().remove(0);
        cluster.reject(&request);
        cluster.check_waits(
            "CertificateOrderFailed: Secret web: no DNS record; next attempt at 2027-01-",
        );
        cluster.wait() / 60
    });
    assert_eq!(minutes, [2, 4, 8, 16, 32, 64, 128, 256, 512, 720, 720]);
    let request = cluster.reconcile().remove(0);
    cluster.reject(&request);
    cluster.objects[0]["spec"]["tls"][0]["hosts"][0] = "www.example".into();
    assert_eq!(cluster.reconcile().len(), 1);
}

#[test]
fn problem_decides_when_and_whether_the_order_continues() {
    for (problem, status, retry_after, expected) in [
        ("badNonce", 400, None, (2, true)),
        ("serverInternal", 503, Some(600), (601, true)),
        ("rateLimited", 429, None, (120, true)),
        ("rateLimited", 429, Some(2 * DAY), (2 * DAY + 1, true)),
        ("rateLimited", 429, Some(100 * DAY), (7 * DAY, true)),
        ("rejectedIdentifier", 400, None, (120, false)),
    ] {
        let mut cluster = Cluster::new([shop()]);
        let request = cluster.reconcile().remove(0);
        let mut continues = false;
        cluster.order(&request, |record, now| {
            record.order = Some(PendingOrder {
                url: String::new(),
                key_pem: String::new(),
            });
            let failure = Failure::of_problem(
                &format!("urn:ietf:params:acme:error:{problem}"),
                Some(status),
                String::new(),
            );
            record.fail(
                failure,
                retry_after.map(|seconds| now + SignedDuration::from_secs(seconds)),
                now,
                0.0,
            );
            continues = record.order.is_some();
        });
        assert!(cluster.reconcile().is_empty());
        assert_eq!((cluster.wait(), continues), expected, "{problem}");
    }
}

#[test]
fn failed_renewal_is_a_warning_until_the_certificate_expires() {
    let mut cluster = Cluster::new([shop()]);
    let request = cluster.reconcile().remove(0);
    cluster.issue(&request);
    for (days, reason, status) in [
        (89, "CertificateRenewalFailed", "True"),
        (2, "CertificateOrderFailed", "False"),
    ] {
        cluster.now += SignedDuration::from_secs(days * DAY);
        cluster.reject(&request);
        cluster.check_waits(reason);
        let condition = cluster.objects[0]["metadata"]["annotations"][CONDITION]
            .as_str()
            .unwrap();
        assert_eq!(
            serde_json::from_str::<Value>(condition).unwrap()["status"],
            status
        );
    }
}

#[test]
fn secrets_of_others_are_never_written() {
    let taken_over =
        json!({"orlop.dev/acme-directory": "", "cert-manager.io/certificate-name": "web"});
    for annotations in [json!({}), taken_over] {
        let mut cluster = Cluster::new([shop()]);
        let request = cluster.reconcile().remove(0);
        let secret = json!({"metadata": {"namespace": "shop", "name": "web", "annotations": annotations},
            "type": tls_secret::TYPE, "data": {"tls.crt": ByteString(Vec::new())}});
        let secret: Secret = serde_json::from_value(secret).unwrap();
        assert!(tls_secret::write(&request, Some(&secret), "chain", "key").is_none());
        put(&mut cluster.tls_secrets, secret);
        cluster.check_waits("CertificateSecretNotOwned");
    }
}

#[test]
fn unusable_certificates_from_the_issuer_are_rejected() {
    let mut cluster = Cluster::new([shop(), ingress("shop", "www", "www.example")]);
    let requests = cluster.reconcile();
    let key = KeyPair::generate().unwrap();
    let now = cluster.now;
    let chain = certificate(&requests[0], &key, now);
    let public_key = key.subject_public_key_info();
    assert_eq!(
        tls_secret::check_issued(&requests[0], &chain, &public_key, now),
        Ok(())
    );
    assert!(tls_secret::check_issued(&requests[1], &chain, &public_key, now).is_err());
    assert!(tls_secret::check_issued(&requests[0], &chain, b"other", now).is_err());
    assert!(tls_secret::check_issued(&requests[0], &chain, &public_key, Timestamp::MAX).is_err());
}

#[test]
fn invalid_requests_are_reported_and_not_ordered() {
    let issuer = "/metadata/annotations/orlop.dev~1acme-issuer";
    for (pointer, value, expected) in [
        (
            issuer,
            json!("https://10.0.0.1/"),
            "InvalidRequest: Secret web: orlop.dev/acme-issuer must be the name of an issuer",
        ),
        (
            issuer,
            json!("other"),
            "InvalidRequest: Secret web: the issuer \"other\" does not exist",
        ),
        (
            issuer,
            json!("plain"),
            "InvalidRequest: Secret web: the issuer \"plain\" needs a directory that begins with https",
        ),
        (
            issuer,
            json!("letsencrypt-staging"),
            "InvalidRequest: Secret web: the issuer \"letsencrypt-staging\" is disabled",
        ),
        (
            "/spec/tls/0/hosts/0",
            json!("*.example"),
            "InvalidRequest: Secret web: *.example is a wildcard",
        ),
        (
            "/spec/tls/0/hosts",
            json!([]),
            "InvalidRequest: Secret web: it needs between 1 and 100 hostnames",
        ),
        (
            "/spec/tls",
            json!([]),
            "InvalidRequest: the TLS settings name no Secret",
        ),
        (
            "/status",
            json!({}),
            "Pending: Secret web: waiting for an IP address",
        ),
    ] {
        let mut cluster = Cluster::new([shop()]);
        cluster.configure_issuer("plain", "directory", "http://ca.example");
        cluster.configure_issuer("letsencrypt-staging", "directory", "");
        *cluster.objects[0].pointer_mut(pointer).unwrap() = value;
        cluster.check_waits(&format!("Certificate{expected}"));
    }
}

#[test]
fn tenant_neither_gets_nor_blocks_the_certificate_of_another() {
    let mut cluster = Cluster::new([shop()]);
    let request = cluster.reconcile().remove(0);
    cluster.issue(&request);
    cluster
        .objects
        .push(ingress("hostile", "web", "shop.example"));
    cluster.check_waits("CertificateHostnameConflict");
    cluster.wait();
    let namespaces = |requests: Vec<Request>| {
        Vec::from_iter(
            requests
                .iter()
                .map(|request| request.secret.namespace.to_string()),
        )
    };
    assert_eq!(namespaces(cluster.reconcile()), ["shop"]);
    cluster.configure_issuer("letsencrypt", "shared-hostnames", "true");
    assert_eq!(namespaces(cluster.reconcile()), ["hostile", "shop"]);
}

#[test]
fn tenant_cannot_use_up_the_orders_of_the_cluster_by_recreating_ingresses() {
    let mut cluster =
        Cluster::new((0..5).map(|index| ingress("hostile", &format!("i{index}"), "a.example")));
    assert_eq!(cluster.reconcile().len(), MAX_RUNNING.namespace);
    for index in 0..MAX_ORDERS.namespace {
        cluster.objects = vec![ingress("hostile", &format!("i{index}"), "a.example")];
        let request = cluster.reconcile().remove(0);
        cluster.reject(&request);
    }
    cluster.objects = vec![ingress("hostile", "next", "a.example")];
    cluster.check_waits("CertificateRateLimited");
    cluster.objects.push(shop());
    assert_eq!(cluster.reconcile().len(), 1);
    assert_eq!(cluster.wait(), 3 * 60 * 60);
    assert_eq!((cluster.reconcile().len(), cluster.storage.len()), (2, 0));
}

#[test]
fn gateway_gets_a_certificate_for_its_own_secrets_and_a_condition_beside_the_others() {
    let listener = |hostname: &str, secret: Value| json!({"protocol": "HTTPS", "port": 443, "hostname": hostname, "tls": {"certificateRefs": [secret]}});
    let mut cluster = Cluster::new([json!({"kind": "Gateway", "metadata": shop()["metadata"],
        "spec": {"listeners": [
            listener("a.example", json!({"name": "web"})),
            listener("b.example", json!({"name": "web", "namespace": "shop", "kind": "Secret", "group": ""})),
            listener("c.example", json!({"name": "web", "namespace": "other"})),
        ]},
        "status": {"addresses": [{"value": "192.0.2.1"}], "conditions": [{"type": "Accepted"}]}})]);
    let [request] = &cluster.reconcile()[..] else {
        panic!("{:#?}", cluster.events)
    };
    assert_eq!(json!(request.hostnames), json!(["a.example", "b.example"]));
    assert_eq!(request.challenge, Challenge::TlsAlpn01);
    assert_eq!(
        cluster.objects[0]["status"]["conditions"][1]["reason"],
        "Pending"
    );
    cluster.objects[0]["spec"]["listeners"][2] = json!({"protocol": "HTTP", "port": 80});
    assert_eq!(cluster.reconcile()[0].challenge, Challenge::Http01);
    cluster.objects[0]["metadata"]["annotations"] = json!({});
    assert!(cluster.reconcile().is_empty());
    assert_eq!(
        cluster.objects[0]["status"]["conditions"],
        json!([{"type": "Accepted"}])
    );
}

#[test]
fn listener_can_name_the_issuer_of_its_own_certificate() {
    let listener = |hostname: &str, secret: &str, issuer: Option<&str>| {
        let tls =
            json!({"certificateRefs": [{"name": secret}], "options": {ISSUER_ANNOTATION: issuer}});
        json!({"protocol": "HTTPS", "port": 443, "hostname": hostname, "tls": tls})
    };
    let listeners = [
        listener("a.example", "web", Some("letsencrypt")),
        listener("b.example", "manual", None),
    ];
    let mut gateway = json!({"kind": "Gateway", "metadata": shop()["metadata"], "spec": {"listeners": listeners},
        "status": {"addresses": [{"value": "192.0.2.1"}]}});
    gateway["metadata"]["annotations"] = json!({});
    let mut cluster = Cluster::new([gateway]);
    let [request] = &cluster.reconcile()[..] else {
        panic!("{:#?}", cluster.events)
    };
    assert_eq!(json!(request.hostnames), json!(["a.example"]));

    cluster.objects[0]["spec"]["listeners"][1] =
        listener("b.example", "web", Some("letsencrypt-staging"));
    cluster.check_waits("CertificateInvalidRequest: Secret web: several");
}

#[test]
fn wildcard_is_ordered_from_an_issuer_with_a_dns_provider() {
    let mut cluster = Cluster::new([ingress("shop", "web", "*.shop.example")]);
    cluster.configure_dns("namespaces", "blog, shop");
    cluster.check_waits("CertificatePending: Secret web: waiting until *.shop.example is served");
    let object = cluster.objects.remove(0);
    cluster.serve(object, "");
    let request = cluster.reconcile().remove(0);
    assert_eq!(
        request
            .dns()
            .unwrap()
            .record("*.shop.example", "v".into())
            .name,
        "_acme-challenge.shop.example"
    );
    cluster.reject(&request);
    cluster.configure_dns("dns-alias", "_acme.Other.example.");
    let request = cluster.reconcile().remove(0);
    let record = request.dns().unwrap().record("*.shop.example", "v".into());
    assert_eq!(
        record.zones(),
        ["_acme.other.example", "other.example", "example"]
    );
    for (key, value, expected) in [
        ("namespaces", "blog", "the issuer is not for this namespace"),
        (
            "dns-provider",
            "rfc2136",
            "the issuer \"letsencrypt\" needs dns-server with",
        ),
        (
            "dns-resolvers",
            "dns.example",
            "the issuer \"letsencrypt\" needs dns-resolvers with",
        ),
    ] {
        cluster.configure_dns(key, value);
        cluster.check_waits(&format!(
            "CertificateInvalidRequest: Secret web: {expected}"
        ));
    }
}

#[test]
fn only_the_owner_of_a_hostname_and_its_guests_get_certificates() {
    for (first, second, shared_with, expected) in [
        ("a.example", "a.example", "", &["first"][..]),
        ("a.example", "*.example", "", &["first"]),
        ("*.example", "a.example", "", &["first"]),
        ("*.example", "b.a.example", "", &["first", "second"]),
        ("a.example", "*.example", "second", &["first", "second"]),
    ] {
        let mut cluster = Cluster::new([]);
        cluster.configure_dns("email", "a@example");
        cluster.serve(ingress("first", "web", first), shared_with);
        cluster.serve(ingress("second", "web", second), "");
        let namespaces = Vec::from_iter(
            cluster
                .reconcile()
                .iter()
                .map(|request| request.secret.namespace.to_string()),
        );
        assert_eq!(namespaces, expected, "{first} {second}");
    }
}

#[test]
fn tls_acme_selects_the_default_issuer_unless_the_ingress_is_for_others() {
    let mut object = shop();
    object["metadata"]["annotations"] = json!({"kubernetes.io/tls-acme": "true"});
    assert!(Cluster::new([object.clone()]).reconcile().is_empty());
    let mut cluster = Cluster::new([]);
    cluster.serve(object, "");
    assert!(
        cluster.reconcile()[0]
            .issuer
            .directory
            .contains("acme-v02.api.letsencrypt.org")
    );
    cluster.configure_issuer("letsencrypt", "directory", "");
    cluster.check_waits(
        "CertificateInvalidRequest: Secret web: the issuer \"letsencrypt\" is disabled",
    );
    cluster.configure_issuer("default", "directory", "https://ca.example");
    assert_eq!(
        cluster.reconcile()[0].issuer.directory,
        "https://ca.example"
    );
    cluster.objects[0]["metadata"]["annotations"]["cert-manager.io/cluster-issuer"] =
        json!("other");
    assert!(cluster.reconcile().is_empty());
}

#[test]
fn ingress_of_another_controller_prevents_a_certificate_only_if_it_is_older() {
    for (own, foreign, created, expected) in [
        ("a.example", "a.example", "2026", 1),
        ("a.example", "a.example", "1970", 0),
        ("*.example", "a.example", "1970", 0),
        ("a.example", "*.example", "1970", 0),
        ("a.example", "b.example", "1970", 1),
    ] {
        let mut other = ingress("other", "web", foreign);
        other["metadata"]["annotations"] = json!({});
        other["metadata"]["creationTimestamp"] = json!(format!("{created}-01-01T00:00:00Z"));
        let mut cluster = Cluster::new([other]);
        cluster.configure_dns("email", "a@example");
        cluster.serve(ingress("shop", "web", own), "");
        assert_eq!(
            cluster.reconcile().len(),
            expected,
            "{own} {foreign} {created}"
        );
    }
}

#[test]
fn txt_records_that_an_order_has_left_are_removed_with_backoff() {
    let mut cluster = Cluster::new([]);
    cluster.configure_dns("email", "a@example");
    cluster.serve(shop(), "");
    let request = cluster.reconcile().remove(0);
    let txt = request.dns().unwrap().record("shop.example", "v".into());
    cluster.order(&request, |record, _| record.dns_records.extend([txt]));
    cluster.issue(&request);
    assert!(!request.is_cleanup && cluster.reconcile()[0].is_cleanup);
    cluster.order(&request, |record, now| {
        record.fail(Failure::interrupted("cannot remove"), None, now, 0.0)
    });
    assert!(cluster.reconcile().is_empty());
    assert_eq!((cluster.wait(), cluster.reconcile().len()), (2, 1));
    cluster.order(&request, |record, _| record.dns_records.clear());
    assert!(cluster.reconcile().is_empty());
}
