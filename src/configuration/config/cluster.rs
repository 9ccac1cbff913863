//! Cluster options.
//!
//! *Control path.* No I/O. `config::file` parses the block, and the modules `cluster` and `peering`
//! use the result. Names and defaults are nats-server's (`opts.go`), except for `max_pending`,
//! `max_interest` and `awaits_sync`.

use super::host_port::{HostPort, host_port};
use super::tls::Tls;
use crate::model::{Permissions, Secret};
use percent_encoding::percent_decode_str;
use std::fmt;
use std::time::Duration;

/// The default port of a route URL.
const DEFAULT_ROUTE_PORT: u16 = 6222;
/// The default number of route connections to each peer, not counting those of pinned accounts.
const DEFAULT_POOL_SIZE: u16 = 3;
/// Maximum route pool size, for this server and for its peers.
pub const POOL_SIZE_MAX: u16 = 256;
/// nats-server pings routes at least this often.
pub const PING_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The route port, and the servers to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// If `None`, the servers agree on a generated name.
    pub name: Option<String>,
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    /// The address under which other servers reach the route port.
    pub advertise: Option<HostPort>,
    /// Whether to hide other servers from clients, and this server's client URLs from other
    /// servers.
    pub no_advertise: bool,
    pub routes: Vec<RouteUrl>,
    /// Number of reconnect attempts for a server that is not in `routes`. 0 retries for ten
    /// minutes.
    pub connect_retries: u32,
    /// Whether to back off when redialling unreachable servers in `routes`.
    pub connect_backoff: bool,
    /// The credentials that other servers must present. `None` accepts any server.
    pub login: Option<Login>,
    /// Overrides the default of [`Cluster::auth_timeout`].
    pub auth_timeout: Option<Duration>,
    /// `publish` is what the server imports, `subscribe` what it exports.
    pub permissions: Option<Permissions>,
    /// Route TLS is mutual: both ends present a certificate.
    pub tls: Option<Tls>,
    /// Number of pooled connections per peer. With 0, one connection carries all accounts and no
    /// account is pinned.
    pub pool_size: u16,
    /// Pinned accounts, which get dedicated connections. The system account is pinned without being
    /// listed here.
    pub accounts: Vec<String>,
    pub compression: Compression,
    /// Overrides the server-wide ping interval for routes.
    pub ping_interval: Option<Duration>,
    /// Overrides the server-wide limit on unanswered pings for routes.
    pub ping_max: Option<u32>,
    /// Overrides the server-wide write deadline for routes.
    pub write_deadline: Option<Duration>,
    /// Maximum bytes of messages queued for one connection. Further messages are dropped.
    pub max_pending: usize,
    /// Maximum bytes used by the subscriptions of one connection. Further subscriptions are
    /// ignored.
    pub max_interest: usize,
    /// Whether, at startup, clients wait until the server has received the subscriptions of the
    /// servers in `routes`.
    pub awaits_sync: bool,
}

/// The user name and password with which a server authenticates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: Secret,
}

/// The address of another server's route port: `nats-route://user:password@host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteUrl {
    /// IPv6 addresses are stored without brackets.
    pub host: String,
    pub port: u16,
    pub login: Option<Login>,
}

/// The S2 compression mode of a server-to-server connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    Off,
    /// Compress only if the other server requests it.
    #[default]
    Accept,
    /// Framed, but not compressed.
    Uncompressed,
    Fast,
    Better,
    Best,
    /// Compress if the round-trip time exceeds this threshold.
    Auto(Duration),
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster {
            name: None,
            host: String::new(),
            port: 0,
            advertise: None,
            no_advertise: false,
            routes: Vec::new(),
            connect_retries: 0,
            connect_backoff: false,
            login: None,
            auth_timeout: None,
            permissions: None,
            tls: None,
            pool_size: DEFAULT_POOL_SIZE,
            accounts: Vec::new(),
            compression: Compression::Accept,
            ping_interval: None,
            ping_max: None,
            write_deadline: None,
            max_pending: 256 << 20,
            max_interest: 1 << 30,
            awaits_sync: false,
        }
    }
}

impl Cluster {
    /// How long another server has to authenticate, after the TLS handshake.
    pub fn auth_timeout(&self) -> Duration {
        self.auth_timeout.unwrap_or(Duration::from_secs(2))
    }
}

impl RouteUrl {
    /// Parses a URL. Any scheme is accepted, as in nats-server.
    ///
    /// # Errors
    /// If the URL is invalid. The message does not quote the URL, which may contain a password.
    pub fn parse(text: &str) -> Result<RouteUrl, &'static str> {
        RouteUrl::parse_with_port(text, DEFAULT_ROUTE_PORT)
    }

    /// Parses a URL, using `port` as the default port.
    ///
    /// # Errors
    /// As for [`RouteUrl::parse`].
    pub fn parse_with_port(text: &str, port: u16) -> Result<RouteUrl, &'static str> {
        let (login, address) = split_url(text)?;
        let address = HostPort::parse(address).ok_or(URL_EXPECTED)?;
        Ok(RouteUrl {
            host: address.host,
            port: address.port.unwrap_or(port),
            login,
        })
    }
}

const URL_EXPECTED: &str = "expected a URL such as nats-route://host:6222";

/// Splits a URL into its credentials and its address.
///
/// # Errors
/// If the URL has no scheme.
pub(super) fn split_url(text: &str) -> Result<(Option<Login>, &str), &'static str> {
    let (_, rest) = text.trim().split_once("://").ok_or(URL_EXPECTED)?;
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let (login, rest) = match rest.rsplit_once('@') {
        None => (None, rest),
        Some((login, rest)) => {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            let user = decode(user);
            let password = Secret::new(decode(password));
            (Some(Login { user, password }), rest)
        }
    };
    Ok((login, rest.split('/').next().unwrap_or_default()))
}

/// `host:port`, without the login.
impl fmt::Display for RouteUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&host_port(&self.host, self.port))
    }
}

impl Compression {
    /// `s2_auto` with the first of nats-server's default thresholds.
    pub const AUTO: Compression = Compression::Auto(Duration::from_millis(10));

    /// Parses a mode name from the configuration file or from `INFO`.
    pub fn from_name(name: &str) -> Option<Compression> {
        Some(match name.to_ascii_lowercase().as_str() {
            "off" | "disabled" | "false" | "not supported" | "" => Compression::Off,
            "accept" => Compression::Accept,
            "s2_uncompressed" | "uncompressed" => Compression::Uncompressed,
            "s2_fast" | "fast" | "on" | "enabled" | "true" => Compression::Fast,
            "s2_better" | "better" => Compression::Better,
            "s2_best" | "best" => Compression::Best,
            "s2_auto" | "auto" => Compression::AUTO,
            _ => return None,
        })
    }

    pub fn name(self) -> &'static str {
        match self {
            Compression::Off => "off",
            Compression::Accept => "accept",
            Compression::Uncompressed => "s2_uncompressed",
            Compression::Fast => "s2_fast",
            Compression::Better => "s2_better",
            Compression::Best => "s2_best",
            Compression::Auto(_) => "s2_auto",
        }
    }

    /// Negotiates the mode for writing to a peer, given the peer's mode and the round-trip time.
    /// Never returns [`Compression::Accept`] or [`Compression::Auto`].
    pub fn negotiate(self, peer_mode: Compression, round_trip: Duration) -> Compression {
        match (self, peer_mode) {
            (Compression::Off, _) | (_, Compression::Off) => Compression::Off,
            (Compression::Accept, Compression::Accept) => Compression::Off,
            (Compression::Accept, Compression::Auto(_)) => Compression::Fast,
            (Compression::Accept, peer_mode) => peer_mode,
            (Compression::Auto(threshold), _) if round_trip <= threshold => {
                Compression::Uncompressed
            }
            (Compression::Auto(_), _) => Compression::Fast,
            (local_mode, _) => local_mode,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_a_login_and_a_default_port() {
        let url = RouteUrl::parse(" nats://ann:p%40ss:x@[::1]:7000/ ").unwrap();
        let login = url.login.clone().unwrap();
        assert_eq!((&*login.user, login.password.expose()), ("ann", "p@ss:x"));
        assert_eq!(url.to_string(), "[::1]:7000");
        let url = RouteUrl::parse("nats-route://seed").unwrap();
        assert_eq!((url.to_string().as_str(), url.login), ("seed:6222", None));
        for wrong in ["seed:6222", "nats://", "nats://seed:port", "nats://a:b@"] {
            assert_eq!(RouteUrl::parse(wrong), Err(URL_EXPECTED), "{wrong}");
        }
    }

    #[test]
    fn both_ends_agree_whether_a_connection_is_framed() {
        let names = ["off", "accept", "s2_uncompressed", "s2_best", "s2_auto"];
        let modes = names.map(|name| Compression::from_name(name).unwrap());
        for (one, other) in modes
            .iter()
            .flat_map(|one| modes.map(|other| (*one, other)))
        {
            let is_off = |local_mode: Compression, peer_mode| {
                local_mode.negotiate(peer_mode, Duration::ZERO) == Compression::Off
            };
            assert_eq!(is_off(one, other), is_off(other, one), "{one:?} {other:?}");
        }
        let far = Duration::from_millis(11);
        let agreed = Compression::AUTO.negotiate(Compression::Accept, far);
        assert_eq!(agreed, Compression::Fast);
    }
}
