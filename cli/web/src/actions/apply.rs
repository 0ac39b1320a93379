//! Action that applies the manifests in `yaml`. Objects without a namespace get `namespace`.

use kubectl::error::{Result, message};
use kubectl::manifest;

use super::{Action, Prepared, parse_yaml};
use crate::secrets::{check_values, is_secret};
use crate::session::selected_namespace;
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "apply",
    accesses: |_| None,
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let namespace = selected_namespace(stream.text("namespace"))?;
    let mut cli = stream
        .session
        .cli(namespace.unwrap_or(stream.session.client.default_namespace()));
    cli.namespace_given = namespace.is_some();
    let documents = manifest::documents_of(parse_yaml(stream.text("yaml"))?, "the manifest")?;
    let mut writes = Vec::new();
    for object in manifest::resolve(&cli, documents).await? {
        if is_secret(&object.value) {
            check_values(&object.value)?;
        }
        let write = admin_commands::plan::apply_request(&cli.client, &object).await?;
        if writes
            .iter()
            .any(|earlier: &super::WriteRequest| earlier.object == write.object)
        {
            return message(format!(
                "the manifest contains {} twice; remove one",
                write.object
            ));
        }
        writes.push(write);
    }
    if writes.is_empty() {
        return message("the manifest contains no object");
    }
    let flag = namespace
        .map(|name| format!(" -n {}", explain_types::shell::quote(name)))
        .unwrap_or_default();
    Ok(Prepared::new(
        format!("orlop apply -f manifest.yaml{flag}"),
        writes,
    ))
}
