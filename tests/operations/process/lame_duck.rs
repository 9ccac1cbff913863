//! USR2 starts lame duck mode. The broker accepts no new connections and informs clients that
//! support it. It closes all clients between the end of the grace period and the end of the
//! duration, and exits with 0.

use crate::support::actors::{QUIET, TEST_TIMEOUT};
use crate::support::{Launch, RawClient};
use std::io;
use std::time::{Duration, Instant};

const CLIENTS: usize = 12;
const GRACE: Duration = Duration::from_secs(1);

on_1_2_and_4_shards!(
    clients_are_informed_and_closed_in_time,
    clients_are_served_during_the_grace_period,
    without_clients_the_broker_ends_at_once,
    a_shard_without_clients_does_not_end_the_broker
);

fn clients_are_informed_and_closed_in_time(shards: u32) {
    let mut server = Launch::trunkline(shards)
        .flags([
            "--lame_duck_duration",
            "3s",
            "--lame_duck_grace_period",
            "1s",
        ])
        .start()
        .expect("the server starts");
    let mut told: Vec<_> = (0..CLIENTS)
        .map(|_| server.join(r#"{"verbose":false,"protocol":1}"#))
        .collect();
    let mut untold: Vec<_> = (0..CLIENTS).map(|_| server.join(QUIET)).collect();
    for client in &mut told {
        client.sync().expect("the server answers");
    }
    let start = Instant::now();
    server.signal("USR2").expect("the server runs");
    assert!(server.logs_within("Entering lame duck mode", TEST_TIMEOUT));
    for client in &mut told {
        let line = client.patience(TEST_TIMEOUT).line().expect("INFO comes");
        let line = String::from_utf8(line).expect("valid UTF-8");
        assert!(
            line.starts_with("INFO {") && line.contains("\"ldm\":true"),
            "{line}"
        );
    }
    let rejected = RawClient::connect(server.address()).and_then(|mut late| late.line());
    let rejected = rejected.expect_err("new connections are refused");
    assert_ne!(rejected.kind(), io::ErrorKind::TimedOut, "{rejected}");
    for client in told.iter_mut().chain(&mut untold) {
        client.patience(TEST_TIMEOUT);
        while client.line().is_ok() {}
        assert!(client.has_ended(), "every client is closed");
    }
    let took = start.elapsed();
    let status = server
        .exit_status(TEST_TIMEOUT)
        .expect("the process ends by itself");
    assert_eq!(status.code(), Some(0));
    assert!(took >= GRACE, "closed {took:?} after the signal");
    // The duration, and the same again for a busy machine.
    assert!(
        took < Duration::from_secs(6),
        "closed {took:?} after the signal"
    );
}

fn clients_are_served_during_the_grace_period(shards: u32) {
    let server = Launch::trunkline(shards)
        .flags(["--lame_duck_duration", "10m"])
        .flags(["--lame_duck_grace_period", "9m"])
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| server.join(QUIET)).collect();
    for client in &mut clients {
        client.sync().expect("the server answers");
    }
    server.signal("USR2").expect("the server runs");
    assert!(server.logs_within("Entering lame duck mode", TEST_TIMEOUT));
    for (number, client) in clients.iter_mut().enumerate() {
        let echo = format!("SUB still.{number} 1\r\nPUB still.{number} 2\r\nhi\r\n");
        client.send(echo.as_bytes()).expect("the server reads");
        let message = client.patience(TEST_TIMEOUT).message();
        assert_eq!(message.expect("the client is served").body, b"hi");
    }
}

fn without_clients_the_broker_ends_at_once(shards: u32) {
    let mut server = Launch::trunkline(shards)
        .flags([
            "--lame_duck_duration",
            "1m",
            "--lame_duck_grace_period",
            "50s",
        ])
        .start()
        .expect("the server starts");
    let status = server
        .stop("USR2", TEST_TIMEOUT)
        .expect("it does not wait for the grace period");
    assert_eq!(status.code(), Some(0));
}

/// Clients are spread over the shards. When only those on the first shard are left, the other
/// shards report repeatedly that they have none. That must not end the broker.
fn a_shard_without_clients_does_not_end_the_broker(shards: u32) {
    let mut server = Launch::trunkline(shards)
        .flags([
            "--lame_duck_duration",
            "8s",
            "--lame_duck_grace_period",
            "1s",
        ])
        .start()
        .expect("the server starts");
    let clients: Vec<_> = (0..4 * shards).map(|_| server.join(QUIET)).collect();
    let mut stayed = Vec::new();
    for (client, shard) in clients.into_iter().zip((0..shards).cycle()) {
        if shard == 0 {
            stayed.push(client);
        }
    }
    for client in &mut stayed {
        client.sync().expect("the server answers");
    }
    server.signal("USR2").expect("the server runs");
    let mut ends = Vec::new();
    for mut client in stayed {
        ends.push(std::thread::spawn(move || {
            client.patience(TEST_TIMEOUT);
            while client.line().is_ok() {}
            assert!(client.has_ended(), "it is closed");
            Instant::now()
        }));
    }
    let mut ends: Vec<_> = ends
        .into_iter()
        .map(|end| end.join().expect("an end"))
        .collect();
    ends.sort();
    let apart = ends[3] - ends[0];
    assert!(
        apart > Duration::from_secs(1),
        "clients are closed one by one, not all within {apart:?}"
    );
    let status = server.exit_status(TEST_TIMEOUT).expect("it ends by itself");
    assert_eq!(status.code(), Some(0));
}
