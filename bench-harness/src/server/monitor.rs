//! Reads a monitoring page of a started server. Only there a follower tells what it has itself.

use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// The messages in all replicas of the server.
pub(super) fn stored_messages(port: u16) -> io::Result<u64> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, ANSWER_WITHIN)?;
    stream.set_read_timeout(Some(ANSWER_WITHIN))?;
    // In HTTP/1.0, the body has no chunks and ends with the connection.
    stream.write_all(format!("GET /jsz HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (_, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    let page: Value = serde_json::from_str(body)?;
    let messages = page["messages"].as_u64();
    messages.ok_or_else(|| io::Error::other("/jsz has no `messages`"))
}

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
