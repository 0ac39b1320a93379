//! The steps of a translation, in their order.

use api::registry::ResourceRegistry;
use api_typed::annotations::{
    ALL_PORTS, AUTO_EXPAND, CONTAINER_OPTIONS, DNS_ALIASES, DOCKER_DNS, HOST_GATEWAY, IDLE_AFTER,
    OWN_NAMES, SAME_NODE_AS,
};
use api_typed::app::{AppSpec, DEPENDS_ON, pod_template};
use api_typed::replication::{FAILOVER, REPLICATE};
use compose_model::Project;
use serde_json::{Value, json};

use crate::container::health;
use crate::context::{Context, Key};
use crate::ingress::ACME_ISSUER;
use crate::inputs::{Inputs, Options};
use crate::outputs::{Refused, Requirements, Translation};
use crate::placement::Templates;
use crate::{
    extension, images, keys, member, networks, placement, pod, project_paths, replicas, rollout,
    services, storage, workload,
};

/// Annotations that other clusters ignore, and what they stand for.
const ONLY_IN_ORLOP: [(&str, &str); 12] = [
    (ALL_PORTS, "reaching ports that are not declared"),
    (DNS_ALIASES, "further names of a service"),
    (DOCKER_DNS, "DNS at 127.0.0.11"),
    (OWN_NAMES, "listening on the name of a service"),
    (HOST_GATEWAY, "names for the node of a pod"),
    (
        CONTAINER_OPTIONS,
        "users by name, ulimits, init, stop signals, time zone files, and filling volumes from images",
    ),
    (AUTO_EXPAND, "volumes that grow"),
    (
        SAME_NODE_AS,
        "one node for the volumes of services that share some",
    ),
    (REPLICATE, "replicas of volumes"),
    (FAILOVER, "failover to these replicas"),
    (IDLE_AFTER, "scale to zero"),
    (ACME_ISSUER, "certificates"),
];

/// Everything that a translation has found, also if the project is refused.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub requirements: Requirements,
    pub translation: Translation,
    pub refusals: Vec<compose_model::Diagnostic>,
}

/// Checks a project as far as that needs no inputs, and returns the inputs that [`translate`] can
/// use.
///
/// # Errors
/// With all keys that cannot be obeyed.
pub fn requirements(project: &Project, options: &Options) -> Result<Requirements, Refused> {
    let Outcome {
        requirements,
        refusals,
        ..
    } = run(project, options, &Inputs::default());
    if refusals.is_empty() {
        Ok(requirements)
    } else {
        Err(Refused { refusals })
    }
}

/// Returns the objects of a project.
///
/// # Errors
/// With all keys that cannot be obeyed, or that conflict with the inputs.
pub fn translate(
    project: &Project,
    options: &Options,
    inputs: &Inputs,
) -> Result<Translation, Refused> {
    let Outcome {
        translation,
        refusals,
        ..
    } = run(project, options, inputs);
    if refusals.is_empty() {
        Ok(translation)
    } else {
        Err(Refused { refusals })
    }
}

pub(crate) fn run(project: &Project, options: &Options, inputs: &Inputs) -> Outcome {
    let mut context = Context::new(project, options, inputs);
    let cx = &mut context;
    if project.services.is_empty() {
        let message = "the project has no active service; add one, or use --profile";
        cx.refuse(&Key::new(&project.source, ""), message);
    }
    keys::check(cx);

    let extension = extension::of_project(cx);
    let images = images::resolve(cx);
    let follow = images::followed_tags(cx);
    let members = member::members(cx, images);
    let workloads = workload::plan(cx, &members);
    let storage = storage::Storage {
        volumes: storage::plan(cx),
        paths: project_paths::plan(cx),
    };

    let mut templates = Templates::new();
    for (name, workload) in &workloads {
        let mut template = pod::template(cx, &storage, &members, workload);
        networks::attach(cx, workload, &mut template);
        services::stay_on_published_nodes(cx, workload, &mut template);
        health::await_ports(cx, workload, extension.progress_deadline, &mut template);
        templates.insert(name, template);
    }
    placement::apply(cx, &workloads, &mut templates);

    networks::add_policies(cx);
    services::add(
        cx,
        &workloads,
        &templates,
        options.issuer.as_deref().or(extension.issuer.as_deref()),
    );
    rollout::add(cx, &workloads, templates);
    replicas::add_defaults(cx, &extension.replication);
    let rollout = rollout::policy(cx, &workloads, &extension);

    // A refused key can make an object invalid, and has the better message.
    if cx.refusals.is_empty() {
        validate(cx);
    }
    if options.plain {
        explain_plain(
            cx,
            members.values().any(|member| member.image.config.is_none()),
        );
    }

    let spec = AppSpec {
        objects: context
            .objects
            .into_values()
            .map(|(object, _)| object)
            .collect(),
        secrets: context.secrets.keys().cloned().collect(),
        images: context.pinned,
        follow,
        rollout,
        ..AppSpec::default()
    };
    let secrets = context.secrets.into_values().collect();
    let warnings = context.warnings.into_iter().collect();
    Outcome {
        requirements: context.requirements,
        translation: Translation {
            spec,
            secrets,
            warnings,
        },
        refusals: context.refusals.into_iter().collect(),
    }
}

/// Applies the API server's validation, so that its errors have a file and a line too.
fn validate(cx: &mut Context<'_>) {
    for ((kind, name), (mut object, key)) in cx.objects.clone() {
        let api_version = object["apiVersion"].as_str().unwrap_or_default();
        let Some(resource) = ResourceRegistry::builtin().by_type(api_version, kind) else {
            continue;
        };

        object["metadata"]["namespace"] = json!(cx.options.namespace);
        let mut errors: Vec<String> = resource
            .schemas()
            .check_types(resource.schema, &object)
            .iter()
            .map(ToString::to_string)
            .collect();
        if errors.is_empty() && api::defaults::apply(resource, &mut object).is_ok() {
            let context = api::kind::CreateContext {
                uid: "0",
                time: "2000-01-01T00:00:00Z",
            };
            api::strategy::create(resource, &mut object, &context);
            errors.extend(
                api::validation::create(resource, &object)
                    .iter()
                    .map(ToString::to_string),
            );
        }

        for error in errors {
            cx.refuse(
                &key,
                format!("its {kind} {name} would be invalid: {error}; correct that value"),
            );
        }
    }
}

/// Says what plain manifests lack, and what they lack in other clusters.
fn explain_plain(cx: &mut Context<'_>, has_unknown_images: bool) {
    let is_used = |cx: &Context<'_>, annotation: &str| {
        let has = |object: &Value| object["metadata"]["annotations"][annotation].is_string();
        let mut objects = cx.objects.values().map(|(object, _)| object);
        objects.any(|object| has(object) || pod_template(object).is_some_and(has))
    };

    let key = Key::default();
    for (annotation, meaning) in ONLY_IN_ORLOP {
        if is_used(cx, annotation) {
            cx.warn(
                &key,
                format!("only Orlop obeys the annotation {annotation}: {meaning}"),
            );
        }
    }
    if is_used(cx, DEPENDS_ON) {
        cx.warn(
            &key,
            "only orlop deploy obeys depends_on: applied as manifests, all services start at once",
        );
    }
    if has_unknown_images {
        cx.warn(
            &key,
            "images were not read, so their HEALTHCHECK, EXPOSE and VOLUME are not included",
        );
    }
}
