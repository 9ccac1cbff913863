//! When a client gets a `PING`.

use super::{Driven, QUIET};
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_configuration::config::Options;

const SECOND: Duration = Duration::from_secs(1);

fn pinged_every(ping_interval: Duration) -> Driven {
    Driven::new(&Options {
        ping_interval,
        ..Options::default()
    })
}

/// Returns the seconds, up to `until`, in which the client gets a `PING`. It responds if `answers`
/// is set.
fn asked(driven: &mut Driven, id: ConnectionId, until: u64, answers: bool) -> Vec<u64> {
    let mut seconds = Vec::new();
    let start = driven.now;
    for second in 1..=until {
        driven.wait(SECOND);
        match &*driven.heard(id) {
            "" => continue,
            "PING\r\n" => seconds.push(driven.now.since(start).as_secs()),
            other => panic!("heard {other:?} after {second} s"),
        }
        if answers {
            driven.say(id, "PONG\r\n");
        }
    }
    seconds
}

#[test]
fn before_connect_pings_come_at_the_interval() {
    let mut driven = pinged_every(3 * SECOND);
    let id = driven.connect();
    assert_eq!(asked(&mut driven, id, 8, false), [3, 6]);
    let mut driven = pinged_every(120 * SECOND);
    let id = driven.connect();
    assert!(asked(&mut driven, id, 100, false).is_empty());
}

#[test]
fn the_first_ping_comes_two_seconds_after_connect() {
    let mut driven = pinged_every(120 * SECOND);
    let early = driven.join(QUIET);
    let late = driven.connect();
    driven.wait(SECOND / 2 + 2 * SECOND);
    assert_eq!(driven.heard(early), "PING\r\n");
    assert_eq!(driven.heard(late), "", "it has not said CONNECT yet");
    driven.say(late, &format!("CONNECT {QUIET}\r\nPING\r\n"));
    assert_eq!(driven.heard(late), "PONG\r\n", "its own PING comes first");
    driven.wait(2 * SECOND);
    assert_eq!(driven.heard(late), "PING\r\n");
    driven.wait(Duration::from_millis(3));
    driven.say(late, "PONG\r\n");
    let rtt = driven
        .shard
        .connections
        .sessions
        .client(late)
        .expect("it is served")
        .round_trip();
    assert_eq!(rtt, Duration::from_millis(3));
    let mut driven = pinged_every(SECOND);
    let id = driven.join(QUIET);
    assert_eq!(asked(&mut driven, id, 1, true), [1], "a shorter interval");
}

#[test]
fn a_client_that_only_answers_gets_a_ping_in_each_interval() {
    let mut driven = pinged_every(3 * SECOND);
    let id = driven.join(QUIET);
    assert_eq!(asked(&mut driven, id, 12, true), [2, 5, 8, 11]);
}

#[test]
fn an_active_client_gets_a_ping_once_an_hour() {
    let mut driven = pinged_every(120 * SECOND);
    let id = driven.join(QUIET);
    let mut seconds = Vec::new();
    for second in 1..=7_500 {
        if second % 30 == 0 {
            driven.say(id, "PUB a 1\r\nx\r\n");
        }
        driven.wait(SECOND);
        if driven.heard(id) == "PING\r\n" {
            seconds.push(second);
            driven.say(id, "PONG\r\n");
        }
    }
    // Two seconds after CONNECT, and then at the first interval after an hour.
    assert_eq!(seconds, [2, 3_722, 7_442]);
}

#[test]
fn a_message_puts_off_the_next_ping() {
    let mut driven = pinged_every(10 * SECOND);
    let id = driven.join(QUIET);
    assert_eq!(asked(&mut driven, id, 2, true), [2]);
    driven.wait(5 * SECOND);
    for word in ["PUB a 1\r\nx\r\n", "PING\r\n"] {
        driven.say(id, word);
        driven.heard(id);
        driven.wait(6 * SECOND);
        assert_eq!(driven.heard(id), "", "it has been heard after {word:?}");
        driven.wait(4 * SECOND);
    }
}

#[test]
fn a_client_that_does_not_answer_is_closed_as_stale() {
    let mut driven = pinged_every(3 * SECOND);
    let id = driven.join(QUIET);
    driven.wait(60 * SECOND);
    assert!(driven.shard.connections.sessions.client(id).is_none());
    assert_eq!(driven.shard.snapshot().counters.stale, 1);
}
