//! Tests that messages published before an `UNSUB` are delivered, which clients rely on to drain.

use super::{Driven, QUIET};
use trunkline_base::clock::MonoTime;

#[test]
fn pong_waits_until_earlier_messages_are_on_their_lane() {
    const MESSAGES: usize = 20;
    let [mut here, mut there] = Driven::pair(1);
    let reader = here.join(QUIET);
    here.say(reader, "SUB a 1\r\nPING\r\n");
    assert_eq!(here.heard(reader), "PONG\r\n");
    let bystander = there.join(QUIET);
    let writer = there.join(QUIET);
    there.shard.drain_lanes(|| MonoTime::NEVER);
    // The reader's shard does not run.
    let mut pongs = 0;
    for _ in 0..MESSAGES {
        there.say(writer, "PUB a 1\r\nx\r\nPING\r\n");
        pongs += there.heard(writer).matches("PONG").count();
    }
    assert_eq!(pongs, 1, "the first message has found room, and no other");
    assert!(there.shard.is_congested());
    there.shard.receive(bystander, b"PING\r\n");
    // A client that knows of the messages may tell the reader, which then drains.
    let mut heard = String::new();
    for _ in 0..=MESSAGES {
        here.shard.drain_lanes(|| MonoTime::NEVER);
        heard += &here.heard(reader);
        there.finish_turn();
        pongs += there.heard(writer).matches("PONG").count();
        if pongs > 1 {
            break;
        }
    }
    assert_eq!(pongs, MESSAGES, "the answers come together");
    assert_eq!(there.heard(bystander), "PONG\r\n");
    // In the turn that reaps the `UNSUB`, the shard drains the lanes first.
    here.shard.drain_lanes(|| MonoTime::NEVER);
    here.say(reader, "UNSUB 1\r\nPING\r\n");
    heard += &here.heard(reader);
    assert_eq!(heard, "MSG a 1 1\r\nx\r\n".repeat(MESSAGES) + "PONG\r\n");
}

#[test]
fn unsub_with_a_maximum_ends_after_exactly_that_many_messages() {
    let mut driven = Driven::new(&trunkline_configuration::config::Options::default());
    let reader = driven.join(QUIET);
    let writer = driven.join(QUIET);
    driven.say(reader, "SUB a 1\r\n");
    driven.say(writer, &"PUB a 1\r\nx\r\n".repeat(3));
    assert_eq!(driven.heard(reader), "MSG a 1 1\r\nx\r\n".repeat(3));
    assert_eq!(driven.shard.snapshot().subscriptions, 1);
    driven.say(reader, "UNSUB 1 3\r\n");
    assert_eq!(driven.shard.snapshot().subscriptions, 0, "it has had three");
    driven.say(writer, "PUB a 1\r\nx\r\n");
    assert_eq!(driven.heard(reader), "");
    // The sid is free again, and its next subscription counts from zero.
    driven.say(reader, "SUB b 1\r\nUNSUB 1 2\r\n");
    driven.say(
        writer,
        "PUB a 1\r\nx\r\nPUB b 1\r\ny\r\nPUB b 1\r\ny\r\nPUB b 1\r\ny\r\n",
    );
    assert_eq!(driven.heard(reader), "MSG b 1 1\r\ny\r\n".repeat(2));
    assert_eq!(driven.shard.snapshot().subscriptions, 0);
}
