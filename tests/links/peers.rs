//! A test in the role of a leaf node, of a hub, or of a server of another cluster.

use crate::links::mesh::LONG;
use crate::links::nodes::{Node, Port};
use crate::support::peer::{Peer, greeted};
use crate::support::{ClosedPort, RawClient, wait_until};
use std::net::TcpListener;

/// `more` are further fields, each after a comma.
pub(crate) fn leaf_connect(name: &str, more: &str) -> String {
    let fields = r#""version":"2.15.1","headers":true,"protocol":3,"remote_account":"$G""#;
    format!("CONNECT {{\"name\":\"{name}\",\"server_id\":\"{name}\",{fields}{more}}}\r\n")
}

/// A leaf node that has been let in.
pub(crate) fn leaf(hub: &Node, name: &str, more: &str) -> Peer {
    let mut peer = Peer(greeted(hub.address(Port::Leaf)));
    peer.say(&leaf_connect(name, more));
    let answer = String::from_utf8_lossy(&peer.0.line().expect("an answer")).into_owned();
    assert!(answer.contains(r#""connect_info":true"#), "{answer}");
    peer.tell("");
    peer
}

pub(crate) fn gateway_connect(more: &str) -> String {
    format!("CONNECT {{\"verbose\":false,\"name\":\"far1\",\"gateway\":\"far\"{more}}}\r\n")
}

/// The `INFO` of a server of the cluster `far`, whose gateway has this address.
pub(crate) fn gateway_info(address: std::net::SocketAddr, more: &str) -> String {
    let own = r#""server_id":"far1","server_name":"far1","version":"2.15.1","gateway":"far""#;
    let urls = format!(r#""gateway_url":"{address}","gateway_urls":["{address}"]"#);
    format!("INFO {{{own},{urls},\"proto\":3,\"headers\":true,\"gateway_nrp\":true{more}}}\r\n")
}

pub(crate) const INTEREST_ONLY: &str = r#","gateway_iom":true"#;

/// A server of the cluster `far` that has dialled. The node dials `back` in vain.
pub(crate) fn inbound_gateway(node: &Node, back: &ClosedPort) -> Peer {
    let mut peer = Peer(greeted(node.address(Port::Gateway)));
    peer.tell(&(gateway_connect("") + &gateway_info(back.address(), INTEREST_ONLY)));
    peer
}

/// A port of the test that a server dials.
#[derive(Debug)]
pub(crate) struct Dialled(TcpListener);

impl Dialled {
    pub(crate) fn open() -> Dialled {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("the option is set");
        Dialled(listener)
    }

    pub(crate) fn address(&self) -> std::net::SocketAddr {
        self.0.local_addr().expect("an address")
    }

    pub(crate) fn url(&self) -> String {
        format!("nats://{}", self.address())
    }

    pub(crate) fn accept(&self) -> Peer {
        let mut accepted = None;
        wait_until(LONG, || {
            accepted = self.0.accept().ok();
            accepted.is_some()
        });
        let (stream, _) = accepted.expect("the server dials");
        Peer(RawClient::of(stream).expect("the options are set"))
    }

    /// As the cluster `far`, until the handshake is over.
    pub(crate) fn accept_gateway(&self) -> Peer {
        let mut peer = self.accept();
        peer.say(&gateway_info(self.address(), INTEREST_ONLY));
        assert!(peer.line().starts_with("CONNECT "));
        peer.tell("");
        peer
    }

    /// The block of the gateway `near`, which dials this port as the cluster `far`.
    pub(crate) fn gateway_block(&self) -> String {
        let url = self.url();
        format!("gateway {{ name: near, @gateway, gateways: [{{ name: far, url: {url:?} }}] }}\n")
    }
}

/// `head` is the line of a message without its sizes, and `header` one line of its headers.
pub(crate) fn with_header(head: &str, header: &str) -> String {
    let block = format!("NATS/1.0\r\n{header}\r\n\r\n");
    format!("{head} {0} {0}\r\n{block}\r\n", block.len())
}
