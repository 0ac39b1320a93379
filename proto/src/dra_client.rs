//! Methods of the service `DRAPlugin`. Its versions have the same messages.

use crate::Method;
use crate::dra::{
    NodePrepareResourcesRequest, NodePrepareResourcesResponse, NodeUnprepareResourcesRequest,
    NodeUnprepareResourcesResponse,
};

/// Version of the service `DRAPlugin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DraService {
    /// `v1.DRAPlugin`.
    V1,
    /// `v1beta1.DRAPlugin`.
    V1beta1,
}

impl DraService {
    /// Returns the latest version among the `supported_versions` of a plugin's registration.
    pub fn select(supported: &[String]) -> Option<Self> {
        let versions = [("v1.DRAPlugin", Self::V1), ("v1beta1.DRAPlugin", Self::V1beta1)];
        let latest = versions.into_iter().find(|(name, _)| supported.iter().any(|it| it.as_str() == *name));
        latest.map(|(_, version)| version)
    }

    /// Returns `NodePrepareResources`. The errors of single claims are in its response.
    pub fn prepare(self) -> Method<NodePrepareResourcesRequest, NodePrepareResourcesResponse> {
        Method::new(match self {
            Self::V1 => "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
            Self::V1beta1 => "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        })
    }

    /// Returns `NodeUnprepareResources`. The errors of single claims are in its response.
    pub fn unprepare(self) -> Method<NodeUnprepareResourcesRequest, NodeUnprepareResourcesResponse> {
        Method::new(match self {
            Self::V1 => "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
            Self::V1beta1 => "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
        })
    }
}
