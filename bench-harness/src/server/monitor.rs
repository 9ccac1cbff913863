//! Reads a started server's monitoring endpoint, the only place where a follower reports its local
//! state.

use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// Returns the number of messages in all of the server's replicas.
pub(super) fn stored_messages(port: u16) -> io::Result<u64> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    // With HTTP/1.0, the body is not chunked, and ends when the connection closes.
    stream.write_all(format!("GET /jsz HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let page: Value = serde_json::from_str(body)?;
    let messages = page["messages"].as_u64();
    messages.ok_or_else(|| io::Error::other("/jsz has no `messages`"))
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
