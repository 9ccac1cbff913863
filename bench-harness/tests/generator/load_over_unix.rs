//! Runs over a Unix socket, and the error for a server that has none.

use crate::command::{SHORT, ran, trunkline};
use crate::engine::{few, run_on, target};
use bench_harness::Scenario;
use bench_harness::load::{Address, Target};
use bench_harness::scenario::Rate;
use bench_harness::server::{RunningServer, ServerTable};

fn start() -> RunningServer {
    let table = ServerTable::built_in();
    let mut server = table.named("trunkline-unix").unwrap().clone();
    server.binary = Some(trunkline().into());
    RunningServer::start(&server, &[]).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn every_message_arrives() {
    let started = start();
    let target = Target {
        address: started.listen_address(),
        ..target(started.address)
    };
    assert!(matches!(target.address, Address::Unix(_)));
    for size in ["16", "40000"] {
        let scenario = Scenario {
            size: size.parse().unwrap(),
            subscribers: 3,
            idle_connections: 300,
            // At a fixed rate, a generator that is too slow leaves messages unsent.
            rate: Rate::Saturate,
            ..few(500)
        };
        let measured = run_on(&scenario, &target, 2).unwrap();
        assert_eq!(measured.delivered.messages, 1500, "{size}");
        assert!(measured.verdict.is_clean(), "{}", measured.verdict);
    }
}

#[test]
fn a_running_server_is_reached_and_its_cost_is_known() {
    let started = start();
    let address = started.listen_address().to_string();
    let ran = ran(&[&["run", "--server", &address, "--json", "-"][..], &SHORT].concat());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let record = ran.json();
    assert_eq!(record["server"]["address"], address.as_str());
    assert!(record["server_cost"]["ns_per_message"].as_f64().unwrap() > 0.0);
}

#[test]
fn a_missing_unix_socket_is_rejected() {
    let gone = ran(&["run", "--server", "unix:/nowhere/socket"]);
    assert_eq!(gone.code, Some(2), "{gone:?}");
    assert!(
        gone.err.contains("cannot connect to unix:/nowhere/socket"),
        "{}",
        gone.err
    );
    let without = ran(&["run", "--start", "nats-server-unix"]);
    assert_eq!(without.code, Some(2), "{without:?}");
    assert!(
        without.err.contains("nats-server has no Unix socket"),
        "{}",
        without.err
    );
}
