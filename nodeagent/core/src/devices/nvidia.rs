//! Turns `NVIDIA_VISIBLE_DEVICES` into CDI devices, which NVIDIA's container runtime does on other
//! clusters.
//!
//! The value from a device plugin is always obeyed. The value from a pod or an image is obeyed only
//! for a container that could take the devices anyway: most CUDA images ask for all GPUs.

use std::ffi::OsString;
use std::path::Path;

use api::component::nvidia::HANDLERS;
use cri::{ContainerConfig, Image, NVIDIA_GPU_PREFIX};
use k8s_openapi::api::core::v1::Pod;

use super::Allocation;
use crate::pod;

const VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
/// Value of the variable if the plugin names the GPUs by mounts in this directory (the strategy
/// `volume-mounts`).
const DEVICE_MOUNTS: &str = "/var/run/nvidia-container-devices";
/// Directory in which device plugins register.
const DEVICE_PLUGINS: &str = "/var/lib/kubelet/device-plugins";

/// Value of the variable that a pod or an image sets.
#[derive(Debug)]
pub struct VisibleDevices {
    value: String,
    is_from_image: bool,
}

/// Returns the CDI devices for the variable in the response of a device plugin, unless that names
/// CDI devices itself.
pub(super) fn allocated(allocation: &Allocation) -> Vec<String> {
    if !allocation.cdi_devices.is_empty() {
        return Vec::new();
    }

    match allocation.env.get(VARIABLE) {
        Some(value) if value == DEVICE_MOUNTS => {
            let paths = allocation.mounts.iter().map(|mount| &mount.container_path);
            let paths = paths.filter(|path| path.parent() == Some(Path::new(DEVICE_MOUNTS)));
            paths
                .filter_map(|path| path.file_name()?.to_str())
                .flat_map(cdi_names)
                .collect()
        }
        Some(value) => cdi_names(value),
        None => Vec::new(),
    }
}

/// Returns the CDI devices for a list of indexes, UUIDs and fully qualified names, or for `all`.
fn cdi_names(value: &str) -> Vec<String> {
    let ids = value
        .split(',')
        .map(str::trim)
        .filter(|id| !matches!(*id, "" | "none" | "void"));
    ids.map(|id| {
        if id.contains('=') {
            id.to_owned()
        } else {
            format!("{NVIDIA_GPU_PREFIX}{id}")
        }
    })
    .collect()
}

// === impl VisibleDevices ===

impl VisibleDevices {
    /// Returns the variable from a container's environment, or else from its image. `None` if
    /// neither sets it.
    pub fn find(env: &[(String, OsString)], image: &Image) -> Option<Self> {
        if let Some((_, value)) = env.iter().rfind(|(name, _)| name == VARIABLE) {
            return Some(Self {
                value: value.to_string_lossy().into_owned(),
                is_from_image: false,
            });
        }

        let value = image
            .env
            .iter()
            .rev()
            .find_map(|pair| pair.strip_prefix(VARIABLE)?.strip_prefix('='))?;
        Some(Self {
            value: value.to_owned(),
            is_from_image: true,
        })
    }

    /// Gives a container the GPUs, if it may choose them. `config` must already contain the
    /// allocated GPUs, and `handler` is the handler of the pod's RuntimeClass. Returns a warning if
    /// the container seems to expect other GPUs.
    pub fn apply(&self, pod: &Pod, handler: &str, config: &mut ContainerConfig) -> Option<String> {
        let names = cdi_names(&self.value);
        let has_allocated_gpus = config
            .cdi_devices
            .names
            .iter()
            .any(|name| name.contains("nvidia.com/"));
        // With allocated GPUs, the image's default and the value `all` are no conflict.
        if names.is_empty() || (has_allocated_gpus && (self.is_from_image || self.value == "all")) {
            return None;
        }

        // NVIDIA's plugin is not privileged. But whoever can register a plugin can give any device
        // to a container.
        let spec = pod::spec(pod);
        let mut host_paths = spec
            .volumes
            .iter()
            .flatten()
            .filter_map(|volume| volume.host_path.as_ref());
        let is_plugin =
            host_paths.any(|source| Path::new(&source.path) == Path::new(DEVICE_PLUGINS));
        // In a user namespace, a privileged container does not get the devices of the host.
        let may_choose_gpus =
            is_plugin || (config.security.privileged && spec.host_users != Some(false));
        let uses_nvidia_handler = HANDLERS.contains(&handler);
        if may_choose_gpus && uses_nvidia_handler {
            config.cdi_devices.add(names);
            return None;
        }

        // CUDA images also run without a GPU, so the image's value alone causes no warning.
        if self.is_from_image && !uses_nvidia_handler && !is_plugin {
            return None;
        }

        let advice = if has_allocated_gpus {
            "the container gets only the GPUs that are allocated to it; remove the variable"
        } else if may_choose_gpus {
            "the container gets no GPU driver; set runtimeClassName: nvidia"
        } else {
            "the container gets no GPU; add nvidia.com/gpu: 1 to its resources.limits, or gpus \
             in a Compose file"
        };
        Some(format!("{VARIABLE} is ignored, so {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::devices::NodeFile;

    fn allocation(value: &str) -> Allocation {
        Allocation {
            env: [(VARIABLE.to_owned(), value.to_owned())].into(),
            ..Allocation::default()
        }
    }

    /// Checks the GPUs and the end of the warning of a container. `words` has the values of
    /// `image`, `pod` and `plugin`, the `handler`, a `hostPath` volume, a device from `dra`, and
    /// the flags `privileged` and `userns`.
    #[track_caller]
    fn check(words: &str, gpus: &str, advice: &str) {
        let get = |key: &str| words.split(' ').find_map(|word| word.strip_prefix(key));
        let volumes =
            get("hostPath=").map(|path| json!([{"name": "v", "hostPath": {"path": path}}]));
        let spec =
            json!({"containers": [], "volumes": volumes, "hostUsers": get("userns").is_none()});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let env = Vec::from_iter(get("image=").map(|value| format!("{VARIABLE}={value}")));
        let image = Image {
            env,
            ..Image::default()
        };
        let env =
            Vec::from_iter(get("pod=").map(|value| (VARIABLE.to_owned(), OsString::from(value))));
        let mut config = ContainerConfig {
            env,
            ..ContainerConfig::default()
        };
        config.security.privileged = get("privileged").is_some();

        let visible = VisibleDevices::find(&config.env, &image);
        if let Some(value) = get("plugin=") {
            allocation(value).apply(&mut config);
        }
        config.cdi_devices.add(get("dra=").map(str::to_owned));
        let handler = get("handler=").unwrap_or_default();
        let warning = visible
            .and_then(|visible| visible.apply(&pod, handler, &mut config))
            .unwrap_or_default();

        assert_eq!(
            config
                .cdi_devices
                .names
                .join(" ")
                .replace(NVIDIA_GPU_PREFIX, "#"),
            gpus
        );
        assert!(
            warning.ends_with(advice) && warning.is_empty() == advice.is_empty(),
            "{warning}"
        );
    }

    #[test]
    fn variable_alone_gives_no_gpu() {
        check("image=all", "", "");
        check("image=all handler=nvidia", "", "in a Compose file");
        check("pod=all", "", "in a Compose file");
        check(
            "pod=a.io/disk=0 handler=nvidia-cdi",
            "",
            "in a Compose file",
        );
        check(
            "pod=all handler=nvidia hostPath=/var/lib/kubelet/pods",
            "",
            "in a Compose file",
        );
        check(
            "pod=all handler=nvidia privileged userns",
            "",
            "in a Compose file",
        );
        check("image=all pod=void handler=nvidia", "", "");
    }

    #[test]
    fn container_gets_what_the_plugin_has_allocated() {
        check("plugin=GPU-a,GPU-b", "#GPU-a #GPU-b", "");
        check(
            "plugin=GPU-a image=0,1 handler=nvidia privileged",
            "#GPU-a",
            "",
        );
        check("plugin=GPU-a pod=all handler=nvidia", "#GPU-a", "");
        check(
            "plugin=GPU-a pod=GPU-b handler=nvidia",
            "#GPU-a",
            "remove the variable",
        );
        check(
            "dra=k8s.gpu.nvidia.com/claim=a image=all handler=nvidia",
            "k8s.gpu.nvidia.com/claim=a",
            "",
        );
    }

    #[test]
    fn privileged_containers_and_plugins_choose_their_gpus() {
        check(
            "image=all pod=0,1:0 handler=nvidia privileged",
            "#0 #1:0",
            "",
        );
        check(
            "pod=management.nvidia.com/gpu=all handler=nvidia-cdi privileged",
            "management.#all",
            "",
        );
        check("image=all pod=none handler=nvidia privileged", "", "");
        check(
            "image=all handler=nvidia hostPath=/var/lib/kubelet/device-plugins/",
            "#all",
            "",
        );
        check(
            "image=all hostPath=/var/lib/kubelet/device-plugins",
            "",
            "set runtimeClassName: nvidia",
        );
        check(
            "pod=all handler=runc privileged",
            "",
            "set runtimeClassName: nvidia",
        );
        check("image=all privileged", "", "");
    }

    #[test]
    fn other_strategies_of_the_plugin_give_each_gpu_once() {
        let mount = |name: &str| NodeFile {
            host_path: "/dev/null".into(),
            container_path: Path::new(DEVICE_MOUNTS).join(name),
            read_only: false,
        };
        let by_mounts = Allocation {
            mounts: vec![mount("GPU-a"), mount("imex/0")],
            ..allocation(DEVICE_MOUNTS)
        };
        assert_eq!(allocated(&by_mounts), ["nvidia.com/gpu=GPU-a"]);

        let cdi_devices = vec!["k8s.device-plugin.nvidia.com/gpu=GPU-a".to_owned()];
        assert!(
            allocated(&Allocation {
                cdi_devices,
                ..allocation("GPU-a")
            })
            .is_empty()
        );
    }
}
