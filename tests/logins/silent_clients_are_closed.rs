//! If users are configured, a client must log in within `auth_timeout`, even if it sends part of an
//! operation or single bytes. After the login it may be silent for any time.

use crate::support::actors::{TEST_TIMEOUT, is_served};
use crate::support::{Launch, RawClient};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(1);

on_1_2_and_4_shards!(silent_and_slow_clients_time_out);

fn silent_and_slow_clients_time_out(shards: u32) {
    let server = Launch::trunkline(shards)
        .flags(["--auth", "secret", "--auth_timeout", "1s"])
        .start()
        .expect("the server starts");
    let mut known: Vec<_> = (0..4)
        .map(|_| server.join(r#"{"verbose":false,"auth_token":"secret"}"#))
        .collect();
    let start = Instant::now();
    let mut silent: Vec<_> = (0..12).map(|_| server.connect()).collect();
    for (index, client) in silent.iter_mut().enumerate() {
        let words = ["", "C", "CONNECT {\"auth_token\":\"sec"];
        client
            .send(words[index % 3].as_bytes())
            .expect("the server reads");
    }
    // A byte every 50 ms, of an operation that never ends.
    let mut loris: Vec<_> = (0..8).map(|_| server.connect()).collect();
    for client in &mut loris {
        client
            .send(b"CONNECT {\"name\":\"")
            .expect("the server reads");
    }
    while start.elapsed() < TIMEOUT * 2 {
        for client in &mut loris {
            // This fails once the connection is closed.
            drop(client.send(b"x"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    for client in silent.iter_mut() {
        expect_time_out(client, true);
    }
    for client in loris.iter_mut() {
        // The client has written after the close, which causes a reset. That may discard the error
        // text.
        expect_time_out(client, false);
    }
    for client in &mut known {
        is_served(client).expect("who is known stays");
    }
}

fn expect_time_out(client: &mut RawClient, has_text: bool) {
    client.patience(TEST_TIMEOUT);
    let mut text = Vec::new();
    while let Ok(line) = client.line() {
        text.extend(line);
    }
    assert!(client.has_ended(), "it is closed");
    if has_text {
        let text = String::from_utf8_lossy(&text);
        assert!(
            text.ends_with("-ERR 'Authentication Timeout'\r\n"),
            "{text}"
        );
    }
}
