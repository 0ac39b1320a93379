//! Converts custom resources for watches, once for all watches of the same version.

use std::sync::Arc;

use apiserver_core::crd_conversion::{ConversionStep, convert};
use apiserver_core::served_resource::ConvertedObjects;
use apiserver_core::{Response, WebhookResponses, errors};
use bytes::Bytes;
use futures::future::BoxFuture;

use crate::server_state::ServerState;
use crate::watch_hub::Convert;

/// Maximum number of conversion webhook calls per batch of objects.
const MAX_WEBHOOK_CALLS: usize = 4;

// === impl ServerState ===

impl ServerState {
    /// Converts stored objects to the version of the resource at `path`. Concurrent callers wait, and then use the
    /// objects that the first one has converted.
    async fn converted(
        &self,
        path: (&str, &str, &str),
        stored: Vec<Bytes>,
    ) -> Result<ConvertedObjects, Response> {
        let revision = self.derived.load().crds().revision();
        let cached = self.conversions.version(path, revision);
        let mut cached = cached.lock().await;
        cached.clear_if_outdated(self.derived.load().crds().revision());
        let missing: Vec<Bytes> = stored
            .iter()
            .filter(|stored| !cached.converted.contains_key(*stored))
            .cloned()
            .collect();
        let mut responses = WebhookResponses::default();
        for _ in 0..MAX_WEBHOOK_CALLS {
            match self.with_cluster(|cluster| convert(cluster, path, &missing, &responses)) {
                ConversionStep::NeedsWebhooks(calls) => {
                    self.webhooks
                        .call_all(&self.tunnels, calls, &mut responses)
                        .await
                }
                ConversionStep::Failed(response) => return Err(response),
                ConversionStep::Done(converted) => {
                    converted
                        .into_iter()
                        .for_each(|(stored, converted)| cached.put(stored, converted));
                    let found = stored.into_iter().filter_map(|stored| {
                        let converted = cached.converted.get(&stored)?.clone();
                        Some((stored, converted))
                    });
                    return Ok(found.collect());
                }
            }
        }
        Err(*errors::internal(
            "the conversion webhook was called too many times for one batch",
        ))
    }
}

impl Convert for Arc<ServerState> {
    fn convert(
        &self,
        path: (&str, &str, &str),
        stored: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<ConvertedObjects, Response>> {
        let state = self.clone();
        let path = (path.0.to_owned(), path.1.to_owned(), path.2.to_owned());
        Box::pin(async move { state.converted((&path.0, &path.1, &path.2), stored).await })
    }
}
