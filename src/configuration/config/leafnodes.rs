//! Leaf node options: the listener, and the remotes to dial.
//!
//! *Control path.* No I/O. `config::file` parses the block. Names and defaults are nats-server's
//! (`opts.go`), except for `max_pending` and `max_interest`.

use super::cluster::{Compression, Login, split_url};
use super::host_port::{HostPort, host_port};
use super::tls::Tls;
use crate::model::{Auth, Secret};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// The default port of a remote URL.
const DEFAULT_LEAF_PORT: u16 = 7422;
const SECOND: Duration = Duration::from_secs(1);

/// The port for leaf nodes, and the servers to dial as a leaf node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leafnodes {
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose. `None` disables the listener.
    pub port: Option<u16>,
    /// The address under which leaf nodes reach the port.
    pub advertise: Option<HostPort>,
    /// Whether to withhold this server's address from leaf nodes.
    pub no_advertise: bool,
    pub tls: Option<Tls>,
    /// The users of the block. If `None`, leaf nodes authenticate as clients do.
    pub auth: Option<Auth>,
    /// The account of accepted leaf nodes, if the server asks for no credentials.
    pub account: AccountId,
    pub auth_timeout: Duration,
    /// The oldest version of nats-server that is accepted.
    pub min_version: Option<[u32; 3]>,
    /// Applies to accepted leaf nodes. Each remote has its own setting.
    pub compression: Compression,
    /// Whether to keep each leaf node's subscriptions from propagating to the other leaf nodes.
    pub isolates_interest: bool,
    /// Overrides the server-wide write deadline for leaf nodes.
    pub write_deadline: Option<Duration>,
    /// Maximum bytes of messages queued for one connection.
    pub max_pending: usize,
    /// Maximum bytes used by the subscriptions of one connection.
    pub max_interest: usize,
    /// The minimum delay between attempts to dial a remote.
    pub reconnect: Duration,
    pub remotes: Vec<LeafRemote>,
}

/// A server, or a cluster, that this server dials for one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafRemote {
    /// Either all are WebSocket URLs, or none is.
    pub urls: Vec<LeafUrl>,
    /// Whether to try the URLs in order instead of shuffling them.
    pub no_randomize: bool,
    /// Whether to dial only `urls`, ignoring other servers discovered in their cluster.
    pub ignores_discovered: bool,
    /// The name of the local account.
    pub account: String,
    pub credentials: Option<LeafCredentials>,
    /// The TLS settings for dialling. They need not include a certificate.
    pub tls: Option<Tls>,
    /// Whether this server acts as the hub, although it is the one that dials.
    pub is_hub: bool,
    pub deny_imports: Vec<String>,
    pub deny_exports: Vec<String>,
    pub compression: Compression,
    /// Whether to ask the remote to accept unmasked WebSocket frames.
    pub ws_no_masking: bool,
    /// Whether to withhold the subscriptions of this server's leaf nodes from the remote.
    pub isolates_interest: bool,
    /// Whether to ask the remote to withhold the subscriptions of its leaf nodes.
    pub requests_isolation: bool,
    pub dial_timeout: Duration,
    pub first_info_timeout: Duration,
    pub proxy: Option<HttpProxy>,
    pub is_disabled: bool,
}

/// The key with which a leaf node signs the nonce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeafCredentials {
    /// A `.creds` file with a JWT and a seed.
    Creds(PathBuf),
    Seed(Secret),
}

/// The address of a port for leaf nodes: `nats-leaf://user:password@host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafUrl {
    pub is_websocket: bool,
    /// Whether the scheme requires TLS.
    pub is_secure: bool,
    /// IPv6 addresses are stored without brackets.
    pub host: String,
    pub port: u16,
    pub login: Option<Login>,
    /// For WebSocket, the path prefix before `/leafnode`. Either empty or starts with a slash.
    pub path: String,
}

/// A proxy that supports HTTP `CONNECT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpProxy {
    pub host: String,
    pub port: u16,
    /// `None` for `http://`.
    pub tls: Option<Tls>,
    pub login: Option<Login>,
    /// Overrides the remote's `dial_timeout`.
    pub timeout: Option<Duration>,
}

impl Default for Leafnodes {
    fn default() -> Leafnodes {
        Leafnodes {
            host: String::new(),
            port: None,
            advertise: None,
            no_advertise: false,
            tls: None,
            auth: None,
            account: AccountId::GLOBAL,
            auth_timeout: 2 * SECOND,
            min_version: None,
            compression: Compression::AUTO,
            isolates_interest: false,
            write_deadline: None,
            max_pending: 64 << 20,
            max_interest: 512 << 20,
            reconnect: SECOND,
            remotes: Vec::new(),
        }
    }
}

impl Default for LeafRemote {
    fn default() -> LeafRemote {
        LeafRemote {
            urls: Vec::new(),
            no_randomize: false,
            ignores_discovered: false,
            account: "$G".to_owned(),
            credentials: None,
            tls: None,
            is_hub: false,
            deny_imports: Vec::new(),
            deny_exports: Vec::new(),
            compression: Compression::AUTO,
            ws_no_masking: false,
            isolates_interest: false,
            requests_isolation: false,
            dial_timeout: SECOND,
            first_info_timeout: SECOND,
            proxy: None,
            is_disabled: false,
        }
    }
}

impl LeafRemote {
    /// Whether two entries describe the same connection, within one file or across a reload.
    pub fn is_same_as(&self, other: &LeafRemote) -> bool {
        (&self.urls, &self.account, &self.credentials)
            == (&other.urls, &other.account, &other.credentials)
    }
}

impl LeafUrl {
    /// Parses a URL. Any scheme is accepted, and `tls`, `ws` and `wss` select the transport.
    ///
    /// # Errors
    /// If the URL is invalid. The message does not quote the URL, which may contain a password.
    pub fn parse(text: &str) -> Result<LeafUrl, &'static str> {
        let expected = "expected a URL such as nats-leaf://host:7422";
        let (scheme, rest) = text.trim().split_once("://").ok_or(expected)?;
        let (login, address) = split_url(text).map_err(|_| expected)?;
        let address = HostPort::parse(address).ok_or(expected)?;
        let rest = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
        let path = rest.find('/').map_or("", |at| &rest[at..]);
        let path = path.split(['?', '#']).next().unwrap_or_default();
        let is_visible = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_visible(path) || !is_visible(&address.host) {
            return Err(expected);
        }
        let scheme = scheme.to_ascii_lowercase();
        Ok(LeafUrl {
            is_websocket: matches!(&*scheme, "ws" | "wss"),
            is_secure: matches!(&*scheme, "tls" | "wss"),
            host: address.host,
            port: address.port.unwrap_or(DEFAULT_LEAF_PORT),
            login,
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}

/// `host:port`, without the login.
impl fmt::Display for LeafUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&host_port(&self.host, self.port))
    }
}

/// The three numbers at the start of a version such as `v2.10.1-beta`.
pub fn parse_version(text: &str) -> Option<[u32; 3]> {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut numbers = text.split(['-', '+']).next()?.split('.');
    let mut next = || numbers.next()?.parse().ok();
    let version = [next()?, next()?, next()?];
    numbers.next().is_none().then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_of_a_url_says_how_to_connect() {
        let url = LeafUrl::parse("WSS://ann:p%40ss@[::1]:443/edge/nats/?x=1").unwrap();
        assert!(url.is_websocket && url.is_secure);
        assert_eq!((&*url.to_string(), &*url.path), ("[::1]:443", "/edge/nats"));
        assert_eq!(url.login.unwrap().password.expose(), "p@ss");
        let url = LeafUrl::parse("nats-leaf://hub").unwrap();
        assert!(!url.is_websocket && !url.is_secure);
        assert_eq!((&*url.to_string(), &*url.path), ("hub:7422", ""));
        for wrong in ["hub:7422", "ws://", "ws://hub/a b", "ws://a\r\nb"] {
            assert!(LeafUrl::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_version_has_three_numbers() {
        assert_eq!(parse_version("v2.10.1-beta.3"), Some([2, 10, 1]));
        for wrong in ["2.10", "2.10.1.4", "two", ""] {
            assert_eq!(parse_version(wrong), None, "{wrong}");
        }
    }
}
