//! Containers that end or cannot be started: exit codes, signals, and errors of the runtime.

use api_typed::pod_failure::{is_lost, is_oom, run_seconds};
use explain_types::fix::Fix;
use explain_types::{Finding, Verdict};
use k8s_openapi::api::core::v1::ContainerStateTerminated;

use super::subject::{PodContainer, duration, mentions};
use super::{hints, log, paths, probes, resources, volume_problems};

/// Reason of a program that ends with an error.
pub const CRASHES: &str = "Crashes";

/// Errors of the runtime, each with the responsible field of the container and advice. The first match counts.
const START_ERRORS: [(&str, &str, &str); 9] = [
    (
        "exec format error",
        "image",
        "use an image for the node's architecture, or begin the script with #!",
    ),
    (
        "interpreter",
        "image",
        "add the interpreter or C library to the image; check scripts for CRLF line ends",
    ),
    (
        "chdir to cwd",
        "workingDir",
        "use a directory that the container's user can enter",
    ),
    (
        "unable to find user",
        "securityContext.runAsUser",
        "set a numeric user ID",
    ),
    (
        "no command specified",
        "command",
        "set a command, because the image has none",
    ),
    (
        "not a directory",
        "volumeMounts",
        "mount a file on a file with subPath, and a directory on a directory",
    ),
    (
        "not found in $path",
        "command",
        "name a program of the image, with each argument as an item of its own",
    ),
    (
        ": stat ",
        "command",
        "name a program that the image contains and that no volume hides",
    ),
    (
        "\": permission denied",
        "command",
        "make the file executable; for a ConfigMap, set defaultMode: 0755",
    ),
];

/// Whether the node has stopped the container because its `resizePolicy` requires a restart.
pub fn is_for_resize(container: &PodContainer<'_>, exit: &ContainerStateTerminated) -> bool {
    let (Some(start), Some(end)) = (&exit.started_at, &exit.finished_at) else {
        return false;
    };
    // Times have whole seconds, and events are recorded with a delay.
    let grace = container
        .subject
        .spec
        .termination_grace_period_seconds
        .unwrap_or(30);
    let stopping = -2..=grace.saturating_add(10);
    container.spec.resize_policy.is_some()
        && !is_oom(exit)
        && container
            .last_event("resize requires restart")
            .is_some_and(|event| {
                event.time > start.0
                    && stopping.contains(&end.0.duration_since(event.time).as_secs())
            })
}

/// Explains the last exit of a container, which should not have happened.
pub fn explain(container: &PodContainer<'_>, exit: &ContainerStateTerminated) -> Finding {
    let message = exit.message.as_deref().unwrap_or_default();
    let mut finding = if is_oom(exit) {
        resources::out_of_memory(container)
    } else if is_lost(exit) {
        container.broken(
            "ContainerLost",
            "was lost by its node, as happens in a reboot",
        )
    } else if exit.reason.as_deref() == Some("StartError") {
        start_error(container, message)
    } else if let Some(finding) = probes::killed(container, exit) {
        finding
    } else if let Some(finding) = failed_hook(container, exit) {
        finding
    } else {
        by_program(container, exit)
    };
    if container.restarts() > 0 {
        let lasted =
            run_seconds(exit).map(|seconds| format!("; the last run took {}", duration(seconds)));
        finding = finding.evidence(format!(
            "restarts: {}{}",
            container.restarts(),
            lasted.unwrap_or_default()
        ));
    }
    finding
}

/// Explains an error of the runtime before the program runs.
pub fn start_error(container: &PodContainer<'_>, message: &str) -> Finding {
    let subject = container.subject;
    let message = subject.cx.mask_secrets(subject.pod, message);
    let finding = container.broken("CannotStart", &format!("cannot start: {message}"));
    let finding = finding.because(log::setting_in(container, &message));
    let Some((_, field, advice)) = START_ERRORS
        .into_iter()
        .find(|&(part, ..)| mentions(&message, &[part]))
    else {
        return finding;
    };
    if field == "command"
        && let Some([line]) = container.spec.command.as_deref()
        && line.contains(' ')
    {
        let fix =
            Fix::guess("split command, so that the program and each argument are separate items");
        let words: Vec<&str> = line.split_whitespace().collect();
        // Quotes and operators need a shell.
        let is_plain = !line.contains(['"', '\'', '$', '&', '|', ';', '>']);
        let fix = if is_plain {
            container.set(fix, field, words)
        } else {
            fix
        };
        return finding.field(container.field(field)).fix(fix);
    }

    let finding = match paths::mode_field(container) {
        Some(mode) if mentions(&message, &["permission denied"]) => finding
            .fix(subject.set(Fix::guess(advice), &mode, 0o755))
            .field(mode),
        _ => finding.field(container.field(field)).advice(advice),
    };
    if field == "command" && container.spec.command.is_none() && container.spec.args.is_some() {
        return finding.evidence(
            "args replace the CMD of the image; without an ENTRYPOINT, the first is the program",
        );
    }
    finding
}

fn failed_hook(container: &PodContainer<'_>, exit: &ContainerStateTerminated) -> Option<Finding> {
    container.spec.lifecycle.as_ref()?.post_start.as_ref()?;
    let event = container.last_event("PostStartHook failed")?;
    probes::explains(event, exit).then(|| {
        container
            .broken(
                "PostStartFails",
                "is killed because its postStart hook fails",
            )
            .field(container.field("lifecycle.postStart"))
            .evidence(event.message.as_str())
    })
}

fn by_program(container: &PodContainer<'_>, exit: &ContainerStateTerminated) -> Finding {
    let subject = container.subject;
    let mut lines = log::read(container, container.has_next_instance());
    let message = exit
        .message
        .as_deref()
        .map(|message| subject.cx.mask_secrets(subject.pod, message));
    lines.extend(
        message
            .iter()
            .flat_map(|message| message.lines())
            .map(str::to_owned),
    );
    let mut finding = match exit.exit_code {
        0 => container
            .broken(
                "ExitsWithZero",
                "exited with code 0, but has to keep running",
            )
            .field(container.field("command"))
            .advice("run the program in the foreground; for a task that ends, use a Job"),
        code => container.broken(
            CRASHES,
            &format!("exited with code {code}{}", meaning(code)),
        ),
    };
    finding.evidence.extend(log::evidence(&lines));
    let mut volumes = volume_problems(subject);
    volumes.retain(|problem| matches!(problem.verdict, Verdict::Notice | Verdict::Broken));
    // Otherwise the container waits for the end of its backoff, up to five minutes.
    if let Some(restart) = (!volumes.is_empty()).then(|| subject.restart()).flatten() {
        let mut add_restart = |problem: &mut Finding| {
            for fix in problem
                .fixes
                .iter_mut()
                .filter(|fix| !fix.writes.is_empty())
            {
                if fix
                    .writes
                    .iter()
                    .all(|write| write.object != restart.object)
                {
                    fix.writes.push(restart.clone());
                    fix.command.clear();
                }
            }
        };
        volumes
            .iter_mut()
            .for_each(|problem| problem.visit_mut(&mut add_restart));
    }
    finding = finding
        .because(volumes)
        .because(log::causes(container, &lines));
    if finding.causes.is_empty() {
        hints::add(container, &log::errors(&lines), &mut finding);
    }
    finding
}

/// Returns what shells and signals(7) make of an exit code.
fn meaning(code: i32) -> &'static str {
    match code {
        126 => " (a command is not executable)",
        127 => " (a command or library was not found)",
        132 => " (SIGILL: the program may need another CPU)",
        134 => " (SIGABRT)",
        135 => " (SIGBUS: /dev/shm or a mapped file may be too small)",
        137 => " (SIGKILL)",
        139 => " (SIGSEGV)",
        143 => " (SIGTERM)",
        159 => " (SIGSYS: the seccomp profile forbids a system call)",
        _ => "",
    }
}
