//! Reads a started server's monitoring endpoint, the only place where a follower reports its local
//! state, and where Trunkline counts its fsyncs.

use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// Returns the number of messages in all of the server's replicas.
pub(super) fn stored_messages(port: u16) -> io::Result<u64> {
    let page: Value = serde_json::from_str(&get(port, "/jsz")?)?;
    let messages = page["messages"].as_u64();
    messages.ok_or_else(|| io::Error::other("/jsz has no `messages`"))
}

/// Returns the sum of a Prometheus counter over all its labels.
pub(crate) fn counter(port: u16, name: &str) -> io::Result<u64> {
    let page = get(port, "/metrics")?;
    page.lines()
        .filter(|line| line.split([' ', '{']).next() == Some(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .reduce(u64::saturating_add)
        .ok_or_else(|| io::Error::other(format!("/metrics has no `{name}`")))
}

/// Returns the body of a page.
fn get(port: u16, path: &str) -> io::Result<String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    // With HTTP/1.0, the body is not chunked, and ends when the connection closes.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    Ok(body.to_owned())
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
