//! Checks what only some pods need. A node starts without these features.

use runtime::app_armor::{self, Unavailable};
use runtime::cgroup::{CgroupError, CgroupManager};

use super::advice::HostKind;
use super::{HostCheck, Problem};

/// Runs all checks of this module. They need root privileges.
pub(super) fn check(host: HostKind) -> [HostCheck; 4] {
    let results = [
        ("cgroup controllers (for limits)", controllers(host)),
        ("loop devices (for local volumes)", loop_devices(host)),
        ("tracefs (for replicated volumes)", tracefs(host)),
        ("AppArmor", app_armor_profile(host)),
    ];
    results.map(|(name, result)| HostCheck {
        name,
        required: false,
        result,
    })
}

fn controllers(host: HostKind) -> Result<String, Problem> {
    let cgroups =
        CgroupManager::detect().map_err(|error| Problem::new(error, host.fix_cgroups()))?;
    let probe = cgroups
        .probe()
        .map_err(|error| Problem::new(error, host.fix_cgroups()))?;
    describe_controllers(host, &probe.missing)
}

fn describe_controllers(host: HostKind, errors: &[CgroupError]) -> Result<String, Problem> {
    if errors.is_empty() {
        return Ok("cpu, memory and pids".to_owned());
    }

    let mut descriptions = Vec::new();
    let mut fixes = Vec::new();
    for error in errors {
        if let CgroupError::MissingController { limit, controller } = error {
            descriptions.push(format!(
                "the {controller} controller is missing, so containers with a {limit} do not start"
            ));
            fixes.push(host.fix_controller(controller));
        } else {
            descriptions.push(error.to_string());
            fixes.push(host.fix_cgroups().to_owned());
        }
    }
    Err(Problem::new(descriptions.join("; "), fixes.join("; ")))
}

fn loop_devices(host: HostKind) -> Result<String, Problem> {
    match volume_store::probe_loop_devices() {
        Ok(()) => Ok("available".to_owned()),
        Err(error) => Err(Problem::new(
            format!("cannot open a loop device: {error}"),
            host.fix_loop_devices(),
        )),
    }
}

fn tracefs(host: HostKind) -> Result<String, Problem> {
    match volume_store::loop_volume::changes::probe() {
        Ok(()) => Ok("available".to_owned()),
        Err(error) => Err(Problem::new(error, host.fix_tracefs())),
    }
}

fn app_armor_profile(host: HostKind) -> Result<String, Problem> {
    match app_armor::find_parser() {
        Ok(_) => Ok(format!(
            "containers get the profile {}",
            app_armor::PROFILE_NAME
        )),
        Err(reason @ Unavailable::NoParser) => Err(Problem::new(
            format!("containers get no profile, because {reason}"),
            host.fix_app_armor_parser(),
        )),
        Err(reason) => Ok(format!("not used, because {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_controller_is_named_with_the_fix_for_the_host() {
        let missing = [CgroupError::MissingController {
            limit: "memory limit",
            controller: "memory",
        }];
        for (host, fix) in [
            (HostKind::RaspberryPi, "cmdline.txt"),
            (HostKind::Debian, "update-grub"),
            (HostKind::Fedora, "grubby"),
            (HostKind::Lxc, "this container's host"),
        ] {
            let problem = describe_controllers(host, &missing).unwrap_err();
            assert!(problem.description.contains("memory controller is missing"));
            assert!(problem.fix.contains(fix), "{problem}");
        }
    }
}
