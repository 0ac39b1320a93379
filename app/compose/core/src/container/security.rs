//! User, privileges and limits of a container's processes.

use api::json::fields::items;
use api_typed::container_options::{ContainerOptions, HostDevice, Ulimit};
use compose_model::Service;
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::inputs::Image;
use crate::names::path_name;
use crate::template::Template;

/// The only capability that the Pod Security level `restricted` allows.
const BIND_CAPABILITY: &str = "NET_BIND_SERVICE";

/// Returns `securityContext`, and the options that Kubernetes has no fields for.
pub(super) fn translate(
    cx: &mut Context<'_>,
    service: &Service,
    is_alone: bool,
    template: &mut Template,
) -> (Value, ContainerOptions) {
    let key = Key::of(service);
    let capabilities = |names: &[String]| -> Vec<String> {
        names
            .iter()
            .map(|name| {
                name.to_ascii_uppercase()
                    .trim_start_matches("CAP_")
                    .to_owned()
            })
            .collect()
    };

    let mut context = json!({
        "capabilities": {"add": capabilities(&service.cap_add), "drop": capabilities(&service.cap_drop)},
        "privileged": service.privileged.then_some(true),
        "readOnlyRootFilesystem": service.read_only.then_some(true),
    });
    for (index, option) in service.security_opt.iter().enumerate() {
        security_option(cx, option, &key.at("security_opt").at(index), &mut context);
    }

    let pids_limit = service
        .deploy
        .as_ref()
        .and_then(|deploy| deploy.resources.limits.pids)
        .or(service.pids_limit);
    let ulimits = service.ulimits.iter().map(|(name, limit)| {
        (
            name.clone(),
            Ulimit {
                soft: limit.soft,
                hard: limit.hard,
            },
        )
    });
    let mut options = ContainerOptions {
        ulimits: ulimits.collect(),
        stop_signal: service.stop_signal.clone(),
        init: service.init == Some(true),
        pids_limit: pids_limit.filter(|limit| *limit > 0),
        oom_score_adj: service
            .oom_score_adj
            .map(|score| i32::try_from(score).unwrap_or(i32::MAX)),
        ..ContainerOptions::default()
    };

    let id = |text: &str| text.parse::<i32>().ok().filter(|id| *id >= 0);
    if let Some(user) = service
        .user
        .as_deref()
        .map(|user| user.trim_end_matches(':'))
        .filter(|user| !user.is_empty())
    {
        match user.splitn(2, ':').map(id).collect::<Option<Vec<i32>>>() {
            Some(ids) => {
                context["runAsUser"] = json!(ids.first());
                context["runAsGroup"] = json!(ids.get(1));
            }
            None => options.user = Some(user.to_owned()),
        }
    }

    // `supplementalGroups` applies to all containers of a pod.
    let group_ids: Option<Vec<i32>> = service.group_add.iter().map(|group| id(group)).collect();
    match group_ids {
        Some(ids) if is_alone => {
            template.spec["securityContext"]["supplementalGroups"] = json!(ids)
        }
        _ => options.groups = service.group_add.clone(),
    }

    add_devices(cx, service, &mut options, template);
    if let Some(problem) = options.problem() {
        let keys = [
            ("devices", "devices"),
            ("user", "user"),
            ("groups", "group_add"),
            ("stopSignal", "stop_signal"),
            ("oomScoreAdj", "oom_score_adj"),
        ];
        let (option, name) = keys
            .into_iter()
            .find(|(option, _)| problem.starts_with(option))
            .unwrap_or(("ulimits", "ulimits"));
        cx.refuse(
            &key.at(name),
            problem
                .trim_start_matches(option)
                .trim_start_matches([':', ' ']),
        );
        options = ContainerOptions::default();
    }
    (context, options)
}

/// Adds `devices`. Each is a path of the node, so it fixes the pod to that node, and needs more
/// than the level `baseline`.
fn add_devices(
    cx: &mut Context<'_>,
    service: &Service,
    options: &mut ContainerOptions,
    template: &mut Template,
) {
    for (index, device) in service.devices.iter().enumerate() {
        let path = &device.source;
        if !path.starts_with('/') {
            let message = "must be an absolute path; for a GPU, replace it with gpus: [{count: 1}]";
            cx.refuse(&Key::of(service).at("devices").at(index), message);
            continue;
        }

        let volume = path_name("host", path);
        template
            .volumes
            .insert(volume.clone(), json!({"hostPath": {"path": path}}));
        template.host_paths.insert(path.clone());
        template.is_exclusive = true;

        // Docker also takes `SOURCE:PERMISSIONS`.
        let is_short = device.target.chars().all(|letter| "rwm".contains(letter));
        let target = if is_short { path } else { &device.target };
        let permissions = if is_short {
            Some(&device.target)
        } else {
            device.permissions.as_ref()
        };
        let permissions = permissions.map_or("rwm", String::as_str).to_owned();
        options.devices.insert(
            target.clone(),
            HostDevice {
                volume,
                permissions,
            },
        );
    }
}

/// Adds what the Pod Security level `restricted` requires, if the namespace enforces it. A pod that
/// has these fields keeps them as long as it can, because a change would replace it.
pub(super) fn restrict(
    cx: &mut Context<'_>,
    service: &Service,
    image: &Image,
    template: &Template,
    context: &mut Value,
) {
    let is_required = cx.inputs.cluster.is_restricted;
    let previous = template.previous(cx).map(|owner| owner.main_containers());
    let was_restricted = previous
        .into_iter()
        .flatten()
        .flat_map(|container| &container.security_context)
        .any(|context| context.run_as_non_root == Some(true));
    if !is_required && !was_restricted {
        return;
    }

    if let Some((key, problem)) = obstacle(service, image, context) {
        if is_required {
            let message = format!(
                "the namespace enforces the Pod Security level restricted, which {problem}"
            );
            cx.refuse(&Key::of(service).at(key), message);
        }
        return;
    }

    // A program with this file capability cannot be executed without it.
    let dropped = items(&context["capabilities"]["drop"]);
    if !dropped
        .iter()
        .any(|name| name == "ALL" || name == BIND_CAPABILITY)
    {
        context["capabilities"]["add"] = json!([BIND_CAPABILITY]);
    }
    context["capabilities"]["drop"] = json!(["ALL"]);
    context["allowPrivilegeEscalation"] = json!(false);
    context["runAsNonRoot"] = json!(true);
    context["seccompProfile"] = json!({"type": "RuntimeDefault"});
}

/// Returns the key that keeps a container from running under `restricted`, and the reason.
fn obstacle(
    service: &Service,
    image: &Image,
    context: &Value,
) -> Option<(&'static str, &'static str)> {
    // An image that is not stored yet is checked afterwards.
    let of_image = image.config.as_ref().map(|config| config.user.as_str());
    let user = service
        .user
        .as_deref()
        .filter(|user| !user.is_empty())
        .or(of_image);
    let is_unprivileged = |user: &str| {
        user.split(':')
            .next()
            .is_some_and(|id| id.parse::<u32>().is_ok_and(|id| id > 0))
    };

    if user.is_some_and(|user| !is_unprivileged(user)) {
        Some((
            "user",
            "needs the number of a user other than root; set one, such as user: \"1000\"",
        ))
    } else if service.privileged {
        Some(("privileged", "forbids this; remove it"))
    } else if items(&context["capabilities"]["add"])
        .iter()
        .any(|name| name != BIND_CAPABILITY)
    {
        Some(("cap_add", "allows only NET_BIND_SERVICE; remove the others"))
    } else if context["seccompProfile"].is_object() {
        Some(("security_opt", "forbids seccomp:unconfined; remove it"))
    } else {
        None
    }
}

fn security_option(cx: &mut Context<'_>, option: &str, key: &Key<'_>, context: &mut Value) {
    match option.split_once([':', '=']).unwrap_or((option, "true")) {
        ("no-new-privileges", "true") if context["privileged"] == true => {
            cx.refuse(
                key,
                "cannot be combined with privileged; remove one of them",
            );
        }
        ("no-new-privileges", "true") => context["allowPrivilegeEscalation"] = json!(false),
        ("seccomp", "unconfined") => context["seccompProfile"] = json!({"type": "Unconfined"}),
        ("apparmor", "unconfined") => context["appArmorProfile"] = json!({"type": "Unconfined"}),
        // These are the defaults, and nodes do not set SELinux labels.
        ("no-new-privileges", "false") | ("seccomp", "builtin") | ("label", _) => {}
        _ => cx.refuse(
            key,
            "is not supported; remove it, or use no-new-privileges, seccomp:unconfined or \
             apparmor:unconfined",
        ),
    }
}
