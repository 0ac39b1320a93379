//! `events`: lists events, oldest first.

use std::io::Write as _;

use clap::Args;
use client::params::ListParams;
use client::watch::OwnedRawWatchEvent;
use jiff::Timestamp;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::describe::event;
use super::error::{Result, message};
use super::print_flags::PrintArgs;
use super::printers::list_of;
use super::resource_builder::{PAGE_SIZE, list_in_chunks};
use super::{flag_help, tabwriter};

/// List events
#[derive(Args, Debug)]
pub struct EventsArgs {
    #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
    all_namespaces: bool,
    /// Only events of this resource
    #[arg(long = "for", value_name = "TYPE/NAME")]
    resource: Option<String>,
    /// Only events of these types: Normal, Warning
    #[arg(long, value_delimiter = ',')]
    types: Vec<String>,
    /// List, then watch for new events
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, help = flag_help::NO_HEADERS)]
    no_headers: bool,
    #[arg(long, value_name = "SIZE", help = flag_help::CHUNK_SIZE, default_value_t = PAGE_SIZE)]
    chunk_size: u32,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `events`.
pub async fn run(arguments: &EventsArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let output = arguments.print.printer()?;
    let mut params = ListParams::all();
    if let Some(resource) = &arguments.resource {
        let Some((kind, name)) = resource.split_once('/') else {
            return message("--for must be in resource/name form");
        };
        let api = session.find(kind).await?;
        params = params.fields(format!(
            "involvedObject.kind={},involvedObject.name={name}",
            api.resource.kind
        ));
    }
    let resource = event::resource();
    let scope = session.scope(arguments.all_namespaces);
    let (mut events, version) = list_in_chunks(
        &session,
        &resource,
        scope,
        params.clone(),
        arguments.chunk_size,
    )
    .await?;
    let has_requested_type = |event: &Value| {
        arguments.types.is_empty()
            || arguments
                .types
                .iter()
                .any(|kind| kind.eq_ignore_ascii_case(text_at(event, "/type")))
    };
    events.retain(has_requested_type);
    events.sort_by_key(|event| event::last_seen(event).to_owned());
    if !output.is_table() && !arguments.watch {
        return output.print(list_of(events));
    }
    if events.is_empty() && !arguments.watch {
        match scope {
            Some(namespace) => report!("No events found in {namespace} namespace."),
            None => report!("No events found."),
        }
        return Ok(());
    }
    let show = |events: Vec<Value>, with_header: bool| {
        if output.is_table() {
            arguments.print(&events, with_header)
        } else {
            events.into_iter().try_for_each(|event| output.print(event))
        }
    };
    show(events, !arguments.no_headers)?;
    if !arguments.watch {
        return Ok(());
    }
    params.resource_version = Some(version);
    let mut lines = session
        .client
        .watch(&resource, scope, &params, None)
        .await?;
    while let Some(batch) = lines.next_batch().await? {
        for line in batch {
            let change = OwnedRawWatchEvent::parse(&line)?;
            let event: Value =
                serde_json::from_str(change.object.get()).map_err(client::ClientError::Decode)?;
            if matches!(&*change.kind, "ADDED" | "MODIFIED") && has_requested_type(&event) {
                show(vec![event], false)?;
            }
        }
    }
    Ok(())
}

// === impl EventsArgs ===

impl EventsArgs {
    fn print(&self, events: &[Value], with_header: bool) -> Result<()> {
        let now = Timestamp::now();
        let namespace_cell = |text: &str| {
            if self.all_namespaces {
                format!("{text}\t")
            } else {
                String::new()
            }
        };
        let mut text = String::new();
        if with_header {
            text.push_str(&format!(
                "{}LAST SEEN\tTYPE\tREASON\tOBJECT\tMESSAGE\n",
                namespace_cell("NAMESPACE")
            ));
        }
        for event in events {
            text.push_str(&format!(
                "{}{}\t{}\t{}\t{}/{}\t{}\n",
                namespace_cell(text_at(event, "/metadata/namespace")),
                event::age(event, now),
                text_at(event, "/type"),
                text_at(event, "/reason"),
                text_at(event, "/involvedObject/kind"),
                text_at(event, "/involvedObject/name"),
                text_at(event, "/message").trim().replace('\n', " ")
            ));
        }
        std::io::stdout().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
        Ok(())
    }
}
