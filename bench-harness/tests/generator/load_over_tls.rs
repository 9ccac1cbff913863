//! Runs over TLS and WebSocket: all messages arrive, from both servers. A server without TLS, or
//! with an untrusted certificate, is refused.

use crate::command::trunkline;
use crate::engine::{few, run_on, target};
use bench_harness::Scenario;
use bench_harness::load::{LoadError, Target};
use bench_harness::scenario::Rate;
use bench_harness::server::{RunningServer, Server, ServerTable};

fn server(name: &str) -> Server {
    let mut server = ServerTable::built_in().named(name).unwrap().clone();
    if name.starts_with("trunkline") {
        server.binary = Some(trunkline().into());
    }
    server
}

fn start(name: &str) -> RunningServer {
    RunningServer::start(&server(name), &[]).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn every_message_arrives_on_trunkline() {
    every_message_arrives(["trunkline-tls", "trunkline-ws", "trunkline-wss"]);
}

#[test]
fn every_message_arrives_on_nats_server() {
    every_message_arrives(["nats-server-tls", "nats-server-ws", "nats-server-wss"]);
}

fn every_message_arrives(servers: [&str; 3]) {
    for name in servers {
        let started = start(name);
        let target = Target {
            tls: started.tls.clone(),
            is_websocket: started.is_websocket,
            ..target(started.address)
        };
        for size in ["16", "1000", "40000"] {
            let scenario = Scenario {
                size: size.parse().unwrap(),
                subscribers: 3,
                // At a fixed rate, a generator that is too slow leaves messages unsent.
                rate: Rate::Saturate,
                ..few(500)
            };
            let measured = run_on(&scenario, &target, 2).unwrap();
            assert_eq!(measured.delivered.messages, 1500, "{name} {size}");
        }
    }
}

#[test]
fn without_tls_a_tls_server_is_rejected() {
    let started = start("trunkline-tls");
    let text = run_on(&few(10), &target(started.address), 1)
        .unwrap_err()
        .to_string();
    assert!(text.contains("requires TLS. Use --tls"), "{text}");
}

#[test]
fn a_server_with_another_certificate_is_rejected() {
    let started = start("trunkline-tls");
    let other = start("trunkline-tls");
    let target = Target {
        tls: other.tls.clone(),
        ..target(started.address)
    };
    let error = run_on(&few(10), &target, 1).unwrap_err();
    assert!(matches!(error, LoadError::Tls { .. }), "{error}");
    assert!(error.to_string().contains("--tlsca"), "{error}");
}
