//! Gateway options, which connect the server's cluster to other clusters.
//!
//! *Control path.* No I/O. `config::file` parses the block. Names and defaults are nats-server's
//! (`opts.go`).

use super::cluster::{Cluster, Login, RouteUrl};
use super::host_port::HostPort;
use super::tls::Tls;
use std::time::Duration;

/// The default port of a gateway URL.
pub const GATEWAY_PORT: u16 = 7222;

/// The port for gateways, and the clusters to dial.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateway {
    /// The name of this server's cluster.
    pub name: String,
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    /// The address under which other clusters reach the port.
    pub advertise: Option<HostPort>,
    /// The credentials that other clusters must present. `None` accepts any server.
    pub login: Option<Login>,
    /// Overrides the default of [`Cluster::auth_timeout`].
    pub auth_timeout: Option<Duration>,
    /// Gateway TLS is mutual: both ends present a certificate.
    pub tls: Option<Tls>,
    /// The remote clusters. The list may include this server's own cluster.
    pub gateways: Vec<RemoteGateway>,
    /// Whether to reject clusters that are not in `gateways`.
    pub rejects_unknown: bool,
    /// Number of reconnect attempts for a cluster that is not in `gateways`.
    pub connect_retries: u32,
    /// Whether to back off when redialling an unreachable cluster.
    pub connect_backoff: bool,
    /// Overrides the server-wide write deadline for gateways.
    pub write_deadline: Option<Duration>,
}

/// Another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteGateway {
    pub name: String,
    pub urls: Vec<RouteUrl>,
    /// Overrides the block's TLS settings when dialling this cluster.
    pub tls: Option<Tls>,
}

impl Gateway {
    /// Converts the gateway's authentication settings to cluster options. A route port with those
    /// options would admit the same servers as the gateway port.
    pub fn to_cluster_auth(&self) -> Cluster {
        let urls = self.gateways.iter().flat_map(|remote| &remote.urls);
        Cluster {
            login: self.login.clone(),
            auth_timeout: self.auth_timeout,
            tls: self.tls.clone(),
            routes: urls.cloned().collect(),
            ..Cluster::default()
        }
    }
}
