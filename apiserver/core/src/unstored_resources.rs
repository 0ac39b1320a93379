//! Resources that are never stored: the response is computed for each request.

pub(crate) mod access_review;
pub(crate) mod component_status;
pub(crate) mod explanation;
pub(crate) mod history;
pub(crate) mod resource_metrics;
pub(crate) mod route_errors;
