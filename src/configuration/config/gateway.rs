//! How the server's cluster is joined with other clusters.
//!
//! *Control path.* Pure. `config::file` reads the block. Names and defaults are nats-server's
//! (`opts.go`).

use super::cluster::{Cluster, Login, RouteUrl};
use super::host_port::HostPort;
use super::tls::Tls;
use std::time::Duration;

/// The port of a gateway whose URL has none.
pub const GATEWAY_PORT: u16 = 7222;

/// The port for gateways, and the clusters to dial.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateway {
    /// The name of this server's cluster.
    pub name: String,
    /// An address or a name. Empty for all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    /// The address under which other clusters reach the port.
    pub advertise: Option<HostPort>,
    /// The login that other clusters must give. `None` lets every server in.
    pub login: Option<Login>,
    /// Instead of the default of [`Cluster::auth_timeout`].
    pub auth_timeout: Option<Duration>,
    /// Both ends show a certificate.
    pub tls: Option<Tls>,
    /// The list may have this cluster too.
    pub gateways: Vec<RemoteGateway>,
    /// Only the clusters in `gateways` get links.
    pub rejects_unknown: bool,
    /// How often a cluster that is not in `gateways` is dialled again.
    pub connect_retries: u32,
    /// The pause between dials grows while a cluster does not answer.
    pub connect_backoff: bool,
    /// Instead of the server's.
    pub write_deadline: Option<Duration>,
}

/// Another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteGateway {
    pub name: String,
    pub urls: Vec<RouteUrl>,
    /// For dials, instead of the block's.
    pub tls: Option<Tls>,
}

impl Gateway {
    /// The options of a cluster whose route port lets in the same servers as the gateway port.
    pub fn admission(&self) -> Cluster {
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
