//! Stream of the kinds that the user may list, and of whether the user may apply anything.

use std::time::Duration;

use api::json::fields::items;
use kubectl::discovery::ApiResource;
use kubectl::error::Result;
use serde_json::{Value, json};

use crate::stream::{Refresh, Stream};

pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let session = &stream.session;
    let namespace = Some(stream.text("namespace"))
        .filter(|namespace| !namespace.is_empty())
        .unwrap_or("default");
    let spec = json!({"spec": {"namespace": namespace}});
    let review = session
        .review("authorization.k8s.io/v1/selfsubjectrulesreviews", spec)
        .await?;
    let discovery = session.discovery().await?;
    let allowed = |verb| {
        let review = &review;
        let stored = discovery
            .resources
            .iter()
            .filter(|api| api.preferred && api.supports("watch"));
        stored.filter(move |api| allows(review, verb, api))
    };
    let kind = |api: &ApiResource| {
        let resource = &api.resource;
        json!({"group": resource.group, "kind": resource.kind, "plural": resource.plural, "shortNames": api.short_names})
    };
    let may_apply = allowed("create").chain(allowed("patch")).next().is_some();
    let value =
        json!({"kinds": allowed("list").map(kind).collect::<Value>(), "mayApply": may_apply});
    Ok((value, Refresh::After(Duration::from_secs(5))))
}

/// Whether the status of a SelfSubjectRulesReview allows a verb, or cannot tell. This only decides what is offered.
fn allows(review: &Value, verb: &str, api: &ApiResource) -> bool {
    let has = |list: &Value, word: &str| items(list).iter().any(|item| item == "*" || item == word);
    review["incomplete"] == true
        || items(&review["resourceRules"]).iter().any(|rule| {
            has(&rule["verbs"], verb)
                && has(&rule["apiGroups"], &api.resource.group)
                && has(&rule["resources"], &api.resource.plural)
        })
}
