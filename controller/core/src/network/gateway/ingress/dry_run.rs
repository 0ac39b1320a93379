//! Translates Ingresses without publishing them, so that `orlop why` can ask the gateway's router
//! about a request.

use std::any::TypeId;
use std::sync::Arc;

use api_typed::gateway_api::{GrpcRoute, HttpRoute};
use api_typed::object::{Object as _, TypedObject};
use api_typed::traefik::Middleware;
use gateway_core::fragment::Fragment;
use gateway_core::model::{Protocol, ServerTls};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, NetworkPolicy};
use serde_json::Value;

use super::served::Hosts;
use super::{HTTPS_PORT, Translation, host, served_ingresses};
use crate::framework::cache::{Cache, CacheSnapshot, Entry, ReadableKinds};
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults};
use crate::framework::write::ObjectRef;
use crate::network::gateway::annotations::references::References;
use crate::network::gateway::tls_cache::{TlsCache, TlsReader};

/// Work of one byte of a route, as [`api::work::charge`] measures it. This also bounds the memory
/// of the fragments.
const WORK_PER_BYTE: usize = 64;

/// Ingresses of one namespace, with the objects that they refer to. A missing one can block a
/// route, but not remove it.
pub struct IngressObjects<'a> {
    /// The Ingresses.
    pub ingresses: &'a [Arc<Ingress>],
    /// All classes.
    pub classes: &'a [Arc<IngressClass>],
    /// Backends.
    pub services: &'a [Arc<Service>],
    /// Middleware objects of Traefik.
    pub middlewares: &'a [Arc<Middleware>],
    /// Returns a Secret or ConfigMap.
    pub read: &'a dyn Fn(&ObjectRef) -> Option<Value>,
}

impl IngressObjects<'_> {
    /// Returns the fragments, as if the namespace owned all its hostnames and each had a
    /// certificate. They contain values of Secrets.
    pub fn fragments(&self, now: Timestamp) -> Vec<Fragment> {
        let mut tables = (CacheSnapshot::default(), ReadableKinds::default());
        add_table(&mut tables, self.ingresses);
        add_table(&mut tables, self.classes);
        add_table(&mut tables, self.services);
        add_table(&mut tables, self.middlewares);
        // These only decide whether an authentication server may be used.
        add_table::<Namespace>(&mut tables, &[]);
        add_table::<NetworkPolicy>(&mut tables, &[]);
        add_table::<HttpRoute>(&mut tables, &[]);
        add_table::<GrpcRoute>(&mut tables, &[]);
        let (snapshot, readable) = tables;

        // Repeat the translation until it asks for no further Secret or ConfigMap.
        let tls = TlsCache::default();
        let mut results = LiveReadResults::new();
        loop {
            let reader = tls.reader(&results, now);
            let fragments = translate(&Cache::new(&snapshot, &readable), &reader);
            let known = results.len();
            for read in tls.end(reader) {
                let LiveRead::GetObject(object) = &read else {
                    continue;
                };
                let result = match (self.read)(object) {
                    Some(document) => LiveReadResult::Document(Box::new(document)),
                    None => LiveReadResult::Absent,
                };
                results.insert(read, result);
            }
            if results.len() == known {
                return fragments;
            }
        }
    }
}

fn add_table<K: TypedObject>(
    (snapshot, readable): &mut (CacheSnapshot, ReadableKinds),
    objects: &[Arc<K>],
) {
    readable.types.insert(TypeId::of::<K>());
    for object in objects {
        snapshot
            .table_mut(TypeId::of::<K>())
            .applied(Entry::plain(Arc::clone(object)));
    }
}

fn translate(cache: &Cache, tls: &TlsReader) -> Vec<Fragment> {
    let served = served_ingresses(cache, tls, &mut |_, _| {});
    let hosts = Hosts::new(&served);
    let any_name = host(
        HTTPS_PORT,
        "",
        Protocol::Https(ServerTls::default(), Vec::new()),
    );
    let mut fragments = vec![Fragment {
        hosts: vec![any_name],
        ..Fragment::default()
    }];

    for entry in served.iter().filter(|entry| entry.fits) {
        let references = References {
            cache: *cache,
            tls,
            namespace: entry.ingress.namespace(),
        };
        let mut translation = Translation::new(entry, &hosts, references);
        translation.add_routes(None);
        api::work::charge(translation.route_bytes.saturating_mul(WORK_PER_BYTE));
        fragments.push(translation.fragment);
    }
    fragments
}
