//! What a stream works with: its parameters, input and output, and the ways to keep a value current.

use std::sync::Arc;
use std::time::Duration;

use client::core::object::RestMapping;
use client::params::ListParams;
use kubectl::client_config::text_at;
use kubectl::error::{Error, Result, message};
use kubectl::resource_builder::ResourceInfo;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::model::Model;
use crate::session::{Access, Session};

/// Time after which a value is read again, and so authorized again, even if no change was seen.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum pause between two reads of a value.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// Time after which a read fails, so that the previous value is no longer shown as current.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the permissions of a log or terminal are checked.
const AUTHORIZATION_INTERVAL: Duration = Duration::from_secs(2);

/// Stream that a page has opened.
pub struct Stream {
    pub session: Arc<Session>,
    pub params: Value,
    pub output: Output,
    pub input: mpsc::Receiver<Value>,
}

/// Sender of the messages of a stream. It waits while the browser is behind.
#[derive(Clone)]
pub struct Output {
    pub id: u64,
    pub sender: mpsc::Sender<String>,
}

/// When a value is read again.
pub enum Refresh {
    After(Duration),
    /// When a watch reports another resource version than `version`, or after [`REFRESH_INTERVAL`].
    OnChange {
        resource: RestMapping,
        namespace: String,
        params: Box<ListParams>,
        version: String,
    },
}

/// Parameters of a list.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Paging {
    /// Words that each item must contain, in any case.
    pub filter: String,
    /// Number of the page, from 0.
    pub page: usize,
}

/// Returns an error as a sentence for the page.
pub fn error_text(error: &Error) -> String {
    match error {
        Error::Message(text) => text.clone(),
        Error::Server(error) if error.status().is_some() => error.to_string(),
        other => other
            .lines()
            .join("\n")
            .trim_start_matches("error: ")
            .to_owned(),
    }
}

/// Returns a field selector. The name of a role can contain its separators.
pub fn field_equals(field: &str, value: &str) -> String {
    format!(
        "{field}={}",
        value
            .replace('\\', r"\\")
            .replace(',', r"\,")
            .replace('=', r"\=")
    )
}

/// Decodes the parameters of a stream or an action.
pub fn decode<T: DeserializeOwned>(params: &Value) -> Result<T> {
    T::deserialize(params).or_else(|error| message(format!("invalid parameters: {error}")))
}

/// Returns an error when the user has lost a permission, or it cannot be confirmed. The API server authorizes logs and
/// terminals only at their start (CVE-2023-40025).
pub async fn while_allowed(session: &Session, accesses: &[Access]) -> Result<()> {
    loop {
        sleep(AUTHORIZATION_INTERVAL).await;
        let Ok(is_allowed) = timeout(REFRESH_INTERVAL, session.may_all(accesses)).await else {
            return message("cannot confirm your permission: the API server does not respond");
        };
        if !is_allowed? {
            let text = b"you no longer have the permission for this";
            return Err(
                client::ClientError::from_response(http::StatusCode::FORBIDDEN, text).into(),
            );
        }
    }
}

// === impl Stream ===

impl Stream {
    /// Returns a parameter; empty if it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.params[name].as_str().unwrap_or_default()
    }

    /// Reads the object that the parameter `object` names.
    pub async fn object(&self) -> Result<ResourceInfo> {
        self.session.find(&decode(&self.params["object"])?).await
    }

    /// Sends a part of the model of the parameter `namespace`, whenever that part changes.
    pub async fn follow_model(&self, select: impl Fn(&Model) -> Result<Value>) -> Result<()> {
        let mut models = self.session.model(self.text("namespace"))?;
        let mut sent = None;
        loop {
            let model = models.borrow_and_update().clone();
            if let Some(value) = model.map(|model| select(&model)) {
                self.output.send_changed(&mut sent, value?).await;
            }
            models
                .changed()
                .await
                .or_else(|_| message("the watches have stopped"))?;
        }
    }

    /// Reads a value again and again, and sends it whenever it has changed.
    pub async fn follow<F>(&self, read: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<(Value, Refresh)>>,
    {
        let mut sent = None;
        loop {
            let started = Instant::now();
            let result = timeout(READ_TIMEOUT, read()).await;
            let (value, refresh) =
                result.or_else(|_| message("the API server does not respond"))??;
            let pause = (3 * started.elapsed()).clamp(MIN_PAUSE, REFRESH_INTERVAL);
            self.output.send_changed(&mut sent, value).await;
            tokio::join!(sleep(pause), refresh.wait(&self.session));
        }
    }
}

// === impl Output ===

impl Output {
    pub async fn send(&self, data: &Value) {
        self.write(format!(r#"{{"id":{},"data":{data}}}"#, self.id))
            .await;
    }

    pub async fn end(&self, result: Result<()>) {
        let last = match &result {
            Ok(()) => json!({"id": self.id, "end": true}),
            Err(error) => {
                let code = if let Error::Server(error) = error {
                    error.code()
                } else {
                    None
                };
                json!({"id": self.id, "error": error_text(error), "code": code})
            }
        };
        self.write(last.to_string()).await;
    }

    async fn send_changed(&self, sent: &mut Option<Value>, value: Value) {
        if sent.as_ref() != Some(&value) {
            self.send(sent.insert(value)).await;
        }
    }

    async fn write(&self, text: String) {
        // A closed connection aborts its streams.
        let _ = self.sender.send(text).await;
    }
}

// === impl Refresh ===

impl Refresh {
    /// Refreshes when an object changes.
    pub fn with_object(found: &ResourceInfo) -> Self {
        // The version of an object can be too old to start a watch at.
        let params = Box::new(
            ListParams::all().fields(field_equals("metadata.name", &found.target.key.name)),
        );
        let version = text_at(&found.value, "/metadata/resourceVersion").to_owned();
        let resource = found.api.resource.clone();
        let namespace = found.target.key.namespace.to_string();
        Self::OnChange {
            resource,
            namespace,
            params,
            version,
        }
    }

    /// Refreshes when a list changes that was read with `params`.
    pub fn with_list(
        resource: RestMapping,
        namespace: &str,
        params: ListParams,
        list: &Value,
    ) -> Self {
        let version = text_at(list, "/metadata/resourceVersion").to_owned();
        let params = Box::new(ListParams {
            resource_version: Some(version.clone()),
            limit: None,
            ..params
        });
        Self::OnChange {
            resource,
            namespace: namespace.to_owned(),
            params,
            version,
        }
    }

    async fn wait(self, session: &Session) {
        let (resource, namespace, params, version) = match self {
            Self::After(time) => return sleep(time).await,
            Self::OnChange {
                resource,
                namespace,
                params,
                version,
            } => (resource, namespace, params, version),
        };
        let is_change = |event: Value| {
            event["type"] != "BOOKMARK"
                && text_at(&event, "/object/metadata/resourceVersion") != version
        };
        let change = async {
            let mut lines = session
                .client
                .watch(&resource, Some(&namespace), &params, None)
                .await?;
            while let Some(batch) = lines.next_batch().await?
                && !batch
                    .iter()
                    .any(|line| serde_json::from_slice(line).is_ok_and(is_change))
            {}
            Ok::<(), client::ClientError>(())
        };
        // What cannot be watched is polled. The next read reports an error that lasts.
        if let Ok(Err(_)) = timeout(REFRESH_INTERVAL, change).await {
            sleep(3 * MIN_PAUSE).await;
        }
    }
}

// === impl Paging ===

impl Paging {
    /// Returns one page of the items whose `text` matches the filter. A page beyond the end is the last one.
    pub fn select<T: Serialize>(
        &self,
        size: usize,
        items: impl IntoIterator<Item = T>,
        text: impl Fn(&T) -> String,
    ) -> Value {
        let filter = self.filter.to_lowercase();
        let matches = |text: String| filter.split_whitespace().all(|word| text.contains(word));
        let items = items
            .into_iter()
            .filter(|item| filter.is_empty() || matches(text(item).to_lowercase()));
        let items: Vec<T> = items.collect();
        let page = self.page.min(items.len().saturating_sub(1) / size);
        json!({"total": items.len(), "page": page, "size": size, "items": items.chunks(size).nth(page).unwrap_or(&[])})
    }
}

#[test]
fn the_filter_applies_to_all_pages() {
    let select = |filter: &str, page| {
        Paging {
            filter: filter.into(),
            page,
        }
        .select(2, ["a", "b", "Web a"], |item| item.to_string())["items"]
            .take()
    };
    assert_eq!(select("", 0), json!(["a", "b"]));
    assert_eq!(select("", usize::MAX), json!(["Web a"]));
    assert_eq!(select("A web", 0), json!(["Web a"]));
    assert_eq!(select("x", 1), json!([]));
}
