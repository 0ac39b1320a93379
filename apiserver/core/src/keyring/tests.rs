//! Tests of key rotation.

use super::*;

fn ca_key(id: &str) -> CaKey {
    CaKey {
        id: id.to_owned(),
        certificate: String::new(),
        key: String::new(),
        cross_signed: None,
    }
}

fn keyring() -> Keyring {
    let token = TokenKey {
        id: "t1".to_owned(),
        private_key: String::new(),
    };
    Keyring {
        ca: KeyRotation::new(ca_key("a")),
        token_key: KeyRotation::new(token),
        store_key: 0,
    }
}

fn user(name: &str, accepts: &[&str], issuer: &str, token_keys: &[&str]) -> KeyUser {
    let owned = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect();
    let report = KeyReport {
        trusted_cas: owned(accepts),
        issuer: issuer.to_owned(),
        expires: at(90_000),
        token_keys: owned(token_keys),
        store_keys: vec![0],
    };
    KeyUser {
        name: name.to_owned(),
        report: Some(report),
    }
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

fn ids<K: KeyId + Clone>(rotation: &KeyRotation<K>) -> Vec<&str> {
    rotation.trusted_keys().map(KeyId::id).collect()
}

#[test]
fn ca_is_staged_then_used_then_removed() {
    let mut keyring = keyring();
    assert!(keyring.ca.stage(ca_key("b"), 100));
    assert!(!keyring.ca.stage(ca_key("c"), 100), "another key is staged");

    // The new CA is not used before all servers and nodes accept it.
    let mut users = KeyUsers {
        servers: vec![user("server s1", &["a", "b"], "a", &["t1"])],
        nodes: vec![user("node n1", &["a"], "a", &[])],
    };
    assert!(keyring.advanced(&users, at(0)).is_none());
    assert_eq!(keyring.status(&users).ca.blocked_by, ["node n1"]);
    users.nodes[0] = user("node n1", &["a", "b"], "a", &[]);
    let used = keyring.advanced(&users, at(10)).expect("a step");
    assert_eq!(ids(&used.ca), ["b", "a"]);
    assert_eq!(used.ca.retired[0].until, at(110));

    // The previous CA is not removed before the end of the overlap, nor while a certificate depends
    // on it.
    assert!(used.advanced(&users, at(109)).is_none());
    assert!(used.advanced(&users, at(110)).is_none());
    assert_eq!(used.status(&users).ca.blocked_by, ["server s1", "node n1"]);
    users.servers[0] = user("server s1", &["b", "a"], "b", &["t1"]);
    assert!(used.advanced(&users, at(110)).is_none());
    users.nodes[0] = user("node n1", &["b", "a"], "b", &[]);
    assert!(used.advanced(&users, at(109)).is_none());
    assert!(
        used.shifted(SignedDuration::from_secs(5000))
            .advanced(&users, at(5109))
            .is_none()
    );
    let removed = used.advanced(&users, at(110)).expect("a step");
    assert_eq!(ids(&removed.ca), ["b"]);
    assert!(
        removed.advanced(&users, at(1000)).is_none(),
        "no further step"
    );
}

#[test]
fn rotation_waits_for_missing_reports() {
    let mut keyring = keyring();
    keyring.ca.stage(ca_key("b"), 0);
    let unreported = KeyUser {
        name: "server s2".to_owned(),
        report: None,
    };
    let users = KeyUsers {
        servers: vec![user("server s1", &["a", "b"], "a", &["t1"]), unreported],
        nodes: Vec::new(),
    };
    assert!(keyring.advanced(&users, at(0)).is_none());
    assert_eq!(keyring.status(&users).ca.blocked_by, ["server s2"]);
}

#[test]
fn overlap_can_be_ended_early() {
    let mut keyring = keyring();
    keyring.ca.stage(ca_key("b"), 1000);
    let users = KeyUsers {
        servers: vec![user("server s1", &["a", "b"], "b", &["t1"])],
        nodes: Vec::new(),
    };
    let mut used = keyring.advanced(&users, at(0)).expect("a step");
    assert!(used.advanced(&users, at(1)).is_none());
    used.ca.expire_retired(at(1));
    assert_eq!(
        ids(&used.advanced(&users, at(1)).expect("a step").ca),
        ["b"]
    );
}

#[test]
fn token_key_is_used_when_all_servers_accept_it() {
    let mut keyring = keyring();
    keyring.token_key.stage(
        TokenKey {
            id: "t2".to_owned(),
            private_key: String::new(),
        },
        60,
    );
    let mut users = KeyUsers {
        servers: vec![
            user("server s1", &["a"], "a", &["t1", "t2"]),
            user("server s2", &["a"], "a", &["t1"]),
        ],
        // Nodes do not verify tokens.
        nodes: vec![user("node n1", &["a"], "a", &[])],
    };
    assert!(keyring.advanced(&users, at(0)).is_none());
    assert_eq!(keyring.status(&users).token_key.blocked_by, ["server s2"]);
    users.servers[1] = user("server s2", &["a"], "a", &["t1", "t2"]);
    let used = keyring.advanced(&users, at(0)).expect("a step");
    assert_eq!(ids(&used.token_key), ["t2", "t1"]);
    assert!(used.advanced(&users, at(59)).is_none());
    assert_eq!(
        ids(&used.advanced(&users, at(60)).expect("a step").token_key),
        ["t2"]
    );
}

#[test]
fn reads_reports_of_servers_and_nodes() {
    let report =
        r#"{"trustedCas":["a"],"issuer":"a","expires":"2026-01-01T00:00:00Z","storeKeys":[1]}"#;
    let node = serde_json::json!({"metadata": {"name": "n1", "annotations": {ANNOTATION: report}}})
        .to_string();
    let other = serde_json::json!({"metadata": {"name": "n2"}}).to_string();
    let snapshot = Snapshot::for_tests([
        ("/core/nodes/n1", node),
        ("/core/nodes/n2", other),
        ("/keyring-reports/1", report.to_owned()),
    ]);
    let users = KeyUsers::read(&snapshot, &[(1, "s1".to_owned()), (2, "s2".to_owned())]);
    let names: Vec<(&str, bool)> = users
        .servers
        .iter()
        .chain(&users.nodes)
        .map(|user| (user.name.as_str(), user.report.is_some()))
        .collect();
    assert_eq!(
        names,
        [("server s1", true), ("server s2", false), ("node n1", true)]
    );
    let mut keyring = keyring();
    keyring.store_key = 1;
    assert_eq!(keyring.status(&users).store_key.blocked_by, ["server s2"]);
    assert_eq!(keyring.status(&users).certificates.len(), 2);
}
