//! A host with or without a port, as in `client_advertise`.
//!
//! *Control path.* No I/O.

use std::fmt;

/// A host with an optional port. IPv6 addresses are stored without brackets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub host: String,
    /// `None` if the port is absent, 0 or -1, all of which mean the listener's own port.
    pub port: Option<u16>,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            None => f.write_str(&self.host),
            Some(port) => f.write_str(&host_port(&self.host, port)),
        }
    }
}

/// Formats an address for logs and errors, with brackets around an IPv6 host.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl HostPort {
    /// Parses `host`, `host:port`, `[v6]` or `[v6]:port`. Returns `None` if the host is empty, the
    /// port is invalid, or an IPv6 address lacks brackets.
    pub(super) fn parse(text: &str) -> Option<HostPort> {
        let text = text.trim();
        let (host, port) = match text.strip_prefix('[') {
            Some(rest) => {
                let (host, after) = rest.split_once(']')?;
                (
                    host,
                    if after.is_empty() {
                        None
                    } else {
                        Some(after.strip_prefix(':')?)
                    },
                )
            }
            None => match text.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            },
        };
        let port = match port.map(str::trim) {
            None | Some("0" | "-1") => None,
            Some(port) => Some(port.parse().ok()?),
        };
        let host = host.trim().to_owned();
        (!host.is_empty()).then_some(HostPort { host, port })
    }
}

/// A listener's host as shown in logs and monitoring. An empty host means all addresses.
pub fn listening_host(host: &str) -> &str {
    if host.is_empty() { "0.0.0.0" } else { host }
}
