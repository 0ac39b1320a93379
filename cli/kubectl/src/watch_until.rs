//! Watches one object until a condition is met.

use std::time::Duration;

use client::core::object::ObjectRef;
use client::params::ListParams;
use client::watch::OwnedRawWatchEvent;
use futures::future::BoxFuture;
use serde_json::Value;

use super::client_config::text_at;
use super::error::Result;

/// Delay before a watch that has ended is started again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether the object has the expected state. The argument is `None` if it does not exist.
type Condition<'a> = dyn FnMut(Option<&Value>) -> Result<bool> + Send + 'a;

/// Calls `check` with the object now and after each change, until it returns a value. The argument is `None` if the
/// object does not exist. Returns `None` after the timeout.
pub async fn watch_until<T: Send>(
    client: &client::Client,
    target: &ObjectRef,
    timeout: Option<Duration>,
    mut check: impl FnMut(Option<&Value>) -> Result<Option<T>> + Send,
) -> Result<Option<T>> {
    let mut found = None;
    let mut is_met = |object: Option<&Value>| {
        found = check(object)?;
        Ok(found.is_some())
    };

    let watch = run(client, target, &mut is_met);
    let Some(timeout) = timeout else {
        return watch.await.map(|()| found);
    };
    match tokio::time::timeout(timeout, watch).await {
        Ok(result) => result.map(|()| found),
        Err(_) => Ok(None),
    }
}

/// Lists and watches until the condition is met. It is not generic, so that it is compiled once for all callers.
fn run<'a>(
    client: &'a client::Client,
    target: &'a ObjectRef,
    is_met: &'a mut Condition<'a>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let selector = format!("metadata.name={}", target.key.name);
        loop {
            let params = ListParams::all().fields(selector.as_str());
            let list = match client
                .list_page(&target.resource, target.key.namespace_opt(), &params)
                .await
            {
                // The resource is gone with all its objects, as after the deletion of a CRD.
                Err(error) if error.is_not_found() => {
                    return if is_met(None)? {
                        Ok(())
                    } else {
                        Err(error.into())
                    };
                }
                list => list?,
            };
            let item = list
                .get("items")
                .and_then(Value::as_array)
                .and_then(|items| items.first());
            if is_met(item)? {
                return Ok(());
            }

            let params = ListParams {
                resource_version: Some(text_at(&list, "/metadata/resourceVersion").to_owned()),
                ..params
            };
            drop(list);
            if watch_once(client, target, &params, is_met).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    })
}

/// Runs one watch request. Returns `false` if it ends before the condition is met.
async fn watch_once(
    client: &client::Client,
    target: &ObjectRef,
    params: &ListParams,
    is_met: &mut Condition<'_>,
) -> Result<bool> {
    let watch = client
        .watch(&target.resource, target.key.namespace_opt(), params, None)
        .await;
    let mut lines = match watch {
        Err(error) if error.is_expired() || error.is_not_found() => return Ok(false),
        watch => watch?,
    };
    while let Ok(Some(batch)) = lines.next_batch().await {
        for line in batch {
            let Ok(event) = OwnedRawWatchEvent::parse(&line) else {
                continue;
            };
            let is_done = match &*event.kind {
                "ADDED" | "MODIFIED" => match serde_json::from_str::<Value>(event.object.get()) {
                    Ok(object) => is_met(Some(&object))?,
                    Err(_) => false,
                },
                "DELETED" => is_met(None)?,
                "ERROR" => return Ok(false),
                _ => false,
            };
            if is_done {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
