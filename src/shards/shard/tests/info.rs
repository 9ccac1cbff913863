//! Tests that `INFO` depends on its recipient.

use super::Driven;
use std::net::SocketAddr;
use trunkline_base::ids::ClientNumber;
use trunkline_configuration::config::{Options, Tls};
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_protocols::wire::handshake::HandshakeInfo;
use trunkline_protocols::wire::listener::TlsOffer;

const CONNECT: &str = "CONNECT {\"verbose\":false,\"protocol\":1}\r\nPING\r\n";

#[test]
fn clients_learn_what_their_own_listener_needs() {
    let mut driven = Driven::new(&Options {
        tls: Some(Tls::default()),
        ..Options::default()
    });
    let address = SocketAddr::from(([127, 0, 0, 1], 7));
    let plain = driven.shard.connect(ClientNumber(1), address);
    let info = driven.heard(plain);
    assert!(
        info.starts_with("INFO {") && !info.contains("\"tls_"),
        "{info}"
    );
    let secured = driven
        .shard
        .admit(ClientNumber(2), address, ConnectionType::Standard);
    let tls = TlsOffer {
        is_required: true,
        verifies_clients: true,
        ..TlsOffer::NONE
    };
    driven.shard.greet(
        secured,
        Greeting {
            tls,
            ..Greeting::PLAIN
        },
    );
    driven.shard.open(secured, HandshakeInfo::default());
    let needs = "\"tls_required\":true,\"tls_verify\":true,\"max_payload\"";
    let info = driven.heard(secured);
    assert!(info.contains(needs), "{info}");
    driven.say(secured, CONNECT);
    let info = driven.heard(secured);
    assert!(
        info.starts_with("PONG\r\nINFO {") && info.contains(needs),
        "{info}"
    );
}
