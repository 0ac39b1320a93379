//! Logs of failing containers: the lines worth showing, and the settings that their errors point to.

use std::collections::BTreeSet;

use api_typed::object::Object as _;
use explain_types::{Finding, ObjectId, Verdict};

use super::subject::{PodContainer, Subject, mentions};
use super::{config, dependencies, paths, values, variables};

/// Number of final lines in which errors are looked for.
const SEARCHED_LINES: usize = 30;
/// Maximum number of lines that are shown.
const SHOWN_LINES: usize = 3;
/// Words of lines that report an error.
pub const ERROR_WORDS: [&str; 9] = [
    "error",
    "fatal",
    "panic",
    "exception",
    "fail",
    "cannot",
    "can't",
    "denied",
    "refused",
];
/// Words of lines about a problem that the program has survived.
const HARMLESS_WORDS: [&str; 5] = [
    "warn",
    "using default",
    "skipping",
    "ignoring",
    "falling back",
];

/// Returns the last lines that are not empty. The answer says why if the log cannot be read.
pub fn read(container: &PodContainer<'_>, previous: bool) -> Vec<String> {
    let Subject { cx, pod, .. } = *container.subject;
    let mut lines = cx
        .log(pod, &container.spec.name, previous)
        .unwrap_or_default();
    lines.retain(|line| !line.trim().is_empty());
    lines.split_off(lines.len().saturating_sub(SEARCHED_LINES))
}

/// Returns the last error, which a stack trace may follow, and the last lines, in their order.
pub fn evidence(lines: &[String]) -> Vec<String> {
    let error = lines.iter().rev().find(|line| mentions(line, &ERROR_WORDS));
    let mut shown: Vec<&String> = Vec::from_iter(error);
    for line in lines.iter().rev() {
        if shown.len() < SHOWN_LINES && !shown.contains(&line) {
            shown.push(line);
        }
    }
    shown.sort_by_key(|line| lines.iter().rposition(|other| other == *line));
    shown
        .into_iter()
        .map(|line| format!("log: {}", line.trim()))
        .collect()
}

/// Returns the lines that can say why a program has ended, the last one first.
pub fn errors(lines: &[String]) -> Vec<&str> {
    let lines = lines
        .iter()
        .rev()
        .map(String::as_str)
        .filter(|line| !mentions(line, &HARMLESS_WORDS));
    let errors = lines
        .enumerate()
        .filter(|(index, line)| *index < 2 || mentions(line, &ERROR_WORDS));
    errors.map(|(_, line)| line).take(SHOWN_LINES + 1).collect()
}

/// Returns the variable or the mount that explains one of the last errors.
pub fn setting(container: &PodContainer<'_>, lines: &[String]) -> Option<Finding> {
    errors(lines)
        .into_iter()
        .find_map(|line| setting_in(container, line))
}

/// Returns the variable or the mount that explains an error.
pub fn setting_in(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    variables::cause(container, line).or_else(|| paths::cause(container, line))
}

/// Returns the causes that both the log and the state point to.
pub fn causes(container: &PodContainer<'_>, lines: &[String]) -> Vec<Finding> {
    let subject = container.subject;
    let line_with = |parts: &[&str]| lines.iter().rev().find(|line| mentions(line, parts));
    let mut causes = Vec::from_iter(setting(container, lines));
    if causes.is_empty() {
        causes.extend(config::misspelled_variable(container, lines));
        causes.extend(values::rejected(container, lines));
    }
    if let Some(line) = line_with(&["address already in use", "address in use", "eaddrinuse"]) {
        causes.extend(port_conflict(container, line));
    }
    if let Some(line) = line_with(&["read-only file system"]) {
        causes.extend(read_only(container, line));
    }
    if let Some(line) = line_with(&["permission denied", "operation not permitted"]) {
        causes.extend(not_permitted(container, line));
    }
    if dependencies::has_connection_error(lines) {
        let problems = dependencies::problems(container, lines);
        causes.extend(
            problems
                .into_iter()
                .filter(|problem| problem.verdict == Verdict::Broken),
        );
    }
    if line_with(&["forbidden"]).is_some() {
        let name = subject
            .spec
            .service_account_name
            .as_deref()
            .unwrap_or("default");
        let findings = subject.cx.explain(&ObjectId::new(
            "",
            "ServiceAccount",
            subject.pod.namespace(),
            name,
        ));
        causes.extend(
            findings
                .into_iter()
                .filter(|finding| matches!(finding.verdict, Verdict::Notice | Verdict::Broken)),
        );
    }
    causes
}

fn port_conflict(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let subject = container.subject;
    let own = ports(container);
    let logged = numbers(line);
    let containers = subject.containers();
    let others = containers
        .iter()
        .filter(|sibling| sibling.spec.name != container.spec.name && !sibling.must_complete());
    let others: Vec<_> = others.map(|other| (other, ports(other))).collect();
    let sockets = subject.cx.sockets(subject.pod).ok();
    let is_taken = |port: &&u16| match sockets {
        Some(sockets) => sockets.iter().any(|socket| socket.port == **port),
        None => others.iter().any(|(_, ports)| ports.contains(*port)),
    };
    let port = logged.iter().chain(&own).find(is_taken);
    let holder = others
        .iter()
        .find(|(_, ports)| port.is_some_and(|port| ports.contains(port)));
    let holder = match holder {
        Some((other, _)) => other.to_string(),
        None if subject.spec.host_network == Some(true) => {
            "a process of the node (hostNetwork)".to_owned()
        }
        None if others.is_empty() => return None,
        None => "another container".to_owned(),
    };
    let port = port.map_or_else(|| "a port".to_owned(), |port| format!("port {port}"));
    let finding = container.broken(
        "PortInUse",
        &format!("needs {port}, already in use by {holder}"),
    );
    Some(finding.advice("give one of them another port: they share one network namespace"))
}

/// Returns the numbers in the spec of a container that can be ports.
fn ports(container: &PodContainer<'_>) -> BTreeSet<u16> {
    let declared = container.spec.ports.iter().flatten();
    let declared = declared.filter_map(|port| u16::try_from(port.container_port).ok());
    declared
        .chain(container.settings().into_iter().flat_map(numbers))
        .collect()
}

fn numbers(text: &str) -> Vec<u16> {
    let words =
        text.split(|character: char| !character.is_ascii_alphanumeric() && character != '.');
    // Smaller numbers are mostly counts and times.
    words
        .filter_map(|word| word.parse::<u16>().ok())
        .filter(|number| *number >= 80)
        .collect()
}

/// Returns the first absolute path that does not name a shell or script, with which their errors
/// begin.
fn path_in(line: &str) -> Option<&str> {
    let mut words =
        line.split(|character: char| character.is_whitespace() || "\"'`:,()".contains(character));
    words.find(|word| word.starts_with('/') && !word.ends_with("sh"))
}

/// Returns the index and the name of the innermost mount that contains a path.
pub fn mount_of<'a>(container: &PodContainer<'a>, path: &str) -> Option<(usize, &'a str)> {
    let spec = container.spec;
    let mounts = spec
        .volume_mounts
        .iter()
        .flatten()
        .enumerate()
        .filter(|(_, mount)| {
            let rest = path.strip_prefix(mount.mount_path.trim_end_matches('/'));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
    mounts
        .max_by_key(|(_, mount)| mount.mount_path.len())
        .map(|(index, mount)| (index, mount.name.as_str()))
}

fn read_only(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let path = path_in(line);
    if let Some((index, name)) = path.and_then(|path| mount_of(container, path)) {
        let finding = container.broken(
            "ReadOnlyVolume",
            &format!("writes to the read-only volume {name}"),
        );
        let advice = "write to an emptyDir or a claim without readOnly; ConfigMaps and Secrets are always read-only";
        return Some(
            finding
                .field(container.field(&format!("volumeMounts[{index}]")))
                .advice(advice),
        );
    }
    let directory = path
        .and_then(|path| path.rsplit_once('/'))
        .map(|(directory, _)| directory);
    let directory = directory
        .filter(|directory| !directory.is_empty())
        .unwrap_or("the directory that it writes to");
    container
        .spec
        .security_context
        .as_ref()?
        .read_only_root_filesystem?
        .then(|| {
            container
                .broken("ReadOnlyRoot", "writes to its read-only root file system")
                .field(container.field("securityContext.readOnlyRootFilesystem"))
                .advice(format!("mount an emptyDir at {directory}"))
        })
}

fn not_permitted(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let of_pod = container.subject.spec.security_context.as_ref();
    let own = container.spec.security_context.as_ref();
    let user = own
        .and_then(|context| context.run_as_user)
        .or(of_pod.and_then(|context| context.run_as_user));
    let of_image = container
        .status
        .and_then(|status| status.user.as_ref()?.linux.as_ref());
    let user = user.or(of_image.map(|user| user.uid));
    let path = path_in(line);
    let Some(user) = user.filter(|user| *user != 0) else {
        let dropped = own?
            .capabilities
            .as_ref()?
            .drop
            .as_ref()
            .filter(|dropped| !dropped.is_empty())?;
        let message = format!(
            "may need a capability that it drops: {}",
            dropped.join(", ")
        );
        let finding = container.broken("CapabilityDropped", &message);
        return Some(finding.field(container.field("securityContext.capabilities.drop")));
    };
    let advice = match path.map(|path| mount_of(container, path)) {
        Some(Some((_, name))) if of_pod.is_none_or(|context| context.fs_group.is_none()) => {
            format!(
                "set spec.securityContext.fsGroup, so that the user has access to the volume {name}"
            )
        }
        Some(_) => "give the user access to that path, or mount an emptyDir there".to_owned(),
        None if mentions(line, &["bind", "listen"]) => "listen on a port above 1023".to_owned(),
        None => return None,
    };
    let finding = container.broken(
        "NotPermitted",
        &format!("lacks a permission as user {user}"),
    );
    Some(
        finding
            .field(container.field("securityContext.runAsUser"))
            .advice(advice),
    )
}
