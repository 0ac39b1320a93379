//! Selects the resources of a command: `TYPE NAME`, `TYPE/NAME`, manifests, and label or field selectors.

use api_typed::object::ObjectKey;
use clap::Args;
use client::core::object::{ObjectRef, RestMapping};
use client::core::writes::PatchType;
use client::params::{ListParams, Patch, WriteParams};
use serde_json::Value;

use super::client_config::{CliSession, text_at};
use super::discovery::{ApiResource, Discovery};
use super::error::{Result, message};
use super::flag_help;
use super::manifest::{self, FilenameArgs};

/// Default page size of list requests.
pub const PAGE_SIZE: u32 = 500;

/// Arguments for resources given by name or manifest.
#[derive(Args, Clone, Debug, Default)]
pub struct ResourceNameArgs {
    /// Resources as TYPE NAME or TYPE/NAME
    #[arg(value_name = "TYPE/NAME")]
    pub words: Vec<String>,
    /// Manifests of the resources.
    #[command(flatten)]
    pub files: FilenameArgs,
}

/// Flags that select resources of a type.
#[derive(Args, Clone, Debug, Default)]
pub struct SelectorArgs {
    /// Label selector.
    #[arg(short = 'l', long, value_name = "SELECTOR", help = flag_help::SELECTOR)]
    pub selector: Option<String>,
    /// Field selector.
    #[arg(long, value_name = "SELECTOR", help = flag_help::FIELD_SELECTOR)]
    pub field_selector: Option<String>,
    /// Select all resources of the given types
    #[arg(long)]
    pub all: bool,
    /// Whether to use all namespaces.
    #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
    pub all_namespaces: bool,
}

/// Arguments for resources given by name, manifest or selector.
#[derive(Args, Clone, Debug, Default)]
pub struct ResourceArgs {
    /// Names and manifests.
    #[command(flatten)]
    pub names: ResourceNameArgs,
    /// Selectors.
    #[command(flatten)]
    pub selectors: SelectorArgs,
}

/// Resources that the positional arguments refer to.
#[derive(Clone, Debug, PartialEq)]
pub enum ParsedResources {
    /// Types without names.
    Types(Vec<ApiResource>),
    /// Types with names.
    Names(Vec<(ApiResource, String)>),
}

/// Object read from the server.
#[derive(Clone, Debug)]
pub struct ResourceInfo {
    /// API resource of the object.
    pub api: ApiResource,
    /// Reference to the object.
    pub target: ObjectRef,
    /// Object.
    pub value: Value,
}

/// Parses the positional arguments like kubectl.
pub fn parse_resources(discovery: &Discovery, words: &[String]) -> Result<ParsedResources> {
    let Some((first, rest)) = words.split_first() else {
        return message(
            "You must specify the type of resource to get. Use \"orlop api-resources\" for a complete list of supported resources.",
        );
    };
    if words.iter().any(|word| word.contains('/')) {
        let pairs = words.iter().map(|word| match word.split_once('/') {
            Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => {
                Ok((discovery.find(kind)?.clone(), name.to_owned()))
            }
            Some(_) => message("arguments in resource/name form must have a single resource and name"),
            None => message(
                "there is no need to specify a resource type as a separate argument when passing arguments in resource/name form (e.g. 'orlop get resource/<resource_name>' instead of 'orlop get resource resource/<resource_name>'",
            ),
        });
        return pairs.collect::<Result<_>>().map(ParsedResources::Names);
    }
    let types: Vec<ApiResource> = discovery.find_all(first)?.into_iter().cloned().collect();
    if rest.is_empty() {
        return Ok(ParsedResources::Types(types));
    }
    let pairs = types
        .iter()
        .flat_map(|api| rest.iter().map(|name| (api.clone(), name.clone())));
    Ok(ParsedResources::Names(pairs.collect()))
}

// === impl ResourceNameArgs ===

impl ResourceNameArgs {
    /// Reads the objects from the server.
    pub async fn find(&self, session: &CliSession) -> Result<Vec<ResourceInfo>> {
        ResourceArgs {
            names: self.clone(),
            selectors: SelectorArgs::default(),
        }
        .find(session)
        .await
    }

    /// Reads the objects like [`ResourceArgs::find_or_all`].
    pub(crate) async fn find_or_all(&self, session: &CliSession) -> Result<Vec<ResourceInfo>> {
        ResourceArgs {
            names: self.clone(),
            selectors: SelectorArgs::default(),
        }
        .find_or_all(session)
        .await
    }
}

// === impl SelectorArgs ===

impl SelectorArgs {
    /// Returns the parameters of list requests.
    pub fn list_params(&self) -> ListParams {
        ListParams {
            label_selector: self.selector.clone(),
            field_selector: self.field_selector.clone(),
            limit: Some(PAGE_SIZE),
            ..ListParams::default()
        }
    }

    fn has_selector(&self) -> bool {
        self.selector.is_some() || self.field_selector.is_some()
    }
}

// === impl ResourceArgs ===

impl ResourceArgs {
    /// Whether there are neither positional arguments nor manifests.
    pub fn is_empty(&self) -> bool {
        self.names.words.is_empty() && self.names.files.is_empty()
    }

    /// Returns the same arguments with other positional arguments.
    pub fn with_words(&self, words: Vec<String>) -> ResourceArgs {
        let mut arguments = self.clone();
        arguments.names.words = words;
        arguments
    }

    /// Splits the positional arguments into resources and changes, such as `KEY=VALUE`.
    pub(crate) fn split_changes(&self, is_change: fn(&str) -> bool) -> (ResourceArgs, Vec<String>) {
        let (changes, words) = self
            .names
            .words
            .iter()
            .cloned()
            .partition(|word: &String| is_change(word));
        (self.with_words(words), changes)
    }

    /// Returns references to all objects. Objects given by name may not exist; selected ones are listed from the
    /// server.
    pub async fn targets(&self, session: &CliSession) -> Result<Vec<(ApiResource, ObjectRef)>> {
        if !self.names.files.is_empty() {
            let resolved = manifest::resolve(session, self.names.files.read()?).await?;
            return Ok(resolved
                .into_iter()
                .map(|object| (object.api, object.target))
                .collect());
        }
        match parse_resources(session.discovery().await?, &self.names.words)? {
            ParsedResources::Names(_) if self.selectors.has_selector() => {
                message("name cannot be provided when a selector is specified")
            }
            ParsedResources::Names(_) if self.selectors.all => {
                message("setting 'all' parameter but found a non empty selector. ")
            }
            ParsedResources::Names(pairs) => Ok(pairs
                .into_iter()
                .map(|(api, name)| {
                    let target = session.target(&api, &name);
                    (api, target)
                })
                .collect()),
            ParsedResources::Types(types) => {
                let mut targets = Vec::new();
                self.visit(session, &types, |found| {
                    targets.push((found.api, found.target))
                })
                .await?;
                Ok(targets)
            }
        }
    }

    /// Reads all objects from the server.
    pub async fn find(&self, session: &CliSession) -> Result<Vec<ResourceInfo>> {
        if session.is_local {
            return self.find_local();
        }
        if self.names.files.is_empty()
            && let ParsedResources::Types(types) =
                parse_resources(session.discovery().await?, &self.names.words)?
        {
            let mut found = Vec::new();
            self.visit(session, &types, |info| found.push(info)).await?;
            return Ok(found);
        }
        let mut found = Vec::new();
        for (api, target) in self.targets(session).await? {
            let value = session.client.get_object(&target).await;
            let value = value.map_err(|error| session.connection_error(error.into()))?;
            found.push(ResourceInfo { api, target, value });
        }
        Ok(found)
    }

    /// Reads all objects like [`ResourceArgs::find`], but a type without a name needs no `--all`. Says so if there is none.
    pub(crate) async fn find_or_all(&self, session: &CliSession) -> Result<Vec<ResourceInfo>> {
        let mut arguments = self.clone();
        arguments.selectors.all |=
            matches!(self.names.words.as_slice(), [word] if !word.contains('/'));
        let found = arguments.find(session).await?;
        if found.is_empty() {
            report_none(session.scope(self.selectors.all_namespaces));
        }
        Ok(found)
    }

    /// Returns the objects of the manifests, for `--local`.
    fn find_local(&self) -> Result<Vec<ResourceInfo>> {
        if !self.names.words.is_empty() || self.names.files.is_empty() {
            return message("you must specify resources by --filename when --local is set");
        }
        if self.selectors.has_selector() {
            return message("selectors cannot be used with --local");
        }
        let info = |document: manifest::Document| {
            let value = document.value;
            let (group, version) = api::registry::split_api_version(text_at(&value, "/apiVersion"));
            let kind = text_at(&value, "/kind");
            // Only API discovery knows the plural. It appears in messages, but in no request.
            let api = ApiResource::new(RestMapping::new(
                group,
                version,
                kind,
                kind.to_lowercase(),
                true,
            ));
            ResourceInfo::new(&api, value)
        };
        Ok(self.names.files.read()?.into_iter().map(info).collect())
    }

    /// Fails if there is only a type, without name, selector or `--all`.
    fn require_selection(&self) -> Result<()> {
        if self.selectors.has_selector() || self.selectors.all {
            return Ok(());
        }
        message("resource(s) were provided, but no name was specified")
    }

    /// Calls `callback` for each selected object of the types.
    async fn visit(
        &self,
        session: &CliSession,
        types: &[ApiResource],
        mut callback: impl FnMut(ResourceInfo),
    ) -> Result<()> {
        self.require_selection()?;
        let namespace = session.scope(self.selectors.all_namespaces);
        for api in types {
            let add = |value: Value| callback(ResourceInfo::new(api, value));
            let listed = visit_list(
                session,
                &api.resource,
                namespace,
                self.selectors.list_params(),
                add,
            )
            .await;
            listed.map_err(|error| session.connection_error(error))?;
        }
        Ok(())
    }
}

/// Tells the user that a namespace, or the cluster, has no selected object.
pub(crate) fn report_none(namespace: Option<&str>) {
    match namespace {
        Some(namespace) => report!("No resources found in {namespace} namespace."),
        None => report!("No resources found"),
    }
}

/// Takes the items out of a list.
pub(crate) fn take_items(list: &mut Value) -> Vec<Value> {
    list.get_mut("items")
        .and_then(Value::as_array_mut)
        .map(std::mem::take)
        .unwrap_or_default()
}

/// Adds `apiVersion` and `kind`, which the items of a list can lack.
pub(crate) fn set_type(item: &mut Value, resource: &RestMapping) {
    if let Value::Object(map) = item {
        map.entry("apiVersion")
            .or_insert_with(|| Value::String(resource.api_version()));
        map.entry("kind")
            .or_insert_with(|| Value::String(resource.kind.to_string()));
    }
}

/// Returns all objects and the resource version of their list. A `chunk_size` of 0 disables paging.
pub async fn list_in_chunks(
    session: &CliSession,
    resource: &RestMapping,
    namespace: Option<&str>,
    params: ListParams,
    chunk_size: u32,
) -> Result<(Vec<Value>, String)> {
    let params = ListParams {
        limit: (chunk_size > 0).then_some(chunk_size),
        ..params
    };
    let mut items = Vec::new();
    let version = visit_list(session, resource, namespace, params, |item| {
        items.push(item)
    })
    .await;
    Ok((
        items,
        version.map_err(|error| session.connection_error(error))?,
    ))
}

/// Lists objects page by page, calls `callback` for each, and returns the resource version of the list. Adds
/// `apiVersion` and `kind`, which list items do not have.
pub async fn visit_list(
    session: &CliSession,
    resource: &RestMapping,
    namespace: Option<&str>,
    mut params: ListParams,
    mut callback: impl FnMut(Value),
) -> Result<String> {
    loop {
        let mut page = session
            .client
            .list_page(resource, namespace, &params)
            .await?;
        let token = text_at(&page, "/metadata/continue").to_owned();
        for mut item in take_items(&mut page) {
            set_type(&mut item, resource);
            callback(item);
        }
        if token.is_empty() {
            return Ok(text_at(&page, "/metadata/resourceVersion").to_owned());
        }
        params.continue_token = Some(token);
    }
}

/// Values of `--dry-run`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DryRun {
    /// Not a dry run.
    #[default]
    None,
    /// Sends no write request.
    Client,
    /// The server handles the request without storing the result.
    Server,
}

// === impl DryRun ===

impl DryRun {
    /// Returns the text that dry runs add to messages.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }

    /// Returns the parameters of a write request.
    pub fn params(self) -> WriteParams {
        WriteParams {
            dry_run: self == Self::Server,
            ..WriteParams::default()
        }
    }

    /// Returns a patch with these parameters.
    pub fn patch(self, kind: PatchType, body: Value) -> Patch {
        Patch {
            params: self.params(),
            ..Patch::new(kind, body)
        }
    }
}

// === impl ResourceInfo ===

impl ResourceInfo {
    /// Returns an object of the type `api`, with the reference that its metadata give.
    pub fn new(api: &ApiResource, value: Value) -> Self {
        let key = ObjectKey::new(
            text_at(&value, "/metadata/namespace"),
            text_at(&value, "/metadata/name"),
        );
        Self {
            api: api.clone(),
            target: ObjectRef {
                resource: api.resource.clone(),
                key,
            },
            value,
        }
    }

    /// Patches the object and returns the result. With `--local` and `--dry-run=client`, only a copy is patched.
    pub async fn patch(
        &self,
        session: &CliSession,
        patch: &Patch,
        dry_run: DryRun,
    ) -> Result<Value> {
        if session.is_local && dry_run == DryRun::Server {
            return message(
                "cannot specify --local and --dry-run=server - did you mean --dry-run=client?",
            );
        }
        if !session.is_local && dry_run != DryRun::Client {
            return Ok(session.client.patch_object(&self.target, patch).await?);
        }
        let mut value = self.value.clone();
        let schemas = api::schema::builtin();
        let resource = &self.api.resource;
        let result = match (
            &patch.kind,
            schemas.type_of(&resource.group, &resource.version, &resource.kind),
        ) {
            (PatchType::Json, _) => api::patch::json(&mut value, &patch.body),
            (PatchType::Strategic, Some(id)) => {
                api::patch::strategic(schemas, id, &mut value, &patch.body)
            }
            (PatchType::Strategic, None) => {
                return message(format!(
                    "{} has no strategic merge patch; use --type merge",
                    resource.kind
                ));
            }
            _ => api::patch::merge(&mut value, &patch.body),
        };
        result
            .map(|()| value)
            .or_else(|error| message(format!("cannot apply the patch: {error}")))
    }
}
