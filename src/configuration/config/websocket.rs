//! WebSocket and HTTP gateway options.
//!
//! *Control path.* No I/O. `config::file` parses the blocks, and `wire::websocket` and `http` use
//! the result.

use super::host_port::HostPort;
use super::tls::Tls;
use crate::model::{Auth, Secret};
use http::Uri;
use std::fmt;
use std::time::Duration;

/// The WebSocket listener, and the settings that apply only to its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Websocket {
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose. `None` disables WebSocket.
    pub port: Option<u16>,
    /// The address that other servers advertise to their clients.
    pub advertise: Option<HostPort>,
    pub tls: Option<Tls>,
    /// The operator's explicit permission to run without `tls`.
    pub no_tls: bool,
    /// Only pages from the address of the listener itself may connect.
    pub same_origin: bool,
    /// Only pages from these origins may connect. An empty list allows all origins.
    pub allowed_origins: Vec<Origin>,
    /// Whether clients may negotiate compression.
    pub compression: bool,
    /// Whether TLS clients may negotiate HTTP/2 (RFC 8441).
    pub http2: bool,
    /// The combined timeout for the TLS handshake and the upgrade request. Zero selects the
    /// default.
    pub handshake_timeout: Duration,
    /// Overrides the server's single user or token.
    pub auth: Option<Auth>,
    /// Overrides the server-wide authentication timeout.
    pub auth_timeout: Option<Duration>,
    /// Overrides the server-wide `no_auth_user`.
    pub no_auth_user: Option<String>,
    pub cookies: CookieNames,
    /// Extra headers for the upgrade response.
    pub headers: Vec<(String, String)>,
    /// Overrides the server-wide ping interval.
    pub ping_interval: Option<Duration>,
}

/// The listener of the HTTP gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpGateway {
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    pub tls: Option<Tls>,
    /// Only pages from these origins may send requests. An empty list allows no origin.
    pub allowed_origins: Vec<Origin>,
}

/// The names of the cookies that carry credentials. An empty name means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieNames {
    pub jwt: String,
    pub user: String,
    pub password: String,
    pub token: String,
}

/// Credentials from cookies, used for the fields that `CONNECT` leaves empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieCredentials {
    pub jwt: Secret,
    pub user: String,
    pub password: Secret,
    pub token: Secret,
}

/// A web origin (RFC 6454).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub is_secure: bool,
    /// In lower case.
    pub host: String,
    pub port: u16,
}

impl Websocket {
    /// `ws` or `wss`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "wss" } else { "ws" }
    }

    /// The effective combined timeout for TLS and the upgrade request. The default is never shorter
    /// than the TLS timeout.
    pub fn effective_handshake_timeout(&self) -> Duration {
        let tls_timeout = self.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
        match self.handshake_timeout {
            Duration::ZERO => HANDSHAKE_TIMEOUT.max(tls_timeout),
            timeout => timeout,
        }
    }
}

/// The default handshake timeout. Without one, a silent client could hold its connection forever,
/// as it can with nats-server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl Origin {
    /// Parses `http://host:port` or `https://host`.
    ///
    /// # Errors
    /// If `text` is not a valid origin.
    pub fn parse(text: &str) -> Result<Origin, &'static str> {
        let uri: Uri = text.parse().map_err(|_| "it is not a URL")?;
        let is_secure = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err("it must begin with http:// or https://"),
        };
        let host = uri.host().filter(|host| !host.is_empty());
        Ok(Origin {
            is_secure,
            host: host.ok_or("it has no host")?.to_ascii_lowercase(),
            port: uri.port_u16().unwrap_or_else(|| default_port(is_secure)),
        })
    }

    /// The origin of pages served under this `Host` header.
    pub fn from_host(host: &str, is_secure: bool) -> Option<Origin> {
        let scheme = if is_secure { "https" } else { "http" };
        Origin::parse(&format!("{scheme}://{host}")).ok()
    }
}

fn default_port(is_secure: bool) -> u16 {
    if is_secure { 443 } else { 80 }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_secure { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_have_a_scheme_a_host_and_a_port() {
        let shown = |text| Origin::parse(text).map(|origin| origin.to_string());
        for (text, expected) in [
            ("https://Example.com", Ok("https://example.com:443")),
            (
                "http://example.com:8080/path",
                Ok("http://example.com:8080"),
            ),
            ("http://[::1]", Ok("http://[::1]:80")),
            ("example.com", Err("it must begin with http:// or https://")),
            (
                "ws://example.com",
                Err("it must begin with http:// or https://"),
            ),
            ("null", Err("it must begin with http:// or https://")),
            ("https://", Err("it is not a URL")),
            ("", Err("it is not a URL")),
        ] {
            assert_eq!(shown(text), expected.map(str::to_owned), "{text}");
        }
    }

    #[test]
    fn a_host_without_a_port_has_that_of_its_scheme() {
        assert_eq!(
            Origin::from_host("a:80", false),
            Origin::from_host("A", false)
        );
        assert_ne!(
            Origin::from_host("a:80", true),
            Origin::from_host("a", true)
        );
        assert_eq!(Origin::from_host("a b", true), None);
    }
}
