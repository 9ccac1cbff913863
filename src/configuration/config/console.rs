//! The console's listener, and the checks on requests to it and to the monitoring port.
//!
//! *Control path.* No I/O. The port gives the same access as a client port, and a browser lets any
//! page send requests to it. The listener therefore rejects cross-site requests (`Origin`), and
//! host names that another site could rebind to this machine (`Host`).

use super::quoting::quote_value;
use super::tls::Tls;
use super::websocket::Origin;
use std::net::IpAddr;

/// The default listen address.
const DEFAULT_HOST: &str = "127.0.0.1";

/// The listener for the console and its login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Console {
    /// The address or host name to listen on. Never empty.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    pub tls: Option<Tls>,
    /// Additional origins from which browsers may open the console, such as a reverse proxy.
    pub allowed_origins: Vec<Origin>,
}

impl Console {
    /// Sets the listen address. An empty host means loopback.
    pub(super) fn with_address(self, host: &str, port: u16) -> Console {
        let host = if host.is_empty() { DEFAULT_HOST } else { host };
        Console {
            host: host.to_owned(),
            port,
            ..self
        }
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Whether the listener is bound to loopback.
    pub fn is_local(&self) -> bool {
        is_loopback(&self.host)
    }

    /// Validates the `Host` and `Origin` headers of a request. Non-browser clients send no origin.
    /// The port in `Host` is not checked, because tunnels and containers remap it.
    ///
    /// # Errors
    /// The reason for the rejection, and how the operator can allow the request.
    pub fn check_request(&self, host: &str, origin: Option<&str>) -> Result<(), String> {
        let host_origin = Origin::from_host(host, self.tls.is_some());
        let Some(host_origin) = host_origin.filter(|host_origin| {
            let mut listed = self.allowed_origins.iter();
            is_safe_host(&host_origin.host, &self.host)
                || listed.any(|allowed| allowed.host == host_origin.host)
        }) else {
            return Err(format!(
                "the host {} is not allowed: open the console by an IP address or as localhost, \
                 or add its URL to allowed_origins in the console block",
                quote_value(host)
            ));
        };

        let is_allowed = |origin: Origin| {
            self.allowed_origins.contains(&origin)
                || origin == host_origin && is_safe_host(&host_origin.host, &self.host)
        };
        match origin {
            Some(origin) if !Origin::parse(origin).is_ok_and(is_allowed) => Err(format!(
                "the origin {} is not allowed: if it is a proxy for this console, add it to \
                 allowed_origins in the console block",
                quote_value(origin)
            )),
            _ => Ok(()),
        }
    }
}

/// Who may read the monitoring port from a browser.
#[derive(Clone, Debug)]
pub struct MonitorAccess {
    /// The address or host name that the port listens on.
    pub host: String,
    pub allowed_origins: Vec<Origin>,
}

impl MonitorAccess {
    /// Validates the `Host` header of a request. Only a port on loopback checks it: any other is
    /// reached under names that the server cannot know.
    ///
    /// # Errors
    /// The reason for the rejection, and how the operator can allow the request.
    pub fn check_host(&self, host: &str) -> Result<(), String> {
        let is_allowed = |name: &str| {
            let is_listed = self
                .allowed_origins
                .iter()
                .any(|origin| origin.host == name);
            is_listed || is_safe_host(name, &self.host)
        };
        let origin = Origin::from_host(host, false);
        if !is_loopback(&self.host) || origin.is_some_and(|origin| is_allowed(&origin.host)) {
            return Ok(());
        }
        Err(format!(
            "the host {} is not allowed: use an IP address or localhost, or add the URL to \
             http_allowed_origins",
            quote_value(host)
        ))
    }

    /// Whether pages from `origin` may read the responses.
    pub fn allows_origin(&self, origin: &str) -> bool {
        Origin::parse(origin).is_ok_and(|origin| self.allowed_origins.contains(&origin))
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|ip| ip.is_loopback())
}

/// Whether `name` is safe from DNS rebinding: `localhost`, the host that is listened on, or an IP
/// address (for which a browser does no DNS lookup).
fn is_safe_host(name: &str, listen_host: &str) -> bool {
    name == "localhost"
        || name.eq_ignore_ascii_case(listen_host)
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Parses the value of `--console` into a host, which may be empty, and a port. As in a
/// configuration file, port 0 disables the console and -1 picks a free port.
pub(super) fn parse_address(text: &str) -> Result<(&str, Option<u16>), &'static str> {
    const EXPECTED: &str = "expected a port or host:port, with an IPv6 host in brackets";
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once("]:").ok_or(EXPECTED)?,
        None => text.split_once(':').unwrap_or(("", text)),
    };
    match port.parse::<i64>().map_err(|_| EXPECTED)? {
        0 => Ok((host, None)),
        -1 => Ok((host, Some(0))),
        port => match u16::try_from(port) {
            Ok(port) => Ok((host, Some(port))),
            Err(_) => Err("the port must be -1 to 65535"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_names_and_pages_reach_the_console() {
        let console = Console {
            allowed_origins: vec![Origin::parse("https://proxy.example").expect("an origin")],
            ..Console::default().with_address("Broker.example", 8280)
        };
        for (host, origin, is_taken) in [
            ("127.0.0.1:8280", None, true),
            ("127.0.0.1:8280", Some("http://127.0.0.1:8280"), true),
            ("LOCALHOST:9000", Some("http://localhost:9000"), true),
            ("[::1]:8280", Some("http://[::1]:8280"), true),
            ("192.0.2.1", Some("http://192.0.2.1"), true),
            ("broker.example:1", Some("http://broker.example:1"), true),
            ("proxy.example", Some("https://proxy.example"), true),
            ("127.0.0.1:8280", Some("https://proxy.example"), true),
            ("proxy.example", Some("http://proxy.example"), false),
            ("other.example:8280", None, false),
            ("other.example", Some("http://other.example"), false),
            ("other.example", Some("https://proxy.example"), false),
            ("127.0.0.1.other.example", None, false),
            ("localhost.other.example", None, false),
            ("", None, false),
            ("127.0.0.1:8280", Some("http://other.example"), false),
            ("127.0.0.1:8280", Some("http://127.0.0.1:3000"), false),
            ("127.0.0.1:8280", Some("https://127.0.0.1:8280"), false),
            ("127.0.0.1:8280", Some("null"), false),
            ("127.0.0.1:8280", Some(""), false),
        ] {
            let verdict = console.check_request(host, origin);
            assert_eq!(verdict.is_ok(), is_taken, "{host} {origin:?}: {verdict:?}");
        }
    }

    #[test]
    fn the_flag_takes_a_port_with_or_without_a_host() {
        assert_eq!(parse_address("8280"), Ok(("", Some(8280))));
        assert_eq!(parse_address("0.0.0.0:-1"), Ok(("0.0.0.0", Some(0))));
        assert_eq!(parse_address("[::1]:1"), Ok(("::1", Some(1))));
        assert_eq!(parse_address("0"), Ok(("", None)));
        for wrong in ["", "-js", "localhost", "::1:80", "[::1]", "65536", "a:-2"] {
            assert!(parse_address(wrong).is_err(), "{wrong}");
        }
    }
}
