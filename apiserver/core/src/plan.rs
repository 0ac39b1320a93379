//! Entry point of the crate: plans a request.
//!
//! Planning authorizes the request, finds its resource, validates its options, and passes it to the
//! module for its verb or subresource. Planning writes nothing to the store, so the server can
//! repeat it after a conflict or after webhook calls.

use crate::plan_types::metrics_plan::MetricsKind;
use api::kind::Action;
use api::kinds;
use api::registry::{Resource, ResourceRegistry, ResourceVerb};
use api::status::Status;
use jiff::Timestamp;

use crate::audit_annotations::AuditAnnotations;
use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::ClusterState;
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::plan_types::deletion_batch::DeletionCursor;
use crate::plan_types::{PlanError, PlanResult, RequestPlan};
use crate::request::{ParsedRequest, RequestInfo, RequestVerb, option_validation};
use crate::request_context::RequestContext;
use crate::response::negotiation::{self, Encoding, NegotiatedOutput, OutputForm};
use crate::server_nodes::ProtectedNodes;
use crate::subresources::{
    binding, eviction, namespace_finalize, pod_connect, proxy_request, scale, token_request,
};
use crate::unstored_resources::{
    access_review, component_status, explanation, history, resource_metrics, route_errors,
};
use crate::user::User;
use crate::verbs::{create, delete, patch, read, update, watch};
use crate::webhook_calls::WebhookResponses;
use crate::{discovery, fencing, pod_identity};

/// Intermediate results of a request that is planned again.
#[derive(Clone, Debug, Default)]
pub struct PlanProgress {
    /// Progress of a collection deletion.
    pub deletion_cursor: Option<DeletionCursor>,
    /// Responses of webhooks.
    pub webhook_responses: WebhookResponses,
    /// Receives the annotations for the audit event of the request.
    pub audit: AuditAnnotations,
    /// Nodes that cannot be deleted. It is only needed for a deletion of Nodes.
    pub protected_nodes: ProtectedNodes,
}

/// Whether the request opens a stream to a node. The backend of a stream decides about its content
/// type.
fn is_stream(resource: &Resource, subresource: &str) -> bool {
    resource
        .subresource(subresource)
        .is_some_and(|subresource| subresource.behavior.action.is_stream())
}

/// Authorizes and plans a request.
pub fn plan_request(
    state: &ClusterState<'_>,
    request: &ParsedRequest,
    user: &User,
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
) -> RequestPlan {
    resume_request(state, request, user, now, ids, &PlanProgress::default())
}

/// Whether the response is protobuf. This includes errors.
fn responds_in_protobuf(request: &ParsedRequest) -> bool {
    let info = &request.info;
    let accepts_protobuf = request
        .headers
        .get_all(http::header::ACCEPT)
        .iter()
        .any(|value| {
            value
                .to_str()
                .is_ok_and(|value| value.contains(api::protobuf::MEDIA_TYPE))
        });
    if !accepts_protobuf || !info.is_resource {
        return false;
    }

    let resource = ResourceRegistry::builtin().resource(&info.group, &info.version, &info.resource);
    if resource.is_some_and(|resource| is_stream(resource, &info.subresource)) {
        return false;
    }

    let accepted = negotiation::accept(
        &request.headers,
        resource.is_some_and(negotiation::has_protobuf),
    );
    accepted.is_ok_and(|accepted| accepted.encoding == Encoding::Protobuf)
}

/// Like [`plan_request`], for a request that is planned again after one batch of its deletion, or
/// after webhook calls.
///
/// After webhook calls, pass the same `now` and the same random numbers as before. Otherwise the
/// objects differ from what the webhooks have seen.
pub fn resume_request(
    state: &ClusterState<'_>,
    request: &ParsedRequest,
    user: &User,
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
    progress: &PlanProgress,
) -> RequestPlan {
    let result = plan(state, request, user, now, ids, progress).and_then(|planned| {
        fencing::check_leader_term(state.snapshot, request, planned).map_err(PlanError::from)
    });
    let planned = match result {
        Ok(planned) => planned,
        Err(PlanError::Rejected(rejection)) => RequestPlan::Respond(*rejection),
        Err(PlanError::NeedsWebhooks(webhooks)) => RequestPlan::CallWebhooks(webhooks),
    };

    let planned = planned.warn(&progress.webhook_responses.warnings());
    if responds_in_protobuf(request) {
        planned.into_protobuf()
    } else {
        planned
    }
}

fn plan(
    state: &ClusterState<'_>,
    request: &ParsedRequest,
    user: &User,
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
    progress: &PlanProgress,
) -> PlanResult {
    let info = &request.info;
    let method = info.method_verb();
    // Only the last plan takes effect, so discard the audit annotations of earlier plans. The
    // batches of a deletion all take effect.
    if progress.deletion_cursor.is_none() {
        progress.audit.clear();
    }

    authz::check_audited(
        state,
        user,
        &AuthzAttributes::from_request(info, &method),
        &progress.audit,
    )?;
    if request.body.len() > state.config.max_body {
        return Err(Status::too_large(state.config.max_body).into());
    }

    if !info.is_resource {
        option_validation::check_timeout(info)?;
        let response = discovery::respond(state, request)?;
        return Ok(RequestPlan::Respond(response));
    }

    // Find the resource that the path names.
    let served = if reads_pod_identities(info) {
        state.resource(
            kinds::POD.names.group,
            kinds::POD.names.version,
            kinds::POD.names.plural,
        )
    } else {
        state.resource(&info.group, &info.version, &info.resource)
    };
    let served = served.ok_or_else(errors::no_such_path)?;
    let resource: &Resource = &served;
    if !scope_matches(resource, request) {
        return Err(errors::no_such_path().into());
    }

    // Validate the options, and select the form of the response.
    if !is_stream(resource, &info.subresource) {
        option_validation::check_timeout(info)?;
        option_validation::check(request)?;
    }

    let accepted = negotiate(request, resource)?;
    if accepted.form == OutputForm::Table {
        option_validation::check_table(info)?;
    }

    let deletion_cursor = progress.deletion_cursor.as_ref();
    let webhook_responses = &progress.webhook_responses;
    let call = RequestContext {
        state: *state,
        request,
        user,
        now,
        resource,
        served: &served,
        accepted,
        deletion_cursor,
        webhook_responses,
        audit: &progress.audit,
        protected_nodes: &progress.protected_nodes,
        is_nested: false,
        plan_object,
    };

    let planned = if info.subresource.is_empty() {
        plan_object(&call, ids)
    } else {
        plan_subresource(&call, ids)
    };
    match &resource.deprecation {
        Some(warning) => planned.map(|request_plan| request_plan.warn(&[warning])),
        None => planned,
    }
}

/// Returns the form and the encoding of the response.
fn negotiate(request: &ParsedRequest, resource: &Resource) -> Result<NegotiatedOutput, ApiError> {
    let info = &request.info;
    let form = if is_stream(resource, &info.subresource) {
        OutputForm::Plain
    } else if reads_pod_identities(info) {
        OutputForm::PodIdentity
    } else if reads_node_peers(request, resource) {
        OutputForm::NodePeer
    } else {
        return negotiation::accept_for(&request.headers, resource, &info.subresource);
    };
    Ok(NegotiatedOutput {
        form,
        ..NegotiatedOutput::default()
    })
}

/// Whether the request lists or watches all Nodes in the peer view. With a selector it gets whole
/// Nodes, because a change outside the view could change what matches.
fn reads_node_peers(request: &ParsedRequest, resource: &Resource) -> bool {
    let info = &request.info;
    let options = &request.info.options;
    matches!(info.verb, RequestVerb::List | RequestVerb::Watch)
        && resource.behavior.is(kinds::NODE)
        && [&info.name, &options.label_selector, &options.field_selector]
            .iter()
            .all(|selector| selector.is_empty())
        && negotiation::requests_peer_view(&request.headers)
}

/// Whether the request lists or watches PodIdentities. It is authorized for these, and then served
/// from the pods.
fn reads_pod_identities(info: &RequestInfo) -> bool {
    info.group == pod_identity::GROUP
        && info.version == pod_identity::VERSION
        && info.resource == pod_identity::RESOURCE
        && info.subresource.is_empty()
        && matches!(info.verb, RequestVerb::List | RequestVerb::Watch)
}

/// Whether the path matches the scope of the resource.
///
/// The request was authorized in the namespace of its path, so it must not reach an object outside
/// of that namespace.
fn scope_matches(resource: &Resource, request: &ParsedRequest) -> bool {
    let info = &request.info;
    let has_namespace = !info.namespace.is_empty();
    if resource.namespaced() {
        // Only a request for a collection can span all namespaces.
        let is_collection = matches!(
            info.verb,
            RequestVerb::List | RequestVerb::Watch | RequestVerb::DeleteCollection
        );
        has_namespace || is_collection
    } else if has_namespace {
        // `/namespaces/a` is authorized in the namespace `a`. But `/namespaces/a/namespaces/b`
        // must not reach the Namespace `b`.
        resource.behavior.is(kinds::NAMESPACE) && !info.is_in_namespace
    } else {
        true
    }
}

fn resource_verb(verb: RequestVerb) -> Option<ResourceVerb> {
    Some(match verb {
        RequestVerb::Get => ResourceVerb::Get,
        RequestVerb::List => ResourceVerb::List,
        RequestVerb::Watch => ResourceVerb::Watch,
        RequestVerb::Create => ResourceVerb::Create,
        RequestVerb::Update => ResourceVerb::Update,
        RequestVerb::Patch => ResourceVerb::Patch,
        RequestVerb::Delete => ResourceVerb::Delete,
        RequestVerb::DeleteCollection => ResourceVerb::DeleteCollection,
        RequestVerb::Head | RequestVerb::Options | RequestVerb::Other => return None,
    })
}

fn check_verb(verbs: &[ResourceVerb], verb: RequestVerb) -> Result<(), ApiError> {
    let is_allowed = resource_verb(verb).is_some_and(|verb| verbs.contains(&verb));
    if is_allowed {
        Ok(())
    } else {
        Err(Status::method_not_allowed_here().into())
    }
}

fn plan_object(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let verb = call.request.info.verb;
    check_verb(&call.resource.verbs, verb)?;
    if let Some(action) = call.resource.behavior.computed_by {
        return plan_action(action, call, ids);
    }

    // Collections cannot be replaced or patched.
    if call.name().is_empty() && matches!(verb, RequestVerb::Update | RequestVerb::Patch) {
        return Err(Status::method_not_allowed_here().into());
    }

    match verb {
        RequestVerb::Get => read::get(call),
        RequestVerb::List => read::list(call),
        RequestVerb::Watch => watch::plan(call),
        RequestVerb::Create if !call.name().is_empty() => {
            Err(Status::method_not_allowed_here().into())
        }
        RequestVerb::Create => create::plan(call, ids),
        RequestVerb::Update => update::plan(call, ids),
        RequestVerb::Patch => patch::plan(call, ids),
        RequestVerb::Delete => delete::warn_about_propagation(call, delete::delete_object(call)?),
        RequestVerb::DeleteCollection => {
            delete::warn_about_propagation(call, delete::collection::plan(call)?)
        }
        RequestVerb::Head | RequestVerb::Options | RequestVerb::Other => {
            Err(Status::method_not_allowed_here().into())
        }
    }
}

fn plan_subresource(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let info = &call.request.info;
    let declared = call
        .resource
        .subresource(&info.subresource)
        .ok_or_else(errors::no_such_path)?;
    let action = declared.behavior.action;
    // The backend of a proxy request decides which methods it supports.
    if !action.is_proxy() {
        check_verb(&declared.verbs, info.verb)?;
    }

    plan_action(action, call, ids)
}

/// Runs the action that a subresource or a computed kind names.
fn plan_action(action: Action, call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    match action {
        Action::Status | Action::ObjectPart => match call.request.info.verb {
            RequestVerb::Get => read::get(call),
            RequestVerb::Update => update::plan(call, ids),
            RequestVerb::Patch => patch::plan(call, ids),
            _ => Err(Status::method_not_allowed_here().into()),
        },
        Action::Scale => scale::plan(call, ids),
        Action::Binding => binding::plan(call),
        Action::Eviction => eviction::plan(call),
        Action::Token => token_request::plan(call, ids),
        Action::Finalize => namespace_finalize::plan(call, ids),
        Action::Log | Action::Exec | Action::Attach | Action::PortForward => {
            pod_connect::plan(call)
        }
        Action::PodProxy | Action::ServiceProxy | Action::NodeProxy => {
            proxy_request::plan(call, ids, action)
        }
        Action::ComponentStatus => component_status::plan(call),
        Action::History if history::scope(call).is_some() => history::plan(call),
        Action::History => route_errors::plan(call),
        Action::NodeMetrics => resource_metrics::plan(call, MetricsKind::Nodes),
        Action::PodMetrics => resource_metrics::plan(call, MetricsKind::Pods),
        Action::Explanation => explanation::plan(call),
        Action::Simulation => explanation::plan_simulation(call),
        Action::SelfSubjectReview
        | Action::TokenReview
        | Action::SelfSubjectRulesReview
        | Action::SelfSubjectAccessReview
        | Action::LocalSubjectAccessReview
        | Action::SubjectAccessReview => access_review::plan(call, action),
    }
}
