//! Publishes fragments of the gateway's configuration for the nodes, each in a Secret.
//!
//! A *fragment* is the part of the configuration that comes from one object, its *source*. Every
//! reconcile translates all objects. It writes the Secrets that changed, and deletes the Secrets
//! whose source was not published again.

use std::collections::BTreeMap;

use api_typed::object::{Object as _, TypedObject};
use gateway_core::fragment::{Fragment, NAMESPACE, SECRET_KEY, SECRET_TYPE, Source};
use gateway_core::ownership::RECORD_ANNOTATION;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::claims::Claims;
use super::expressions::{Budget, CostError};
use super::tls_cache::{TlsCache, TlsReader};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{
    EventInfo, InvolvedObject, LiveRead, LiveReadResult, Plan, PlannedWrite, create, delete,
    merge_patch_at_revision,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::MetadataChange;
use crate::framework::write::RestMapping;

/// Annotation of a Secret with a fragment: the object that it was translated from, for readers.
const SOURCE: &str = "orlop.dev/gateway-source";
/// Annotation of a Secret with a fragment: hash of the fragment and its problems.
const HASH: &str = "orlop.dev/gateway-hash";
/// Maximum size of a fragment in bytes, which is the size limit of a Secret.
pub const MAX_BYTES: usize = 1024 * 1024;
/// Maximum time until the validity of certificates is checked again. Timers do not follow the wall
/// clock.
const MAX_WAIT_SECONDS: i64 = 60 * 60;
/// Start of the names of the Secrets of all controllers that publish fragments.
const COMMON_PREFIX: &str = "orlop-";
/// Maximum of [`bytes_on_node`] for all objects of a kind in a namespace. All namespaces share the
/// memory of the gateway.
const MAX_BYTES_PER_NAMESPACE: usize = 16 * 1024 * 1024;

/// State of a controller that publishes fragments. Such a controller has a single key, and
/// translates all its objects in each reconcile.
pub struct Publisher {
    /// Start of the names of its Secrets. The uid of the source follows.
    prefix: &'static str,
    tls: TlsCache,
}

/// Writes of one reconcile.
pub struct Publication<'a> {
    prefix: &'static str,
    /// Secrets that were published before, and not again so far, by name.
    previous: BTreeMap<&'a str, &'a ObjectMeta>,
    /// Sum of [`bytes_on_node`] of the published fragments, by namespace and kind.
    used_bytes: BTreeMap<(String, String), usize>,
    expressions: Budget,
    writes: Vec<PlannedWrite>,
    /// Hostnames and ports of the objects. [`Publication::publish`] stores and reports the claims
    /// of its object.
    pub claims: Claims,
}

/// Returns the only key of a controller that publishes fragments.
pub fn only_key() -> Vec<Key> {
    vec![Key::cluster("all")]
}

/// Limit that a fragment exceeds.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SizeError {
    #[error("its configuration has {0} bytes, more than {MAX_BYTES}; split the object")]
    Object(usize),
    #[error(
        "the objects of this kind in the namespace need more than {MAX_BYTES_PER_NAMESPACE} \
         bytes of configuration on each node; remove some, or move them to another namespace"
    )]
    Namespace,
    #[error(transparent)]
    Expressions(#[from] CostError),
}

/// Returns the source of the fragment of an object, which is also its rank among objects that
/// conflict.
pub fn source<K: TypedObject>(object: &K) -> Source {
    Source {
        created: object.creation_timestamp().as_second(),
        namespace: object.namespace().to_owned(),
        name: object.name().to_owned(),
        kind: K::kind(&()).into_owned(),
        api_version: K::api_version(&()).into_owned(),
        uid: object.uid().to_owned(),
    }
}

/// Returns all objects of a kind, the oldest first. In this order, a new object cannot push another
/// one over a limit.
pub fn by_age<'a, K: TypedObject>(cache: &Cache<'a>) -> Vec<&'a K> {
    let mut objects: Vec<&K> = cache.all::<K>().map(AsRef::as_ref).collect();
    objects.sort_by_key(|object| object.creation_timestamp());
    objects
}

/// Returns the size of a fragment in the configuration of a node, where each virtual host and route
/// table has a copy of its routes. `encoded` is the length of the fragment as JSON.
fn bytes_on_node(fragment: &Fragment, encoded: usize) -> usize {
    let mut bytes = encoded;
    for attachment in &fragment.attachments {
        let routes = serde_json::to_vec(&(&attachment.routes, &attachment.stream_routes))
            .unwrap_or_default();
        // The first copy is part of `encoded`.
        let copies = attachment.hosts.len() + attachment.route_tables.len();
        bytes += routes.len() * copies.saturating_sub(1);
    }
    bytes
}

fn hash(json: &[u8], problems: &str) -> String {
    hex::encode(
        Sha256::new()
            .chain_update(json)
            .chain_update(problems)
            .finalize(),
    )
}

/// Whether the fragment in a Secret was published with problems. The last event of its source names
/// them.
pub fn has_problems(secret: &Secret) -> bool {
    let json = secret.data.as_ref().and_then(|data| data.get(SECRET_KEY));
    let (Some(json), Some(published)) = (json, secret.annotation(HASH)) else {
        return false;
    };

    // The published hash includes the problems, so it differs from the hash without problems.
    hash(&json.0, "") != published
}

fn namespace_and_kind(fragment: &Fragment) -> (String, String) {
    (
        fragment.source.namespace.clone(),
        fragment.source.kind.clone(),
    )
}

// === impl Publisher ===

impl Publisher {
    /// Creates the state of a controller whose Secrets have names with this prefix.
    pub fn new(prefix: &'static str) -> Self {
        Self {
            prefix,
            tls: TlsCache::default(),
        }
    }

    /// Returns the keys to reconcile after a change of any object.
    pub fn keys(&self, change: &MetadataChange<'_>) -> Vec<Key> {
        // The Secrets of the other controller have claims too.
        let is_published = change.resource.is::<Secret>()
            && change.object.namespace == NAMESPACE
            && change.object.name.starts_with(COMMON_PREFIX);
        if self.tls.record_change(change) || is_published {
            only_key()
        } else {
            Vec::new()
        }
    }

    /// Returns the plan with the writes of `translate`. It also deletes the fragments that were not
    /// published again.
    pub fn plan(
        &self,
        cx: &Context,
        translate: impl FnOnce(&TlsReader, &mut Publication<'_>),
    ) -> Plan {
        let list = LiveRead::List(RestMapping::of::<Secret>(), NAMESPACE.to_owned());
        let Some(LiveReadResult::Listed(secrets)) = cx.live_reads.get(&list) else {
            let changed = if cx.live_reads.is_empty() {
                self.tls.begin()
            } else {
                Vec::new()
            };
            return Plan::with_live_reads([vec![list], changed].concat());
        };

        let named = secrets
            .iter()
            .filter_map(|meta| Some((meta.name.as_deref()?, meta)));
        let previous = named.filter(|(name, meta)| {
            name.starts_with(self.prefix) && meta.annotation(HASH).is_some()
        });
        let mut publication = Publication {
            claims: Claims::new(
                secrets
                    .iter()
                    .filter(|meta| meta.annotation(HASH).is_some()),
                cx.now.as_second(),
            ),
            prefix: self.prefix,
            previous: previous.collect(),
            used_bytes: BTreeMap::new(),
            expressions: Budget::default(),
            writes: Vec::new(),
        };

        let tls = self.tls.reader(cx.live_reads, cx.now);
        translate(&tls, &mut publication);
        // An object keeps its hostnames while it has nothing to serve.
        for (object, source) in publication.claims.unpublished() {
            // An empty fragment exceeds no limit of its own.
            let _ = publication.publish(
                &object,
                &Fragment {
                    source,
                    ..Fragment::default()
                },
                Vec::new(),
            );
        }

        let requeue_at = tls
            .next_change()
            .map(|time| time.min(add_seconds(cx.now, MAX_WAIT_SECONDS)));
        let missing = self.tls.end(tls);
        if !missing.is_empty() {
            return Plan::with_live_reads(missing);
        }

        let Publication {
            previous,
            mut writes,
            ..
        } = publication;
        writes.extend(previous.into_values().map(delete::<Secret>));
        // One step, so that a write that is refused does not keep back those for other objects.
        let mut plan = Plan {
            has_next_stage: !writes.is_empty(),
            requeue_at,
            ..Plan::default()
        };
        plan.push_parallel(writes);
        plan
    }
}

// === impl Publication ===

impl Publication<'_> {
    /// Adds other writes.
    pub fn write(&mut self, writes: impl IntoIterator<Item = PlannedWrite>) {
        self.writes.extend(writes);
    }

    /// Whether an object that was not published in this reconcile still has a fragment.
    pub fn was_published(&self, uid: &str) -> bool {
        self.previous
            .contains_key(&*format!("{}{uid}", self.prefix))
    }

    /// Returns a fragment as JSON and the next value of its `used_bytes`, or the limit that it
    /// exceeds. The fragments that are already published count too.
    fn encode(&self, fragment: &Fragment) -> Result<(Vec<u8>, usize), SizeError> {
        // Cannot fail: all keys of its maps are strings.
        let json = serde_json::to_vec(fragment).unwrap_or_default();
        let size = json.len();
        if size > MAX_BYTES {
            return Err(SizeError::Object(size));
        }

        let earlier = self
            .used_bytes
            .get(&namespace_and_kind(fragment))
            .copied()
            .unwrap_or(0);
        let used_bytes = earlier + bytes_on_node(fragment, size);
        if used_bytes > MAX_BYTES_PER_NAMESPACE {
            return Err(SizeError::Namespace);
        }
        Ok((json, used_bytes))
    }

    /// Publishes the fragment of an object, and reports `problems` in an event whenever they or the
    /// fragment change.
    ///
    /// # Errors
    /// Fails if the fragment exceeds a limit. An empty fragment is then published instead. If only
    /// its regular expressions exceed their limit, its routes respond with status 503.
    pub fn publish(
        &mut self,
        object: &InvolvedObject,
        fragment: &Fragment,
        mut problems: Vec<String>,
    ) -> Result<(), SizeError> {
        let mut fragment = fragment.clone();
        let record = self
            .claims
            .finish(&object.uid, &mut fragment, &mut problems);
        let admitted = self.expressions.admit(&mut fragment);
        if let Err(error) = &admitted {
            problems.push(error.to_string());
        }

        match self.encode(&fragment) {
            Ok((json, used_bytes)) => {
                self.used_bytes
                    .insert(namespace_and_kind(&fragment), used_bytes);
                self.write_secret(object, "", json, &record, &problems);
                admitted.map_err(SizeError::from)
            }
            Err(problem) => {
                problems.push(format!("nothing is served: {problem}"));
                self.write_secret(object, "", b"{}".to_vec(), &record, &problems);
                Err(problem)
            }
        }
    }

    /// Checks that a fragment can be published.
    ///
    /// # Errors
    /// The limit that it exceeds.
    pub fn check_size(&self, fragment: &Fragment) -> Result<(), SizeError> {
        self.encode(fragment)?;
        Ok(())
    }

    /// Reports in one event why an object is not served. For [`Publication::was_published`], it has
    /// no fragment.
    pub fn report_unserved(&mut self, object: &InvolvedObject, problem: String) {
        self.write_secret(object, "-unserved", b"{}".to_vec(), "{}", &[problem]);
    }

    /// Adds the write of an object's Secret, whose name ends with `suffix`, unless that is up to
    /// date.
    fn write_secret(
        &mut self,
        object: &InvolvedObject,
        suffix: &str,
        json: Vec<u8>,
        record: &str,
        problems: &[String],
    ) {
        let problems = problems.join("; ");
        let hash = hash(&json, &problems);
        let name = format!("{}{}{suffix}", self.prefix, object.uid);
        let previous = self.previous.remove(&*name);
        let is_unchanged = previous.is_some_and(|meta| meta.annotation(HASH) == Some(&hash));
        if is_unchanged
            && previous.and_then(|meta| meta.annotation(RECORD_ANNOTATION)) == Some(record)
        {
            return;
        }

        let source = format!("{}/{}/{}", object.kind, object.namespace, object.name);
        let annotations = json!({SOURCE: source, HASH: hash, RECORD_ANNOTATION: record});
        let secret = json!({
            "metadata": {"namespace": NAMESPACE, "name": name, "annotations": annotations},
            "type": SECRET_TYPE,
            "data": {SECRET_KEY: ByteString(json)},
        });
        let mut write = match previous {
            Some(meta) => merge_patch_at_revision::<Secret>(meta, None, secret),
            None => create::<Secret>(Some(NAMESPACE), secret),
        };

        if !problems.is_empty() && !is_unchanged {
            write = write.on_success(EventInfo::warning(object, "InvalidConfiguration", problems));
        }
        let failure = EventInfo::warning(
            object,
            "FailedPublish",
            "cannot publish the configuration for the nodes: ",
        );
        self.writes.push(write.on_failure(failure));
    }
}
