//! CertificateSigningRequest controller: approves the client certificates of nodes, issues the
//! certificates of the built-in signers, and deletes old requests.

use std::error::Error;
use std::sync::Arc;

use api::component::certificate_request::{
    BUILT_IN_SIGNERS, CertificateRequest, NODE_CLIENT_SIGNER, ParseError, SignerError,
};
use api::rbac::Rule;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{
    LiveRead, LiveReadResult, Plan, PlannedWrite, delete, merge_patch_at_revision,
};
use crate::framework::settings::{CertificateIssuer, ControllerSettings, IssueError};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

#[cfg(test)]
mod tests;

const GROUP: &str = "certificates.k8s.io";
const HOUR: i64 = 60 * 60;
/// Lifetime of certificates in seconds, unless a request asks for less.
const MAX_LIFETIME: i64 = 365 * 24 * HOUR;
/// Seconds by which the validity starts earlier, to tolerate clock differences.
const BACKDATE: i64 = 5 * 60;
/// Minimum lifetime in seconds at which [`BACKDATE`] counts towards the lifetime.
const LONG_LIFETIME: i64 = 8 * HOUR;
/// Seconds after which a request that was issued, denied or has failed is deleted.
const FINISHED_RETENTION: i64 = HOUR;
/// Seconds after which a request that nobody has approved or signed is deleted.
const PENDING_RETENTION: i64 = 24 * HOUR;
/// Maximum number of seconds until the permissions of a requestor are checked again.
const MAX_REVIEW_INTERVAL: i64 = 15 * 60;

/// CertificateSigningRequest controller.
pub struct CertificateController {
    issuer: Option<Arc<dyn CertificateIssuer>>,
}

/// Reason why a request gets no certificate.
#[derive(Debug, thiserror::Error)]
enum SignError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(transparent)]
    Signer(#[from] SignerError),
    #[error(transparent)]
    Issue(#[from] IssueError),
}

impl Controller for CertificateController {
    const NAME: &'static str = "certificate-controller";
    /// The permissions for single signers are among the default roles of the API server.
    const RULES: &'static [Rule] = &[
        rule(
            GROUP,
            &["certificatesigningrequests"],
            &["delete", "get", "list", "watch"],
        ),
        rule(
            GROUP,
            &[
                "certificatesigningrequests/approval",
                "certificatesigningrequests/status",
            ],
            &["patch", "update"],
        ),
        rule(
            "authorization.k8s.io",
            &["subjectaccessreviews"],
            &["create"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<CertificateSigningRequest>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let request = cache
            .get::<CertificateSigningRequest>(key)
            .map(AsRef::as_ref);
        let Some(request) = request.filter(|request| !request.is_terminating()) else {
            return plan;
        };

        let has_condition = |kind| request.condition(kind).is_some();
        if plan.is_due(deletion_time(request), cx.now) {
            plan.push_sequential(delete::<CertificateSigningRequest>(&request.metadata));
        } else if certificate(request).is_none()
            && !has_condition("Denied")
            && !has_condition("Failed")
        {
            if has_condition("Approved") {
                self.sign(request, cx.now, &mut plan);
            } else {
                approve(request, cx, &mut plan);
            }
        }
        plan
    }
}

// === impl CertificateController ===

impl CertificateController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            issuer: settings.certificate_issuer.clone(),
        }
    }

    /// Issues the certificate of an approved request for a built-in signer, or marks the request as
    /// failed.
    fn sign(&self, request: &CertificateSigningRequest, now: Timestamp, plan: &mut Plan) {
        let spec = &request.spec;
        if !BUILT_IN_SIGNERS.contains(&spec.signer_name.as_str()) {
            return;
        }
        let Some(issuer) = &self.issuer else {
            return;
        };

        let lifetime = spec
            .expiration_seconds
            .map_or(MAX_LIFETIME, i64::from)
            .min(MAX_LIFETIME);
        let not_before = add_seconds(now, -BACKDATE);
        let lifetime_start = if lifetime < LONG_LIFETIME {
            now
        } else {
            not_before
        };
        let not_after = add_seconds(lifetime_start, lifetime);

        let issued = checked_contents(request).and_then(|contents| {
            Ok(issuer.issue(&contents, usages(request), not_before..=not_after)?)
        });
        let status = match issued {
            Ok(pem) => json!({"certificate": k8s_openapi::ByteString(pem.into_bytes())}),
            Err(error) => {
                let causes =
                    std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
                let why = causes
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join(": ");
                with_condition(request, "Failed", "SignerValidationFailure", &why, now)
            }
        };
        plan.push_sequential(patch_status(request, "status", status));
    }
}

/// Approves a request for the client certificate of a node, if the requestor has the permission for
/// it.
fn approve(request: &CertificateSigningRequest, cx: &Context, plan: &mut Plan) {
    let spec = &request.spec;
    if spec.signer_name != NODE_CLIENT_SIGNER {
        return;
    }
    // An invalid request is left to a human.
    let Ok(contents) = checked_contents(request) else {
        return;
    };

    // A node that renews its own certificate needs only one of the two permissions.
    let is_for_requestor = spec.username.as_ref() == Some(&contents.common_name);
    let subresources: &[&str] = if is_for_requestor {
        &["selfnodeclient", "nodeclient"]
    } else {
        &["nodeclient"]
    };
    for subresource in subresources {
        let attributes = json!({"verb": "create", "group": GROUP, "version": "*",
            "resource": "certificatesigningrequests", "subresource": subresource});
        let review = json!({
            "user": spec.username,
            "uid": spec.uid,
            "groups": spec.groups,
            "extra": spec.extra,
            "resourceAttributes": attributes,
        });
        let read = LiveRead::AccessReview(review.to_string());
        match cx.live_reads.get(&read) {
            Some(LiveReadResult::Document(review)) if review["status"]["allowed"] == true => {
                let message =
                    format!("The requestor may create certificatesigningrequests/{subresource}.");
                let status = with_condition(request, "Approved", "AutoApproved", &message, cx.now);
                plan.has_next_stage = true;
                return plan.push_sequential(patch_status(request, "approval", status));
            }
            Some(LiveReadResult::Document(_)) => {}
            _ => plan.live_reads.push(read),
        }
    }

    // The requestor may still get the permission. Waiting as long as the request is old doubles the
    // interval.
    let age = cx.now.as_second() - request.creation_timestamp().as_second();
    plan.requeue_at(add_seconds(cx.now, age.clamp(1, MAX_REVIEW_INTERVAL)));
}

/// Returns the time at which a request is deleted.
fn deletion_time(request: &CertificateSigningRequest) -> Timestamp {
    let created = request.creation_timestamp();
    let since = |kind| {
        let updated = request.condition(kind)?.last_update_time.as_ref();
        Some(updated.map_or(created, |time| time.0))
    };
    let approved = since("Approved");
    let issued = if certificate(request).is_some() {
        approved
    } else {
        None
    };

    let Some(finished) = [issued, since("Denied"), since("Failed")]
        .into_iter()
        .flatten()
        .min()
    else {
        return add_seconds(approved.unwrap_or(created), PENDING_RETENTION);
    };
    let expiry = certificate(request).and_then(api::component::certificate_request::not_after);
    add_seconds(finished, FINISHED_RETENTION).min(expiry.unwrap_or(Timestamp::MAX))
}

/// Returns the contents of a request that follows the rules of its built-in signer, or the reason
/// why it does not.
fn checked_contents(request: &CertificateSigningRequest) -> Result<CertificateRequest, SignError> {
    let contents = CertificateRequest::parse_verified(&request.spec.request.0)?;
    contents.check(&request.spec.signer_name, usages(request))?;
    Ok(contents)
}

fn usages(request: &CertificateSigningRequest) -> &[String] {
    request.spec.usages.as_deref().unwrap_or_default()
}

fn certificate(request: &CertificateSigningRequest) -> Option<&[u8]> {
    let pem = &request.status.as_ref()?.certificate.as_ref()?.0;
    if pem.is_empty() { None } else { Some(pem) }
}

/// Returns the patch of the status that adds a condition.
fn with_condition(
    request: &CertificateSigningRequest,
    kind: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    let added = CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(to_api_time(now)),
        ..CertificateSigningRequestCondition::default()
    };

    let mut conditions = request.conditions().to_vec();
    conditions.push(added.changed_at(now));
    json!({"conditions": conditions})
}

fn patch_status(
    request: &CertificateSigningRequest,
    subresource: &'static str,
    status: Value,
) -> PlannedWrite {
    let body = json!({"status": status});
    merge_patch_at_revision::<CertificateSigningRequest>(&request.metadata, Some(subresource), body)
}
