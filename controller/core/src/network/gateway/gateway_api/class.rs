//! Status of a GatewayClass.

use annotations_core::reading::misplaced;
use api_typed::gateway_api::GatewayClass;
use jiff::Timestamp;
use serde_json::json;

use super::status::{ACCEPTED, Condition, Problem, StatusUpdate, Subject};
use crate::framework::plan::PlannedWrite;
use crate::network::gateway::annotations::pairs;

/// Supported features, sorted. The conformance suite tests those that the status lists.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "GRPCRouteRequestHeaderModifier",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayRouteHostnameIntersectionPrecedence",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteBackendURLRewrite",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetryCodes",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// Returns why a class of Orlop is not accepted.
pub fn problem(class: &GatewayClass) -> Option<Problem> {
    if class.spec.parameters_ref.is_some() {
        let message = "Orlop has no parameters; remove spec.parametersRef from the GatewayClass";
        return Some(Problem::new("InvalidParameters", message));
    }
    restriction(pairs(&class.metadata))
}

/// Returns why a GatewayClass, Gateway or ListenerSet with these annotations is not accepted.
pub fn restriction<'a>(annotations: impl Iterator<Item = (&'a str, &'a str)>) -> Option<Problem> {
    let finding = misplaced(
        annotations,
        |_, _| false,
        "restrict access with the annotations of orlop.dev at each route",
    )?;
    Some(Problem::new(
        "Invalid",
        format!(
            "{} cannot be enforced on this kind; {}",
            finding.subject, finding.reason
        ),
    ))
}

/// Returns the write for the status of a class of Orlop, unless it is up to date.
pub fn status(class: &GatewayClass, now: Timestamp) -> Option<PlannedWrite> {
    let subject = Subject::new(class);
    let mut update = StatusUpdate::new(&subject, now);
    update.set_conditions(&[Condition::unless(ACCEPTED, problem(class).as_ref())]);
    update.set(
        "supportedFeatures",
        FEATURES.iter().map(|name| json!({"name": name})).collect(),
    );
    update.into_write()
}
