//! Finds the API servers in the EndpointSlices of `default/kubernetes`.

use std::net::SocketAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;

/// Returns the ready endpoints as sorted `HOST:PORT`.
pub fn addresses<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> Vec<String> {
    let mut servers = Vec::new();
    for slice in slices {
        let port = slice
            .ports
            .iter()
            .flatten()
            .find_map(|port| u16::try_from(port.port?).ok());
        let Some(port) = port else { continue };

        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                .unwrap_or(true);
            if !ready {
                continue;
            }
            for address in &endpoint.addresses {
                if let Ok(ip) = address.parse() {
                    servers.push(SocketAddr::new(ip, port).to_string());
                }
            }
        }
    }

    servers.sort_unstable();
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_the_ready_endpoints() {
        let slice = serde_json::json!({
            "addressType": "IPv4",
            "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}],
            "endpoints": [
                {"addresses": ["10.0.0.3"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                {"addresses": ["10.0.0.1"], "conditions": {}},
                {"addresses": ["fd00::1"], "conditions": {}},
            ],
        });
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        assert_eq!(
            addresses([&slice].into_iter()),
            ["10.0.0.1:6443", "10.0.0.3:6443", "[fd00::1]:6443"]
        );
    }
}
