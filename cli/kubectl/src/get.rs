//! `get`: lists or shows resources in any output format, optionally watching for changes.

use std::io::Write as _;

use api::json_path::Template;
use clap::Args;
use client::Client;
use client::params::ListParams;
use client::watch::OwnedRawWatchEvent;
use http::{Method, header};
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::discovery::ApiResource;
use super::error::{Error, Result, message};
use super::print_flags::PrintArgs;
use super::printers::{OutputFormat, in_columns, list_of, without_managed_fields};
use super::resource_builder::{self, PAGE_SIZE, ParsedResources, ResourceArgs, visit_list};
use super::table::{self, PrintOptions, Table, TablePrinter};
use super::terminal_text::StreamFilter;
use super::{flag_help, manifest, yaml};
use crate::help::examples;

/// Requests a table that the server prepares, or plain JSON from servers without tables.
const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Help text of `--output`.
const OUTPUT: &str = "Output format: wide (more columns), json, yaml, name, jsonpath=TEMPLATE, jsonpath-as-json=TEMPLATE, jsonpath-file=FILE, go-template=TEMPLATE, go-template-file=FILE, custom-columns=TITLE:PATH,… or custom-columns-file=FILE";

/// List or show resources
#[derive(Args, Debug)]
#[command(mut_arg("all", |arg| arg.hide(true)))]
#[command(mut_arg("output", |arg| arg.help(OUTPUT)))]
#[command(after_help = examples(&[
    ("List all pods in the current namespace", "orlop get pods"),
    ("List the pods of all namespaces with their nodes and IP addresses", "orlop get pods -A -o wide"),
    ("Show a Deployment as YAML", "orlop get deployment web -o yaml"),
    ("List the pods of an application, and watch for changes", "orlop get pods -l app=web --watch"),
]))]
pub struct GetArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[command(flatten)]
    print: PrintArgs,
    /// List, then watch for changes until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Watch for changes without listing first
    #[arg(long)]
    watch_only: bool,
    /// Sort by a field, given as JSONPath such as .metadata.creationTimestamp
    #[arg(long, value_name = "PATH")]
    sort_by: Option<String>,
    #[arg(long, help = flag_help::NO_HEADERS)]
    no_headers: bool,
    /// Add a column with all labels
    #[arg(long)]
    show_labels: bool,
    /// Add a column for each of these labels (comma-separated)
    #[arg(short = 'L', long, value_delimiter = ',', value_name = "LABELS")]
    label_columns: Vec<String>,
    /// Prefix names with the resource type
    #[arg(long)]
    show_kind: bool,
    /// With --watch, also print the type of each change: ADDED, MODIFIED or DELETED
    #[arg(long)]
    output_watch_events: bool,
    /// Let the server choose the columns; with false, there are only name and age
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    server_print: bool,
    /// Show this subresource of the named objects, such as status or scale
    #[arg(long, value_name = "NAME", conflicts_with_all = ["watch", "watch_only"])]
    subresource: Option<String>,
    #[arg(long, help = flag_help::IGNORE_NOT_FOUND)]
    ignore_not_found: bool,
    /// Page size of list requests; 0 disables paging
    #[arg(long, value_name = "SIZE", default_value_t = PAGE_SIZE)]
    chunk_size: u32,
    /// Print the raw response of an API path, such as /readyz
    #[arg(long, value_name = "PATH")]
    raw: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Collection of resources, or one object of it.
struct GetTarget {
    api: ApiResource,
    namespace: Option<String>,
    name: Option<String>,
}

/// Runs `get`.
pub async fn run(arguments: &GetArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    if let Some(path) = &arguments.raw {
        let text = session
            .client
            .request_bytes(Client::new_request(Method::GET, path)?)
            .await;
        let text = text.map_err(|error| session.connection_error(error.into()))?;
        std::io::stdout().write_all(&StreamFilter::for_stdout().finish(&text))?;
        return Ok(());
    }
    let printer = arguments.print.printer()?;
    let output = printer.format;
    let show_managed_fields = printer.show_managed_fields;
    if arguments.output_watch_events && !arguments.watch && !arguments.watch_only {
        return message(
            "--output-watch-events option can only be used with --watch or --watch-only",
        );
    }
    let targets = targets(arguments, &session).await?;
    if arguments.subresource.is_some() && targets.iter().any(|target| target.name.is_none()) {
        return message("--subresource needs the names of the objects");
    }
    let get = GetOperation {
        arguments,
        session: &session,
        output: &output,
        show_managed_fields,
    };
    if arguments.watch || arguments.watch_only {
        return match targets.as_slice() {
            [target] => get.watch(target).await,
            _ => message("you may only specify a single resource type"),
        };
    }
    if output.is_table() {
        get.print_tables(&targets).await
    } else {
        get.print_objects(&targets).await
    }
}

async fn targets(arguments: &GetArgs, session: &CliSession) -> Result<Vec<GetTarget>> {
    let names = &arguments.selection.names;
    let selectors = &arguments.selection.selectors;
    if !names.files.is_empty() {
        let resolved = manifest::resolve(session, names.files.read()?).await?;
        return Ok(resolved
            .into_iter()
            .map(|object| GetTarget {
                namespace: object.target.key.namespace_opt().map(str::to_owned),
                name: Some(object.target.key.name.to_string()),
                api: object.api,
            })
            .collect());
    }
    let scope = session.scope(selectors.all_namespaces).map(str::to_owned);
    match resource_builder::parse_resources(session.discovery().await?, &names.words)? {
        ParsedResources::Types(types) => Ok(types
            .into_iter()
            .map(|api| GetTarget {
                api,
                namespace: scope.clone(),
                name: None,
            })
            .collect()),
        ParsedResources::Names(_) if selectors.selector.is_some() => {
            message("name cannot be provided when a selector is specified")
        }
        ParsedResources::Names(_) if selectors.all_namespaces => {
            message("a resource cannot be retrieved by name across all namespaces")
        }
        ParsedResources::Names(pairs) => Ok(pairs
            .into_iter()
            .map(|(api, name)| GetTarget {
                api,
                namespace: scope.clone(),
                name: Some(name),
            })
            .collect()),
    }
}

struct GetOperation<'a> {
    arguments: &'a GetArgs,
    session: &'a CliSession,
    output: &'a OutputFormat,
    show_managed_fields: bool,
}

// === impl GetOperation ===

impl GetOperation<'_> {
    fn print_options(&self, with_kind: Option<String>, api: &ApiResource) -> PrintOptions {
        PrintOptions {
            wide: matches!(self.output, OutputFormat::Table { wide: true }),
            with_namespace: self.arguments.selection.selectors.all_namespaces
                && api.resource.namespaced,
            with_kind: with_kind.or_else(|| self.arguments.show_kind.then(|| api.qualified_kind())),
            show_labels: self.arguments.show_labels,
            label_columns: self.arguments.label_columns.clone(),
            no_headers: self.arguments.no_headers,
        }
    }

    fn accept(&self) -> &'static str {
        if self.output.is_table() && self.arguments.server_print {
            ACCEPT_TABLE
        } else {
            "application/json"
        }
    }

    /// With `--output-watch-events`, adds a first column with the type of the change.
    fn with_event_column(&self, mut table: Table, change: &str) -> Table {
        if self.arguments.output_watch_events {
            table.event = Some(change.to_owned());
        }
        table
    }

    fn list_params(&self, target: &GetTarget) -> ListParams {
        let page_size = self.arguments.chunk_size;
        let mut params = ListParams {
            limit: (page_size > 0).then_some(page_size),
            ..self.arguments.selection.selectors.list_params()
        };
        if let Some(name) = &target.name {
            params.field_selector = Some(format!("metadata.name={name}"));
        }
        params
    }

    async fn print_tables(&self, targets: &[GetTarget]) -> Result<()> {
        let mut errors = Vec::new();
        let mut printed = false;
        let several_types = targets
            .first()
            .is_some_and(|first| targets.iter().any(|target| target.api != first.api));
        // Consecutive targets of the same type share a table.
        for group in targets.chunk_by(|left, right| left.api == right.api) {
            let Some(first) = group.first() else { continue };
            let options = self.print_options(
                several_types.then(|| first.api.qualified_kind()),
                &first.api,
            );
            let mut printer = TablePrinter::default();
            for target in group {
                match self.add_rows(target, &options, &mut printer).await {
                    Err(error) if error.is_not_found() && self.arguments.ignore_not_found => {}
                    Err(error) => errors.push(self.session.connection_error(error)),
                    Ok(()) => {}
                }
            }
            if !printer.is_empty() {
                let mut out = std::io::stdout().lock();
                if printed {
                    writeln!(out)?;
                }
                out.write_all(printer.take().as_bytes())?;
                printed = true;
            }
        }
        if !printed && errors.is_empty() && !self.arguments.ignore_not_found {
            self.print_no_resources(targets);
        }
        Error::all(errors)
    }

    fn print_no_resources(&self, targets: &[GetTarget]) {
        let namespaced = targets.iter().any(|target| target.api.resource.namespaced);
        if namespaced && !self.arguments.selection.selectors.all_namespaces {
            report!(
                "No resources found in {} namespace.",
                self.session.namespace
            );
        } else {
            report!("No resources found");
        }
    }

    /// Fetches all pages of a target and adds their rows to the printer.
    async fn add_rows(
        &self,
        target: &GetTarget,
        options: &PrintOptions,
        printer: &mut TablePrinter,
    ) -> Result<()> {
        let mut params = self.list_params(target);
        let sort = self
            .arguments
            .sort_by
            .as_deref()
            .map(Template::relaxed)
            .transpose()?;
        // Rows can only be sorted when all pages have arrived.
        let mut unsorted: Option<Table> = None;
        loop {
            let mut page = self.fetch_table(target, &params, sort.is_some()).await?;
            let token = std::mem::take(&mut page.metadata.continue_token);
            match (&sort, &mut unsorted) {
                (None, _) => printer.add(page, options),
                (Some(_), None) => unsorted = Some(page),
                (Some(_), Some(unsorted)) => unsorted.rows.append(&mut page.rows),
            }
            if token.is_empty() {
                break;
            }
            params.continue_token = Some(token);
        }
        if let (Some(path), Some(mut table)) = (&sort, unsorted) {
            table::sort(&mut table.rows, path)?;
            printer.add(table, options);
        }
        Ok(())
    }

    /// Fetches one page as a table. With `full_objects` its rows contain the whole objects instead of their metadata.
    async fn fetch_table(
        &self,
        target: &GetTarget,
        params: &ListParams,
        full_objects: bool,
    ) -> Result<Table> {
        let resource = &target.api.resource;
        let namespace = target.namespace.as_deref();
        let include = if full_objects { "Object" } else { "Metadata" };
        let path = match &target.name {
            Some(name) => format!(
                "{}?includeObject={include}",
                resource.object_path(namespace, name, self.arguments.subresource.as_deref())
            ),
            None => params.append_to(format!(
                "{}?includeObject={include}",
                resource.collection_path(namespace)
            )),
        };
        let mut request = Client::new_request(Method::GET, &path)?;
        request.headers_mut().insert(
            header::ACCEPT,
            http::HeaderValue::from_static(self.accept()),
        );
        let bytes = self.session.client.request_bytes(request).await?;
        let table: Table = serde_json::from_slice(&bytes).map_err(client::ClientError::Decode)?;
        if table.column_definitions.is_empty() && table.rows.is_empty() {
            return table_of_names(&bytes);
        }
        Ok(table)
    }

    async fn print_objects(&self, targets: &[GetTarget]) -> Result<()> {
        let mut items = Vec::new();
        let mut errors = Vec::new();
        for target in targets {
            match self.fetch_objects(target, &mut items).await {
                Err(error) if error.is_not_found() && self.arguments.ignore_not_found => {}
                Err(error) => errors.push(self.session.connection_error(error)),
                Ok(()) => {}
            }
        }
        let single = targets.len() == 1 && targets.iter().all(|target| target.name.is_some());
        if let Some(path) = self
            .arguments
            .sort_by
            .as_deref()
            .map(Template::relaxed)
            .transpose()?
        {
            items.sort_by(|left: &Value, right| {
                let key = |value| {
                    path.find(value)
                        .ok()
                        .and_then(|found: Vec<&Value>| found.first().copied())
                };
                table::compare(key(left), key(right))
            });
        }
        let output = match (single, items.len()) {
            (true, 0) => None,
            (true, _) => items.pop(),
            (false, _) if items.is_empty() && !errors.is_empty() => None,
            (false, _) => Some(list_of(items)),
        };
        if let Some(mut value) = output {
            if !self.show_managed_fields {
                without_managed_fields(&mut value);
            }
            let mut out = std::io::BufWriter::new(std::io::stdout().lock());
            match self.output {
                OutputFormat::CustomColumns(columns) => {
                    out.write_all(
                        in_columns(columns, &value, !self.arguments.no_headers)?.as_bytes(),
                    )?;
                }
                output => output.print(&value, &mut out)?,
            }
            out.flush()?;
        }
        Error::all(errors)
    }

    async fn fetch_objects(&self, target: &GetTarget, items: &mut Vec<Value>) -> Result<()> {
        let resource = &target.api.resource;
        let namespace = target.namespace.as_deref();
        if let Some(name) = &target.name {
            let path = resource.object_path(namespace, name, self.arguments.subresource.as_deref());
            items.push(self.session.client.get_path(&path).await?);
        } else {
            let params = self.list_params(target);
            visit_list(self.session, resource, namespace, params, |item| {
                items.push(item)
            })
            .await?;
        }
        Ok(())
    }

    /// Prints the list, then its changes until interrupted.
    async fn watch(&self, target: &GetTarget) -> Result<()> {
        let options = self.print_options(None, &target.api);
        let mut printer = TablePrinter::default();
        let params = ListParams {
            limit: None,
            ..self.list_params(target)
        };
        let mut version = self
            .print_initial_list(target, &params, &options, &mut printer)
            .await?;
        loop {
            let params = ListParams {
                resource_version: Some(version.clone()),
                ..params.clone()
            };
            let accept = self.accept();
            let resource = &target.api.resource;
            let watch = self.session.client.watch_as(
                resource,
                target.namespace.as_deref(),
                &params,
                None,
                accept,
            );
            let mut lines = watch.await?;
            while let Some(batch) = lines.next_batch().await? {
                for line in batch {
                    let event = OwnedRawWatchEvent::parse(&line)?;
                    if event.kind == "ERROR" {
                        // Error ignored: the event was parsed, so its object is valid JSON.
                        let status: Value =
                            serde_json::from_str(event.object.get()).unwrap_or_default();
                        return message(text_at(&status, "/message"));
                    }
                    if let Some(current) =
                        self.print_event(&event, &target.api, &options, &mut printer)?
                    {
                        version = current;
                    }
                }
            }
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    }

    /// Prints the list from which a watch starts, except with `--watch-only`. Returns its resourceVersion.
    async fn print_initial_list(
        &self,
        target: &GetTarget,
        params: &ListParams,
        options: &PrintOptions,
        printer: &mut TablePrinter,
    ) -> Result<String> {
        let namespace = target.namespace.as_deref();
        if let Some(name) = &target.name {
            // Fail if the object does not exist, instead of waiting for it.
            let path = target.api.resource.object_path(namespace, name, None);
            let _: Value = self.session.client.get_path(&path).await?;
        }
        if self.output.is_table() {
            let list = GetTarget {
                api: target.api.clone(),
                namespace: target.namespace.clone(),
                name: None,
            };
            let mut page = self.fetch_table(&list, params, false).await?;
            let version = std::mem::take(&mut page.metadata.resource_version);
            if self.arguments.watch_only {
                page.rows.clear();
            }
            let empty = page.rows.is_empty();
            printer.add(self.with_event_column(page, "ADDED"), options);
            if !empty {
                std::io::stdout().write_all(printer.take().as_bytes())?;
            }
            return Ok(version);
        }
        let list = self
            .session
            .client
            .list_page(&target.api.resource, namespace, params)
            .await?;
        if !self.arguments.watch_only {
            for item in list
                .get("items")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
            {
                self.print_object(item.clone(), &target.api, "ADDED")?;
            }
        }
        Ok(text_at(&list, "/metadata/resourceVersion").to_owned())
    }

    fn print_object(&self, mut item: Value, api: &ApiResource, change: &str) -> Result<()> {
        resource_builder::set_type(&mut item, &api.resource);
        if !self.show_managed_fields {
            without_managed_fields(&mut item);
        }
        if self.arguments.output_watch_events && !matches!(self.output, OutputFormat::Name) {
            item = json!({"type": change, "object": item});
        }
        let mut out = std::io::stdout().lock();
        match self.output {
            OutputFormat::Yaml => writeln!(out, "---\n{}", yaml::to_string(&item).trim_end())?,
            OutputFormat::CustomColumns(columns) => {
                out.write_all(in_columns(columns, &item, false)?.as_bytes())?
            }
            output => output.print(&item, &mut out)?,
        }
        Ok(())
    }

    /// Prints one watch event. Returns its resourceVersion.
    fn print_event(
        &self,
        event: &OwnedRawWatchEvent,
        api: &ApiResource,
        options: &PrintOptions,
        printer: &mut TablePrinter,
    ) -> Result<Option<String>> {
        let object: Value =
            serde_json::from_str(event.object.get()).map_err(client::ClientError::Decode)?;
        let pointers = [
            "/metadata/resourceVersion",
            "/rows/0/object/metadata/resourceVersion",
        ];
        let versions = pointers.map(|pointer| text_at(&object, pointer));
        let version = versions
            .into_iter()
            .find(|version| !version.is_empty())
            .map(str::to_owned);
        if event.kind == "BOOKMARK" {
            return Ok(version);
        }
        if self.output.is_table() {
            let table = table_of_names(event.object.get().as_bytes())?;
            printer.add(self.with_event_column(table, &event.kind), options);
            std::io::stdout().write_all(printer.take().as_bytes())?;
        } else {
            self.print_object(object, api, &event.kind)?;
        }
        Ok(version)
    }
}

/// Builds a table of names and ages from a response of a server without table support.
fn table_of_names(bytes: &[u8]) -> Result<Table> {
    let response: Value = serde_json::from_slice(bytes).map_err(client::ClientError::Decode)?;
    if text_at(&response, "/kind") == "Table" {
        return serde_json::from_value(response)
            .map_err(|error| client::ClientError::Decode(error).into());
    }
    let metadata: Option<_> = serde_json::from_value(response["metadata"].clone())
        .map_err(client::ClientError::Decode)?;
    let now = jiff::Timestamp::now();
    let rows = super::printers::items(&response).into_iter().map(|item| {
        let age = super::describe::age_of(text_at(item, "/metadata/creationTimestamp"), now);
        table::Row {
            cells: vec![
                Value::from(text_at(item, "/metadata/name")),
                Value::from(age),
            ],
            object: item.clone(),
        }
    });
    Ok(Table {
        column_definitions: ["Name", "Age"]
            .map(|name| table::Column {
                name: name.to_owned(),
                priority: 0,
            })
            .to_vec(),
        rows: rows.collect(),
        event: None,
        metadata: metadata.unwrap_or_default(),
    })
}
