//! Applies the annotations that give a pod Docker's behaviour, within the limits of the node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use api_typed::annotations::DOCKER_DNS;
use api_typed::app::SERVICE_LABEL;
use api_typed::container_options::{ContainerOptions, signal_number};
use api_typed::object::Object as _;
use cri::{CgroupResources, ContainerConfig, ProcessOptions, Rlimit, VolumeSeed};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};

use crate::pod;

/// Highest limit for processes that the kernel accepts (`PID_MAX_LIMIT`).
const MAX_PIDS: i64 = 1 << 22;

/// Reason why a pod does not get Docker's DNS address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DockerDnsError {
    /// The pod has no network namespace of its own.
    #[error(
        "127.0.0.11 does not answer DNS queries in a pod with hostNetwork; use the servers in \
         /etc/resolv.conf"
    )]
    HostNetwork,
    /// NAT cannot change the IP family.
    #[error(
        "127.0.0.11 does not answer DNS queries in a cluster without IPv4; use the servers in \
         /etc/resolv.conf"
    )]
    NoIpv4,
}

/// Returns the server to which the pod's queries to 127.0.0.11 go. `None` if the pod does not ask
/// for that.
///
/// # Errors
/// If the pod uses the node's network, or the cluster DNS has no IPv4 address. The pod can run
/// nevertheless.
pub fn docker_dns(pod: &Pod, cluster_dns: &[IpAddr]) -> Result<Option<Ipv4Addr>, DockerDnsError> {
    if pod.annotation(DOCKER_DNS) != Some("true") {
        return Ok(None);
    }
    if pod::host_network(pod) {
        return Err(DockerDnsError::HostNetwork);
    }

    for server in cluster_dns {
        if let IpAddr::V4(server) = server {
            return Ok(Some(*server));
        }
    }
    Err(DockerDnsError::NoIpv4)
}

/// Returns whether a pod was made from a Compose service. The pod of `compose run` lacks the label,
/// and a pod in the host's network lacks the annotation.
pub fn is_from_compose(pod: &Pod) -> bool {
    pod.label(SERVICE_LABEL).is_some() || pod.annotation(DOCKER_DNS) == Some("true")
}

/// Adds the options to the configuration of a container. `hard_limit` returns a resource limit of
/// the node by its name. Returns a message for each value that the node does not grant.
pub fn apply(
    options: &ContainerOptions,
    config: &mut ContainerConfig,
    hard_limit: impl Fn(&str) -> Option<u64>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut rlimits = BTreeMap::new();
    for (name, limit) in &options.ulimits {
        let (soft, hard) = limit.values();
        let node_limit = hard_limit(name).unwrap_or(u64::MAX);
        if hard > node_limit {
            warnings.push(format!(
                "The ulimit {name} is lowered from {} to {node_limit}, the limit of the node's \
                 agent; raise that to get more",
                limit.hard
            ));
        }
        rlimits.insert(
            name.clone(),
            Rlimit {
                soft: soft.min(node_limit),
                hard: hard.min(node_limit),
            },
        );
    }

    config.process = ProcessOptions {
        user: options.user.clone(),
        groups: options.groups.clone(),
        rlimits,
        stop_signal: options.stop_signal.as_deref().and_then(signal_number),
        init: options.init,
        foreground: options.foreground,
        single_process_oom_kill: config.process.single_process_oom_kill,
    };

    limit_resources(options, &mut config.resources);
    if let Some(wanted) = options.oom_score_adj
        && let Some(score) = config.resources.oom_score_adj
        && wanted < score
    {
        warnings.push(format!(
            "The OOM score adjustment is {score}, not {wanted}, because of the pod's QoS class; \
             request memory to lower it"
        ));
    }
    warnings
}

/// Adds the options to the cgroup settings of a container. The OOM score is never lowered.
pub fn limit_resources(options: &ContainerOptions, resources: &mut CgroupResources) {
    resources.pids_limit = options.pids_limit.map(|limit| limit.min(MAX_PIDS));
    // `None` is less than any `Some`, so a missing score never wins.
    resources.oom_score_adj = resources.oom_score_adj.max(options.oom_score_adj);
}

/// Returns the mounts of a container that are to be filled with files from an image, each with the
/// name of its volume. `fs_group` returns the group that owns the files of a volume.
pub fn seeds<'a>(
    (pod, container): (&Pod, &'a Container),
    options: &ContainerOptions,
    config: &ContainerConfig,
    fs_group: impl Fn(&str) -> Option<u32>,
) -> Vec<(&'a str, VolumeSeed)> {
    let seeds = container
        .volume_mounts
        .iter()
        .flatten()
        .filter_map(|mount| {
            let seed = options.seed.get(&mount.mount_path)?;
            let target = config
                .mounts
                .iter()
                .find(|bound| bound.container_path.as_os_str() == &*mount.mount_path)?;

            // The files come from an `image` volume, or else from the container's own image.
            let (image, default_path) = match &seed.volume {
                Some(name) => (image_volume(pod, name)?.reference.clone()?, "/"),
                None => (config.image_id.clone(), &*mount.mount_path),
            };
            let seed = VolumeSeed {
                image,
                path: seed.path.as_deref().unwrap_or(default_path).into(),
                required: seed.volume.is_some() || seed.path.is_some(),
                target: target.host_path.clone(),
                fs_group: fs_group(&mount.name),
            };
            Some((mount.name.as_str(), seed))
        });
    seeds.collect()
}

fn image_volume<'a>(pod: &'a Pod, name: &str) -> Option<&'a ImageVolumeSource> {
    pod::spec(pod)
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == name)?
        .image
        .as_ref()
}

#[cfg(test)]
mod tests {
    use api_typed::annotations::CONTAINER_OPTIONS;
    use api_typed::container_options::of_container;
    use cri::{Mount, MountPropagation};
    use serde_json::{from_value, json};

    use super::*;
    use crate::image_pull::ImageRequest;

    #[test]
    fn limits_stay_within_those_of_the_node() {
        let options = from_value(json!({
            "ulimits": {"memlock": {"soft": -1, "hard": -1}, "nofile": {"soft": 10, "hard": 64}},
            "stopSignal": "SIGQUIT", "pidsLimit": i64::MAX, "oomScoreAdj": 500,
        }));
        let options: ContainerOptions = options.unwrap();
        for (of_class, expected, count) in [(-997, 500, 1), (1000, 1000, 2)] {
            let mut config = ContainerConfig::default();
            config.resources.oom_score_adj = Some(of_class);
            let warnings = apply(&options, &mut config, |_| Some(64));
            let limits: Vec<_> = config
                .process
                .rlimits
                .values()
                .map(|limit| (limit.soft, limit.hard))
                .collect();
            assert_eq!(
                (limits, config.process.stop_signal),
                (vec![(64, 64), (10, 64)], Some(3))
            );
            assert_eq!(
                (config.resources.oom_score_adj, config.resources.pids_limit),
                (Some(expected), Some(MAX_PIDS))
            );
            assert!(
                warnings.len() == count && warnings[0].contains("memlock is lowered from -1 to 64"),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn seeds_come_from_the_image_or_from_a_volume_that_is_pulled() {
        let options = json!({"a": {"seed": {"/data": {}, "/app": {"volume": "source"}}}});
        let names = ["data", "app", "other"];
        let mut volumes = names
            .map(|name| json!({"name": name, "emptyDir": {}}))
            .to_vec();
        volumes.push(json!({"name": "source", "image": {"reference": "files"}}));
        let mounts = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let pod: Pod = from_value(json!({
            "metadata": {"annotations": {CONTAINER_OPTIONS: options.to_string()}},
            "spec": {"containers": [{"name": "a", "volumeMounts": mounts}], "volumes": volumes},
        }))
        .unwrap();
        let mounts = names.map(|name| Mount {
            host_path: format!("/host/{name}").into(),
            image: None,
            container_path: format!("/{name}").into(),
            read_only: true,
            options: Vec::new(),
            propagation: MountPropagation::None,
        });
        let config = ContainerConfig {
            image_id: "own".into(),
            mounts: mounts.into(),
            ..Default::default()
        };
        let container = &pod::spec(&pod).containers[0];
        let found = seeds(
            (&pod, container),
            &of_container(&pod, "a").unwrap(),
            &config,
            |_| None,
        );
        let found = found.iter().map(|(_, seed)| {
            format!(
                "{} {:?} {} {:?}",
                seed.image, seed.path, seed.required, seed.target
            )
        });
        assert_eq!(
            Vec::from_iter(found),
            [
                r#"own "/data" false "/host/data""#,
                r#"files "/" true "/host/app""#
            ]
        );
        assert_eq!(ImageRequest::of_volumes(&pod, container)[0].name, "files");
    }

    #[test]
    fn docker_dns_needs_a_network_namespace_and_ipv4() {
        let check = |value: &str, host_network: bool, servers: &[&str]| {
            let spec = json!({"containers": [], "hostNetwork": host_network});
            let pod =
                from_value(json!({"metadata": {"annotations": {DOCKER_DNS: value}}, "spec": spec}))
                    .unwrap();
            docker_dns(
                &pod,
                &servers
                    .iter()
                    .map(|ip| ip.parse().unwrap())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            check("true", false, &["fd01::a", "10.96.0.10"]),
            Ok(Some(Ipv4Addr::new(10, 96, 0, 10)))
        );
        assert_eq!(check("false", false, &["10.96.0.10"]), Ok(None));
        assert_eq!(
            check("true", true, &["10.96.0.10"]),
            Err(DockerDnsError::HostNetwork)
        );
        assert_eq!(
            check("true", false, &["fd01::a"]),
            Err(DockerDnsError::NoIpv4)
        );
    }
}
