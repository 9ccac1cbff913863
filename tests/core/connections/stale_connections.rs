//! A client that leaves `ping_max` PINGs unanswered is closed as stale. One that answers, or sends
//! anything else, stays.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{Launch, RawClient, wait_until};
use std::time::{Duration, Instant};

on_1_2_and_4_shards!(a_silent_client_is_closed);

const INTERVAL: Duration = Duration::from_millis(300);
/// High enough that the answering clients survive a stall of this test.
const PING_MAX: u32 = 10;

fn a_silent_client_is_closed(shards: u32) {
    let server = Launch::trunkline(shards)
        .flags(["--ping_interval", &format!("{}ms", INTERVAL.as_millis())])
        .flags(["--ping_max", &PING_MAX.to_string()])
        .start()
        .expect("the server starts");
    let base = server.open_files();
    let start = Instant::now();
    let mut mute: Vec<_> = (0..6).map(|_| join(server.address())).collect();
    let mut polite: Vec<_> = (0..6).map(|_| join(server.address())).collect();
    let mut answered = [0; 6];
    let outlived = || {
        for (client, count) in polite.iter_mut().zip(&mut answered) {
            *count += answer(client);
        }
        let mute_are_gone = server.open_files() <= base + polite.len();
        mute_are_gone && answered.iter().all(|count| *count >= PING_MAX + 3)
    };
    assert!(
        wait_until(TEST_TIMEOUT, outlived),
        "answered {answered:?}; {} files",
        server.open_files()
    );
    assert!(
        start.elapsed() > INTERVAL * PING_MAX,
        "all PINGs were waited for"
    );
    for client in &mut mute {
        client.leave_pings().patience(TEST_TIMEOUT);
        for _ in 0..PING_MAX {
            client.expect_line("PING");
        }
        client.expect_line("-ERR 'Stale Connection'");
        client.end().expect("the server closes the connection");
    }
}

/// Answers the received `PING`s. Returns their number.
fn answer(client: &mut RawClient) -> u32 {
    let mut count = 0;
    client.leave_pings().patience(Duration::from_millis(5));
    while let Ok(line) = client.line() {
        assert_eq!(line, b"PING\r\n", "a polite one hears nothing else");
        client.send(b"PONG\r\n").expect("it is not closed");
        count += 1;
    }
    assert!(!client.has_ended(), "who answers stays");
    count
}
