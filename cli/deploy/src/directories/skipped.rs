//! Reports the edits that a node has skipped, because a service changed the same files after the
//! comparison. Some programs save their configuration when they stop.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use directory_core::{MAX_REPORTED, skipped_prefix};
use k8s_openapi::api::core::v1::Event;
use kubectl::report;

use super::messages;
use crate::cluster::{self, Target};
use crate::draft::Uploaded;

/// Checks, after a rollout, that the services got all uploaded files.
///
/// # Errors
/// With the skipped files, and the command that replaces them.
pub async fn check(target: &Target, uploaded: &[Uploaded]) -> Result<()> {
    if uploaded.is_empty() {
        return Ok(());
    }
    let Ok(Some(events)) = cluster::list::<Event>(&target.client, Some(&target.namespace)).await
    else {
        report!("warning: cannot list the events that tell whether all files were replaced");
        return Ok(());
    };

    let mut paths = Vec::new();
    for Uploaded { mount, id } in uploaded {
        for path in skipped_paths(&events, &mount.claim, id) {
            paths.push(format!("{}/{path}", mount.name));
        }
    }
    if paths.is_empty() {
        return Ok(());
    }

    let more = if paths.len() < MAX_REPORTED {
        ""
    } else {
        " and perhaps more files"
    };
    bail!(
        "the release runs without your version of {}{more}, which a service changed meanwhile\n\
         To replace the cluster's version with yours, {} {}",
        paths.join(", "),
        messages::repetition(),
        messages::flags("--use-local", &paths)
    )
}

fn skipped_paths<'a>(events: &'a [Event], claim: &str, id: &str) -> BTreeSet<&'a str> {
    let prefix = skipped_prefix(claim, id);
    let lists = events
        .iter()
        .filter_map(|event| event.message.as_deref()?.strip_prefix(prefix.as_str()));
    lists.flat_map(|list| list.split(", ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_about_the_uploaded_version_count() {
        let events = [("v1", "old"), ("v2", "a, b/c")].map(|(id, paths)| Event {
            message: Some(skipped_prefix("data", id) + paths),
            ..Event::default()
        });
        assert_eq!(
            skipped_paths(&events, "data", "v2"),
            BTreeSet::from(["a", "b/c"])
        );
    }
}
