//! Project automation: `test` runs the tests, `nightly` the long tier, and `endurance` the endurance test.
//!
//! `tidy`, `layers` and `unused-dependencies` check the code rules, `codegen` generates the type
//! table of `api::schema`, `docs` builds the documentation, `dist`, `release-notes` and `release-files` make a release,
//! `release-data` keeps data of this version for the upgrade test, `sim-sweep` and `sim-mutants` run many simulations,
//! `fuzz` runs the fuzz targets, and `build-stats` measures the time and code size of each crate.
//!
//! `test`, `nightly`, `endurance` and `build-stats` exist only on Linux. xtask also builds on macOS, where `dist` makes the client.

#![cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "only `test` and `nightly` use some functions")
)]

#[cfg(target_os = "linux")]
mod build_stats;
mod cargo;
mod codegen;
mod conditions_and_finalizers;
mod dependency_rules;
mod dist;
mod docs;
#[cfg(target_os = "linux")]
mod endurance;
mod fuzz;
mod import_cycles;
mod kind_names;
mod layers;
#[cfg(target_os = "linux")]
mod nightly;
mod release_data;
mod shared_features;
mod sim;
mod sources;
mod state_file;
mod string_errors;
mod syntax;
#[cfg(target_os = "linux")]
mod test_runner;
mod test_targets;
mod tidy;
mod unused_dependencies;

use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask test [--all] [--no-run] [--jobs N] [--changed[=REVISION]] [-p PACKAGE]... [--test NAME]...
                        [--suite NAME]... [FILTER]
       cargo xtask nightly [--only STAGE,STAGE] [--again] [--status]
       cargo xtask endurance [--seed N] [--minutes M] [--script FILE] [--shorten FILE] [--checked-in [NAME]] [--help]
       cargo xtask build-stats [--record]
       cargo xtask tidy | layers | shared-features | test-targets | unused-dependencies
       cargo xtask codegen KUBERNETES_VERSION
       cargo xtask docs
       cargo xtask dist [--arch amd64|arm64|all] [--client darwin-amd64|darwin-arm64|windows-amd64]
                        [--profile PROFILE] [--binary FILE] [--out DIR]
       cargo xtask release-notes --tag TAG --repository-url URL --out FILE
       cargo xtask release-files --repository-url URL [--out DIR]
       cargo xtask release-data
       cargo xtask sim-sweep [--minutes M] [--from SEED] [--jobs N] [--journal FILE]
       cargo xtask sim-mutants [--trials N] [--seeds N] [--minutes M] [--jobs N] [--only NAME,NAME] [--target DIR]
                               [--journal FILE]
       cargo xtask fuzz [--minutes M] [--only NAME] [--add PATH]";

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    if let Some(log) = std::env::var_os(build_stats::LOG_VARIABLE) {
        let command: Vec<_> = std::env::args_os().skip(1).collect();
        return exit_code(
            "build-stats",
            build_stats::run_compiler(log.as_ref(), &command),
        );
    }

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let task = arguments.first().map(String::as_str).unwrap_or_default();
    let result = match task {
        #[cfg(target_os = "linux")]
        "test" => {
            return exit_code(
                task,
                test_runner::run(arguments.get(1..).unwrap_or_default()),
            );
        }
        #[cfg(target_os = "linux")]
        "nightly" => return exit_code(task, nightly::run(arguments.get(1..).unwrap_or_default())),
        #[cfg(target_os = "linux")]
        "endurance" => {
            return exit_code(task, endurance::run(arguments.get(1..).unwrap_or_default()));
        }
        #[cfg(target_os = "linux")]
        "build-stats" => build_stats::run(arguments.get(1..).unwrap_or_default()),
        "test-targets" => test_targets::check(),
        "shared-features" => shared_features::check(),
        "tidy" => tidy::check().and_then(|found| Ok([found, import_cycles::check()?].concat())),
        "layers" => dependency_rules::check(),
        "codegen" => codegen::run(arguments.get(1..).unwrap_or_default()).map(|()| Vec::new()),
        "unused-dependencies" => unused_dependencies::check(),
        "dist" => dist::run(arguments.get(1..).unwrap_or_default()),
        "docs" => docs::run(),
        "release-notes" => dist::release::write_notes(arguments.get(1..).unwrap_or_default()),
        "release-files" => dist::release::write_files(arguments.get(1..).unwrap_or_default()),
        "release-data" => release_data::create().map(|()| Vec::new()),
        "sim-sweep" => sim::sweep(arguments.get(1..).unwrap_or_default()),
        "fuzz" => fuzz::run(arguments.get(1..).unwrap_or_default()),
        "sim-mutants" => sim::mutants(arguments.get(1..).unwrap_or_default()),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    let report = |violations: Vec<String>| {
        violations
            .iter()
            .for_each(|violation| eprintln!("{violation}"));
        violations.is_empty()
    };
    exit_code(task, result.map(report))
}

/// `result` says whether the task has passed.
fn exit_code(task: &str, result: anyhow::Result<bool>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask {task}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod function_order;
#[cfg(test)]
mod workflows;
