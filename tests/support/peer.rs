//! A test in the role of another server of the cluster `C`, with one link for all accounts.

use super::RawClient;
use std::net::SocketAddr;

/// Connects to the route port, and reads the greeting.
pub(crate) fn greeted(route_port: SocketAddr) -> RawClient {
    let mut socket = RawClient::connect(route_port).expect("the route port is open");
    socket.line().expect("the server greets");
    socket
}

pub(crate) fn connect_line(name: &str) -> String {
    let fields = r#""verbose":false,"echo":true,"cluster":"C","headers":true,"lnoc":true"#;
    format!("CONNECT {{\"name\":\"{name}\",{fields}}}\r\n")
}

/// `more` are further fields, each after a comma.
pub(crate) fn info_line(name: &str, more: &str) -> String {
    let fields = r#""proto":2,"cluster":"C","lnoc":true,"lnocu":true,"host":"127.0.0.1","port":1"#;
    format!("INFO {{\"server_id\":\"{name}\",\"server_name\":\"{name}\",{fields}{more}}}\r\n")
}

/// A link whose handshake is over.
#[derive(Debug)]
pub(crate) struct Peer(pub(crate) RawClient);

impl Peer {
    pub(crate) fn new(route_port: SocketAddr, name: &str) -> Peer {
        Peer::with(route_port, name, r#","headers":true"#)
    }

    pub(crate) fn with(route_port: SocketAddr, name: &str, more: &str) -> Peer {
        let mut peer = Peer(greeted(route_port));
        peer.say(&[connect_line(name), info_line(name, more)].concat());
        peer
    }

    pub(crate) fn say(&mut self, text: &str) {
        self.0.send(text.as_bytes()).expect("the server reads");
    }

    /// The next line, without its end. Skips what concerns the server itself.
    pub(crate) fn line(&mut self) -> String {
        loop {
            let line = self.0.line().expect("a line");
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            if !line.starts_with("INFO ") && !line.contains(" $SYS") {
                return line;
            }
        }
    }

    /// Says something, and waits until the server has handled it. Returns the lines until then.
    pub(crate) fn tell(&mut self, text: &str) -> Vec<String> {
        self.say(&format!("{text}PING\r\n"));
        std::iter::from_fn(|| Some(self.line()).filter(|line| line != "PONG")).collect()
    }
}

/// Reads until the server closes the connection. Returns what it has said.
pub(crate) fn last_words(socket: &mut RawClient) -> String {
    let lines = std::iter::from_fn(|| socket.line().ok());
    let text = String::from_utf8_lossy(&lines.collect::<Vec<_>>().concat()).into_owned();
    assert!(socket.has_ended(), "still open after {text:?}");
    text
}
