//! Test harness: runs the steps of a fixture with the API server core and an in-memory state
//! machine.

use std::collections::BTreeMap;

use api::rbac::{ComponentRole, READ, Rule};
use apiserver_core::aggregator::availability::{self, Unavailable};
use apiserver_core::aggregator::{self, discovered::DiscoveredApi};
use apiserver_core::audit::AuditAnnotations;
use apiserver_core::bootstrap::{self, ReconcileInput};
use apiserver_core::jwt::SigningKey;
use apiserver_core::node_keys::CertifiedKey;
use apiserver_core::webhook_calls::{ReviewKind, WebhookCall, WebhookError};
use apiserver_core::{
    ApiServerConfig, ClusterState, CommitResponse, Consistency, IdGenerator, ParsedRequest,
    PlanProgress, RequestInfo, RequestPlan, Response, StateIndexes, User, WebhookCalls, node_names,
    resume_request, revocation,
};
use base64::Engine as _;
use jiff::{SignedDuration, Timestamp};
use rand::SeedableRng;
use serde_json::{Value, json};
use store_core::Snapshot;
use store_core::state::StateMachine;

/// UID in the certificate of each host that joins.
const HOST_UID: &str = "host";

struct Cluster {
    machine: StateMachine,
    history: BTreeMap<u64, Snapshot>,
    derived: StateIndexes,
    config: ApiServerConfig,
    rng: rand::rngs::StdRng,
    now: Timestamp,
    user: User,
    headers: http::HeaderMap,
    names: BTreeMap<String, String>,
    response: (u16, Value),
    delayed: Option<ParsedRequest>,
    /// Responses of webhooks, by URL.
    webhooks: BTreeMap<String, Value>,
    /// Webhook calls since the last request started.
    calls: Vec<Value>,
    /// Audit annotations of the last request.
    audit: AuditAnnotations,
}

/// Runs a fixture on a new cluster.
pub fn check(fixture: &str) {
    check_with_cidrs(&["10.96.0.0/16"], fixture);
}

/// Runs a fixture in a cluster with these service CIDRs.
pub fn check_with_cidrs(cidrs: &[&str], fixture: &str) {
    let mut cluster = Cluster::new(cidrs);
    for (number, line) in fixture.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = cluster.substitute(line);
        if let Err(why) = cluster.step(&line) {
            panic!(
                "line {}: {line}\n{why}\nresponse: {} {:#}",
                number + 1,
                cluster.response.0,
                cluster.response.1
            );
        }
    }
}

// === impl Cluster ===

impl Cluster {
    fn new(cidrs: &[&str]) -> Cluster {
        let key = SigningKey::from_seed(&[7; 32]).expect("key");
        let mut config = ApiServerConfig::new(vec![key]);
        config.advertise = vec![("10.89.0.1".parse().expect("address"), 6443)];
        config.service_cidrs = cidrs
            .iter()
            .map(|cidr| cidr.parse().expect("CIDR"))
            .collect();
        config.advertise.extend(
            cidrs[0]
                .contains(':')
                .then(|| ("fd89::1".parse().expect("address"), 6443)),
        );
        config.default_unreachable_toleration_seconds = 240;
        let rules = &[Rule {
            group: "apps",
            resources: &["deployments"],
            verbs: READ,
        }];
        config.component_roles = vec![ComponentRole {
            service_account: "deployment-controller",
            rules,
        }];
        let mut cluster = Cluster {
            machine: StateMachine::new(),
            history: BTreeMap::new(),
            derived: StateIndexes::default(),
            config,
            rng: rand::rngs::StdRng::seed_from_u64(1),
            now: "2026-01-01T00:00:00Z".parse().expect("time"),
            user: User::from_certificate("admin", &["system:masters".into()]),
            headers: http::HeaderMap::new(),
            names: BTreeMap::new(),
            response: (0, Value::Null),
            delayed: None,
            webhooks: BTreeMap::new(),
            calls: Vec::new(),
            audit: AuditAnnotations::enabled(),
        };
        cluster.bootstrap();
        for namespace in ["default", "kube-system"] {
            let path = format!("POST /api/v1/namespaces/{namespace}/serviceaccounts");
            cluster
                .request(&format!("{path} {{\"metadata\":{{\"name\":\"default\"}}}}"))
                .expect("account");
        }
        cluster
    }

    fn bootstrap(&mut self) {
        for round in 0..2 {
            let mut ids = IdGenerator::new(&mut self.rng);
            let mut txns = bootstrap::bootstrap_txns(
                self.machine.snapshot(),
                &self.config,
                self.now,
                &mut ids,
            );
            let servers = &self.config.advertise;
            txns.extend(bootstrap::endpoints(
                self.machine.snapshot(),
                &self.config,
                servers,
                self.now,
                &mut ids,
            ));
            assert!(
                round == 0 || txns.is_empty(),
                "bootstrap_txns is not idempotent: {txns:?}"
            );
            for txn in txns {
                self.commit(&txn);
            }
        }
        self.reconcile();
    }

    /// Reconciles the bootstrap objects, as the leader does while it runs.
    fn reconcile(&mut self) {
        for round in 0..2 {
            let input = ReconcileInput {
                config: &self.config,
                derived: &self.derived,
                authority: "PEM",
                front_proxy_authority: "PROXY",
            };
            let mut ids = IdGenerator::new(&mut self.rng);
            let txns =
                bootstrap::reconcile_txns(self.machine.snapshot(), &input, self.now, &mut ids);
            assert!(
                round == 0 || txns.is_empty(),
                "reconcile_txns is not idempotent: {txns:?}"
            );
            for txn in txns {
                self.commit(&txn);
            }
        }
    }

    /// Checks the aggregated APIs, as the leader does while it runs.
    fn check_aggregated_apis(&mut self, document: &str) {
        for round in 0..2 {
            let snapshot = self.machine.snapshot();
            let mut txns = availability::cleanup_txns(snapshot, self.now);
            for api in self.derived.aggregated().all() {
                let result =
                    availability::route(snapshot, &api.service).and_then(|_| match document {
                        "" => Err(Unavailable::failed_discovery("URL", "timeout")),
                        document => Ok(DiscoveredApi::new(api, document.as_bytes(), b"")),
                    });
                txns.extend(availability::record_txn(snapshot, api, &result, self.now));
            }
            assert!(
                round == 0 || txns.is_empty(),
                "checks are not idempotent: {txns:?}"
            );
            for txn in txns {
                self.commit(&txn);
            }
        }
    }

    /// Returns the error or a description of the forwarded request, if the request is for an
    /// aggregated API.
    fn forward(&self, request: &ParsedRequest) -> Option<(u16, Value)> {
        let state = ClusterState {
            snapshot: self.machine.snapshot(),
            derived: &self.derived,
            config: &self.config,
        };
        let forwarded = match aggregator::plan(&state, request, &self.user, &self.audit) {
            Ok(forwarded) => forwarded?,
            Err(error) => return Some(response_json(&error)),
        };
        let mut headers: Vec<String> = forwarded
            .headers
            .iter()
            .map(|(name, value)| format!("{name}={value:?}"))
            .collect();
        headers.sort();
        let route = format!("{:?}", forwarded.route);
        Some((
            200,
            json!({"url": forwarded.url, "headers": headers.join(" "), "route": route}),
        ))
    }

    fn commit(&mut self, txn: &store_core::Txn) -> store_core::TxnOutcome {
        let (outcome, events) = self.machine.commit(txn);
        self.derived.apply(events.iter().map(|event| &**event));
        self.history.insert(
            self.machine.snapshot().revision(),
            self.machine.snapshot().clone(),
        );
        outcome
    }

    fn join(&mut self, node: &str) -> Result<(), String> {
        let claim = node_names::claim(self.machine.snapshot(), node, HOST_UID)
            .map_err(|_| "cannot claim the node name")?;
        self.commit(&claim);
        Ok(())
    }

    fn check_node_certificate(&mut self, node: &str) {
        let user = User {
            uid: HOST_UID.to_owned(),
            ..User::authenticated(&format!("system:node:{node}"), &["system:nodes".into()])
        };
        let key = CertifiedKey {
            key: String::new(),
            not_before: Timestamp::MIN,
            not_after: Timestamp::MAX,
        };

        let snapshot = self.machine.snapshot();
        let reason = match revocation::check_certificate(snapshot, &user, &key, self.now) {
            Ok(()) => "none".to_owned(),
            Err(reason) => format!("{reason:?}"),
        };
        self.response.1 = json!({ "revocation": reason });
    }

    fn strip_stored(&mut self, rest: &str) -> Result<(), String> {
        let (key, text) = rest.split_once(' ').ok_or("strip KEY TEXT")?;
        let stored = self
            .machine
            .snapshot()
            .get(key.as_bytes())
            .ok_or("no such key")?
            .value();
        let stored = String::from_utf8_lossy(&stored);
        let (before, after) = stored.split_once(text).ok_or("no such text")?;
        let value = store_core::Value {
            bytes: format!("{before}{after}").into(),
            revision_offset: None,
        };
        let put = store_core::Op::Put {
            key: key.to_owned().into(),
            value,
            expires_at_ms: None,
        };
        self.commit(&store_core::Txn {
            compares: Vec::new(),
            ops: vec![put],
        });
        Ok(())
    }

    fn substitute(&self, line: &str) -> String {
        self.names
            .iter()
            .fold(line.to_owned(), |line, (name, value)| {
                line.replace(&format!("${{{name}}}"), value)
            })
    }

    fn step(&mut self, line: &str) -> Result<(), String> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "as" => self.become_user(rest),
            "now" => {
                let seconds = rest
                    .trim_start_matches('+')
                    .parse()
                    .map_err(|_| "bad seconds")?;
                self.now = self
                    .now
                    .saturating_add(SignedDuration::from_secs(seconds))
                    .map_err(|e| e.to_string())?;
                Ok(())
            }
            "accept" => {
                self.headers
                    .insert("accept", rest.parse().map_err(|_| "bad header")?);
                Ok(())
            }
            "header" => {
                let (name, value) = rest.split_once(' ').unwrap_or((rest, ""));
                let name: http::HeaderName = name.parse().map_err(|_| "bad header name")?;
                match value {
                    "" => drop(self.headers.remove(&name)),
                    value => drop(
                        self.headers
                            .insert(name, value.parse().map_err(|_| "bad header")?),
                    ),
                }
                Ok(())
            }
            "join" => self.join(rest),
            "certificate" => {
                self.check_node_certificate(rest);
                Ok(())
            }
            "strip" => self.strip_stored(rest),
            "->" => self.expect_status(rest),
            "audited" => {
                self.response.1 = json!(self.audit.to_map());
                Ok(())
            }
            "reconcile" => {
                self.reconcile();
                Ok(())
            }
            "check" => {
                self.check_aggregated_apis(rest);
                Ok(())
            }
            "race" => {
                self.delayed = self.parse(rest).ok();
                Ok(())
            }
            "webhook" => {
                let (url, response) = rest.split_once(' ').ok_or("webhook URL RESPONSE")?;
                let response = serde_json::from_str(response).map_err(|error| error.to_string())?;
                self.webhooks.insert(url.to_owned(), response);
                Ok(())
            }
            "called" => {
                let expected: Vec<&str> = rest.split_whitespace().collect();
                let actual: Vec<&str> = self
                    .calls
                    .iter()
                    .filter_map(|call| call["url"].as_str())
                    .collect();
                self.response.1 = json!({ "calls": self.calls });
                if actual == expected {
                    Ok(())
                } else {
                    Err(format!("expected calls of {expected:?}, found {actual:?}"))
                }
            }
            "let" => {
                let (name, path) = rest.split_once(" = ").ok_or("let NAME = /path")?;
                let value = self.field(path).ok_or("no such field")?;
                self.names.insert(name.into(), value);
                Ok(())
            }
            path if path.starts_with('/') || path.starts_with('!') => self.expect_field(line),
            _ => self.request(line),
        }
    }

    fn become_user(&mut self, rest: &str) -> Result<(), String> {
        if let Some(token) = rest.strip_prefix("token ") {
            return match apiserver_core::authn::authenticate(
                self.machine.snapshot(),
                &self.config,
                token,
                self.now,
            ) {
                Ok(user) => {
                    self.user = user;
                    Ok(())
                }
                Err(error) => {
                    self.response = (401, json!({"message": error.to_string()}));
                    self.user = User::anonymous();
                    Ok(())
                }
            };
        }
        let mut words = rest.split(' ').map(str::to_owned);
        let name = words.next().unwrap_or_default();
        self.user = match name
            .strip_prefix("system:serviceaccount:")
            .and_then(|rest| rest.split_once(':'))
        {
            Some((namespace, name)) => User::service_account(namespace, name),
            None => User::authenticated(&name, &words.collect::<Vec<_>>()),
        };
        Ok(())
    }

    fn parse(&self, line: &str) -> Result<ParsedRequest, Box<Response>> {
        let mut parts = line.splitn(3, ' ');
        let method: http::Method = parts.next().unwrap_or_default().parse().expect("a method");
        let target = parts.next().expect("a path");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut body = parts.next().unwrap_or_default();
        let mut headers = self.headers.clone();
        if let Some((media, rest)) = body.strip_prefix('<').and_then(|rest| rest.split_once('>')) {
            headers.insert("content-type", media.parse().expect("a media type"));
            body = rest.trim_start();
        }
        let body = body.replace("\\n", "\n");
        let info = RequestInfo::parse(&method, path, query)?;
        Ok(ParsedRequest {
            info,
            headers,
            body: body.into(),
        })
    }

    fn request(&mut self, line: &str) -> Result<(), String> {
        let request = match self.parse(line) {
            Ok(request) => request,
            Err(error) => {
                self.response = response_json(&error);
                return Ok(());
            }
        };
        self.calls.clear();
        if let Some(response) = self.forward(&request) {
            self.response = response;
            return Ok(());
        }
        let delayed = self.delayed.take().map(|delayed| {
            let planned = self.plan(&delayed, &PlanProgress::default());
            (delayed, planned)
        });
        let planned = self.plan(&request, &PlanProgress::default());
        self.response = self.execute(&request, planned);
        if let Some((delayed, planned)) = delayed {
            let second = self.execute(&delayed, planned);
            let first = std::mem::replace(&mut self.response, second);
            self.response.1["first"] = first.1;
        }
        Ok(())
    }

    fn plan(&mut self, request: &ParsedRequest, progress: &PlanProgress) -> RequestPlan {
        let progress = &PlanProgress {
            audit: self.audit.clone(),
            ..progress.clone()
        };
        let latest = self.machine.snapshot().clone();
        let snapshot = match request.required_consistency() {
            Consistency::Exact(revision) => self.history.get(&revision).cloned().unwrap_or(latest),
            _ => latest,
        };
        let state = ClusterState {
            snapshot: &snapshot,
            derived: &self.derived,
            config: &self.config,
        };
        let mut rng = self.rng.clone();
        let plan = resume_request(
            &state,
            request,
            &self.user,
            self.now,
            &mut IdGenerator::new(&mut rng),
            progress,
        );
        // Planning again with webhook responses must use the same ids.
        if !matches!(plan, RequestPlan::CallWebhooks(_)) {
            self.rng = rng;
        }
        plan
    }

    /// Responds to webhook calls as the fixture defines it.
    fn call_webhooks(&mut self, calls: &WebhookCalls, progress: &mut PlanProgress) {
        for webhook_call in &calls.calls {
            let body: Value = serde_json::from_slice(&webhook_call.body("u")).expect("a review");
            let url = webhook_call
                .url
                .split('?')
                .next()
                .unwrap_or_default()
                .to_owned();
            let response = match self.webhooks.get(&url) {
                Some(Value::String(why)) => Err(WebhookError::Call(why.clone())),
                Some(response) => webhook_call.read(
                    "u",
                    review_response(webhook_call, response, &body)
                        .to_string()
                        .as_bytes(),
                ),
                None => Err(WebhookError::Call("no webhook at this URL".to_owned())),
            };
            progress.webhook_responses.put(webhook_call, response);
            self.calls.push(
                json!({"url": url, "body": body, "timeout": webhook_call.timeout.as_secs(),
                "mayShorten": webhook_call.may_shorten,
                "route": format!("{:?}", webhook_call.route)}),
            );
        }
    }

    fn execute(&mut self, request: &ParsedRequest, mut planned: RequestPlan) -> (u16, Value) {
        let mut progress = PlanProgress::default();
        for _ in 0..32 {
            match planned {
                RequestPlan::Respond(response) => return response_json(&response),
                RequestPlan::Commit(commit) => {
                    let outcome = self.commit(&commit.txn);
                    match commit.reply.render(&outcome) {
                        CommitResponse::Respond(response) => return response_json(&response),
                        CommitResponse::Retry => planned = self.plan(request, &progress),
                    }
                }
                RequestPlan::CallWebhooks(calls) => {
                    self.call_webhooks(&calls, &mut progress);
                    planned = self.plan(request, &progress);
                }
                RequestPlan::DeleteBatch(_) => panic!("no fixture has a collection of that size"),
                RequestPlan::Watch(plan) => {
                    let lines: Vec<Value> = plan
                        .initial
                        .encode(&plan.output)
                        .iter()
                        .map(|line| event(line))
                        .collect();
                    return (
                        200,
                        json!({"after": plan.after.to_string(), "initial": lines, "count": lines.len()}),
                    );
                }
                RequestPlan::Connect(plan) => {
                    return (
                        200,
                        json!({"node": plan.node, "stream": format!("{:?}", plan.stream)}),
                    );
                }
                RequestPlan::Explain(plan) => return response_json(&plan.render(Value::Null)),
                RequestPlan::QueryHistory(plan) => {
                    return response_json(&plan.render(&Default::default(), &plan.nodes));
                }
                RequestPlan::QueryRouteErrors(plan) => return response_json(&plan.render()),
                RequestPlan::QueryMetrics(plan) => {
                    let nodes: Vec<String> = plan.nodes().into_iter().map(str::to_owned).collect();
                    let (status, mut response) = response_json(&plan.render(&BTreeMap::new()));
                    response["nodes"] = json!(nodes);
                    return (status, response);
                }
            }
        }
        panic!("too many attempts");
    }

    fn field(&self, path: &str) -> Option<String> {
        let (path, count) = match path.strip_suffix("/#") {
            Some(path) => (path, true),
            None => (path, false),
        };
        let value = self.response.1.pointer(path)?;
        Some(match value {
            Value::Array(items) if count => items.len().to_string(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        })
    }

    fn expect_status(&self, rest: &str) -> Result<(), String> {
        let (code, part) = rest.split_once(' ').unwrap_or((rest, ""));
        if code != self.response.0.to_string() {
            return Err(format!("expected {code}, got {}", self.response.0));
        }
        let message = self.response.1["message"].as_str().unwrap_or_default();
        if message.contains(part) {
            Ok(())
        } else {
            Err(format!("expected the message to contain {part:?}"))
        }
    }

    fn expect_field(&self, line: &str) -> Result<(), String> {
        if let Some(path) = line.strip_prefix('!') {
            return match self.field(path) {
                None => Ok(()),
                Some(field) => Err(format!("expected nothing, found {field}")),
            };
        }
        let mut parts = line.splitn(3, ' ');
        let path = parts.next();
        let operator = parts.next();
        let expected = parts.next().unwrap_or_default();
        let field = self.field(path.unwrap_or_default());
        let matches = match (operator, &field) {
            (Some("="), Some(field)) => field == expected,
            (Some("~"), Some(field)) => field.contains(expected),
            _ => false,
        };
        if matches {
            Ok(())
        } else {
            Err(format!("found {field:?}"))
        }
    }
}

/// Returns the review that a webhook responds with. `"convert"` stands for a webhook that converts
/// between two versions: one has `host` and `port`, the other `hostPort`.
fn review_response(webhook_call: &WebhookCall, configured: &Value, body: &Value) -> Value {
    let (api_version, kind) = match webhook_call.review {
        ReviewKind::Admission => ("admission.k8s.io/v1", "AdmissionReview"),
        ReviewKind::Conversion => ("apiextensions.k8s.io/v1", "ConversionReview"),
    };
    let mut response = configured.clone();
    response["uid"] = "u".into();
    if let Some(patch) = configured["patch"].as_array() {
        let patch = Value::Array(patch.clone()).to_string();
        response["patch"] = base64::engine::general_purpose::STANDARD
            .encode(patch)
            .into();
        response["patchType"] = "JSONPatch".into();
    }
    if configured["convert"] == true {
        let request = &body["request"];
        let objects = request["objects"].as_array().expect("objects");
        let converted: Vec<Value> = objects
            .iter()
            .map(|object| convert(object, &request["desiredAPIVersion"]))
            .collect();
        response["convertedObjects"] = converted.into();
        response["result"] = json!({"status": "Success"});
    }
    json!({"kind": kind, "apiVersion": api_version, "response": response})
}

fn convert(object: &Value, api_version: &Value) -> Value {
    let mut object = object.clone();
    object["apiVersion"] = api_version.clone();
    let spec = object["spec"].clone();
    object["spec"] = if api_version
        .as_str()
        .is_some_and(|api_version| api_version.ends_with("/v1"))
    {
        json!({"hostPort": format!("{}:{}", spec["host"].as_str().unwrap_or_default(), spec["port"].as_str().unwrap_or_default())})
    } else {
        let (host, port) = spec["hostPort"]
            .as_str()
            .and_then(|rest| rest.split_once(':'))
            .unwrap_or_default();
        json!({"host": host, "port": port})
    };
    object
}

/// Parses a watch event, which is JSON or protobuf.
fn event(frame: &[u8]) -> Value {
    serde_json::from_slice(frame).unwrap_or_else(|_| {
        // Length, type of the event, and the document after four tags and lengths.
        let at = frame
            .windows(4)
            .position(|window| window == api::protobuf::MAGIC)
            .expect("a document");
        let length = u32::from_be_bytes(frame[..4].try_into().expect("four bytes"));
        assert_eq!(length as usize, frame.len() - 4);
        let kind = String::from_utf8_lossy(&frame[6..6 + usize::from(frame[5])]).into_owned();
        let document = api::protobuf::decode_object(&frame[at..]).expect("a document");
        json!({"type": kind, "object": document.value})
    })
}

fn response_json(response: &Response) -> (u16, Value) {
    let bytes = response.body.to_bytes();
    let protobuf = api::protobuf::decode_object(&bytes).map(|document| {
        let mut value = document.value;
        value["encoding"] = "protobuf".into();
        value
    });
    let mut value = protobuf
        .or_else(|_| serde_json::from_slice(&bytes))
        .unwrap_or_else(|_| json!({"text": String::from_utf8_lossy(&bytes)}));
    let warnings: Vec<String> = response
        .headers
        .iter()
        .map(|(_, value)| String::from_utf8_lossy(value.as_bytes()).into_owned())
        .collect();
    if !warnings.is_empty() {
        value["warnings"] = json!(warnings);
    }
    (response.status.as_u16(), value)
}
