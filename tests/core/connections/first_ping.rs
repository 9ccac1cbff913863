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
    let server = launch.config_line("ping_interval: \"3s\"").start();
    let server = server.expect("the server starts");
    let began = Instant::now();
    let mut silent = connect(&server);
    let answer = (0..10).find_map(|_| {
        let began = Instant::now();
        let mut slow = connect(&server);
        thread::sleep(Duration::from_millis(2100));
        let words = format!("CONNECT {QUIET}\r\nPING\r\n");
        slow.send(words.as_bytes()).expect("the server reads");
        let answer = slow.line().expect("an answer arrives");
        // On a busy machine the interval may have passed meanwhile.
        (began.elapsed() < INTERVAL).then_some(answer)
    });
    let answer = answer.expect("the machine does this in less than a second");
    assert_eq!(String::from_utf8_lossy(&answer), "PONG\r\n");
    for intervals in 1..=2 {
        silent.expect_line("PING");
        assert!(began.elapsed() >= INTERVAL * intervals, "{intervals}");
    }
}
