//! Number of threads that run the tasks of a process.

use std::sync::OnceLock;

use anyhow::{Context as _, Result};
use clap::Args;

const VARIABLE: &str = "ORLOP_WORKER_THREADS";

/// Minimum of the default. With one thread, one long task would delay heartbeats and health checks.
const MIN_DEFAULT_THREADS: usize = 2;
/// Largest value of the flag.
const MAX_THREADS: u16 = 1024;

/// Number of threads that the user has chosen for this process.
static CHOSEN: OnceLock<u16> = OnceLock::new();

/// Flags for the threads.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct ThreadArgs {
    /// Number of threads that serve requests and run controllers. Default: the number of cores that the cgroup and the CPU affinity allow, at least 2; for an agent or proxy, 2
    #[arg(long, value_name = "COUNT", env = VARIABLE, value_parser = parse)]
    worker_threads: Option<u16>,
}

/// Component that a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessRole {
    /// API server, scheduler or controllers: the work grows with the cluster.
    ControlPlane,
    /// Agent or proxy: the work is for only one node, whose cores are for the pods.
    Node,
}

impl ThreadArgs {
    /// Returns the arguments of a process without flags.
    ///
    /// # Errors
    /// When the variable has an invalid value.
    pub fn from_environment() -> Result<ThreadArgs> {
        let text = std::env::var(VARIABLE).ok();
        let worker_threads = text.as_deref().map(parse).transpose().context(VARIABLE)?;
        Ok(ThreadArgs { worker_threads })
    }

    /// Returns the number of threads for this process, and records the flag for [`child_environment`].
    pub fn apply(self, role: ProcessRole) -> usize {
        if let Some(chosen) = self.worker_threads {
            CHOSEN.get_or_init(|| chosen);
        }
        // The standard library reads the CPU affinity, and the quota of cgroup v1 and v2.
        self.count(
            role,
            std::thread::available_parallelism().map_or(1, usize::from),
        )
    }

    fn count(self, role: ProcessRole, cores: usize) -> usize {
        match (self.worker_threads, role) {
            (Some(chosen), _) => chosen.into(),
            (None, ProcessRole::ControlPlane) => cores.max(MIN_DEFAULT_THREADS),
            (None, ProcessRole::Node) => MIN_DEFAULT_THREADS,
        }
    }
}

/// Returns the environment variable with which a child process gets the flag of this one, if it has the flag.
pub fn child_environment() -> Option<(&'static str, String)> {
    CHOSEN.get().map(|chosen| (VARIABLE, chosen.to_string()))
}

fn parse(text: &str) -> Result<u16> {
    let count = text
        .parse()
        .ok()
        .filter(|count| (1..=MAX_THREADS).contains(count));
    count.with_context(|| format!("must be a number from 1 to {MAX_THREADS}"))
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    fn count(flags: &[&str], role: ProcessRole, cores: usize) -> Result<usize> {
        let command = ThreadArgs::augment_args(Command::new("orlop").no_binary_name(true));
        Ok(ThreadArgs::from_arg_matches(&command.try_get_matches_from(flags)?)?.count(role, cores))
    }

    #[test]
    fn threads_follow_the_cores_unless_the_flag_is_set() -> Result<()> {
        assert_eq!(count(&[], ProcessRole::ControlPlane, 16)?, 16);
        assert_eq!(count(&[], ProcessRole::ControlPlane, 1)?, 2);
        assert_eq!(count(&[], ProcessRole::Node, 16)?, 2);
        assert_eq!(
            count(&["--worker-threads=1"], ProcessRole::ControlPlane, 16)?,
            1
        );
        assert_eq!(count(&["--worker-threads=8"], ProcessRole::Node, 2)?, 8);
        Ok(())
    }

    #[test]
    fn invalid_number_is_rejected() {
        for flag in [
            "--worker-threads=0",
            "--worker-threads=1025",
            "--worker-threads=all",
        ] {
            let error = count(&[flag], ProcessRole::Node, 2).expect_err(flag);
            assert!(
                error
                    .to_string()
                    .contains("must be a number from 1 to 1024"),
                "{error}"
            );
        }
    }
}
