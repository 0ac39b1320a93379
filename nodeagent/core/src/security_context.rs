//! Merges the `securityContext` of a pod and a container.

use std::path::{Path, PathBuf};

use cri::{Image, SeccompMode, SecurityContext};
use k8s_openapi::api::core::v1::{Container, Pod, SeccompProfile};

use crate::pod;

/// Error that prevents creating the container. Shown as `CreateContainerConfigError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecurityContextError {
    /// The container would run as root, or might, in spite of `runAsNonRoot`.
    #[error("{problem} (pod: \"{pod}\", container: {container})")]
    NonRoot {
        /// Message of the kubelet.
        problem: String,
        /// Name of the pod.
        pod: String,
        /// Name of the container.
        container: String,
    },
    /// The path of a profile points outside the profile directory.
    #[error("invalid seccomp profile path {0:?}")]
    Profile(String),
}

/// Returns the merged settings. `profile_dir` is the directory of `Localhost` seccomp profiles.
///
/// `has_named_user` says that the pod annotation `orlop.dev/container-options` sets a user for the
/// container, which replaces the user of the image. The runtime resolves that user, and then checks
/// it against `runAsNonRoot`.
///
/// # Errors
/// If the settings violate `runAsNonRoot`, or the seccomp profile path is invalid.
pub fn effective_security_context(
    pod: &Pod,
    container: &Container,
    image: &Image,
    profile_dir: &Path,
    has_named_user: bool,
) -> Result<SecurityContext, SecurityContextError> {
    let pod_context = pod::spec(pod).security_context.clone().unwrap_or_default();
    let container_context = container.security_context.clone().unwrap_or_default();
    let privileged = container_context.privileged.unwrap_or(false);
    let capabilities = container_context.capabilities.unwrap_or_default();

    let run_as_user = container_context.run_as_user.or(pod_context.run_as_user);
    let non_root = container_context
        .run_as_non_root
        .or(pod_context.run_as_non_root)
        .unwrap_or(false);
    let is_checked_by_runtime = has_named_user && run_as_user.is_none();
    if non_root
        && !is_checked_by_runtime
        && let Some(problem) = non_root_violation(run_as_user, image)
    {
        let container = container.name.clone();
        return Err(SecurityContextError::NonRoot {
            problem,
            pod: pod::full_name(pod),
            container,
        });
    }

    let profile = container_context
        .seccomp_profile
        .as_ref()
        .or(pod_context.seccomp_profile.as_ref());
    let mut groups: Vec<i64> = pod_context.supplemental_groups.unwrap_or_default();
    if let Some(fs_group) = pod_context.fs_group {
        groups.push(fs_group);
    }

    Ok(SecurityContext {
        run_as_user,
        run_as_group: container_context.run_as_group.or(pod_context.run_as_group),
        run_as_non_root: non_root,
        supplemental_groups: groups,
        strict_groups: pod_context.supplemental_groups_policy.as_deref() == Some("Strict"),
        privileged,
        unmasked_proc: container_context.proc_mount.as_deref() == Some("Unmasked"),
        read_only_root: container_context.read_only_root_filesystem.unwrap_or(false),
        no_new_privileges: container_context.allow_privilege_escalation == Some(false),
        capabilities_add: without_cap_prefix(capabilities.add),
        capabilities_drop: without_cap_prefix(capabilities.drop),
        app_armor_unconfined: app_armor_type(pod, container) == Some("Unconfined"),
        seccomp: if privileged && profile.is_none() {
            SeccompMode::Unconfined
        } else {
            seccomp(profile, profile_dir)?
        },
    })
}

/// Returns the `type` of the container's `appArmorProfile`, which defaults to the pod's profile.
pub fn app_armor_type<'a>(pod: &'a Pod, container: &'a Container) -> Option<&'a str> {
    if let Some(context) = &container.security_context
        && let Some(profile) = &context.app_armor_profile
    {
        return Some(&profile.type_);
    }
    let context = pod::spec(pod).security_context.as_ref()?;
    Some(&context.app_armor_profile.as_ref()?.type_)
}

/// Removes the optional prefix `CAP_` from the names of capabilities.
fn without_cap_prefix(names: Option<Vec<String>>) -> Vec<String> {
    names
        .unwrap_or_default()
        .iter()
        .map(|name| name.trim_start_matches("CAP_").to_owned())
        .collect()
}

fn seccomp(
    profile: Option<&SeccompProfile>,
    profile_dir: &Path,
) -> Result<SeccompMode, SecurityContextError> {
    let Some(profile) = profile else {
        // This differs from the kubelet, whose default is `Unconfined` (docs/COMPATIBILITY.md).
        return Ok(SeccompMode::RuntimeDefault);
    };
    match profile.type_.as_str() {
        "Unconfined" => Ok(SeccompMode::Unconfined),
        "Localhost" => {
            let name = profile.localhost_profile.clone().unwrap_or_default();
            let path = PathBuf::from(&name);
            let stays_in_directory = path
                .components()
                .all(|component| matches!(component, std::path::Component::Normal(_)));
            if name.is_empty() || !stays_in_directory {
                return Err(SecurityContextError::Profile(name));
            }
            Ok(SeccompMode::Localhost(profile_dir.join(path)))
        }
        _ => Ok(SeccompMode::RuntimeDefault),
    }
}

/// Returns why the container may run as root. Checks `user`, the value of `runAsUser`, if it is
/// set. Otherwise checks the user of the image.
fn non_root_violation(user: Option<i64>, image: &Image) -> Option<String> {
    match user {
        Some(0) => return Some("container's runAsUser breaks non-root policy".to_owned()),
        Some(_) => return None,
        None => {}
    }

    let name = image.user.split(':').next().unwrap_or_default();
    // An image without a user runs as root.
    let problem = match name.parse::<i64>() {
        Ok(uid) if uid != 0 => return None,
        Err(_) if !name.is_empty() => {
            format!("has non-numeric user ({name}), cannot verify user is non-root")
        }
        _ => "will run as root".to_owned(),
    };
    Some(format!("container has runAsNonRoot and image {problem}"))
}
