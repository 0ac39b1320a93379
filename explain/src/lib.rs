//! Computes explanations and plans for the API server (ADR 045).
//!
//! [`ClusterExplainer`] implements [`apiserver::explainer::Explainer`]. It runs `explain-core`, and
//! collects the observations that the core asks for. Between two questions, it keeps only a
//! short-lived cache of decoded objects.

mod collect;
mod explainer;

pub use explainer::ClusterExplainer;
