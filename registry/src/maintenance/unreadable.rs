//! Keeps an Image or a Build that does not deserialize from stopping the maintenance of the others.

use std::collections::BTreeSet;

use api::component::condition;
use http::Method;
use registry_core::image::{AVAILABLE, REPLICATED};
use registry_core::placement;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::Error;
use crate::objects::{GROUP, Objects, now};

/// The objects of a list that do not deserialize, each with the reason.
#[derive(Default)]
pub(super) struct Unreadable(Vec<(Value, String)>);

/// Returns all objects of a resource. It fails if the list is incomplete.
pub(super) async fn list<T: DeserializeOwned>(
    objects: &Objects,
    resource: &str,
) -> Result<(Vec<T>, Unreadable), Error> {
    let mut readable = Vec::new();
    let mut unreadable = Unreadable::default();
    let visit = |object: Value| match T::deserialize(&object) {
        Ok(object) => readable.push(object),
        Err(error) => unreadable
            .0
            .push((object, format!("{:.200}", error.to_string()))),
    };
    objects
        .for_each(&format!("{GROUP}/{resource}"), visit)
        .await?;
    Ok((readable, unreadable))
}

fn metadata<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

impl Unreadable {
    pub(super) fn namespaces(&self) -> BTreeSet<&str> {
        self.0
            .iter()
            .map(|(object, _)| metadata(object, "namespace"))
            .collect()
    }

    /// Fails with the names of the objects, if there are any.
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let names = self.0.iter().map(|(object, why)| {
            format!(
                "{}/{} ({why})",
                metadata(object, "namespace"),
                metadata(object, "name")
            )
        });
        Err(Error::unavailable(format!(
            "these are invalid and skipped: {}; correct or delete them",
            placement::list(names)
        )))
    }

    /// Makes the conditions of Images unknown, since nothing watches their copies. Then fails as [`check`](Self::check).
    pub(super) async fn report_images(&self, objects: &Objects) -> Result<(), Error> {
        for (image, why) in &self.0 {
            let message = format!(
                "the Image is invalid: {why}; its blobs are not repaired, and no blob of its namespace is deleted, until \
                 it is corrected or deleted"
            );
            let before = image["status"]["conditions"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let mut conditions = before.clone();
            for kind in [AVAILABLE, REPLICATED] {
                let new = json!({"type": kind, "status": "Unknown", "reason": "Invalid", "message": message});
                condition::set(&mut conditions, new, &api::time::format(now()));
            }
            let mut status = image["status"].as_object().cloned().unwrap_or_default();
            if conditions != before {
                status.insert("conditions".to_owned(), conditions.into());
                let patch = json!({"metadata": {"resourceVersion": metadata(image, "resourceVersion")}, "status": status});
                let path = format!(
                    "{GROUP}/namespaces/{}/images/{}/status",
                    metadata(image, "namespace"),
                    metadata(image, "name")
                );
                if let Err(error) = objects.submit(Method::PATCH, &path, &patch).await {
                    tracing::debug!(%error, "cannot write the conditions of an invalid Image");
                }
            }
        }
        self.check()
    }
}
