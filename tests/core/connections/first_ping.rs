//! Before a `CONNECT`, the broker sends a `PING` only once in each `ping_interval`. Official
//! clients expect a `PONG` as the answer to their first `PING`, and treat anything else as an
//! error.

use crate::support::actors::{QUIET, TEST_TIMEOUT};
use crate::support::{Launch, RawClient, Server};
use std::thread;
use std::time::{Duration, Instant};

on_both_servers!(it_waits_for_connect_or_the_interval);

const INTERVAL: Duration = Duration::from_secs(3);

fn connect(server: &Server) -> RawClient {
    let mut client = server.connect();
    client.leave_pings().patience(TEST_TIMEOUT);
    client.line().expect("the server greets");
    client
}

fn it_waits_for_connect_or_the_interval(launch: Launch) {
    let start = |interval: &str| {
        let line = format!("ping_interval: \"{interval}\"");
        let server = launch.clone().config_line(&line).start();
        server.expect("the server starts")
    };
    let patient = start("1h");
    let server = start("3s");
    let began = Instant::now();
    let mut silent = connect(&server);

    // A client that has sent `CONNECT` would get its first `PING` after two seconds.
    let mut slow = connect(&patient);
    thread::sleep(Duration::from_millis(2100));
    let words = format!("CONNECT {QUIET}\r\nPING\r\n");
    slow.send(words.as_bytes()).expect("the server reads");
    slow.expect_line("PONG");

    for intervals in 1..=2 {
        silent.expect_line("PING");
        assert!(began.elapsed() >= INTERVAL * intervals, "{intervals}");
    }
}
