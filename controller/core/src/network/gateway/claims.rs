//! Claims of hostnames and ports in one reconcile: decides them, removes what is refused, and tells
//! both sides.
//!
//! An object *claims* each hostname and port that it wants to serve. If claims conflict, their
//! *rank* decides. The *record* of an object lists its granted and refused claims.
//!
//! The controllers of Ingress and Gateway API learn each other's claims from the records in the
//! Secrets that they publish (docs/adr/042-hostname-owners.md).

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::{Object as _, TypedObject};
use gateway_core::fragment::{Address, Attachment, Fragment, Source};
use gateway_core::hostname_users::{self, INGRESSES};
use gateway_core::model::Protocol;
use gateway_core::ownership::{
    Claim, Claimant, Conflict, Name, Owners, RECORD_ANNOTATION, Record, SHARE_ANNOTATION,
};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::framework::plan::InvolvedObject;

/// Maximum size of the names that one object claims, in bytes of its record. Annotations can have
/// 256 KiB.
const MAX_RECORD_BYTES: usize = 200 * 1024;
/// Upper bound for the size of a claim in a record without its hostname, in bytes.
const CLAIM_BYTES: usize = 155;
/// Maximum size of the value of [`SHARE_ANNOTATION`], in bytes.
const MAX_SHARE_BYTES: usize = 4096;
/// Maximum number of conflicts that an event names, for each side.
const MAX_REPORTED: usize = 3;

/// Claims of all objects.
pub struct Claims {
    owners: Owners,
    /// Names of the Secrets that a version without records has published. They end with the UID of
    /// their object.
    unrecorded: Vec<String>,
    /// Messages about refused claims, by the UID of the owner.
    notices: BTreeMap<String, BTreeSet<String>>,
    /// Granted hostnames in the stored records, by the UID of their object.
    stored: BTreeMap<String, Vec<Claim>>,
    /// Objects that have claimed names in this reconcile and are not published yet, by UID.
    pending: BTreeMap<String, Pending>,
    /// Earliest time of each port in [`Record::ports_since`].
    ports_since: BTreeMap<u16, i64>,
    /// Time of the reconcile, in seconds since 1970.
    now: i64,
}

struct Pending {
    object: InvolvedObject,
    source: Source,
    record: Record,
    refusals: BTreeSet<String>,
    bytes: usize,
}

/// Reason why an object does not get a name.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "{0} is not served, because it belongs to {1}; its annotation {SHARE_ANNOTATION} can \
         allow this namespace"
    )]
    Foreign(Name, String),
    #[error(
        "{0} is not served, because {1} uses it with another protocol; choose another port, or \
         use a load balancer pool"
    )]
    Protocol(Name, String),
    #[error(
        "{0} is not served on a port on which {1} has it; Ingresses and Gateways cannot share \
         it, so remove it from one"
    )]
    Kind(Name, String),
    #[error("some hostnames are not served, because the object has too many; split it")]
    TooMany,
}

/// Removes refused hostnames from routes, and drops the routes that have no hostname left. A route
/// that never had a hostname is checked with the empty string.
pub fn remove_hostnames(attachment: &mut Attachment, is_refused: impl Fn(&str) -> bool) {
    let is_kept = |hostnames: &mut Vec<String>| {
        if hostnames.is_empty() {
            return !is_refused("");
        }
        hostnames.retain(|hostname| !is_refused(hostname));
        !hostnames.is_empty()
    };
    attachment
        .routes
        .retain_mut(|route| is_kept(&mut route.hostnames));
    attachment
        .stream_routes
        .retain_mut(|route| is_kept(&mut route.hostnames));
}

// === impl Claims ===

impl Claims {
    /// Reads the records in the Secrets with fragments.
    pub fn new<'a>(secrets: impl Iterator<Item = &'a ObjectMeta>, now: i64) -> Self {
        let mut ports_since = BTreeMap::<u16, i64>::new();
        let mut owners = Owners::default();
        let mut unrecorded = Vec::new();
        let mut stored = BTreeMap::new();
        let mut notices = BTreeMap::<String, BTreeSet<String>>::new();
        for secret in secrets {
            // Error ignored: the Secret is handled like one without a record.
            let record = secret
                .annotation(RECORD_ANNOTATION)
                .and_then(|json| serde_json::from_str::<Record>(json).ok());
            let Some(record) = record else {
                unrecorded.extend(secret.name.clone());
                continue;
            };

            owners.add(&record);
            for &(port, since) in &record.ports_since {
                ports_since
                    .entry(port)
                    .and_modify(|earliest| *earliest = since.min(*earliest))
                    .or_insert(since);
            }
            for (name, owner) in &record.refused {
                let notice = format!(
                    "{} asks for {name} too, and does not get it",
                    record.claimant.description
                );
                notices.entry(owner.clone()).or_default().insert(notice);
            }
            let held = record.held.into_iter().map(|(claim, _)| claim);
            stored.insert(
                record.claimant.uid,
                held.filter(|claim| matches!(claim.name, Name::Hostname(_)))
                    .collect(),
            );
        }

        Self {
            owners,
            unrecorded,
            notices,
            stored,
            pending: BTreeMap::new(),
            ports_since,
            now,
        }
    }

    /// Claims a name for an object with this metadata.
    ///
    /// # Errors
    ///
    /// Fails if the name conflicts with another object, or this object has too many claims.
    pub fn claim(
        &mut self,
        object: &InvolvedObject,
        source: &Source,
        meta: &ObjectMeta,
        claim: Claim,
    ) -> Result<(), Refusal> {
        let is_hostname = matches!(claim.name, Name::Hostname(_));
        if !is_hostname && !claim.is_on_nodes() {
            return Ok(());
        }

        let pending = self
            .pending
            .entry(object.uid.clone())
            .or_insert_with(|| Pending::new(object, source, meta));
        if pending.record.held.iter().any(|(held, _)| *held == claim) {
            return Ok(());
        }

        let bytes = match &claim.name {
            Name::Hostname(hostname) | Name::TlsWildcard(hostname) => CLAIM_BYTES + hostname.len(),
            Name::Port(..) | Name::OtherHostnames(_) => CLAIM_BYTES,
        };
        if pending.bytes + bytes > MAX_RECORD_BYTES {
            pending.refusals.insert(Refusal::TooMany.to_string());
            return Err(Refusal::TooMany);
        }

        // The age of an object counts only for what it had before the upgrade: an old object can be
        // edited.
        let is_upgraded = self
            .unrecorded
            .iter()
            .any(|name| name.ends_with(&object.uid));
        let rank = if is_upgraded {
            source.created
        } else {
            self.owners.next_rank().max(source.created)
        };

        match self.owners.claim(&pending.record.claimant, &claim, rank) {
            Ok(rank) => {
                pending.bytes += bytes;
                pending.record.held.push((claim, rank));
                Ok(())
            }
            Err(conflict) => {
                let name = claim.name.clone();
                let (refusal, owner) = match conflict {
                    Conflict::Namespace(owner) => {
                        (Refusal::Foreign(name, owner.description), owner.uid)
                    }
                    Conflict::Protocol(owner) => {
                        (Refusal::Protocol(name, owner.description), owner.uid)
                    }
                    Conflict::Kind(owner) => (Refusal::Kind(name, owner.description), owner.uid),
                };
                if pending.record.refused.insert((claim.name, owner)) {
                    pending.bytes += bytes;
                }
                pending.refusals.insert(refusal.to_string());
                Err(refusal)
            }
        }
    }

    /// Claims the hostnames that an object has held and still names, but has not claimed in this
    /// reconcile because it cannot serve them. Otherwise a passing fault would give them to a
    /// namespace that waits for them.
    pub fn keep<'a, K: TypedObject>(
        &mut self,
        object: &K,
        source: &Source,
        hostnames: impl Iterator<Item = &'a str>,
    ) {
        let Some(stored) = self.stored.remove(object.uid()) else {
            return;
        };
        let mut missing: BTreeSet<Name> = hostnames
            .map(|hostname| Name::Hostname(hostname.to_owned()))
            .collect();
        if let Some(Pending { record, .. }) = self.pending.get(object.uid()) {
            let held = record.held.iter().map(|(claim, _)| &claim.name);
            for name in held.chain(record.refused.iter().map(|(name, _)| name)) {
                missing.remove(name);
            }
        }

        let involved = InvolvedObject::new(object);
        for claim in stored
            .into_iter()
            .filter(|claim| missing.contains(&claim.name))
        {
            // A refusal is reported with the others.
            let _ = self.claim(
                &involved,
                source,
                object.metadata(),
                Claim {
                    port: None,
                    ..claim
                },
            );
        }
    }

    /// Claims the names in the fragment of an Ingress, and removes the virtual hosts and routes of
    /// those that are refused. Returns `false` if that leaves none of its virtual hosts.
    pub fn restrict_ingress(&mut self, ingress: &Ingress, fragment: &mut Fragment) -> bool {
        let object = InvolvedObject::new(ingress);
        let had_hosts = !fragment.hosts.is_empty();
        let Fragment {
            source,
            hosts,
            attachments,
            ..
        } = fragment;

        let mut served = BTreeSet::new();
        hosts.retain_mut(|host| {
            let mut names =
                Name::of_host(&host.host.hostname, host.port, &host.host.protocol).into_iter();
            let is_granted = names.all(|name| {
                let claim = Claim {
                    name,
                    gateway: None,
                    address: Address::All,
                    port: Some(host.port),
                };
                self.claim(&object, source, &ingress.metadata, claim)
                    .is_ok()
            });
            host.host.users = vec![ingress.namespace().to_owned()];
            // With TLS, a virtual host has certificates and a client policy, which are not for
            // other namespaces.
            if matches!(host.host.protocol, Protocol::Http(_)) {
                host.host.users.push(INGRESSES.to_owned());
            }
            if is_granted {
                served.insert(host.host.hostname.clone());
            }
            is_granted
        });

        let entries = ingress
            .spec
            .iter()
            .flat_map(|spec| spec.tls.iter().flatten());
        for wildcard in entries
            .flat_map(|tls| tls.hosts.iter().flatten())
            .filter(|host| host.starts_with('*'))
        {
            let name = Name::TlsWildcard(wildcard.clone());
            let claim = Claim {
                name,
                gateway: None,
                address: Address::All,
                port: None,
            };
            // A refusal is reported with the others.
            let _ = self.claim(&object, source, &ingress.metadata, claim);
        }

        for attachment in attachments {
            if !attachment.route_tables.is_empty() {
                remove_hostnames(attachment, |hostname| !served.contains(hostname));
            }
            // The id of a refused host now refers to the virtual host of the name's owner.
            attachment
                .hosts
                .retain(|id| hosts.iter().any(|host| host.id == *id));
        }
        !had_hosts || !hosts.is_empty()
    }

    /// Returns the objects that have claimed names, and have not been published.
    pub fn unpublished(&self) -> Vec<(InvolvedObject, Source)> {
        self.pending
            .values()
            .map(|pending| (pending.object.clone(), pending.source.clone()))
            .collect()
    }

    /// Adds the hostnames of an object to its fragment, and the conflicts to its problems. Returns
    /// its record as JSON.
    pub fn finish(
        &mut self,
        uid: &str,
        fragment: &mut Fragment,
        problems: &mut Vec<String>,
    ) -> String {
        let Some(Pending {
            mut record,
            refusals,
            ..
        }) = self.pending.remove(uid)
        else {
            return "{}".to_owned();
        };
        problems.extend(refusals.into_iter().take(MAX_REPORTED));
        problems.extend(
            self.notices
                .remove(uid)
                .into_iter()
                .flatten()
                .take(MAX_REPORTED),
        );

        for (claim, rank) in record.held.iter().filter(|(claim, _)| claim.is_on_nodes()) {
            if let Name::Hostname(hostname) = &claim.name {
                let server = match &claim.gateway {
                    Some(uid) => hostname_users::gateway(uid),
                    None => INGRESSES.to_owned(),
                };
                let users = fragment.hostname_users.entry(hostname.clone()).or_default();
                users.extend([record.claimant.namespace.clone(), server]);
                // A guest is served with the certificate of the wildcard that is shared with it.
                if claim.gateway.is_none()
                    && let Some(owner) = self.owners.older_ingress_wildcard(hostname, *rank)
                {
                    users.extend([owner.namespace.clone()]);
                }
            }
        }

        let on_nodes = fragment
            .hosts
            .iter()
            .filter(|host| !matches!(host.address, Address::Floating(_)));
        let ports: BTreeSet<u16> = on_nodes.map(|host| host.port).collect();
        for port in ports {
            let since = self.ports_since.get(&port).copied().unwrap_or(self.now);
            record.ports_since.push((port, since));
        }

        // Cannot fail: it has no maps.
        serde_json::to_string(&record).unwrap_or_default()
    }
}

// === impl Pending ===

impl Pending {
    fn new(object: &InvolvedObject, source: &Source, meta: &ObjectMeta) -> Self {
        let shared_with = meta
            .annotation(SHARE_ANNOTATION)
            .filter(|text| text.len() <= MAX_SHARE_BYTES);
        let claimant = Claimant {
            uid: object.uid.clone(),
            namespace: object.namespace.clone(),
            description: format!("{} {}/{}", object.kind, object.namespace, object.name),
            shared_with: shared_with.unwrap_or_default().to_owned(),
        };
        let mut refusals = BTreeSet::new();
        if shared_with != meta.annotation(SHARE_ANNOTATION) {
            refusals.insert(format!(
                "{SHARE_ANNOTATION} is ignored: it has more than {MAX_SHARE_BYTES} bytes"
            ));
        }
        let record = Record {
            claimant,
            ..Record::default()
        };
        Self {
            object: object.clone(),
            source: source.clone(),
            record,
            refusals,
            bytes: 0,
        }
    }
}

#[cfg(test)]
mod tests;
