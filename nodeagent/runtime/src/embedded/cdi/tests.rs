//! Tests of finding CDI devices, and of what they change in a container.

use serde_json::json;

use super::*;
use crate::embedded::oci_spec::tests::config;
use crate::shim::bundle::ProcessSpec;

const GPUS: &str = "
cdiVersion: 0.7.0
kind: example.com/gpu
containerEdits:
  env: [DRIVER=1]
  additionalGids: [0, 44]
  mounts:
  - {hostPath: /var/lib/kubelet/lib.so, containerPath: /lib.so, options: [ro, nosuid, bind]}
  - {hostPath: tmpfs, containerPath: /cache, type: tmpfs}
  hooks:
  - {hookName: createContainer, path: /bin/hook, args: [hook, link]}
devices:
- name: 0
  containerEdits:
    env: [GPU=0]
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/null, permissions: r}]
- name: all
  containerEdits: {env: [GPU=all]}
- name: network
  containerEdits: {netDevices: [{hostInterfaceName: eth1, name: eth1}]}
- name: early
  containerEdits: {hooks: [{hookName: startContainer, path: /hook}]}
";

/// Resolves devices with `gpus.yaml` and more files in two directories, `0` and `1`.
fn resolve_with(files: &[(&str, &str)], names: &[&str]) -> Result<ContainerEdits, CdiError> {
    let folder = tempfile::tempdir().unwrap();
    let dirs = ["0", "1"].map(|name| folder.path().join(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    for (name, text) in files.iter().chain(&[("0/gpus.yaml", GPUS)]) {
        fs::write(folder.path().join(name), text).unwrap();
    }
    let names: Vec<_> = names
        .iter()
        .map(|name| format!("example.com/gpu={name}"))
        .collect();
    resolve_in(&dirs, &names)
}

/// Returns the environment of a container with these devices, or the error.
fn environment(files: &[(&str, &str)], names: &[&str]) -> String {
    let mut config = config();
    if let Err(error) = resolve_with(files, names).and_then(|edits| edits.configure(&mut config)) {
        return error.to_string();
    }
    let pairs: Vec<_> = config
        .env
        .iter()
        .map(|(name, value)| format!("{name}={}", value.display()))
        .collect();
    pairs.join(" ")
}

#[test]
fn devices_are_found_in_the_directory_with_the_highest_priority() {
    let other = r#"{"kind": "example.com/gpu", "devices": [{"name": "all", "containerEdits": {"env": ["A=b"]}}]}"#;
    assert_eq!(
        environment(&[("1/damaged.json", "{")], &["0", "all"]),
        "DRIVER=1 GPU=0 GPU=all"
    );
    assert_eq!(environment(&[("1/other.json", other)], &["all"]), "A=b");
    assert_eq!(
        environment(&[("1/other.json.tmp", other)], &["all"]),
        "DRIVER=1 GPU=all"
    );
    assert!(environment(&[("0/other.json", other)], &["all"]).contains("is in both"));
}

#[test]
fn container_does_not_start_without_a_part_of_its_devices() {
    let missing = environment(&[("1/damaged.json", "{")], &["0", "1"]);
    assert!(
        missing.starts_with("unresolvable CDI devices example.com/gpu=1"),
        "{missing}"
    );
    assert!(missing.contains("damaged.json"), "{missing}");
    assert!(environment(&[], &["network"]).contains("netDevices"));
    assert!(environment(&[], &["early"]).contains("startContainer"));
}

#[test]
fn missing_or_outdated_spec_of_nvidia_is_to_be_generated() {
    let folder = tempfile::tempdir().unwrap();
    let find = || {
        resolve_in(
            &[folder.path().to_owned()],
            &["nvidia.com/gpu=0".to_owned()],
        )
    };
    let missing = find().unwrap_err().to_string();
    assert!(
        missing.ends_with("nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml"),
        "{missing}"
    );

    let file = folder.path().join("nvidia.json");
    let library = folder.path().join("libcuda.so.550");
    let node = json!({"path": "/dev/nvidia0", "major": 195, "fileMode": 438, "permissions": "rwm", "gid": 44});
    let spec = json!({
        "kind": "nvidia.com/gpu",
        "devices": [{"name": "0", "containerEdits": {"deviceNodes": [node], "additionalGids": [44]}}],
        "containerEdits": {"mounts": [{"hostPath": library, "containerPath": "/lib/libcuda.so.550"}]},
    });
    fs::write(&file, spec.to_string()).unwrap();
    let outdated = find().unwrap_err().to_string();
    assert!(
        outdated.ends_with(&format!("cdi generate --output={}", file.display())),
        "{outdated}"
    );

    fs::write(library, "").unwrap();
    find().unwrap();
}

#[test]
fn edits_change_the_container() {
    let edits = resolve_with(&[], &["0"]).unwrap();
    let mut config = config();
    config.cdi_devices.node_dirs = vec![("/var/lib/kubelet".into(), "/node".into())];
    edits.configure(&mut config).unwrap();
    edits
        .add_device_nodes(
            &mut config,
            Path::new("/unused"),
            &ProcessSpec::default(),
            None,
        )
        .unwrap();
    assert_eq!(config.security.supplemental_groups, [44]);
    let [mount] = &config.mounts[..] else {
        panic!("{:?}", config.mounts)
    };
    assert_eq!(
        (mount.host_path.to_str(), mount.read_only),
        (Some("/node/lib.so"), true)
    );
    assert_eq!(mount.options, ["nosuid"]);
    let host_path = "/dev/null".into();
    let container_path = "/dev/gpu0".into();
    assert_eq!(
        config.devices,
        [cri::Device {
            host_path,
            container_path,
            permissions: "r".into()
        }]
    );

    let mut spec = json!({"mounts": [{"destination": "/dev"}, {"destination": "/cache/volume"}]});
    edits.complete_spec(&mut spec);
    assert_eq!(spec["mounts"][1]["type"], "tmpfs");
    assert_eq!(
        spec["hooks"]["createContainer"][0]["args"],
        json!(["hook", "link"])
    );
}

#[tokio::test]
async fn poststop_hooks_run_once_and_get_the_state() {
    let folder = tempfile::tempdir().unwrap();
    let output = folder.path().join("output");
    let hook = json!({
        "hookName": "poststop",
        "path": "/bin/sh",
        "args": ["sh", "-c", "read -r state; echo \"$state\" >> \"$OUTPUT\""],
        "env": [format!("OUTPUT={}", output.display())],
    });
    hooks::save_poststop(folder.path(), &[serde_json::from_value(hook).unwrap()]).unwrap();
    hooks::run_poststop(folder.path(), "c1").await;
    hooks::run_poststop(folder.path(), "c1").await;
    let state: Value = serde_json::from_slice(&fs::read(output).unwrap()).unwrap();
    assert_eq!(state["id"], "c1");
}
