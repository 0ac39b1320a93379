//! Settings that Docker's containers have and Kubernetes' containers lack: the value of a pod's
//! annotation [`ANNOTATION`].
//!
//! Pod Security does not look at them: devices need a `hostPath` volume, which it judges, and the others give no privilege.
//! `securityContext` stays binding, and the node checks `runAsNonRoot` after it has resolved the user.
//! The API server refuses invalid values, and every change of the
//! annotation of an existing pod.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Key of the annotation.
pub const ANNOTATION: &str = "orlop.dev/container-options";

/// Names of the resource limits, as in `docker run --ulimit`.
pub const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Names of the signals 1 to 31 of Linux.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP \
                       TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// Real-time signals, as Docker numbers them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

/// Options of the containers of a pod, by name. `to_string` returns the value of the annotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PodOptions(pub BTreeMap<String, ContainerOptions>);

/// Options of one container. The default changes nothing.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ContainerOptions {
    /// `USER` or `USER:GROUP`, each a name in the image or a number, with Docker's rules: with a group, the user gets no
    /// further groups from `/etc/group`. Excludes `runAsUser`, and with a group also `runAsGroup`.
    pub user: Option<String>,
    /// Supplementary groups, each a name in the image or a number. Excludes `supplementalGroupsPolicy: Strict`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Resource limits by one of the names in [`ULIMITS`]. The node lowers them to its own hard limits, with an event.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Signal that stops the container, instead of the image's `STOPSIGNAL`; see [`signal_number`].
    pub stop_signal: Option<String>,
    /// Whether the program runs as the child of an init process, which forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Whether the output waits for the first client that attaches, and then flows at that client's speed. Without a
    /// TTY, stdout is not logged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub foreground: bool,
    /// Maximum number of processes and threads, at least 1. The node's limit for the pod applies as well.
    pub pids_limit: Option<i64>,
    /// `oom_score_adj`, -1000 to 1000. The node raises it to the value for the pod's QoS class,
    /// with an event.
    pub oom_score_adj: Option<i32>,
    /// Volume mounts, by `mountPath`, that the node fills if they are empty. Their volumes are `emptyDir` on disk,
    /// `ephemeral`, or a `persistentVolumeClaim` without `readOnly`. The mounts themselves can be read-only.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub seed: BTreeMap<String, Seed>,
    /// Devices of the node, by their absolute paths in the container.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, HostDevice>,
    /// [Time zone files](is_time_zone_path) of the node, by their absolute paths in the container.
    /// They are mounted read-only. A file that the node lacks is left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub time_zone_files: BTreeMap<String, String>,
}

/// Device of the node, or all devices in one of its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostDevice {
    /// Name of the `hostPath` volume with its path, which no container needs to mount.
    pub volume: String,
    /// Allowed access: some of the letters `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// Resource limit of setrlimit(2). [`Ulimit::UNLIMITED`] means none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// Limit that the kernel enforces.
    pub soft: i64,
    /// Maximum to which the process can raise `soft`.
    pub hard: i64,
}

/// Files with which a volume is filled.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Seed {
    /// Name of an `image` volume of the pod, which no container needs to mount. `None`: the container's image.
    pub volume: Option<String>,
    /// Directory in that image. `None`: the `mountPath` in the container's image, or the root of an image volume.
    pub path: Option<String>,
}

/// Invalid value of the annotation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOptions {
    /// It is not JSON of the expected shape.
    #[error("must be a JSON object with the options of each container by its name: {0}")]
    Syntax(String),
    /// An option is out of range, or does not fit the pod.
    #[error("container {container:?}: {problem}")]
    Container {
        /// Name of the container.
        container: String,
        /// Description of the problem, beginning with the name of the option.
        problem: String,
    },
}

/// Returns whether a path of a node has its time zone, or is part of the time zone database.
/// These files are no secret, and a pod that reads them can run on any node.
pub fn is_time_zone_path(path: &str) -> bool {
    let is_known = matches!(
        path,
        "/etc/localtime" | "/etc/timezone" | "/usr/share/zoneinfo"
    ) || path.starts_with("/usr/share/zoneinfo/");
    is_known && is_plain_absolute_path(path)
}

/// Returns whether a path is absolute, and has no `..`.
fn is_plain_absolute_path(path: &str) -> bool {
    path.starts_with('/') && path.split('/').all(|part| part != "..")
}

/// Returns the number of a signal such as `SIGQUIT`, `quit`, `3` or `RTMIN+3`. `None` if Linux does not have it.
pub fn signal_number(name: &str) -> Option<i32> {
    let name = name.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |text: &str| {
        if text.is_empty() {
            Some(0)
        } else {
            text.parse::<i8>().ok().map(i32::from)
        }
    };
    let real_time = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => RTMIN + offset(rest)?,
        (_, Some(rest)) => RTMAX + offset(rest)?,
        _ => {
            let named = SIGNALS
                .split(' ')
                .zip(1..)
                .find(|(known, _)| *known == name)
                .map(|(_, number)| number);
            return named.or_else(|| {
                name.parse()
                    .ok()
                    .filter(|number| (1..=RTMAX).contains(number))
            });
        }
    };
    (RTMIN..=RTMAX).contains(&real_time).then_some(real_time)
}

// === impl PodOptions ===

impl PodOptions {
    /// Parses the value of the annotation.
    ///
    /// # Errors
    /// If it has an unknown option, or one that is out of range.
    pub fn parse(text: &str) -> Result<PodOptions, InvalidOptions> {
        let options: PodOptions = serde_json::from_str(text)
            .map_err(|error| InvalidOptions::Syntax(error.to_string()))?;
        options.check_each(|_, container| container.problem())?;
        Ok(options)
    }

    /// Sets the options of a container. The default options are left out.
    #[must_use]
    pub fn with(mut self, container: impl Into<String>, options: ContainerOptions) -> PodOptions {
        if options != ContainerOptions::default() {
            self.0.insert(container.into(), options);
        }
        self
    }

    /// Returns the value of the annotation, or `None` if the pod needs none.
    pub fn to_annotation(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| self.to_string())
    }

    /// Checks that the options fit the `spec` of a pod.
    ///
    /// # Errors
    /// If they name what the pod lacks, or contradict its `securityContext`.
    pub fn check_against(&self, spec: &Value) -> Result<(), InvalidOptions> {
        self.check_each(|name, options| {
            let lists = [&spec["initContainers"], &spec["containers"]];
            match lists.into_iter().find_map(|list| find(list, "name", name)) {
                Some(container) => options
                    .identity_conflict(spec, container)
                    .or_else(|| options.seed_conflict(spec, container))
                    .or_else(|| options.device_conflict(spec)),
                None => Some("the pod has no such container".to_owned()),
            }
        })
    }

    fn check_each(
        &self,
        problem: impl Fn(&str, &ContainerOptions) -> Option<String>,
    ) -> Result<(), InvalidOptions> {
        self.0
            .iter()
            .try_for_each(|(name, options)| match problem(name, options) {
                Some(problem) => Err(InvalidOptions::Container {
                    container: name.clone(),
                    problem,
                }),
                None => Ok(()),
            })
    }
}

impl fmt::Display for PodOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

fn find<'a>(list: &'a Value, key: &str, value: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item[key] == value)
}

// === impl ContainerOptions ===

impl ContainerOptions {
    /// Returns what is wrong with the first option that is out of range, beginning with its name.
    pub fn problem(&self) -> Option<String> {
        let is_name = |name: &str| {
            !name.is_empty()
                && !name.contains(|character: char| character == ':' || character.is_control())
        };
        if let Some(user) = self
            .user
            .as_ref()
            .filter(|user| !user.splitn(2, ':').all(is_name))
        {
            return Some(format!("user {user:?} must be USER or USER:GROUP"));
        }
        if let Some(group) = self.groups.iter().find(|group| !is_name(group)) {
            return Some(format!("groups: {group:?} must be a name or a number"));
        }
        if let Some(signal) = self
            .stop_signal
            .as_ref()
            .filter(|signal| signal_number(signal).is_none())
        {
            return Some(format!(
                "stopSignal {signal:?} is no signal of Linux, such as SIGTERM"
            ));
        }
        if self.pids_limit.is_some_and(|limit| limit < 1) {
            return Some("pidsLimit must be at least 1; leave it out for no limit".to_owned());
        }
        if self
            .oom_score_adj
            .is_some_and(|score| !(-1000..=1000).contains(&score))
        {
            return Some("oomScoreAdj must be between -1000 and 1000".to_owned());
        }
        for (path, HostDevice { permissions, .. }) in &self.devices {
            if !is_plain_absolute_path(path) {
                return Some(format!(
                    "devices: {path:?} must be an absolute path without .."
                ));
            }
            if permissions.is_empty() || !permissions.chars().all(|letter| "rwm".contains(letter)) {
                return Some(format!(
                    "devices: the permissions {permissions:?} must be some of r, w and m"
                ));
            }
        }
        for (path, source) in &self.time_zone_files {
            if !is_plain_absolute_path(path) || !is_time_zone_path(source) {
                return Some(format!(
                    "timeZoneFiles: cannot mount {source:?} at {path:?}; mount /etc/localtime, \
                     /etc/timezone or a part of /usr/share/zoneinfo at an absolute path"
                ));
            }
        }
        self.ulimits.iter().find_map(|(name, limit)| {
            if !ULIMITS.contains(&name.as_str()) {
                Some(format!(
                    "ulimits: {name:?} is none of {}",
                    ULIMITS.join(", ")
                ))
            } else if limit.soft.min(limit.hard) < Ulimit::UNLIMITED {
                Some(format!(
                    "ulimits: {name} must not be negative, except for -1 (unlimited)"
                ))
            } else {
                let (soft, hard) = limit.values();
                (soft > hard)
                    .then(|| format!("ulimits: the soft limit of {name} exceeds its hard limit"))
            }
        })
    }

    /// Returns the conflict with `securityContext`. Admission policies rely on its fields, so no option overrides them.
    fn identity_conflict(&self, spec: &Value, container: &Value) -> Option<String> {
        let is_set = |field: &str| {
            [spec, container]
                .iter()
                .any(|owner| !owner["securityContext"][field].is_null())
        };
        let conflict = if self.user.is_some() && is_set("runAsUser") {
            "user cannot be set together with runAsUser"
        } else if self.user.as_ref().is_some_and(|user| user.contains(':')) && is_set("runAsGroup")
        {
            "user cannot have a group together with runAsGroup"
        } else if !self.groups.is_empty()
            && spec["securityContext"]["supplementalGroupsPolicy"] == "Strict"
        {
            "groups cannot be set together with supplementalGroupsPolicy: Strict"
        } else {
            return None;
        };
        Some(format!("{conflict}; remove one of them"))
    }

    /// Returns which `hostPath` volume is missing. They keep devices from the pods that Pod Security restricts.
    fn device_conflict(&self, spec: &Value) -> Option<String> {
        let is_host_path = |name: &str| {
            find(&spec["volumes"], "name", name)
                .is_some_and(|volume| volume["hostPath"].is_object())
        };
        let device = self
            .devices
            .values()
            .find(|device| !is_host_path(&device.volume))?;
        Some(format!(
            "devices: {:?} is not a hostPath volume of the pod",
            device.volume
        ))
    }

    fn seed_conflict(&self, spec: &Value, container: &Value) -> Option<String> {
        let volume = |name: &str| find(&spec["volumes"], "name", name).unwrap_or(&Value::Null);
        self.seed.iter().find_map(|(path, seed)| {
            let Some(mount) = find(&container["volumeMounts"], "mountPath", path) else {
                return Some(format!("seed: {path:?} is not the mountPath of a volume"));
            };
            let target = volume(mount["name"].as_str().unwrap_or_default());
            let is_writable = ["emptyDir", "ephemeral", "persistentVolumeClaim"]
                .iter()
                .any(|source| target[source].is_object() && target[source]["readOnly"] != true);
            // The memory for the copy would be charged to the node, and not to the pod.
            if !is_writable || target["emptyDir"]["medium"] == "Memory" {
                return Some(format!(
                    "seed: the volume at {path:?} must be an emptyDir on disk, ephemeral, or a persistentVolumeClaim \
                     without readOnly"
                ));
            }
            let source = seed.volume.as_ref().filter(|name| !volume(name)["image"].is_object())?;
            Some(format!("seed: {source:?} is not an image volume of the pod"))
        })
    }
}

// === impl Ulimit ===

impl Ulimit {
    /// Value for no limit.
    pub const UNLIMITED: i64 = -1;

    /// Returns a limit whose soft and hard values are the same.
    pub fn both(value: i64) -> Ulimit {
        Ulimit {
            soft: value,
            hard: value,
        }
    }

    /// Returns the soft and the hard value, with `u64::MAX` for no limit.
    pub fn values(self) -> (u64, u64) {
        let value = |limit: i64| u64::try_from(limit).unwrap_or(u64::MAX);
        (value(self.soft), value(self.hard))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn time_zone_files_reach_no_other_path_of_the_node() {
        let is_accepted = |source: &str| {
            let options = serde_json::json!({"web": {"timeZoneFiles": {"/etc/localtime": source}}});
            PodOptions::parse(&options.to_string()).is_ok()
        };

        assert!(is_accepted("/etc/localtime"));
        assert!(is_accepted("/usr/share/zoneinfo/Europe/Berlin"));
        assert!(!is_accepted("/etc/shadow"));
        assert!(!is_accepted("/usr/share/zoneinfo/../../../etc/shadow"));
        assert!(!is_accepted("/usr/share/zoneinfo-secrets"));
    }

    #[test]
    fn options_survive_the_annotation() {
        let options = ContainerOptions {
            user: Some("postgres:1".to_owned()),
            ulimits: [("memlock".to_owned(), Ulimit::both(Ulimit::UNLIMITED))].into(),
            init: true,
            seed: [("/data".to_owned(), Seed::default())].into(),
            ..ContainerOptions::default()
        };
        let pod = PodOptions::default()
            .with("db", options)
            .with("plain", ContainerOptions::default());
        let text = r#"{"db":{"user":"postgres:1","ulimits":{"memlock":{"soft":-1,"hard":-1}},"init":true,"seed":{"/data":{}}}}"#;
        assert_eq!(pod.to_annotation().as_deref(), Some(text));
        assert_eq!(PodOptions::parse(text), Ok(pod));
        assert_eq!(PodOptions::default().to_annotation(), None);
    }

    #[test]
    fn signals_are_names_or_numbers() {
        for (name, number) in [
            ("SIGQUIT", 3),
            ("term", 15),
            ("SIGSYS", 31),
            ("9", 9),
            ("SIGRTMIN+3", 37),
            ("RTMAX", 64),
        ] {
            assert_eq!(signal_number(name), Some(number), "{name}");
        }
        for name in ["", "0", "65", "SIGFOO", "RTMIN-1", "RTMAX+1"] {
            assert_eq!(signal_number(name), None, "{name}");
        }
    }

    #[test]
    fn invalid_options_are_refused() {
        let spec = json!({
            "securityContext": {"runAsGroup": 5, "supplementalGroupsPolicy": "Strict"},
            "initContainers": [{"name": "fixed", "securityContext": {"runAsUser": 1}}],
            "containers": [{"name": "a", "volumeMounts": [
                {"name": "host", "mountPath": "/host"}, {"name": "frozen", "mountPath": "/frozen"},
                {"name": "data", "mountPath": "/data", "readOnly": true}, {"name": "shm", "mountPath": "/shm"},
            ]}],
            "volumes": [
                {"name": "host", "hostPath": {"path": "/etc"}}, {"name": "files", "image": {"reference": "x"}},
                {"name": "frozen", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "d"}},
                {"name": "shm", "emptyDir": {"medium": "Memory"}},
            ],
        });
        let check = |options: Value| PodOptions::parse(&options.to_string())?.check_against(&spec);
        assert_eq!(
            check(json!({"a": {"user": "web", "seed": {"/data": {"volume": "files"}}}})),
            Ok(())
        );
        for (options, expected) in [
            (json!([]), "must be a JSON object"),
            (
                json!({"a": {"privileged": true}}),
                "unknown field `privileged`",
            ),
            (json!({"b": {}}), "no such container"),
            (json!({"a": {"user": "web:"}}), "USER:GROUP"),
            (json!({"fixed": {"user": "root"}}), "runAsUser"),
            (json!({"a": {"user": "web:root"}}), "runAsGroup"),
            (json!({"a": {"groups": ["root"]}}), "Strict"),
            (json!({"a": {"stopSignal": "SIGFOO"}}), "no signal"),
            (json!({"a": {"pidsLimit": 0}}), "at least 1"),
            (json!({"a": {"oomScoreAdj": 1001}}), "between"),
            (
                json!({"a": {"ulimits": {"files": {"soft": 1, "hard": 1}}}}),
                "is none of",
            ),
            (
                json!({"a": {"ulimits": {"nofile": {"soft": -1, "hard": 1}}}}),
                "exceeds",
            ),
            (
                json!({"a": {"ulimits": {"nofile": {"soft": -2, "hard": -1}}}}),
                "negative",
            ),
            (
                json!({"a": {"devices": {"/dev/a": {"volume": "data", "permissions": "r"}}}}),
                "not a hostPath",
            ),
            (
                json!({"a": {"devices": {"/dev/a": {"volume": "host", "permissions": "x"}}}}),
                "some of r, w",
            ),
            (
                json!({"a": {"devices": {"/../a": {"volume": "host", "permissions": "r"}}}}),
                "absolute path",
            ),
            (json!({"a": {"seed": {"/none": {}}}}), "not the mountPath"),
            (json!({"a": {"seed": {"/host": {}}}}), "must be an emptyDir"),
            (json!({"a": {"seed": {"/shm": {}}}}), "on disk"),
            (json!({"a": {"seed": {"/frozen": {}}}}), "without readOnly"),
            (
                json!({"a": {"seed": {"/data": {"volume": "host"}}}}),
                "not an image volume",
            ),
        ] {
            let error = check(options.clone()).unwrap_err().to_string();
            assert!(error.contains(expected), "{options}: {error}");
        }
    }
}
