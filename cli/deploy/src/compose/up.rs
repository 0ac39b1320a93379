//! `orlop compose up`: `orlop deploy` for a Compose project.

use clap::Args;
use kubectl::client_config::GlobalArgs;
use kubectl::error::Result;

use crate::flags::{RolloutArgs, ServiceFlags, StopTimeoutArgs};
use crate::project::ProjectArgs;
use crate::release;
use crate::source::Selection;

/// Build and deploy the project, as `orlop deploy` does
#[derive(Args, Debug)]
// In Docker, `--timeout` is the time that containers get to stop.
#[command(mut_arg("timeout", |flag| flag.long("wait-timeout")))]
pub struct UpArgs {
    #[command(flatten)]
    selected: ServiceFlags,
    /// No effect: the services always run in the background. `orlop compose logs -f` follows their
    /// output
    #[arg(short, long)]
    detach: bool,
    /// No effect: images are always built if their files have changed
    #[arg(long)]
    build: bool,
    /// No effect: services that the project no longer has are always removed, unless services are
    /// named
    #[arg(long)]
    remove_orphans: bool,
    /// No effect: nodes pull images without output
    #[arg(long)]
    quiet_pull: bool,
    /// No effect: the output of the services is not shown
    #[arg(long)]
    no_color: bool,
    #[command(flatten)]
    stop: StopTimeoutArgs,
    #[command(flatten)]
    rollout: RolloutArgs,
}

/// Runs `orlop compose up`.
pub async fn run(arguments: &UpArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    arguments.stop.warn();
    let mut flags = arguments.rollout.clone();
    flags.up = arguments.selected.clone();

    let project = &ProjectArgs {
        enabled: flags.up.services.clone(),
        ..project.clone()
    };
    let selection = Selection {
        project,
        directory: None,
        service: &Default::default(),
    };
    release::run(selection, &flags, connection).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::flags::{Pull, Wait};
    use crate::test_arguments::{parse, try_parse};

    #[test]
    fn flags_of_docker_are_read_as_docker_reads_them() {
        let up: UpArgs =
            parse("--detach --build --remove-orphans --quiet-pull --no-color --wait web");
        assert_eq!(
            (up.rollout.wait, up.selected.services),
            (Wait::Succeeded, vec!["web".to_owned()])
        );

        let up: UpArgs = parse("--pull always --timeout 5 --wait-timeout 30 --scale web=3");
        assert_eq!(
            (up.rollout.pull, up.rollout.timeout),
            (Some(Pull::Always), Duration::from_secs(30))
        );
        assert_eq!(up.selected.scale, [("web".to_owned(), 3)]);
        assert!(up.selected.services.is_empty());

        let flags = parse::<UpArgs>("--no-deps --force-recreate --no-build web").selected;
        assert!(flags.no_deps && flags.force_recreate && flags.no_build);
        for line in ["--scale web", "--scale web=-1", "--pull sometimes"] {
            assert!(try_parse::<UpArgs>(line).is_err(), "{line}");
        }
        assert_eq!(RolloutArgs::defaults().unwrap().pull, None);
    }

    #[test]
    fn flags_of_a_rollout_are_checked() {
        let flags = parse::<UpArgs>("--wait=ready --url-timeout 5s --message fix").rollout;
        assert_eq!(
            (flags.wait, flags.url_timeout),
            (Wait::Ready, Duration::from_secs(5))
        );
        assert_eq!(flags.message.as_deref(), Some("fix"));
        for line in [
            "--watch --dry-run",
            "--watch --wait=none",
            "--host a.org --no-host",
            "--host 192.0.2.1",
        ] {
            assert!(try_parse::<UpArgs>(line).is_err(), "{line}");
        }
    }

    #[test]
    fn flags_that_messages_about_builds_advise_are_accepted() {
        let line = "--memory 1g --cpus 2 --node a --platform linux/arm64 --build-arg A=1 --secret id=a -m text";
        let mut pod = build_protocol::PodOptions::default();
        parse::<UpArgs>(line).rollout.builds.apply_to_pod(&mut pod);
        assert_eq!(
            [pod.memory, pod.cpu, pod.node].map(Option::unwrap),
            ["1Gi", "2", "a"]
        );
    }

    #[test]
    fn output_requires_a_dry_run() {
        assert!(
            parse::<UpArgs>("--dry-run --output json")
                .rollout
                .plan_output
                .is_json()
        );
        assert!(!parse::<UpArgs>("--dry-run").rollout.plan_output.is_json());
        for line in ["-o json", "--watch -o json", "--dry-run -o yaml"] {
            assert!(try_parse::<UpArgs>(line).is_err(), "{line}");
        }
    }
}
