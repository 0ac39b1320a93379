//! Task of an informer: sends the list and watch requests that its reflector asks for.

use std::time::Duration;

use bytes::Bytes;
use client_core::list_watch_codec::{METADATA, METADATA_LIST};
use client_core::object::RestMapping;
use client_core::reflector::{ReflectorAction, ReflectorError, ReflectorEvent};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::sync::CancellationToken;

use super::ListScope;
use super::cache::{AnyInformer, NextStep};
use crate::params::ListParams;
use crate::watch::LineStream;
use crate::{Client, ClientError};

/// Size from which decoding a page takes more than about two milliseconds.
pub(super) const LARGE_PAGE_BYTES: usize = 256 << 10;

/// Time that the first list gets, even if no server is available. A server on the same host may be starting.
const RESTORE_DELAY: Duration = Duration::from_secs(1);

/// Lists and watches the objects of a cache.
pub(super) struct ListWatcher {
    pub(super) client: Client,
    pub(super) resource: RestMapping,
    pub(super) scope: ListScope,
    /// Whether to request only the metadata.
    pub(super) partial: bool,
    /// See [`super::InformerFactory`].
    pub(super) idle_timeout: Option<Duration>,
    pub(super) cache: AnyInformer,
}

// === impl ListWatcher ===

impl ListWatcher {
    /// Keeps the cache up to date until `stop` is cancelled.
    pub(super) fn spawn(self, stop: CancellationToken) {
        tokio::spawn(async move {
            tokio::select! {
                // Check `stop` first, so that a stopping process sends no more requests.
                biased;
                () = stop.cancelled() => {}
                _ = futures::future::join(self.run(), self.restore()) => {}
            }
        });
    }

    /// Executes the actions of the reflector until the task is dropped.
    async fn run(&self) {
        let mut rng = StdRng::from_os_rng();
        let mut returns = self.client.server_returns();
        let mut next = self.cache.advance([], &mut rng);
        loop {
            next = match next {
                NextStep::Do(ReflectorAction::List {
                    limit,
                    continue_token,
                }) => match self.list(limit, continue_token, &mut rng).await {
                    Ok(next) => next,
                    Err(error) => self
                        .cache
                        .handle_failure(self.failure("list", &error), &mut rng),
                },
                NextStep::Do(ReflectorAction::Watch {
                    resource_version,
                    timeout,
                }) => {
                    let next = tokio::select! {
                        biased;
                        () = returns.next_after_loss() => None,
                        next = self.watch(resource_version, timeout, &mut rng) => Some(next),
                    };
                    next.unwrap_or_else(|| {
                        self.cache
                            .advance([ReflectorEvent::ServerReturned], &mut rng)
                    })
                }
                NextStep::Wait(until) => tokio::select! {
                    () = returns.next() => self.cache.advance([ReflectorEvent::ServerReturned], &mut rng),
                    () = crate::clock::sleep_until(until) => self.cache.advance([ReflectorEvent::Timeout], &mut rng),
                },
            };
        }
    }

    async fn list(
        &self,
        limit: u32,
        continue_token: Option<String>,
        rng: &mut StdRng,
    ) -> Result<NextStep, ClientError> {
        let params = ListParams {
            limit: Some(limit),
            continue_token,
            ..self.scope.params()
        };
        let path = self
            .resource
            .collection_path(self.scope.namespace.as_deref());
        let mut request = Client::new_request(http::Method::GET, &params.append_to(path))?;
        let accept = if self.partial {
            METADATA_LIST
        } else {
            self.scope.accept()
        };
        request
            .headers_mut()
            .insert(http::header::ACCEPT, http::HeaderValue::from_static(accept));
        let body = self.client.request_bytes(request).await?;
        let mut decode = || {
            self.cache
                .handle_page(&body, rng)
                .map_err(ClientError::Decode)
        };
        // In-process responses are ready at once, so this task would keep its worker for the whole list. A subscriber
        // that it wakes waits for that worker, and would start only after the last page.
        let leaves_worker = body.len() >= LARGE_PAGE_BYTES
            && self.client.server_url().is_none()
            && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        if leaves_worker {
            tokio::task::block_in_place(decode)
        } else {
            decode()
        }
    }

    async fn watch(
        &self,
        resource_version: String,
        timeout: Duration,
        rng: &mut StdRng,
    ) -> NextStep {
        let params = ListParams {
            resource_version: Some(resource_version),
            ..self.scope.params()
        };
        let accept = if self.partial {
            METADATA
        } else {
            self.scope.accept()
        };
        let namespace = self.scope.namespace.as_deref();
        let opened = self
            .client
            .watch_as(&self.resource, namespace, &params, Some(timeout), accept)
            .await;
        let mut lines = match opened {
            Ok(lines) => lines,
            Err(error) => {
                return self
                    .cache
                    .handle_failure(self.failure("watch", &error), rng);
            }
        };
        loop {
            let failure = match self.next_lines(&mut lines).await {
                Ok(Some(batch)) => match self.cache.handle_lines(&batch, rng) {
                    Some(next) => return next,
                    None => continue,
                },
                Ok(None) => ReflectorError::Ended,
                Err(error) => self.failure("watch", &error),
            };
            return self.cache.handle_failure(failure, rng);
        }
    }

    /// Returns the next lines of a watch; `None` if it has ended or was idle for too long. Kinds without bookmarks
    /// can be idle although the server is healthy. Then the next watch continues at the same version.
    async fn next_lines(&self, lines: &mut LineStream) -> Result<Option<Vec<Bytes>>, ClientError> {
        let Some(idle_timeout) = self.idle_timeout else {
            return lines.next_batch().await;
        };
        match tokio::time::timeout(idle_timeout, lines.next_batch()).await {
            Ok(batch) => batch,
            Err(_) => {
                tracing::debug!(resource = %self.resource, "watch idle timeout, reconnecting");
                Ok(None)
            }
        }
    }

    /// Fills the cache from the disk as soon as no server is available, unless it is synced by then.
    async fn restore(&self) {
        let Some(saver) = self.cache.saver() else {
            return;
        };
        tokio::time::sleep(RESTORE_DELAY).await;
        if !self.cache.is_synced() {
            self.client.servers_unavailable().await;
        }
        if self.cache.is_synced() {
            return;
        }

        let Some(list) = saver.load().await else {
            return;
        };
        if let Err(error) = self.cache.restore(&list) {
            tracing::warn!(resource = %self.resource, %error, "ignoring objects of the disk cache");
        }
    }

    fn failure(&self, verb: &str, error: &ClientError) -> ReflectorError {
        if error.is_expired() {
            tracing::debug!(resource = %self.resource, verb, "resourceVersion expired, relisting");
            return ReflectorError::Expired;
        }
        if let (ClientError::Transport(_), Some(availability)) = (error, self.client.availability())
        {
            availability.report_failure();
        }
        tracing::warn!(resource = %self.resource, verb, %error, "list or watch failed, cache may be stale");
        ReflectorError::Other(error.to_string())
    }
}
