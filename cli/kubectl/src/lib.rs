//! The commands of kubectl. They work with every cluster that has the Kubernetes API.
//!
//! To add a command, copy the file of a similar one and register it in [`KubectlCommand`].
//!
//! Data is printed to stdout, messages and errors to stderr.

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
mod commands;
#[macro_use]
pub mod terminal_text;

mod api_resources;
pub mod apply;
mod auth;
mod autoscale;
pub mod boolean_flags;
mod certificate;
pub mod client_config;
mod cluster_info;
pub mod completion;
mod config;
pub mod confirmation;
pub mod cp;
mod create;
mod debug;
pub mod delete;
pub mod describe;
pub mod discovery;
pub mod drain;
mod editor;
pub mod error;
mod events;
pub mod exec;
mod explain;
pub mod explanation;
mod expose;
mod flag_help;
mod flag_values;
pub mod foreground;
mod generator_flags;
mod get;
mod go_template;
pub mod help;
pub mod kubeconfig_file;
mod kustomize;
mod label;
pub mod logs;
pub mod manifest;
mod new_kinds;
mod options;
pub mod patch;
pub mod plugin;
pub mod pod_lookup;
mod port_forward;
mod print_flags;
pub mod printers;
mod proxy;
mod raw_request;
mod request_log;
pub mod resource_builder;
pub mod rollout;
mod run;
mod scale;
mod set;
pub mod signals;
pub mod ssh_destination;
pub mod ssh_sharing;
mod table;
pub mod tabwriter;
mod taint;
#[cfg(test)]
mod test_arguments;
mod three_way_merge;
mod top;
pub mod version;
mod wait;
pub mod watch_until;
pub mod yaml;

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;

use error::Result;
pub use exec::terminal::read_password;
pub use rollout::status_viewer;

commands! {
    /// Commands of kubectl, in the order of `orlop --help`.
    KubectlCommand {
        Get(get::GetArgs) => get::run,
        Describe(describe::DescribeArgs) => describe::run,
        Logs(logs::LogsArgs) => logs::run,
        Apply(apply::ApplyArgs) => apply::run,
        Diff(apply::diff::DiffArgs) => apply::diff::run,
        Create(create::CreateArgs) => create::run,
        Run(run::RunArgs) => run::run,
        Expose(expose::ExposeArgs) => expose::run,
        Delete(delete::DeleteArgs) => delete::run,
        Exec(exec::ExecArgs) => exec::run,
        Cp(cp::CpArgs) => cp::run,
        Debug(debug::DebugArgs) => debug::run,
        PortForward(port_forward::PortForwardArgs) => port_forward::run,
        Proxy(proxy::ProxyArgs) => proxy::run,
        Rollout(rollout::RolloutArgs) => rollout::run,
        Scale(scale::ScaleArgs) => scale::run,
        Autoscale(autoscale::AutoscaleArgs) => autoscale::run,
        Set(set::SetArgs) => set::run,
        Edit(patch::EditArgs) => patch::edit,
        Patch(patch::PatchArgs) => patch::run,
        Replace(patch::ReplaceArgs) => patch::replace,
        Label(label::LabelArgs) => label::label,
        Annotate(label::AnnotateArgs) => label::annotate,
        Wait(wait::WaitArgs) => wait::run,
        Events(events::EventsArgs) => events::run,
        Top(top::TopArgs) => top::run,
        Explain(explain::ExplainArgs) => explain::run,
        Attach(exec::AttachArgs) => exec::attach,
        Cordon(drain::CordonArgs) => drain::cordon,
        Uncordon(drain::UncordonArgs) => drain::uncordon,
        Drain(drain::DrainArgs) => drain::drain,
        Taint(taint::TaintArgs) => taint::run,
        Auth(auth::AuthArgs) => auth::run,
        Certificate(certificate::CertificateArgs) => certificate::run,
        Config(config::ConfigArgs) => config::run,
        ApiResources(api_resources::ApiResourcesArgs) => api_resources::api_resources,
        ApiVersions(api_resources::ApiVersionsArgs) => api_resources::api_versions,
        ClusterInfo(cluster_info::ClusterInfoArgs) => cluster_info::run,
        Kustomize(kustomize::KustomizeArgs) => kustomize::run,
        Plugin(plugin::PluginArgs) => plugin::run,
        Options(options::OptionsArgs) => options::run,
        Version(version::VersionArgs) => version::run,
    }
}

/// Command that was started and must be polled.
pub type RunningCommand<'a> = Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

/// Runs a client command to completion, prints its errors and returns its exit status.
pub fn block_on(command: RunningCommand<'_>) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            report!("error: {error}");
            return ExitCode::FAILURE;
        }
    };

    let result = runtime
        .block_on(command)
        .and_then(|()| request_log::check_warnings());
    runtime.block_on(client_config::finish_refresh());
    if result
        .as_ref()
        .is_err_and(|error| !error.is_not_found() && !error.is_broken_pipe())
    {
        runtime.block_on(client_config::leave_unready_server());
    }
    // Do not wait for threads that still read the terminal.
    runtime.shutdown_background();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is_broken_pipe() => ExitCode::SUCCESS,
        Err(error) => {
            error.print();
            ExitCode::from(error.exit_code())
        }
    }
}

/// Moves global options that precede the command behind it, where clap accepts them.
pub fn reorder_global_flags(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments = arguments.into_iter();
    let mut out: Vec<OsString> = arguments.next().into_iter().collect();

    // Collect the global flags up to the first other argument.
    let globals =
        <client_config::GlobalArgs as clap::Args>::augment_args(clap::Command::new("orlop"));
    let mut flags = Vec::new();
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        let Some(flag) = completion::find_flag(&globals, &text) else {
            out.push(argument);
            break;
        };
        let value_follows = completion::value_follows(flag, &text);
        flags.push(argument);
        if value_follows {
            flags.extend(arguments.next());
        }
    }

    out.extend(flags);
    out.extend(arguments);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expected: &str) {
        let found = reorder_global_flags(line.split(' ').map(OsString::from));
        let found: Vec<_> = found
            .iter()
            .map(|argument| argument.to_string_lossy())
            .collect();
        assert_eq!(found.join(" "), expected);
    }

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(subcommand)]
        command: KubectlCommand,
    }

    #[test]
    fn flags_do_not_conflict() {
        use clap::{CommandFactory as _, Parser as _};
        TestCli::command().debug_assert();
        let cli = TestCli::parse_from([
            "orlop",
            "create",
            "rolebinding",
            "b",
            "--role=r",
            "--user=u",
            "-n",
            "x",
        ]);
        assert!(matches!(cli.command, KubectlCommand::Create(_)));
    }

    #[test]
    fn global_flags_before_the_command_are_moved_behind_it() {
        check("orlop -n web get pods", "orlop get -n web pods");
        check(
            "orlop --context=x -nweb get pods -o yaml",
            "orlop get --context=x -nweb pods -o yaml",
        );
        check("orlop exec -it x -- sh -n y", "orlop exec -it x -- sh -n y");
        check("orlop up --nodes 3", "orlop up --nodes 3");
        check(
            "orlop -v6 --insecure-skip-tls-verify --user a get x",
            "orlop get -v6 --insecure-skip-tls-verify --user a x",
        );
        check(
            "orlop --warnings-as-errors -v 6 get x",
            "orlop get --warnings-as-errors -v 6 x",
        );
        check("orlop --help", "orlop --help");
        check("orlop", "orlop");
    }
}
