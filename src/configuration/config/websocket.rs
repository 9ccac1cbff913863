//! How the server speaks WebSocket and HTTP with clients.
//!
//! *Control path.* Pure. `config::file` reads the blocks; `wire::websocket` and `http` work by
//! them.

use super::host_port::HostPort;
use super::tls::Tls;
use crate::model::{Auth, Secret};
use http::Uri;
use std::fmt;
use std::time::Duration;

/// The listener for WebSocket, and what holds for its clients only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Websocket {
    /// An address or a name. Empty for all addresses.
    pub host: String,
    /// 0 lets the kernel choose. `None`: the server does not speak WebSocket.
    pub port: Option<u16>,
    /// The address that other servers tell their clients.
    pub advertise: Option<HostPort>,
    pub tls: Option<Tls>,
    /// Works without `tls`. It says that the operator knows.
    pub no_tls: bool,
    /// Only pages from the address of the listener itself may connect.
    pub same_origin: bool,
    /// Only pages from these origins may connect. Empty for all.
    pub allowed_origins: Vec<Origin>,
    /// Clients may ask for compressed messages.
    pub compression: bool,
    /// Clients with TLS may ask for HTTP/2 (RFC 8441).
    pub http2: bool,
    /// How long TLS and the request may take together. Zero is the default.
    pub handshake_timeout: Duration,
    /// Instead of the server's single user or token.
    pub auth: Option<Auth>,
    /// Instead of the server's.
    pub auth_timeout: Option<Duration>,
    /// Instead of the server's.
    pub no_auth_user: Option<String>,
    pub cookies: CookieNames,
    /// Additional header lines of the response that accepts a client.
    pub headers: Vec<(String, String)>,
    /// Instead of the server's.
    pub ping_interval: Option<Duration>,
}

/// The listener of the HTTP gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpGateway {
    /// An address or a name. Empty for all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    pub tls: Option<Tls>,
    /// Only pages from these origins may send requests. Empty for none.
    pub allowed_origins: Vec<Origin>,
}

/// The cookies that have credentials. An empty name means none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieNames {
    pub jwt: String,
    pub user: String,
    pub password: String,
    pub token: String,
}

/// What cookies say, for fields that `CONNECT` leaves empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieCredentials {
    pub jwt: Secret,
    pub user: String,
    pub password: Secret,
    pub token: Secret,
}

/// Where a page in a browser comes from (RFC 6454).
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

    /// How long TLS and the request may take together. The default leaves TLS all of its own time.
    pub fn handshake_time(&self) -> Duration {
        let of_tls = self.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
        match self.handshake_timeout {
            Duration::ZERO => HANDSHAKE_TIMEOUT.max(of_tls),
            timeout => timeout,
        }
    }
}

/// A client that says nothing would keep its connection for ever. nats-server lets it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl Origin {
    /// Reads `http://host:port` or `https://host`.
    ///
    /// # Errors
    /// Why the text is no origin.
    pub fn parse(text: &str) -> Result<Origin, &'static str> {
        let uri: Uri = text.parse().map_err(|_| "it is no URL")?;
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

    /// The origin of pages that come from the server with this `Host`.
    pub fn of_host(host: &str, is_secure: bool) -> Option<Origin> {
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
            ("https://", Err("it is no URL")),
            ("", Err("it is no URL")),
        ] {
            assert_eq!(shown(text), expected.map(str::to_owned), "{text}");
        }
    }

    #[test]
    fn a_host_without_a_port_has_that_of_its_scheme() {
        assert_eq!(Origin::of_host("a:80", false), Origin::of_host("A", false));
        assert_ne!(Origin::of_host("a:80", true), Origin::of_host("a", true));
        assert_eq!(Origin::of_host("a b", true), None);
    }
}
