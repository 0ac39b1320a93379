//! Annotations for settings that Ingress and Gateway API have no field for.

use api::quantity::Quantity;
use api_typed::object::Object as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Annotation of an Ingress, HTTPRoute or GRPCRoute: maximum size of request bodies, such as `10Mi`.
const MAX_BODY_SIZE: &str = "orlop.dev/max-body-size";
/// Annotation of an Ingress: with the value `true`, requests over HTTP are redirected to HTTPS.
const SSL_REDIRECT: &str = "orlop.dev/ssl-redirect";

/// Annotation with an invalid value.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum AnnotationError {
    #[error("annotation {MAX_BODY_SIZE} is not a size; use a value such as 10Mi")]
    MaxBodySize,
    #[error("annotation {SSL_REDIRECT} must be \"true\" or \"false\"")]
    SslRedirect,
}

/// Returns the maximum size of request bodies in bytes.
pub fn max_body_bytes(meta: &ObjectMeta) -> Result<Option<u64>, AnnotationError> {
    let parse = |text: &str| {
        let bytes = text.parse::<Quantity>().ok().and_then(|size| u64::try_from(size.value()).ok());
        bytes.ok_or(AnnotationError::MaxBodySize)
    };
    meta.annotation(MAX_BODY_SIZE).map(parse).transpose()
}

/// Returns whether requests are redirected to HTTPS.
pub fn ssl_redirect(meta: &ObjectMeta) -> Result<bool, AnnotationError> {
    let text = meta.annotation(SSL_REDIRECT).unwrap_or("false");
    text.parse().map_err(|_| AnnotationError::SslRedirect)
}
