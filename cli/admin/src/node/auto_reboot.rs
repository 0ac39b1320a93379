//! `orlop node auto-reboot`: turns automatic reboots of hosts on and off (ADR 082).

use admin_types::leader_records::{KEY, NAMESPACE};
use api_typed::reboot::{SETTINGS, Settings};
use clap::{Args, Subcommand};
use client::params::DeleteOptions;
use client::unless_missing;
use k8s_openapi::api::core::v1::ConfigMap;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Result, message};
use kubectl::{confirmation, report};
use serde_json::json;

/// Subcommands of `orlop node auto-reboot`.
#[derive(Subcommand, Debug)]
pub enum AutoRebootCommand {
    /// Drain and reboot hosts that have /run/reboot-required, one at a time, while the cluster is healthy
    Enable(Box<EnableArgs>),
    /// Reboot no more hosts, and undo a drain that has begun
    Disable(Box<GlobalArgs>),
}

/// Arguments of `orlop node auto-reboot enable`.
#[derive(Args, Debug)]
pub struct EnableArgs {
    /// When reboots may begin, such as "Sun 03:00-05:00" or "Mon-Fri 23:00-01:00". Without days: every day
    #[arg(long, value_name = "[DAYS ]HH:MM-HH:MM")]
    window: String,
    /// Time zone of the window, such as Europe/Berlin
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    /// Confirm that reboots stop Jobs, delete emptyDir volumes, and interrupt a cluster with fewer than three servers
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop node auto-reboot`.
pub async fn run(command: &AutoRebootCommand) -> Result<()> {
    match command {
        AutoRebootCommand::Enable(arguments) => enable(arguments).await,
        AutoRebootCommand::Disable(connection) => {
            let client = CliSession::open(connection, "orlop").await?.client;
            let options = DeleteOptions::default();
            unless_missing(
                client
                    .delete::<ConfigMap>(Some(NAMESPACE), SETTINGS, &options)
                    .await,
            )?;
            report!("automatic reboots are disabled");
            Ok(())
        }
    }
}

async fn enable(arguments: &EnableArgs) -> Result<()> {
    let EnableArgs {
        window,
        time_zone,
        yes,
        connection,
    } = arguments;
    let since = jiff::Timestamp::now();
    let settings = Settings {
        window: window.clone(),
        time_zone: time_zone.clone(),
        since,
    };
    let Some((start, end)) = settings.next_window(since) else {
        return message(
            "invalid window or zone; use --window 'Sun 03:00-05:00' --time-zone Europe/Berlin",
        );
    };

    let client = CliSession::open(connection, "orlop").await?.client;
    report!(
        "warning: a reboot stops running Jobs, and deletes data in containers and emptyDir volumes"
    );
    report!("warning: with fewer than three servers, the cluster has no quorum while one reboots");
    if !yes {
        confirmation::confirm("Allow this?", "automatic reboots were not changed").await?;
    }

    let mut map = ConfigMap::default();
    map.data
        .get_or_insert_default()
        .insert(KEY.to_owned(), json!(settings).to_string());
    map.metadata.name = Some(SETTINGS.to_owned());
    map.metadata.namespace = Some(NAMESPACE.to_owned());
    match client.create(&map).await {
        Err(error) if error.is_already_exists() => client.replace(&map).await?,
        created => created?,
    };
    report!("automatic reboots are enabled; the next window is from {start} to {end}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn flags_give_the_next_window() {
        let words = [
            "enable",
            "--window",
            "Sun 03:00-05:00",
            "--time-zone",
            "Asia/Tokyo",
        ];
        let matches =
            EnableArgs::augment_args(clap::Command::new("enable")).get_matches_from(words);
        let EnableArgs {
            window, time_zone, ..
        } = EnableArgs::from_arg_matches(&matches).unwrap();
        let since = "2026-01-01T00:00:00Z".parse().unwrap();

        let (start, _) = Settings {
            window,
            time_zone,
            since,
        }
        .next_window(since)
        .unwrap();
        assert_eq!(start.to_string(), "2026-01-03T18:00:00Z");
    }
}
