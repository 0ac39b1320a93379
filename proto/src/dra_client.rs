//! Client of the service `DRAPlugin`. Its versions have the same messages, so one client serves all of them.

use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::dra::{
    NodePrepareResourcesRequest, NodePrepareResourcesResponse, NodeUnprepareResourcesRequest,
    NodeUnprepareResourcesResponse,
};

/// Version of the service `DRAPlugin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DraService(&'static str);

impl DraService {
    /// Returns the latest version among the `supported_versions` of a plugin's registration.
    pub fn select(supported: &[String]) -> Option<Self> {
        let mut versions = ["v1.DRAPlugin", "v1beta1.DRAPlugin"].into_iter();
        versions
            .find(|version| supported.iter().any(|it| it.as_str() == *version))
            .map(Self)
    }

    /// Calls `NodePrepareResources`.
    ///
    /// # Errors
    /// If the whole call fails. The errors of single claims are in the response.
    pub async fn prepare(
        self,
        channel: Channel,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Result<Response<NodePrepareResourcesResponse>, Status> {
        let (mut client, path) = self.method(channel, "NodePrepareResources").await?;
        client.unary(request, path, ProstCodec::default()).await
    }

    /// Calls `NodeUnprepareResources`.
    ///
    /// # Errors
    /// If the whole call fails. The errors of single claims are in the response.
    pub async fn unprepare(
        self,
        channel: Channel,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> Result<Response<NodeUnprepareResourcesResponse>, Status> {
        let (mut client, path) = self.method(channel, "NodeUnprepareResources").await?;
        client.unary(request, path, ProstCodec::default()).await
    }

    async fn method(
        self,
        channel: Channel,
        name: &str,
    ) -> Result<(Grpc<Channel>, PathAndQuery), Status> {
        let path =
            PathAndQuery::try_from(format!("/k8s.io.kubelet.pkg.apis.dra.{}/{name}", self.0))
                .map_err(|error| Status::internal(error.to_string()))?;
        let mut client = Grpc::new(channel);
        client
            .ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok((client, path))
    }
}
