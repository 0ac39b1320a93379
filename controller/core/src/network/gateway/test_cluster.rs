//! Objects for the tests of both translations, and the configuration that a node would get.

use gateway_core::fragment::{self, Fragment, SECRET_KEY, SECRET_TYPE};
use gateway_core::model::{Backend, Config, Listener, Protocol, Route};
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use super::hostname;
use crate::fake_cluster::FakeCluster;

/// Address of the only node.
pub const NODE: &str = "192.0.2.1";

/// Returns a cluster with a ready node, and the Service `web` with the port 80 named `http`.
pub fn cluster(controllers: &[&'static str]) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, controllers);
    let addresses = json!([{"type": "InternalIP", "address": NODE}]);
    let status =
        json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
    cluster.put(
        "nodes",
        json!({"metadata": {"name": "node"}, "status": status}),
    );
    put_service(&mut cluster, "default", "web");
    cluster
}

pub fn put_service(cluster: &mut FakeCluster, namespace: &str, name: &str) {
    let metadata = json!({"namespace": namespace, "name": name});
    cluster.put(
        "services",
        json!({"metadata": metadata, "spec": {"ports": [{"name": "http", "port": 80}]}}),
    );
}

/// Stores a TLS Secret with a new key, and returns its certificate.
pub fn put_certificate(cluster: &mut FakeCluster, namespace: &str, name: &str) -> String {
    let issued = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
    let certificate = issued.cert.pem();
    let key = issued.signing_key.serialize_pem();
    let data = json!({
        "tls.crt": ByteString(certificate.clone().into()),
        "tls.key": ByteString(key.into()),
    });
    let metadata = json!({"namespace": namespace, "name": name});
    cluster.put(
        "secrets",
        json!({"metadata": metadata, "type": "kubernetes.io/tls", "data": data}),
    );
    certificate
}

/// Lets the controllers finish, and combines the published fragments.
pub fn config(cluster: &mut FakeCluster) -> Config {
    cluster.settle();
    let decode = |secret: &Value| {
        let json: ByteString = serde_json::from_value(secret["data"][SECRET_KEY].clone()).unwrap();
        serde_json::from_slice(&json.0).unwrap()
    };
    let secrets = cluster.list("secrets");
    let fragments: Vec<Fragment> = secrets
        .iter()
        .filter(|secret| secret["type"] == SECRET_TYPE)
        .map(decode)
        .collect();
    fragment::combine(&fragments, NODE.parse().unwrap(), |_| {
        vec![([10, 42, 0, 2], 8080).into()]
    })
}

/// Returns the listeners. A virtual host with a route table gets the routes that can match its
/// requests.
fn listeners(cluster: &mut FakeCluster) -> Vec<Listener> {
    let Config {
        mut listeners,
        route_tables,
        ..
    } = config(cluster);
    for host in listeners
        .iter_mut()
        .flat_map(|listener| &mut listener.hosts)
    {
        if let (Some(table), Protocol::Http(routes) | Protocol::Https(_, routes)) =
            (&host.route_table, &mut host.protocol)
        {
            routes.clone_from(&route_tables[table]);
            routes.retain(|route| {
                route
                    .hostnames
                    .iter()
                    .all(|name| hostname::intersect(name, &host.hostname))
            });
        }
    }
    listeners
}

/// Returns one line for each virtual host: socket, hostname, certificates, and name and services of
/// each route.
pub fn served(cluster: &mut FakeCluster) -> Vec<String> {
    let describe = |name: &str, backends: &[Backend]| {
        let services: Vec<&str> = backends
            .iter()
            .map(|backend| backend.service.as_deref().unwrap_or("500"))
            .collect();
        format!(
            " {}>{}",
            name.rsplit('/').next().unwrap(),
            services.join(",")
        )
    };
    let http = |routes: &[Route]| {
        routes
            .iter()
            .map(|route| describe(&route.name, &route.backends))
            .collect::<String>()
    };
    let mut lines = Vec::new();
    for mut listener in listeners(cluster) {
        listener.hosts.sort_by(|a, b| a.hostname.cmp(&b.hostname));
        for host in listener.hosts {
            let rest = match &host.protocol {
                Protocol::Http(routes) => http(routes),
                Protocol::Https(tls, routes) => {
                    format!(" [{}]{}", tls.certificates.join(","), http(routes))
                }
                Protocol::TlsPassthrough(routes)
                | Protocol::TlsTerminate(_, routes)
                | Protocol::Tcp(routes) => routes
                    .iter()
                    .map(|route| describe(&route.name, &route.backends))
                    .collect(),
            };
            lines.push(format!("{} '{}'{rest}", listener.address, host.hostname));
        }
    }
    lines
}

/// Returns the routes of the first virtual host, which must be one for HTTP.
pub fn http_routes(cluster: &mut FakeCluster) -> Vec<Route> {
    match listeners(cluster).remove(0).hosts.remove(0).protocol {
        Protocol::Http(routes) => routes,
        other => panic!("not HTTP: {other:?}"),
    }
}
