//! Counts the allocations of planning a request.

#![allow(clippy::expect_used, reason = "test helpers")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use apiserver_core::jwt::SigningKey;
use apiserver_core::{
    ApiServerConfig, ClusterState, IdGenerator, ParsedRequest, RequestInfo, RequestPlan,
    StateIndexes, User, bootstrap, plan_request,
};
use http::{HeaderMap, HeaderValue, Method, header};
use jiff::Timestamp;
use rand::{SeedableRng as _, rngs::StdRng};
use serde_json::json;
use store_core::Txn;
use store_core::state::StateMachine;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MAX_CREATE_ALLOCATIONS: usize = 80;
const MAX_GET_ALLOCATIONS: usize = 9;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local!(static ALLOCATIONS: Cell<usize> = const { Cell::new(0) });

struct CountingAllocator;

// SAFETY: all calls are passed on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(pointer, layout) }
    }
}

struct Cluster {
    machine: StateMachine,
    derived: StateIndexes,
    config: ApiServerConfig,
    rng: StdRng,
}

impl Cluster {
    fn new() -> Cluster {
        let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).expect("key")]);
        let machine = StateMachine::new();
        let mut rng = StdRng::seed_from_u64(1);
        let ids = &mut IdGenerator::new(&mut rng);
        let txns =
            bootstrap::bootstrap_txns(machine.snapshot(), &config, Timestamp::UNIX_EPOCH, ids);
        let mut cluster = Cluster {
            machine,
            derived: StateIndexes::default(),
            config,
            rng,
        };
        txns.iter().for_each(|txn| cluster.commit(txn));
        cluster
    }

    fn commit(&mut self, txn: &Txn) {
        let (_, events) = self.machine.commit(txn);
        self.derived.apply(events.iter().map(|event| &**event));
    }

    /// Executes a request that must succeed. Returns the allocations of parsing and planning it.
    fn allocations(&mut self, method: &Method, path: &str, body: String) -> usize {
        let user = User::from_certificate("admin", &["system:masters".into()]);
        let headers = HeaderMap::from_iter([(
            header::ACCEPT,
            HeaderValue::from_static("application/json, */*"),
        )]);
        let state = ClusterState {
            snapshot: self.machine.snapshot(),
            derived: &self.derived,
            config: &self.config,
        };
        let body = body.into();
        let before = ALLOCATIONS.get();
        let request = ParsedRequest {
            info: RequestInfo::parse(method, path, "").expect("path"),
            headers,
            body,
        };
        let ids = &mut IdGenerator::new(&mut self.rng);
        let plan = plan_request(&state, &request, &user, Timestamp::UNIX_EPOCH, ids);
        let allocations = ALLOCATIONS.get() - before;
        match plan {
            RequestPlan::Commit(commit) => self.commit(&commit.txn),
            plan => assert!(
                matches!(plan, RequestPlan::Respond(response) if response.status.is_success())
            ),
        }
        allocations
    }
}

#[test]
fn create_and_get_need_few_allocations() {
    let mut cluster = Cluster::new();
    // The first requests initialise static tables.
    let [_, (create, get)] = ["first", "second"].map(|name| {
        let data = json!({"payload": "x".repeat(1024)});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        let create = cluster.allocations(&Method::POST, CONFIG_MAPS, object.to_string());
        (create, cluster.allocations(&Method::GET, &format!("{CONFIG_MAPS}/{name}"), String::new()))
    });
    assert!(
        create <= MAX_CREATE_ALLOCATIONS && get <= MAX_GET_ALLOCATIONS,
        "create: {create}, get: {get}"
    );
}
