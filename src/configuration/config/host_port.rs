//! A host with or without a port, as in `client_advertise`.
//!
//! *Control path.* Pure.

use std::fmt;

/// A host, perhaps with a port. An IPv6 host has no brackets here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub host: String,
    /// `None` if the text has no port, 0 or -1. Then the listening port is meant.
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

/// An address as logs and errors show it: an IPv6 host gets brackets.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl HostPort {
    /// Reads `host`, `host:port`, `[v6]` or `[v6]:port`. `None` if the host is empty, the port is
    /// not a port, or an IPv6 address has no brackets.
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

/// The host of a listener, as the log and the monitor show it. An empty one means all addresses.
pub fn listening_host(host: &str) -> &str {
    if host.is_empty() { "0.0.0.0" } else { host }
}
