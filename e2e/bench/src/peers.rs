//! Runs one load against Orlop and its peers, in alternating order.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};

use crate::baseline;
use crate::cluster::Orlop;
use crate::comparison::{self, Measurement, Role, Rounds};
use crate::kubernetes::{self, Kubernetes};
use crate::report::{Report, Row};
use crate::server::Server;

/// Flags of comparisons.
#[derive(clap::Args)]
pub struct PeerArguments {
    /// Number of runs of each server. The result is the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Directory with kube-apiserver, kube-controller-manager, kube-scheduler and etcd. Default: those on PATH, if any.
    #[arg(long, value_name = "DIR")]
    kubernetes: Option<PathBuf>,
    /// Do not measure Kubernetes.
    #[arg(long, conflicts_with = "kubernetes")]
    no_kubernetes: bool,
    /// Also measure this `orlop` binary of an earlier commit. No row should be more than 5 % worse than with it.
    #[arg(long, value_name = "FILE")]
    earlier: Option<PathBuf>,
}

enum Program {
    Orlop(Orlop),
    Kubernetes(Kubernetes, u16),
    Baseline,
}

/// Servers that are compared.
pub struct Peers {
    programs: Vec<(Role, Program)>,
    rounds: u32,
}

impl PeerArguments {
    /// Finds the programs, and adds notes with the version of Kubernetes or the reason for its absence.
    pub async fn find(self, orlop: &Orlop, report: &mut Report) -> Result<Peers> {
        let mut programs = vec![
            (Role::Baseline, Program::Baseline),
            (Role::Orlop, Program::Orlop(orlop.clone())),
        ];
        if let Some(binary) = self.earlier {
            let binary = binary
                .canonicalize()
                .with_context(|| format!("cannot find {}", binary.display()))?;
            programs.push((Role::Earlier, Program::Orlop(Orlop { binary, ..*orlop })));
        }
        let path: Vec<PathBuf> =
            std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
        let kubernetes = match self.kubernetes {
            Some(directory) => Ok(Kubernetes::find(&[directory]).context("invalid --kubernetes")?),
            None if self.no_kubernetes => Err("--no-kubernetes".to_owned()),
            None => Kubernetes::find(&path)
                .map_err(|error| format!("{error} on PATH; set --kubernetes")),
        };
        match kubernetes {
            Ok(kubernetes) => {
                kubernetes
                    .versions()
                    .await?
                    .into_iter()
                    .for_each(|row| report.add(row));
                programs.push((
                    Role::Kubernetes,
                    Program::Kubernetes(kubernetes, orlop.port),
                ));
            }
            Err(reason) => report.add(Row::note("Kubernetes", format!("not measured: {reason}"))),
        }
        Ok(Peers {
            programs,
            rounds: self.rounds,
        })
    }
}

impl Program {
    async fn start(&self, folder: &Path) -> Result<Server> {
        match self {
            Program::Orlop(orlop) => Server::start(orlop, &folder.join("data")).await,
            Program::Kubernetes(kubernetes, port) => kubernetes.start(folder, *port).await,
            Program::Baseline => baseline::start(folder).await,
        }
    }
}

impl Peers {
    /// Returns only the baseline server, for one round.
    pub fn baseline() -> Peers {
        Peers {
            programs: vec![(Role::Baseline, Program::Baseline)],
            rounds: 1,
        }
    }

    /// Calls `measure` for a newly started server of each role except `without`, in each round. One runs at a time.
    pub async fn compare(
        &self,
        without: Option<Role>,
        measure: impl AsyncFn(Role, &Server) -> Result<Vec<Measurement>>,
    ) -> Result<Vec<Row>> {
        let mut programs: Vec<_> = self
            .programs
            .iter()
            .filter(|(role, _)| Some(*role) != without)
            .collect();
        let mut rounds = Rounds::new();
        for round in 1..=self.rounds {
            for (role, program) in &programs {
                let folder = tempfile::tempdir()?;
                let started = Instant::now();
                let run = format!("{}, round {round} of {}", role.name(), self.rounds);
                let server = program.start(folder.path()).await?;
                let measured = measure(*role, &server).await;
                let measured = server.kill().await.and(measured);
                if measured.is_err() {
                    eprint!("{}", kubernetes::logs(folder.path()));
                }
                rounds
                    .entry(*role)
                    .or_default()
                    .push(measured.with_context(|| run.clone())?);
                eprintln!("{run}: done after {} s", started.elapsed().as_secs());
            }
            programs.reverse();
        }
        Ok(comparison::rows(&rounds))
    }
}
