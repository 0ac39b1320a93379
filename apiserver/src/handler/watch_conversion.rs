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
    /// Converts stored objects to the version of the resource at `path` (group, version, plural).
    /// Concurrent callers wait, and then reuse the objects that the first caller converted.
    async fn convert_cached(
        &self,
        path: (&str, &str, &str),
        stored: Vec<Bytes>,
    ) -> Result<ConvertedObjects, Response> {
        let crd_revision = self.derived.load().crds().revision();
        let cache = self.conversions.for_version(path, crd_revision);
        let mut cache = cache.lock().await;
        // The CRDs may have changed while this task waited for the lock.
        cache.clear_if_outdated(self.derived.load().crds().revision());
        let unconverted: Vec<Bytes> = stored
            .iter()
            .filter(|stored| !cache.converted.contains_key(*stored))
            .cloned()
            .collect();

        // Call the webhooks that the core asks for, until it has all responses.
        let mut responses = WebhookResponses::default();
        for _ in 0..MAX_WEBHOOK_CALLS {
            match self.with_cluster(|cluster| convert(cluster, path, &unconverted, &responses)) {
                ConversionStep::NeedsWebhooks(calls) => {
                    self.webhooks
                        .call_all(&self.tunnels, calls, &mut responses)
                        .await
                }
                ConversionStep::Failed(response) => return Err(response),
                ConversionStep::Done(converted) => {
                    for (original, object) in converted {
                        cache.put(original, object);
                    }

                    let mut objects = ConvertedObjects::default();
                    for original in stored {
                        if let Some(object) = cache.converted.get(&original) {
                            objects.insert(original, object.clone());
                        }
                    }
                    return Ok(objects);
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
        (group, version, plural): (&str, &str, &str),
        stored: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<ConvertedObjects, Response>> {
        let state = self.clone();
        let group = group.to_owned();
        let version = version.to_owned();
        let plural = plural.to_owned();
        Box::pin(async move {
            state
                .convert_cached((&group, &version, &plural), stored)
                .await
        })
    }
}
