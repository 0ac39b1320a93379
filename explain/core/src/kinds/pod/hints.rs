//! Settings that may be relevant to a failure for which no cause was found. All of them are shown as guesses.

use explain_types::Finding;
use explain_types::fix::Fix;

use super::subject::{PodContainer, is_shell, listed, mentions};
use super::{paths, variables};

/// Maximum number of settings that are shown.
const MAX_HINTS: usize = 4;
/// Parts of the errors of interpreters about a library that they do not find.
const MISSING_MODULE: [&str; 3] = [
    "cannot find module",
    "no module named",
    "cannot load such file",
];
/// Parts of errors, each with advice that names the fields that commonly cause them. The first match counts.
const ADVICE: [(&[&str], &str); 27] = [
    (
        &["/dev/shm", "shared memory"],
        "enlarge /dev/shm, which has only 64Mi: with an emptyDir with medium: Memory, or shm_size in a Compose file",
    ),
    (
        &["no space left", "quota exceeded"],
        "raise the size of the volume, or the sizeLimit of the emptyDir",
    ),
    (
        &["outofmemory", "out of memory", "cannot allocate memory"],
        "compare resources.limits.memory with the size of the program's heap",
    ),
    (
        &["not a tty", "not a terminal", "eoferror"],
        "set stdin: true and tty: true, or run it non-interactively",
    ),
    (
        &[
            "cannot assign requested address",
            "can't assign requested address",
            "address not available",
        ],
        "listen on 0.0.0.0: a pod has neither the address of its node nor that of its Service",
    ),
    (
        &[
            "unknown authority",
            "certificate verify failed",
            "self-signed",
            "self signed",
        ],
        "mount the CA of the server, and check that no volume hides /etc/ssl/certs",
    ),
    (
        &[
            "unknown userid",
            "no passwd entry",
            "unknown uid",
            "uid not found",
            "getpwuid",
        ],
        "set securityContext.runAsUser to a user in the image's /etc/passwd",
    ),
    (
        &[
            "no new privileges",
            "effective uid is not 0",
            "must be suid",
        ],
        "do without sudo and setuid programs, which allowPrivilegeEscalation: false disables",
    ),
    (
        &["be run as root", "be root", "run as root"],
        "check securityContext.runAsUser against what the image needs",
    ),
    (
        &["too open", "group or world access", "bad permissions"],
        "set defaultMode of the volume (0400 is 256 in JSON); fsGroup adds access for the group",
    ),
    (
        &["operation not permitted"],
        "check securityContext: capabilities.add (effective only for root), runAsUser and seccompProfile",
    ),
    (
        &["password authentication failed", "access denied for user"],
        "if the password was changed, change it in the database too: images read it only while their volume is empty",
    ),
    (
        &["noauth", "authentication required", "no password supplied"],
        "the server needs a password that the program does not send; add it to the URL or the variables",
    ),
    (
        &[".pid", "pid file"],
        "remove the pid file before the program starts: in a volume, it outlasts a process that was killed",
    ),
    (
        &[
            "lock db",
            "acquire lock",
            "obtain lock",
            "could not lock",
            "unable to lock",
            "is locked",
        ],
        "if the previous pod holds the lock, let it stop first: strategy Recreate, or order: stop-first in Compose",
    ),
    (
        &["directory index of"],
        "put an index.html into that directory; a build may have written it to a subfolder",
    ),
    (
        &["permission denied"],
        "check runAsUser, runAsGroup, fsGroup, and defaultMode of the volumes; files that another user has written \
         need chown",
    ),
    (
        &[
            "no such table",
            "undefinedtable",
            ":  relation \"",
            ": relation \"",
            "unknown column",
            "42s02",
        ],
        "run the migrations before the program starts, and check that it uses the database that has them",
    ),
    (
        &[
            "too many clients",
            "too many connections",
            "connection slots",
        ],
        "make the connection pools of all replicas together smaller than max_connections of the server",
    ),
    (
        &["readonly database"],
        "let the user write to the database file and to its directory",
    ),
    (
        &["csrf", "trusted origin"],
        "add the public URL to the trusted origins, and let the program trust X-Forwarded-Proto",
    ),
    (
        &["certificate has expired"],
        "renew the certificate of the server, or correct the clock of the node",
    ),
    (
        &["version mismatch", "incompatible with"],
        "use an image with the version of the server, or of the data",
    ),
    (
        &MISSING_MODULE,
        "check that the image has the module, and that no volume hides its directory",
    ),
    (
        &["lost+found", "exists but is not empty"],
        "mount a directory of the volume with subPath",
    ),
    (
        &["resource busy"],
        "do not replace a mount point, such as a file with subPath: copy it to an emptyDir first",
    ),
    (
        &[
            "usage:",
            "unknown flag",
            "unrecognized option",
            "invalid option",
            "unknown command",
        ],
        "check command, which replaces the image's ENTRYPOINT, and args, with each argument as an item",
    ),
];

/// Says that the cause is unknown, and adds the settings that are most likely relevant.
pub fn add(container: &PodContainer<'_>, errors: &[&str], finding: &mut Finding) {
    let mut hints = Vec::from_iter(of_command(container));
    hints.extend(
        paths::notices(container)
            .into_iter()
            .map(|notice| notice.message),
    );
    hints.extend(variables::hints(container, errors));
    hints.extend(of_errors(container, errors));
    hints.dedup();
    finding.fixes.extend(advice(errors));
    if !errors.is_empty() && finding.fixes.is_empty() {
        finding
            .evidence
            .push("no setting of the pod was found that explains this".to_owned());
    }
    finding.evidence.extend(
        hints
            .iter()
            .take(MAX_HINTS)
            .map(|hint| format!("may be relevant: {hint}")),
    );
}

/// Returns the advice for the first line of a log that has a common error.
pub fn advice(lines: &[&str]) -> Option<Fix> {
    let (_, advice) = lines
        .iter()
        .find_map(|line| ADVICE.iter().find(|(parts, _)| mentions(line, parts)))?;
    Some(Fix::guess(*advice))
}

/// Returns a mistake in how command and args are split. It quotes neither, because they can contain passwords.
fn of_command(container: &PodContainer<'_>) -> Option<String> {
    let words = container.words();
    let hint = match container.script().as_deref() {
        Some([script, _, ..]) if !script.contains('$') => {
            "sh -c runs only the first item after -c; the other items of command and args are ignored"
        }
        Some(_) => return None,
        None if words
            .iter()
            .any(|word| ["&&", "||", "|", ";", ">", ">>"].contains(word)) =>
        {
            "command or args contain a shell operator, but no shell runs them; use sh -c"
        }
        None if words.iter().any(|word| {
            word.starts_with('-')
                && word
                    .split_once(' ')
                    .is_some_and(|(flag, _)| !flag.contains('='))
        }) =>
        {
            "one item of command or args has both a flag and its value; make them two items"
        }
        None if matches!(words[..], [only] if is_shell(only))
            && container.spec.stdin != Some(true) =>
        {
            "the command is a shell without a script and without stdin: true, so it ends at once"
        }
        None => return None,
    };
    Some(hint.to_owned())
}

/// Returns the settings of the kind that the errors are about.
fn of_errors(container: &PodContainer<'_>, errors: &[&str]) -> Vec<String> {
    let pod = container.subject.spec;
    let spec = container.spec;
    let mut hints = Vec::new();
    let is_about = |parts: &[&str]| errors.iter().any(|line| mentions(line, parts));
    for (index, variable) in spec.env.iter().flatten().enumerate() {
        let value = variable.value.as_deref().unwrap_or_default();
        if value.len() > 5 && errors.iter().any(|line| line.contains(value)) {
            hints.push(format!(
                "the log contains the value of {} (env[{index}])",
                variable.name
            ));
        }
    }
    if is_about(&[
        "no such file",
        "not found",
        "not exist",
        "directory",
        "permission denied",
    ]) || is_about(&MISSING_MODULE)
    {
        hints.extend(
            spec.working_dir
                .as_ref()
                .map(|directory| format!("relative paths start at workingDir, {directory}")),
        );
        let mounts = spec
            .volume_mounts
            .iter()
            .flatten()
            .filter(|mount| !mount.name.starts_with("kube-api-access-"));
        let mounts: Vec<String> = mounts
            .map(|mount| format!("{} at {}", mount.name, mount.mount_path))
            .collect();
        hints.push(format!("its volumeMounts: {}", listed(&mounts)));
    }
    if is_about(&["permission denied", "not permitted", "root", "uid"]) {
        let own = spec
            .security_context
            .as_ref()
            .and_then(|context| context.run_as_user);
        let user = own.or(pod
            .security_context
            .as_ref()
            .and_then(|context| context.run_as_user));
        hints.extend(user.map(|user| format!("securityContext.runAsUser is {user}")));
    }
    if is_about(&[
        "refused",
        "t connect",
        "timed out",
        "unreachable",
        "bad address",
        "resolve",
        "no such host",
    ]) {
        if is_about(&["localhost", "127.0.0.1", "[::1]"]) {
            hints.push(if container.must_complete() {
                "an init container ends before the containers start; only earlier sidecars answer on localhost"
            } else {
                "localhost is this pod itself; other pods are reached by the name of their Service"
            }.to_owned());
        }
        for (index, alias) in pod.host_aliases.iter().flatten().enumerate() {
            let mut names = alias.hostnames.iter().flatten().chain([&alias.ip]);
            if names.any(|name| errors.iter().any(|line| line.contains(name.as_str()))) {
                let names = listed(alias.hostnames.as_deref().unwrap_or_default());
                hints.push(format!(
                    "spec.hostAliases[{index}] maps {names} to {}",
                    alias.ip
                ));
            }
        }
        let proxy = spec
            .env
            .iter()
            .flatten()
            .find(|variable| mentions(&variable.name, &["http_proxy", "https_proxy"]));
        hints.extend(proxy.map(|variable| {
            format!(
                "{} also applies to Services that NO_PROXY omits",
                variable.name
            )
        }));
    }
    hints
}
