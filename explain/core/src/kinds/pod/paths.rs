//! Files that a container cannot open, traced to the mounts that cover or miss their paths.

use api_typed::object::Object as _;
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{ServiceAccount, Volume, VolumeMount};

use super::config::contents::{self, Files};
use super::log::mount_of;
use super::subject::{PodContainer, listed, mentions};
use crate::near_match;

/// Maximum number of paths of one line that are traced.
const MAX_PATHS: usize = 4;
const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// Parts of the errors of clients without a token.
const TOKEN_ERRORS: [&str; 5] = [
    "kubernetes.io/serviceaccount",
    "in-cluster",
    "incluster",
    "service token file",
    "system:anonymous",
];
/// Parts of the errors about a file that does not exist.
pub const MISSING_FILE: [&str; 10] = [
    "no such file",
    "not found",
    "notfound",
    "enoent",
    "not exist",
    "n't exist",
    "cannot find",
    "not find",
    "missing",
    "nonexistent",
];
/// Parts of the errors about a directory in the place of a file, or the reverse.
const WRONG_TYPE: [&str; 5] = [
    "is a directory",
    "eisdir",
    "not a directory",
    "not a file",
    "not a regular file",
];

/// Mount of a container with its volume.
struct Mount<'a> {
    spec: &'a VolumeMount,
    volume: &'a Volume,
    /// Path of the mount in the pod.
    field: String,
    files: Option<Files>,
}

/// Returns the setting that explains an error.
pub fn cause(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    if mentions(line, &TOKEN_ERRORS) && mount_of(container, TOKEN).is_none() {
        return no_token(container);
    }
    let is_wrong_type = mentions(line, &WRONG_TYPE);
    if !is_wrong_type && !mentions(line, &MISSING_FILE) {
        return None;
    }
    let mounts = mounts(container);
    let paths = paths_in(container, line);
    // Errors of read(2) name no path.
    let mut named = mounts.iter().filter(|mount| {
        (is_wrong_type && paths.is_empty())
            || paths.iter().any(|path| mount.relative(path).is_some())
    });
    let of_mount = named.find_map(|mount| {
        if let Some(finding) = wrong_sub_path(container, mount) {
            return Some(finding);
        }
        let finding = directory_for_file(container, mount, &paths)?;
        if is_wrong_type { Some(finding) } else { None }
    });
    if mentions(line, &["is a directory", "eisdir"]) {
        return of_mount.or_else(|| {
            mounts
                .iter()
                .find_map(|mount| host_directory(container, mount, &paths))
        });
    }
    of_mount.or_else(|| {
        paths
            .iter()
            .find_map(|path| match mount_of(container, path) {
                Some((_, name)) => {
                    let covering = mounts
                        .iter()
                        .filter(|mount| mount.spec.name == name && mount.relative(path).is_some());
                    covered(
                        container,
                        covering.max_by_key(|mount| mount.spec.mount_path.len())?,
                        path,
                    )
                }
                None => {
                    elsewhere(container, &mounts, path).or_else(|| not_mounted(container, path))
                }
            })
    })
}

/// Returns the mounts whose `subPath` is no file of their volume, as notices.
pub fn notices(container: &PodContainer<'_>) -> Vec<Finding> {
    if !container
        .spec
        .volume_mounts
        .iter()
        .flatten()
        .any(|mount| mount.sub_path.is_some())
    {
        return Vec::new();
    }
    let mut mounts = mounts(container);
    mounts.retain(|mount| {
        mount
            .files
            .as_ref()
            .is_some_and(|files| !files.is_optional && files.absent.is_empty())
    });
    let findings = mounts
        .iter()
        .filter_map(|mount| wrong_sub_path(container, mount));
    findings
        .map(|finding| Finding {
            verdict: Verdict::Notice,
            ..finding
        })
        .collect()
}

/// Returns the field that sets the mode of a program that cannot be started, if that is a file of a ConfigMap.
pub fn mode_field(container: &PodContainer<'_>) -> Option<String> {
    let program = container.spec.command.as_ref()?.first()?;
    let mounts = mounts(container);
    let mount = mounts
        .iter()
        .find(|mount| mount.volume.config_map.is_some() && mount.relative(program).is_some())?;
    let mut volumes = container.subject.spec.volumes.iter().flatten();
    let index = volumes.position(|volume| volume.name == mount.volume.name)?;
    Some(format!("spec.volumes[{index}].configMap.defaultMode"))
}

fn mounts<'a>(container: &PodContainer<'a>) -> Vec<Mount<'a>> {
    let pod = container.subject.spec;
    let own = container.spec;
    let all = own
        .volume_mounts
        .iter()
        .flatten()
        .enumerate()
        .filter_map(|(index, spec)| {
            let volume = pod
                .volumes
                .iter()
                .flatten()
                .find(|volume| volume.name == spec.name)?;
            let field = container.field(&format!("volumeMounts[{index}]"));
            Some(Mount {
                spec,
                volume,
                field,
                files: contents::files(container.subject, volume),
            })
        });
    all.collect()
}

/// Returns the absolute paths in a line, and the relative ones if the working directory is known.
fn paths_in(container: &PodContainer<'_>, line: &str) -> Vec<String> {
    let words = line
        .split(|character: char| character.is_whitespace() || "\"'`:,;=()[]\\".contains(character));
    let paths = words
        .map(|word| word.trim_end_matches('.'))
        .filter_map(|word| {
            if word.starts_with('/') {
                // The rest of a URL, and the shell that reports the error.
                let is_other =
                    word.starts_with("//") || word.ends_with("/sh") || word.ends_with("/bash");
                return (!is_other).then(|| word.to_owned());
            }
            let directory = container.spec.working_dir.as_deref()?.trim_end_matches('/');
            let is_file = word.contains('.')
                && word.ends_with(|character: char| character.is_ascii_lowercase());
            is_file.then(|| format!("{directory}/{}", word.trim_start_matches("./")))
        });
    let mut paths: Vec<String> = paths.collect();
    // The script that reports the error comes before the file that it lacks.
    if paths.len() > 1
        && paths
            .first()
            .is_some_and(|first| line.starts_with(first.as_str()))
    {
        paths.remove(0);
    }
    paths.truncate(MAX_PATHS);
    paths
}

fn base_name(path: &str) -> &str {
    path.trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default()
}

fn no_token(container: &PodContainer<'_>) -> Option<Finding> {
    let subject = container.subject;
    let cx = subject.cx;
    let namespace = subject.pod.namespace();
    let name = subject
        .spec
        .service_account_name
        .as_deref()
        .unwrap_or("default");
    let finding = if subject.spec.automount_service_account_token == Some(false) {
        let message = format!("needs the token of serviceaccount/{name}, which is not mounted");
        container
            .broken("TokenNotMounted", &message)
            .field("spec.automountServiceAccountToken")
    } else {
        let account = cx.get::<ServiceAccount>(namespace, name).ok()??;
        account
            .automount_service_account_token
            .filter(|mounts| !mounts)?;
        let message = "turns off automounting, so its token is not mounted in the pod";
        Finding::broken(
            "TokenNotMounted",
            ObjectId::named::<ServiceAccount>(namespace, name),
            message,
        )
        .field("automountServiceAccountToken")
    };
    let template = cx.pod_template(subject.pod);
    let mut fix = Fix::guess("set automountServiceAccountToken: true in the spec of the pod");
    if template.is_mutable() {
        let field = template.field("spec.automountServiceAccountToken");
        fix = fix
            .set(template.object, field, true)
            .risk(Risk::WeakensSecurity);
    }
    Some(finding.fix(fix))
}

fn wrong_sub_path(container: &PodContainer<'_>, mount: &Mount<'_>) -> Option<Finding> {
    let files = mount.files.as_ref()?;
    let sub_path = mount.sub_path()?;
    if files.has(sub_path) {
        return None;
    }
    let message = format!(
        "gets an empty directory at {}: its subPath {sub_path} is no file of {}",
        mount.spec.mount_path,
        mount.describe()
    );
    let field = format!("{}.subPath", mount.field);
    let only = if files.names.len() == 1 {
        files.names.first().map(String::as_str)
    } else {
        None
    };
    let fix = match near_match::closest(sub_path, files.names.iter().map(String::as_str)).or(only) {
        Some(name) => {
            container
                .subject
                .set(Fix::guess(format!("use the subPath {name}")), &field, name)
        }
        None => Fix::guess("use one of the files of the volume as subPath"),
    };
    Some(
        container
            .broken("SubPathNotFound", &message)
            .field(field)
            .evidence(inventory(files))
            .fix(fix),
    )
}

fn directory_for_file(
    container: &PodContainer<'_>,
    mount: &Mount<'_>,
    paths: &[String],
) -> Option<Finding> {
    let files = mount.files.as_ref()?;
    let at = mount.spec.mount_path.as_str();
    let name = base_name(at);
    let looks_like_file = files.has(name) || (name.contains('.') && !name.ends_with(".d"));
    let is_meant = paths.iter().any(|path| path == at) || (paths.is_empty() && looks_like_file);
    if mount.sub_path().is_some() || !is_meant {
        return None;
    }
    let message = format!(
        "gets a directory at {at}, because it mounts {} without subPath",
        mount.describe()
    );
    let field = format!("{}.subPath", mount.field);
    let file = files
        .names
        .iter()
        .find(|file| *file == name || files.names.len() == 1);
    let fix = match file {
        Some(file) => {
            let fix = Fix::guess(format!("mount the file with subPath {file}"));
            container.subject.set(fix, &field, file.as_str())
        }
        None => Fix::guess("mount one file with subPath"),
    };
    Some(
        container
            .broken("DirectoryMounted", &message)
            .field(field)
            .evidence(inventory(files))
            .fix(fix),
    )
}

/// Explains a directory of the node at a path where the program reads a file.
fn host_directory(
    container: &PodContainer<'_>,
    mount: &Mount<'_>,
    paths: &[String],
) -> Option<Finding> {
    let host = mount.volume.host_path.as_ref()?;
    let at = &mount.spec.mount_path;
    if mount.sub_path().is_some() || !paths.contains(at) {
        return None;
    }

    let message = format!(
        "gets a directory at {at}, because {} is a directory on its node",
        host.path
    );
    let mut finding = container
        .broken("HostDirectoryMounted", &message)
        .field(mount.field.clone());
    if host.type_.as_deref() != Some("Directory") {
        finding = finding
            .evidence("a path that does not exist on the node is created as an empty directory");
    }
    let advice = "replace that directory with the file, or mount a ConfigMap; in a Compose file, write a path that \
                  is relative to the project";
    Some(finding.advice(advice))
}

/// Explains a missing file below a mount.
fn covered(container: &PodContainer<'_>, mount: &Mount<'_>, path: &str) -> Option<Finding> {
    let relative = mount
        .relative(path)
        .filter(|relative| !relative.is_empty())?;
    let at = &mount.spec.mount_path;
    let volume = mount.describe();
    let message = format!("does not find {path} in {volume}, which is mounted at {at}");
    let finding = container
        .broken("FileNotInVolume", &message)
        .field(format!("{}.mountPath", mount.field));
    let hides = format!("the mount hides all that the image has in {at}");
    let Some(files) = &mount.files else {
        let mut finding = finding.evidence(hides);
        finding.evidence.extend(
            mount
                .sub_path()
                .map(|sub_path| format!("it mounts only the subPath {sub_path}")),
        );
        let containers = container.subject.containers();
        for other in containers
            .iter()
            .filter(|other| other.spec.name != container.spec.name)
        {
            let own = other
                .spec
                .volume_mounts
                .iter()
                .flatten()
                .find(|other_mount| other_mount.name == mount.spec.name);
            finding.evidence.extend(match own {
                Some(own) => {
                    let part = own
                        .sub_path
                        .as_ref()
                        .map(|sub_path| format!(", with subPath {sub_path}"));
                    Some(format!(
                        "{other} mounts it at {}{}",
                        own.mount_path,
                        part.unwrap_or_default()
                    ))
                }
                None => other
                    .is_init
                    .then(|| format!("{other} does not mount it, so it cannot fill it")),
            });
        }
        return Some(
            finding.advice("put the file into the volume, or mount the volume at another path"),
        );
    };
    let inner = mount
        .sub_path()
        .map_or_else(|| relative.to_owned(), |part| format!("{part}/{relative}"));
    if files.has(&inner) {
        return None;
    }
    let finding = finding.evidence(inventory(files));
    let similar = near_match::closest(&inner, files.names.iter().map(String::as_str));
    let advice = if let Some(absent) = files.absent.first() {
        format!("create {absent}")
    } else if let Some(file) = mount
        .sub_path()
        .filter(|part| files.names.iter().any(|name| name == part))
    {
        format!(
            "end mountPath with the name of the file: with subPath {file}, {at} itself is that file"
        )
    } else if files.unlisted.contains(&inner) {
        format!(
            "list the key {inner} with that path in items of the volume: items leaves out all other files"
        )
    } else if let Some(similar) = similar {
        format!("read {similar}, or rename that key to {inner}")
    } else {
        let advice =
            "if the image has the file, mount single files with subPath; otherwise add it as a key";
        return Some(finding.evidence(hides).advice(advice));
    };
    Some(finding.advice(advice))
}

/// Explains a missing file that the container has at another path.
fn elsewhere(container: &PodContainer<'_>, mounts: &[Mount<'_>], path: &str) -> Option<Finding> {
    let name = base_name(path);
    let mount = mounts.iter().find(|mount| {
        let at = mount.spec.mount_path.trim_end_matches('/');
        let start: Vec<&str> = path.split('/').take(at.split('/').count()).collect();
        let has_file = match mount.sub_path() {
            Some(part) => base_name(part) == name,
            None => mount
                .files
                .as_ref()
                .is_some_and(|files| files.names.iter().any(|file| base_name(file) == name)),
        };
        has_file
            || (at.len() > 5
                && near_match::distance(at, &start.join("/")).is_some_and(|distance| distance <= 1))
    })?;
    let message = format!(
        "looks for {path}, but mounts {} at {}",
        mount.describe(),
        mount.spec.mount_path
    );
    let mut finding = container.broken("MountedElsewhere", &message);
    finding.evidence.extend(mount.files.as_ref().map(inventory));
    let fix = Fix::guess("make mountPath and the path that the program uses agree");
    Some(finding.field(format!("{}.mountPath", mount.field)).fix(fix))
}

/// Explains a missing file that is in a volume which the container does not mount.
fn not_mounted(container: &PodContainer<'_>, path: &str) -> Option<Finding> {
    let subject = container.subject;
    let containers = subject.containers();
    let mut volumes = subject.spec.volumes.iter().flatten();
    let volume = volumes.find(|volume| {
        let is_mounted = container
            .spec
            .volume_mounts
            .iter()
            .flatten()
            .any(|mount| mount.name == volume.name);
        !is_mounted
            && (containers.iter().any(|container| {
                mount_of(container, path).is_some_and(|(_, name)| name == volume.name)
            }) || path.split('/').any(|part| part == volume.name)
                || contents::files(subject, volume).is_some_and(|files| files.has(base_name(path))))
    })?;
    let message = format!(
        "looks for {path}, but does not mount the volume {}",
        volume.name
    );
    let finding = container
        .broken("VolumeNotMounted", &message)
        .field(container.field("volumeMounts"));
    Some(finding.advice(format!(
        "add {} to the volumeMounts of this container",
        volume.name
    )))
}

fn inventory(files: &Files) -> String {
    match files.absent.first() {
        Some(absent) => format!("{absent} does not exist"),
        None => format!("the files of the volume: {}", listed(&files.names)),
    }
}

// === impl Mount ===

impl Mount<'_> {
    fn sub_path(&self) -> Option<&str> {
        self.spec
            .sub_path
            .as_deref()
            .filter(|path| !path.is_empty())
    }

    /// Returns the part of a path below the mount.
    fn relative<'p>(&self, path: &'p str) -> Option<&'p str> {
        let rest = path.strip_prefix(self.spec.mount_path.trim_end_matches('/'))?;
        if rest.is_empty() {
            Some(rest)
        } else {
            rest.strip_prefix('/')
        }
    }

    fn describe(&self) -> String {
        let volume = self.volume;
        let source = match (
            &self.files,
            &volume.persistent_volume_claim,
            &volume.host_path,
        ) {
            (Some(files), ..) => format!(" ({})", listed(&files.sources)),
            (_, Some(claim), _) => format!(" (persistentvolumeclaim/{})", claim.claim_name),
            (.., Some(host)) => format!(" (hostPath {})", host.path),
            _ if volume.empty_dir.is_some() => " (an emptyDir, which starts empty)".to_owned(),
            _ => String::new(),
        };
        format!("the volume {}{source}", volume.name)
    }
}
