//! Model of the way of a request: through a route or a published port, and from service to service.

use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use crate::programs::{Program, Programs, State};

/// The entrances of the application, in the order of their creation.
#[derive(Default)]
pub struct Gateway {
    /// Services that publish the port. The first Service has the port.
    published: Vec<String>,
    /// Names of the Ingresses, each with its Service. All have the same host.
    routes: Vec<(String, String)>,
}

/// Reason why a request fails.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    NoEntrance,
    /// The service with this name does not answer.
    Down(String),
    /// The web service answers with errors.
    Errors,
}

impl Gateway {
    pub fn observe_service(&mut self, service: &Service, is_deleted: bool) {
        let name = service.name().to_owned();
        let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
        if is_deleted || kind != Some("LoadBalancer") {
            self.published.retain(|other| *other != name);
        } else if !self.published.contains(&name) {
            self.published.push(name);
        }
    }

    pub fn observe_ingress(&mut self, ingress: &Ingress, is_deleted: bool) {
        let name = ingress.name().to_owned();
        self.routes.retain(|(other, _)| *other != name);
        if !is_deleted && let Some(service) = backend(ingress) {
            self.routes.push((name, service.to_owned()));
        }
    }

    /// Sends a request to each endpoint. Returns the programs that served the requests.
    pub fn request<'a>(&self, programs: &'a Programs) -> Result<Vec<&'a Program>, Failure> {
        let route = self.routes.first().map(|(_, service)| service);
        let entrance = route
            .or(self.published.first())
            .ok_or(Failure::NoEntrance)?;

        let mut hosts = vec![entrance.as_str()];
        let mut served: Vec<&'a Program> = Vec::new();
        while let Some(host) = hosts.pop() {
            let endpoints = programs.endpoints(host);
            if endpoints.is_empty()
                || endpoints
                    .iter()
                    .any(|endpoint| endpoint.state != State::Answering)
            {
                let service = programs.selectors.get(host).map_or(host, String::as_str);
                return Err(Failure::Down(service.to_owned()));
            }
            for endpoint in endpoints {
                hosts.extend(endpoint.program.upstream());
                served.push(endpoint.program.as_ref());
            }
        }

        if served.iter().any(|program| program.has_wrong_password()) {
            return Err(Failure::Errors);
        }
        Ok(served)
    }

    /// Returns the counts of requests that the controller reads. Three clients see the same result.
    pub fn counts(&self, programs: &Programs) -> Value {
        let requests = json!({"total": 300, "clients": [[1, 100], [2, 100], [3, 100]]});
        let result = if self.request(programs).is_ok() {
            "successes"
        } else {
            "errors"
        };

        let mut routes = json!({});
        for (name, _) in &self.routes {
            routes[format!("Ingress/{name}")] = json!({"during": {result: requests}});
        }
        json!({"incomplete": false, "silentNodes": [], "routes": routes})
    }
}

fn backend(ingress: &Ingress) -> Option<&str> {
    let rule = ingress.spec.as_ref()?.rules.as_ref()?.first()?;
    let path = rule.http.as_ref()?.paths.first()?;
    Some(path.backend.service.as_ref()?.name.as_str())
}
