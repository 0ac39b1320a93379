//! Connections through the tunnel of a node: exec, attach, logs, port-forward and proxy, with
//! validated parameters.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::log_search::NodeSearch;

/// Connection that the server opens through the tunnel of `node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectPlan {
    /// The node that serves the connection.
    pub node: String,
    /// The namespace of the pod.
    pub namespace: String,
    /// The name of the pod. For a node proxy, the name of the node.
    pub name: String,
    /// The uid of the pod.
    pub uid: String,
    /// The kind of connection, with its parameters.
    pub stream: ConnectKind,
}

/// Kind of a connection, with its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectKind {
    /// A new process in a container.
    Exec {
        /// The container.
        container: String,
        /// The command and its arguments.
        command: Vec<String>,
        /// Standard streams to attach.
        streams: StdioFlags,
    },
    /// The streams of a container's main process.
    Attach {
        /// The container.
        container: String,
        /// Standard streams to attach.
        streams: StdioFlags,
    },
    /// A container's log.
    Logs(PodLogOptions),
    /// A search in logs, which goes to all nodes.
    LogSearch(Box<LogSearchPlan>),
    /// TCP connections to ports of the pod.
    PortForward {
        /// Ports from the query. Empty if the client sends them in the stream.
        ports: Vec<u16>,
    },
    /// A proxied HTTP request.
    Proxy(ProxyRequest),
}

/// Search in the logs of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSearchPlan {
    /// The query that is sent to each node.
    pub search: NodeSearch,
    /// Nodes to ask.
    pub nodes: BTreeSet<String>,
    /// Nodes whose names the caller may see; `None` if the caller may see all nodes.
    pub visible_nodes: Option<BTreeSet<String>>,
    /// Whether the range begins before the time for which nodes keep logs.
    pub exceeds_retention: bool,
}

/// A proxied HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyRequest {
    /// The server that handles the request.
    pub backend: ProxyBackend,
    /// Path and query, with a leading slash.
    pub target: String,
    /// The path under which the client sees the backend's root.
    pub prefix: String,
}

/// Backend of a proxied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProxyBackend {
    /// The node's agent.
    Agent,
    /// An address in the node's network.
    Address {
        /// Whether to use TLS. The certificate is not verified.
        tls: bool,
        /// The address.
        ip: IpAddr,
        /// The port.
        port: u16,
    },
}

/// Standard streams to attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StdioFlags {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
    /// A terminal. Standard error is part of standard output.
    pub tty: bool,
}

/// Options of a log request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodLogOptions {
    /// The container.
    pub container: String,
    /// Send new lines as they are written.
    pub follow: bool,
    /// The log of the container's previous run.
    pub previous: bool,
    /// Only lines that are newer than this.
    pub since_seconds: Option<i64>,
    /// Only lines after this time (RFC 3339).
    pub since_time: Option<String>,
    /// Only this many lines from the end.
    pub tail_lines: Option<i64>,
    /// Start each line with its timestamp.
    pub timestamps: bool,
    /// Maximum number of bytes.
    pub limit_bytes: Option<i64>,
}
