//! gRPC probes: the method `Check` of the [health checking
//! protocol](https://grpc.io/docs/guides/health-checking/).

use std::io;
use std::time::Duration;

use futures::FutureExt;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::GRPCAction;
use proto::health::HealthCheckRequest;
use proto::health::health_check_response::ServingStatus;
use proto::health::health_client::HealthClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::PROBE_USER_AGENT;
use super::dialer::{Dialer, authority};
use crate::unix_grpc;

/// Reason why a probe fails, with the messages of the kubelet.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("error: failed to connect service at {address:?}: {cause}")]
    Connect { address: String, cause: io::Error },
    #[error(
        "error: this server does not implement the grpc health protocol \
         (grpc.health.v1.Health): {}",
        .0.message()
    )]
    Unimplemented(Status),
    #[error("error: health rpc probe failed: {}", unix_grpc::describe(.0))]
    Rpc(Status),
    #[error("timeout: health rpc did not complete within {0:?}")]
    Timeout(Duration),
    #[error("service unhealthy (responded with {:?})", .0.as_str_name())]
    Unhealthy(ServingStatus),
}

/// Checks the health of a service.
pub(super) async fn check(
    dialer: Dialer<'_>,
    host: &str,
    port: u16,
    action: &GRPCAction,
) -> Result<(), CheckError> {
    let exchange = async {
        let channel = connect(dialer, host, port, action.mode.as_deref() == Some("TLS"))
            .await
            .map_err(|cause| CheckError::Connect {
                address: authority(host, port),
                cause,
            })?;
        let request = HealthCheckRequest {
            service: action.service.clone().unwrap_or_default(),
        };
        HealthClient::new(channel)
            .check(request)
            .await
            .map_err(|status| match status.code() {
                Code::Unimplemented => CheckError::Unimplemented(status),
                _ => CheckError::Rpc(status),
            })
    };

    let timed_out = |_| CheckError::Timeout(dialer.timeout);
    let response = tokio::time::timeout(dialer.timeout, exchange.boxed())
        .await
        .map_err(timed_out)??;
    match response.get_ref().status() {
        ServingStatus::Serving => Ok(()),
        status => Err(CheckError::Unhealthy(status)),
    }
}

async fn connect(dialer: Dialer<'_>, host: &str, port: u16, tls: bool) -> io::Result<Channel> {
    let (scheme, protocols): (_, &[&str]) = if tls {
        ("https", &["h2"])
    } else {
        ("http", &[])
    };

    // The connector hands out the open connection once, so the channel cannot reconnect.
    let mut stream = Some(TokioIo::new(dialer.connect(host, port, protocols).await?));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(
            stream
                .take()
                .ok_or_else(|| io::Error::other("the server closed the connection")),
        )
    });

    let origin = format!("{scheme}://{}", authority(host, port))
        .parse()
        .map_err(io::Error::other)?;
    // The connector ignores the endpoint's own address.
    let endpoint = Endpoint::from_static("http://pod")
        .origin(origin)
        .user_agent(PROBE_USER_AGENT)
        .map_err(io::Error::other)?;
    Ok(endpoint.connect_with_connector_lazy(connector))
}

#[cfg(test)]
mod tests {
    use hyper::server::conn::http2;
    use hyper_util::service::TowerToHyperService;
    use proto::health::HealthCheckResponse;
    use proto::health::health_server::{Health, HealthServer};
    use tonic::{Request, Response};

    use super::*;
    use crate::config::KubeletConfig;

    /// Responds with the status whose number is the name of the service.
    struct FakeHealth;

    #[tonic::async_trait]
    impl Health for FakeHealth {
        async fn check(
            &self,
            request: Request<HealthCheckRequest>,
        ) -> Result<Response<HealthCheckResponse>, Status> {
            let status = request
                .get_ref()
                .service
                .parse()
                .map_err(|_| Status::not_found("unknown service"))?;
            Ok(HealthCheckResponse { status }.into())
        }
    }

    #[tokio::test]
    async fn only_a_serving_service_is_healthy() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = TowerToHyperService::new(HealthServer::new(FakeHealth));
                let builder = http2::Builder::new(hyper_util::rt::TokioExecutor::new());
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });
        let dialer = Dialer {
            node: &KubeletConfig::new("n", "", vec![]),
            timeout: Duration::from_secs(60),
        };
        for (service, expected) in [
            ("1", "Ok"),
            ("2", "NOT_SERVING"),
            ("0", "UNKNOWN"),
            ("x", "code = NotFound"),
        ] {
            let action = GRPCAction {
                service: Some(service.into()),
                ..GRPCAction::default()
            };
            let found = format!(
                "{:?}",
                check(dialer, "127.0.0.1", port, &action)
                    .await
                    .map_err(|error| error.to_string())
            );
            assert!(found.contains(expected), "{service}: {found}");
        }
    }
}
