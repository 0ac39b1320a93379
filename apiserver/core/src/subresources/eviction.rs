//! `eviction` subresource: deletes a pod if its PodDisruptionBudget allows it.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/api-eviction/>
//!
//! One transaction charges the budget and deletes the pod, so concurrent evictions cannot exceed a
//! budget.
//!
//! If the budget refuses the eviction of a pod on a cordoned node, and one more healthy pod would
//! satisfy the budget, the pod gets the annotation `SURGE_UNTIL`. It asks the pod's controller to
//! start a replacement, so that a later retry can succeed.

mod replicas;

use api::component::condition;
use api::component::disruption::{self, DISRUPTION_ALLOWED, SURGE_UNTIL, SYNC_FAILED};
use api::component::json::{condition, controller_of, is_ready, is_terminal};
use api::selector::LabelSelector;
use api::status::{GroupResource, Status};
use bytes::Bytes;
use http::StatusCode;
use jiff::SignedDuration;
use serde_json::Value;
use store_core::{Compare, Condition, KeyValue, Op, Txn};

use crate::admission::Admission;
use crate::object::{self, is_terminating, meta};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::body::{self, ExpectedKind};
use crate::request::delete_options::{self, DeleteOptions};
use crate::request_context::RequestContext;
use crate::verbs::{create, delete};
use crate::{errors, storage_keys};

const BUDGETS: GroupResource = GroupResource {
    group: "policy",
    resource: "poddisruptionbudgets",
};

/// Maximum number of evictions that the disruption controller has not seen yet, as in Kubernetes.
const MAX_DISRUPTED_PODS: usize = 2000;

/// Time for which a replacement keeps running after a refused eviction. `kubectl drain` retries
/// every 5 seconds.
const SURGE_DURATION: SignedDuration = SignedDuration::from_mins(2);

/// Seconds after which a client should retry if the controller has not processed the budget yet.
const RETRY_AFTER_SECONDS: u32 = 10;

/// Stored PodDisruptionBudget.
struct Budget<'a> {
    key: &'a Bytes,
    entry: &'a KeyValue,
    document: Value,
}

/// Plans the creation of an Eviction.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let expected = ExpectedKind::builtin("policy", "v1", "Eviction");
    let mut eviction = body::read(call.request, expected)?.object;
    call.check_namespace(&mut eviction)?;
    if !meta(&eviction, "name").is_empty() && meta(&eviction, "name") != call.name() {
        return Err(
            errors::bad_request("name in URL does not match name in Eviction object").into(),
        );
    }

    let warnings = Admission::create(call, call.name()).admit(&mut eviction)?;
    let mut options = DeleteOptions {
        grace: call.options().grace_period_seconds,
        dry_run: call.options().dry_run,
        ..DeleteOptions::default()
    };
    if eviction["deleteOptions"].is_object() {
        delete_options::merge(&mut options, &eviction["deleteOptions"])?;
    }

    let mut response = errors::response(&Status::success(StatusCode::CREATED.as_u16()));
    response.headers.extend(create::warnings_headers(&warnings));

    // Plan the deletion. It is committed only if the budget allows it.
    let (entry, pod) = call.stored()?;
    delete::check_preconditions(call, &options, &pod)?;
    replicas::check(call)?;
    let mut evicted = pod.clone();
    let generation = pod["metadata"]["generation"].as_i64();
    let disruption_condition = disruption::disruption_target(
        "EvictionByEvictionAPI",
        "Eviction API: evicting",
        generation,
        call.now,
    );
    condition::set_in_status(
        &mut evicted["status"],
        disruption_condition,
        &api::time::format(call.now),
    );
    let deletion = delete::delete_stored(call, &options, entry, evicted)?;

    let budget = budget_of(call, &pod)?.filter(|budget| budget.protects(&pod));
    if let Some(budget) = &budget
        && let Err(refusal) = budget.check()
    {
        if !options.dry_run
            && budget.has_no_pod_to_spare()
            && let Some(txn) = request_replacement(call, entry, pod)
        {
            let reply = ResponseTemplate::fixed(errors::response(&refusal));
            return Ok(RequestPlan::Commit(CommitPlan { txn, reply }));
        }
        return Err(refusal.into());
    }

    // A dry run, or a deletion that changes nothing, has no transaction and is not charged.
    let RequestPlan::Commit(CommitPlan { mut txn, .. }) = deletion else {
        return Ok(RequestPlan::Respond(response));
    };
    if let Some(budget) = budget {
        budget.charge(call, &mut txn);
    }
    Ok(RequestPlan::Commit(CommitPlan {
        txn,
        reply: ResponseTemplate::fixed(response),
    }))
}

/// Returns the budget that selects a running pod.
fn budget_of<'a>(call: &RequestContext<'a>, pod: &Value) -> PlanResult<Option<Budget<'a>>> {
    if is_terminal(pod) || is_terminating(pod) || pod["status"]["phase"] == "Pending" {
        return Ok(None);
    }

    let prefix = storage_keys::namespace_prefix(BUDGETS.group, BUDGETS.resource, call.namespace());
    let mut budget = None;
    for (key, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        let document = call.parse_entry(entry)?;
        let selector = &document["spec"]["selector"];
        let selects = !selector.is_null()
            && LabelSelector::from_object(selector)
                .is_ok_and(|selector| selector.matches(&pod["metadata"]["labels"]));
        if !selects {
            continue;
        }
        if budget.is_some() {
            let message = "This pod has more than one PodDisruptionBudget, which the eviction \
                subresource does not support.";
            return Err(Status::unknown_reason(message).into());
        }
        budget = Some(Budget {
            key,
            entry,
            document,
        });
    }
    Ok(budget)
}

/// Returns the transaction that asks the controller of a pod on a cordoned node to start a
/// replacement, unless this was done recently.
fn request_replacement(call: &RequestContext<'_>, entry: &KeyValue, mut pod: Value) -> Option<Txn> {
    // Only a pod with a controller can be replaced.
    controller_of(&pod)?;

    let node = object::find(
        call.state.snapshot,
        "",
        "nodes",
        "",
        pod["spec"]["nodeName"].as_str()?,
    )?;
    let until = pod["metadata"]["annotations"][SURGE_UNTIL]
        .as_str()
        .and_then(|text| api::time::parse(text).ok());
    let is_recent = until.is_some_and(|until| until.duration_since(call.now) > SURGE_DURATION / 2);
    if node["spec"]["unschedulable"] != true || is_recent {
        return None;
    }

    let until = api::time::format(call.now.checked_add(SURGE_DURATION).ok()?);
    object::map_field_mut(object::meta_mut(&mut pod), "annotations")
        .insert(SURGE_UNTIL.into(), until.into());
    let mut txn = Txn::default();
    add_conditional_put(&mut txn, call.key(call.name()), entry, pod);
    Some(txn)
}

/// Adds the update of an object to a transaction, which then fails if the object has changed.
fn add_conditional_put(txn: &mut Txn, key: Bytes, entry: &KeyValue, mut document: Value) {
    txn.compares.push(Compare {
        key: key.clone(),
        expect: Condition::Revision(entry.mod_revision),
    });
    txn.ops.push(Op::Put {
        key,
        value: object::encode(&mut document),
        expires_at_ms: None,
    });
}

// === impl Budget ===

impl Budget<'_> {
    fn status_number(&self, field: &str) -> i64 {
        self.document["status"][field].as_i64().unwrap_or(0)
    }

    /// Whether evicting the pod counts as a disruption (KEP-3017).
    fn protects(&self, pod: &Value) -> bool {
        if is_ready(pod) {
            return true;
        }

        // A pod that is not ready may go if enough other pods are healthy, or if the policy says
        // so.
        let desired = self.status_number("desiredHealthy");
        let has_enough_pods = desired > 0 && self.status_number("currentHealthy") >= desired;
        !has_enough_pods && self.document["spec"]["unhealthyPodEvictionPolicy"] != "AlwaysAllow"
    }

    /// Whether exactly the number of pods in `minAvailable` is healthy, so that one more would
    /// allow an eviction. `maxUnavailable: 0` and `minAvailable: 100%` are meant to forbid
    /// evictions.
    fn has_no_pod_to_spare(&self) -> bool {
        self.document["spec"]["minAvailable"] == self.status_number("currentHealthy")
    }

    /// Checks that the budget allows a disruption.
    fn check(&self) -> Result<(), Status> {
        let name = meta(&self.document, "name");
        let refuse = |why: &str, retry_after_seconds| {
            let message = "Cannot evict pod as it would violate the pod's disruption budget.";
            let cause = format!("The disruption budget {name} {why}");
            Err(
                Status::too_many_requests(message, retry_after_seconds).with_cause(
                    "DisruptionBudget",
                    cause,
                    "",
                ),
            )
        };

        let generation = self.document["metadata"]["generation"].as_i64();
        if self.status_number("observedGeneration") < generation.unwrap_or(0) {
            return refuse(
                "is still being processed by the server.",
                RETRY_AFTER_SECONDS,
            );
        }
        if self.document["status"]["disruptedPods"]
            .as_object()
            .is_some_and(|pods| pods.len() > MAX_DISRUPTED_PODS)
        {
            let why =
                "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
            return Err(Status::forbidden(BUDGETS, name, why));
        }
        if self.status_number("disruptionsAllowed") > 0 {
            return Ok(());
        }

        let failure = condition(&self.document, DISRUPTION_ALLOWED)
            .filter(|condition| condition["reason"] == SYNC_FAILED);
        let desired = self.status_number("desiredHealthy");
        let current = self.status_number("currentHealthy");
        let why = match failure.and_then(|failure| failure["message"].as_str()) {
            Some(error) => {
                format!("does not allow evicting pods currently because it failed sync: {error}")
            }
            None if current <= desired => {
                format!("needs {desired} healthy pods and has {current} currently")
            }
            None => "does not allow evicting pods currently".to_owned(),
        };
        refuse(&why, 0)
    }

    /// Subtracts one disruption. `disruptedPods` keeps the controller from counting the pod while
    /// its cache is behind.
    fn charge(mut self, call: &RequestContext<'_>, txn: &mut Txn) {
        let allowed = self.status_number("disruptionsAllowed") - 1;
        let status = &mut self.document["status"];
        disruption::set_disruptions_allowed(status, Ok(allowed), call.now);
        object::object_field_mut(status, "disruptedPods")
            .insert(call.name().into(), api::time::format(call.now).into());
        add_conditional_put(txn, self.key.clone(), self.entry, self.document);
    }
}
