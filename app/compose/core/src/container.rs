//! The main container of a service, and its `pre_start` containers.

pub(crate) mod health;
mod resources;
mod security;

use std::collections::BTreeMap;

use api::names::config_map_key;
use compose_model::{Hook, Service};
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::images;
use crate::inputs::Image;
use crate::member::Member;
use crate::mounts::ContainerMounts;
use crate::names::object_name;
use crate::outputs::PullPolicy;
use crate::template::Template;
use crate::workload::Workload;

/// Annotation of a pod whose service has an empty `entrypoint`: `command` of its container is the
/// service's command.
pub const NO_ENTRYPOINT: &str = "app.orlop.dev/no-entrypoint";

/// Variables by name.
type Environment = BTreeMap<String, Option<String>>;

/// Adds the containers of a service to its pod.
pub(crate) fn add(
    cx: &mut Context<'_>,
    workload: &Workload<'_, '_>,
    member: &Member<'_>,
    mounts: &ContainerMounts,
    template: &mut Template,
) {
    let service = member.service;
    let key = Key::of(member.service);
    let name = object_name(&service.name);
    let is_alone = workload.members.len() == 1 && service.pre_start.is_empty();

    for (index, hook) in service.pre_start.iter().enumerate() {
        if !hook.per_replica && service.replicas() > 1 {
            let message = "runs in each replica; for a single run, use a service and depends_on";
            cx.warn(&key.at("pre_start").at(index), message);
        }
        let mut mounts = mounts.clone();
        let mut image = member.image.clone();
        if let Some(reference) = &hook.image {
            image = images::named(cx, reference, PullPolicy::Missing);
            mounts.seeds.clear();
        }
        let name = format!("{name}-pre-start-{index}");
        let container = container(
            cx,
            &before_start(service, hook),
            &name,
            &image,
            &mounts,
            false,
            template,
        );
        template.init_containers.push(container);
    }

    let mut with_hooks = service.clone();
    let post_start = hooks(
        cx,
        &key.at("post_start"),
        &service.post_start,
        &mut with_hooks.environment,
    );
    let pre_stop = hooks(
        cx,
        &key.at("pre_stop"),
        &service.pre_stop,
        &mut with_hooks.environment,
    );

    let mut container = container(
        cx,
        &with_hooks,
        &name,
        &member.image,
        mounts,
        is_alone,
        template,
    );
    container["lifecycle"] = json!({"postStart": post_start, "preStop": pre_stop});
    container["stdin"] = json!(service.stdin_open.then_some(true));
    container["tty"] = json!(service.tty.then_some(true));
    // With the node's network, a port of a container would be reserved on the node.
    if workload.network_mode() != "host" {
        container["ports"] = ports(member, template);
    }
    if let Some((startup, readiness)) = health::probes(member, workload.kind) {
        container["startupProbe"] = startup;
        container["readinessProbe"] = readiness;
    }

    let has_no_entrypoint = service
        .entrypoint
        .as_ref()
        .is_some_and(|words| words.iter().all(String::is_empty));
    if has_no_entrypoint && service.name == workload.main.service.name {
        template
            .annotations
            .insert(NO_ENTRYPOINT.to_owned(), "true".to_owned());
    }
    template.containers.push(container);
}

/// Doubles each `$`, because the node replaces `$$` and `$(NAME)` in commands.
pub fn escaped(words: &[String]) -> Vec<String> {
    words.iter().map(|word| word.replace('$', "$$")).collect()
}

/// Returns the settings of a `pre_start` container.
fn before_start(service: &Service, hook: &Hook) -> Service {
    let mut settings = service.clone();
    settings.environment.extend(hook.environment.clone());
    // Another image need not have the user of the service.
    if hook.image.is_some() {
        settings.user = None;
    }

    Service {
        entrypoint: None,
        command: hook.command.clone(),
        user: hook.user.clone().or(settings.user),
        privileged: hook.privileged,
        working_dir: hook.working_dir.clone().or(settings.working_dir),
        ..settings
    }
}

/// Returns what all containers have. `is_alone` tells whether the pod has no other one.
fn container(
    cx: &mut Context<'_>,
    service: &Service,
    name: &str,
    image: &Image,
    mounts: &ContainerMounts,
    is_alone: bool,
    template: &mut Template,
) -> Value {
    let (command, args) = command(cx, service, image);
    let (env_from, env) = environment(cx, service, name);
    let (mut security, mut options) = security::translate(cx, service, is_alone, template);
    security::restrict(cx, service, image, template, &mut security);
    options.seed = mounts.seeds.clone();
    options.time_zone_files = mounts.time_zone_files.clone();
    template.options = std::mem::take(&mut template.options).with(name, options);
    json!({
        "name": name,
        "image": image.reference,
        // Otherwise a pinned reference that also has the tag `latest` would need its registry at
        // each start.
        "imagePullPolicy": image.reference.contains('@').then_some("IfNotPresent"),
        "command": escaped(&command),
        "args": escaped(&args),
        "workingDir": service.working_dir,
        "envFrom": env_from,
        "env": env,
        "resources": resources::translate(cx, service, template),
        "securityContext": security,
        "volumeMounts": mounts.mounts,
    })
}

/// Returns `command` and `args`.
fn command(cx: &mut Context<'_>, service: &Service, image: &Image) -> (Vec<String>, Vec<String>) {
    let command = service.command.clone().unwrap_or_default();
    match &service.entrypoint {
        None => (Vec::new(), command),
        Some(entrypoint) if entrypoint.iter().any(|word| !word.is_empty()) => {
            (entrypoint.clone(), command)
        }
        Some(_) if !command.is_empty() => (command, Vec::new()),
        Some(_) => {
            let key = Key::of(service).at("entrypoint");
            let of_image = image.config.as_ref().map(|config| config.cmd.clone());
            match &of_image {
                None => cx.warn(
                    &key,
                    "is ignored, because the image's CMD is unknown; add command",
                ),
                Some(words) if words.is_empty() => {
                    cx.refuse(&key, "leaves nothing to run; add command")
                }
                Some(_) => {}
            }
            (of_image.unwrap_or_default(), Vec::new())
        }
    }
}

/// Returns `envFrom` and `env`. The node does not expand values that come from a Secret.
fn environment(
    cx: &mut Context<'_>,
    service: &Service,
    container: &str,
) -> (Vec<Value>, Vec<Value>) {
    let key = Key::of(service).at("environment");
    let values = service
        .environment
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), value.clone()?.into_bytes())));
    let (plain, unusual): (BTreeMap<_, _>, BTreeMap<_, _>) =
        values.partition(|(name, _)| config_map_key(name).is_empty());

    let mut env_from = Vec::new();
    let mut env = Vec::new();
    if !plain.is_empty() {
        env_from.push(
            json!({"secretRef": {"name": cx.add_secret(&key, &format!("{container}-env"), plain)}}),
        );
    }

    // Names such as `Logging:Level` cannot be keys of a Secret.
    if !unusual.is_empty() {
        let data = unusual
            .values()
            .enumerate()
            .map(|(index, value)| (index.to_string(), value.clone()));
        let secret = cx.add_secret(&key, &format!("{container}-env"), data.collect());
        env.extend(unusual.keys().enumerate().map(|(index, name)| {
            json!({"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": index.to_string()}}})
        }));
    }
    (env_from, env)
}

fn ports(member: &Member<'_>, template: &mut Template) -> Value {
    let mut ports = Vec::new();
    for (number, protocol) in member.ports.declared.keys() {
        let published = member.ports.published.iter();
        let mut on_host = published.filter(|(port, mapping)| {
            mapping.on_host && (mapping.target, port.1) == (*number, *protocol)
        });
        let host_port = on_host.next().map(|((port, _), _)| port);
        template.is_exclusive |= host_port.is_some();
        for host_port in [host_port]
            .into_iter()
            .chain(on_host.map(|((port, _), _)| Some(port)))
        {
            ports.push(
                json!({"containerPort": number, "protocol": protocol, "hostPort": host_port}),
            );
        }
    }
    ports.into()
}

/// Returns the handler that runs some hooks in order. It is a script unless there is only one plain
/// command.
///
/// The values of the hooks' variables are added to `environment`, so that they are in its Secret,
/// and not in the pod.
fn hooks(
    cx: &mut Context<'_>,
    key: &Key<'_>,
    hooks: &[Hook],
    environment: &mut Environment,
) -> Option<Value> {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
    let mut steps = Vec::new();
    for (index, hook) in hooks.iter().enumerate() {
        let command = hook.command.as_deref().unwrap_or_default();
        if command.is_empty() {
            cx.refuse(&key.at(index), "has nothing to run; add command");
        }
        if hooks.len() == 1 && hook.working_dir.is_none() && hook.environment.is_empty() {
            return Some(json!({"exec": {"command": command}}));
        }

        let mut parts: Vec<String> = hook
            .working_dir
            .iter()
            .map(|path| format!("cd {}", quoted(path)))
            .collect();
        for (name, value) in hook.environment.iter().filter(|(_, value)| value.is_some()) {
            let holder = format!("COMPOSE_HOOK_{}", environment.len());
            parts.push(format!("export {}=\"${holder}\"", quoted(name)));
            environment.insert(holder, value.clone());
        }
        parts.push(
            command
                .iter()
                .map(|word| quoted(word))
                .collect::<Vec<_>>()
                .join(" "),
        );
        steps.push(format!("({})", parts.join(" && ")));
    }

    if steps.is_empty() {
        return None;
    }
    Some(json!({"exec": {"command": ["/bin/sh", "-c", steps.join(" && ")]}}))
}
