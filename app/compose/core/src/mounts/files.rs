//! `secrets` and `configs`. Both become Secrets, because a config can contain the values of
//! variables.

use std::collections::BTreeMap;

use api::names::is_dns1123_subdomain;
use compose_model::{FileObject, Service};
use serde_json::{Value, json};

use super::{Mounted, Mounts, normalized, private};
use crate::context::{Context, Key};
use crate::names::object_name;
use crate::storage::CONTENT;

const DEFAULT_MODE: u32 = 0o444;

pub(super) fn add(cx: &mut Context<'_>, service: &Service, mounts: &mut Mounts) {
    let project = cx.project;
    let sections = [
        (
            "secrets",
            &service.secrets,
            &project.secrets,
            "/run/secrets",
            true,
        ),
        ("configs", &service.configs, &project.configs, "", false),
    ];
    for (section, references, objects, directory, is_secret) in sections {
        for (index, reference) in references.iter().enumerate() {
            let name = &reference.source;
            let key = Key::of(service).at(section).at(index);
            let Some(object) = objects.get(name) else {
                continue;
            };
            let mode = reference.mode.unwrap_or(DEFAULT_MODE) & 0o777;
            for (field, id) in [("uid", &reference.uid), ("gid", &reference.gid)] {
                if id.as_ref().is_some_and(|id| id != "0") {
                    let remedy = if mode & 0o004 == 0 {
                        "; let others read it with mode: 0444"
                    } else {
                        ""
                    };
                    cx.warn(
                        &key.at(field),
                        format!("is ignored: the file belongs to root{remedy}"),
                    );
                }
            }
            let definition = Key::new(&object.source, format!("{section}.{name}"));
            let (source, entry) = if object.external {
                external(cx, &definition, object, is_secret, mode)
            } else {
                let data = BTreeMap::from([(CONTENT.to_owned(), content(cx, &definition, object))]);
                let secret = cx.add_secret(&definition, &object_name(name), data);
                (
                    json!({"secret": {"secretName": secret, "defaultMode": mode}}),
                    CONTENT.to_owned(),
                )
            };
            let target = reference.target.as_ref().unwrap_or(name);
            let path = normalized(&if target.starts_with('/') {
                target.clone()
            } else {
                format!("{directory}/{target}")
            });
            let mounted = Mounted {
                fields: json!({"subPath": entry}),
                read_only: true,
                ..private(service, &path, source)
            };
            mounts.insert(path, mounted);
        }
    }
}

fn content(cx: &mut Context<'_>, key: &Key<'_>, object: &FileObject) -> Vec<u8> {
    if let Some(path) = &object.file {
        cx.requirements.files.insert(path.clone());
        match cx.inputs.files.get(path) {
            Some(Ok(content)) => return content.clone(),
            Some(Err(cause)) => {
                let message = format!(
                    "cannot read {}: {cause}; create the file, or correct the path",
                    path.display()
                );
                cx.refuse(&key.at("file"), message);
            }
            None => {}
        }
    } else if let (None, Some(variable)) = (&object.content, &object.environment) {
        let message = format!("the variable {variable} is not set; set it, or add it to .env");
        cx.refuse(&key.at("environment"), message);
    }
    object.content.clone().unwrap_or_default().into_bytes()
}

/// Returns the volume for an existing Secret or ConfigMap, and the key with the content.
fn external(
    cx: &mut Context<'_>,
    key: &Key<'_>,
    object: &FileObject,
    is_secret: bool,
    mode: u32,
) -> (Value, String) {
    let name = if is_dns1123_subdomain(&object.name) {
        object.name.clone()
    } else {
        object_name(&object.name)
    };
    let cluster = &cx.inputs.cluster;
    let requirements = &mut cx.requirements;
    let (kind, command, existing, source) = if is_secret {
        requirements.external_secrets.insert(name.clone());
        let source = json!({"secret": {"secretName": name, "defaultMode": mode}});
        ("Secret", "secret generic", &cluster.secrets, source)
    } else {
        requirements.external_config_maps.insert(name.clone());
        let source = json!({"configMap": {"name": name, "defaultMode": mode}});
        ("ConfigMap", "configmap", &cluster.config_maps, source)
    };
    let wanted = &object.name;
    let namespace = &cx.options.namespace;
    let Some(existing) = existing else {
        return (source, wanted.clone());
    };
    let keys = existing.get(&name);
    let entry = keys.and_then(|keys| {
        if keys.len() == 1 {
            keys.first()
        } else {
            keys.get(wanted)
        }
    });
    if entry.is_none() {
        let message = format!(
            "there is no {kind} {name} with the key {wanted}, or with only one key; run: orlop create {command} \
                 {name} -n {namespace} --from-file={wanted}=FILE"
        );
        cx.refuse(&key.at("external"), message);
    }
    (source, entry.unwrap_or(wanted).clone())
}
