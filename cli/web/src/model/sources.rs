//! Collections that the page shows, and `orlop status` does not read.

pub use admin_commands::status::observation::{CLAIMS, NODES, PODS};
use admin_commands::status::observation::{Scope, Source, source};

pub const NAMESPACES: Source = Source {
    scope: Scope::Cluster,
    ..source("", "Namespace", "namespaces")
};
pub const APPS: Source = source("orlop.dev", "App", "apps");
pub const DEPLOYMENTS: Source = source("apps", "Deployment", "deployments");
pub const STATEFUL_SETS: Source = source("apps", "StatefulSet", "statefulsets");
pub const DAEMON_SETS: Source = source("apps", "DaemonSet", "daemonsets");
pub const JOBS: Source = source("batch", "Job", "jobs");
pub const CRON_JOBS: Source = source("batch", "CronJob", "cronjobs");
pub const SERVICES: Source = source("", "Service", "services");
pub const INGRESSES: Source = source("networking.k8s.io", "Ingress", "ingresses");
pub const HTTP_ROUTES: Source = source("gateway.networking.k8s.io", "HTTPRoute", "httproutes");
pub const GRPC_ROUTES: Source = source("gateway.networking.k8s.io", "GRPCRoute", "grpcroutes");
pub const IMAGES: Source = source("orlop.dev", "Image", "images");
pub const BUILDS: Source = source("orlop.dev", "Build", "builds");

/// All of the above.
pub const ADDITIONAL_SOURCES: [Source; 13] = [
    NAMESPACES,
    APPS,
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    JOBS,
    CRON_JOBS,
    SERVICES,
    INGRESSES,
    HTTP_ROUTES,
    GRPC_ROUTES,
    IMAGES,
    BUILDS,
];
