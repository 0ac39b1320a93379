//! In-memory API server with a few objects. Each input gets its own copy.

use std::sync::OnceLock;

use apiserver_core::jwt::SigningKey;
use apiserver_core::{
    ApiServerConfig, ClusterState, CommitResponse, IdGenerator, ParsedRequest, RequestInfo,
    RequestPlan, StateIndexes, User, bootstrap, plan_request,
};
use jiff::Timestamp;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use store_core::Txn;
use store_core::state::StateMachine;

/// Seed of generated names and UIDs, so that runs are reproducible.
const SEED: u64 = 1;
/// Maximum number of attempts. There are no concurrent requests, so a repeated conflict is a bug.
const ATTEMPTS: usize = 8;

/// Objects that every server contains: path of the collection, and the object.
pub const OBJECTS: &[(&str, &str)] = &[
    (
        "/apis/apps/v1/namespaces/default/deployments",
        r#"{"metadata":{"name":"o","labels":{"a":"b"}},"spec":{"replicas":2,"selector":{"matchLabels":{"a":"b"}},
        "template":{"metadata":{"labels":{"a":"b"}},"spec":{"containers":[{"name":"c","image":"i",
        "ports":[{"containerPort":80,"name":"http"}],"env":[{"name":"X","value":"y"}]}]}}}}"#,
    ),
    (
        "/api/v1/namespaces/default/services",
        r#"{"metadata":{"name":"o"},"spec":{"selector":{"a":"b"},"ports":[{"port":80,"name":"http"},{"port":81,"name":"more"}]}}"#,
    ),
    (
        "/api/v1/namespaces/default/configmaps",
        r#"{"metadata":{"name":"o","annotations":{"x":"y"},"finalizers":["a/b"]},"data":{"k":"v"}}"#,
    ),
    (
        "/api/v1/namespaces/default/pods",
        r#"{"metadata":{"name":"o"},"spec":{"containers":[{"name":"c","image":"i"}]}}"#,
    ),
];

/// In-memory API server.
#[derive(Clone)]
pub struct Server {
    machine: StateMachine,
    derived: StateIndexes,
    rng: StdRng,
    now: Timestamp,
}

/// HTTP response.
pub struct Response {
    /// Status code.
    pub status: u16,
    /// JSON body, or null.
    pub body: Value,
}

// === impl Server ===

impl Server {
    /// Creates a server that contains [`OBJECTS`].
    pub fn new() -> Server {
        static INITIAL: OnceLock<Server> = OnceLock::new();
        INITIAL.get_or_init(Server::bootstrap).clone()
    }

    fn bootstrap() -> Server {
        let mut server = Server {
            machine: StateMachine::new(),
            derived: StateIndexes::default(),
            rng: StdRng::seed_from_u64(SEED),
            now: "2026-01-01T00:00:00Z".parse().expect("a time"),
        };
        let mut ids = IdGenerator::new(&mut server.rng);
        for txn in
            bootstrap::bootstrap_txns(server.machine.snapshot(), config(), server.now, &mut ids)
        {
            server.commit(&txn);
        }
        let account = json!({"metadata": {"name": "default"}}).to_string();
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        assert_eq!(
            server
                .request("POST", accounts, "application/json", account.as_bytes())
                .status,
            201
        );
        for (path, object) in OBJECTS {
            let response = server.request("POST", path, "application/json", object.as_bytes());
            assert_eq!(response.status, 201, "{path}: {}", response.body);
        }
        server
    }

    fn commit(&mut self, txn: &Txn) -> store_core::TxnOutcome {
        let (outcome, events) = self.machine.commit(txn);
        self.derived.apply(events.iter().map(|event| &**event));
        outcome
    }

    /// Sends a request as administrator. `target` is a path, optionally with a query.
    pub fn request(
        &mut self,
        method: &str,
        target: &str,
        media_type: &str,
        body: &[u8],
    ) -> Response {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let method = method.parse().expect("a method");
        let info = match RequestInfo::parse(&method, path, query) {
            Ok(info) => info,
            Err(response) => return from_api_response(&response),
        };
        let mut headers = http::HeaderMap::new();
        headers.insert("content-type", media_type.parse().expect("a media type"));
        let request = ParsedRequest {
            info,
            headers,
            body: body.to_vec().into(),
        };
        let user = User::authenticated("admin", &["system:masters".into()]);
        for _ in 0..ATTEMPTS {
            let snapshot = self.machine.snapshot().clone();
            let state = ClusterState {
                snapshot: &snapshot,
                derived: &self.derived,
                config: config(),
            };
            match plan_request(
                &state,
                &request,
                &user,
                self.now,
                &mut IdGenerator::new(&mut self.rng),
            ) {
                RequestPlan::Respond(response) => return from_api_response(&response),
                RequestPlan::Commit(commit) => {
                    let outcome = self.commit(&commit.txn);
                    if let CommitResponse::Respond(response) = commit.reply.render(&outcome) {
                        return from_api_response(&response);
                    }
                }
                // Watches and streams do not change the state.
                _ => {
                    return Response {
                        status: 200,
                        body: Value::Null,
                    };
                }
            }
        }
        panic!("{method} {target}: conflict without concurrent requests");
    }
}

fn config() -> &'static ApiServerConfig {
    static CONFIG: OnceLock<ApiServerConfig> = OnceLock::new();
    CONFIG
        .get_or_init(|| ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).expect("a key")]))
}

fn from_api_response(response: &apiserver_core::Response) -> Response {
    let body = serde_json::from_slice(&response.body.to_bytes()).unwrap_or(Value::Null);
    Response {
        status: response.status.as_u16(),
        body,
    }
}
