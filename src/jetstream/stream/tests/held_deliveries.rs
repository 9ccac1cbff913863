//! Checks that deliveries which wait for a stalled disk use up neither `ack_wait` nor
//! `max_deliver`, and block no other consumer.

use super::eviction::{SECOND, Step, World};
use super::*;

const ACK_WAIT: u64 = 2 * SECOND;
/// The deliveries of such a consumer wait for the disk.
const ORDERED: &str = r#""trunkline.order_by":"a.*""#;

/// A stream with two messages of one key, and consumers with this metadata. Each has a pull for
/// both, and has not run yet.
fn pulled(consumers: &[(&str, &str)]) -> World {
    let mut world = World::new("", false, 1);
    world.take(&Step::Publish(vec![("a.key".to_owned(), ""); 2]), SECOND);
    for (name, metadata) in consumers {
        let body = format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit",
            "ack_wait":{ACK_WAIT},"max_deliver":1,"metadata":{{{metadata}}}}}}}"#
        );
        let creation = Step::Request(format!("CONSUMER.CREATE.S.{name}"), body);
        world.take(&creation, SECOND);
    }
    for (name, _) in consumers {
        let pull = Step::Request(format!("CONSUMER.MSG.NEXT.S.{name}"), "2".to_owned());
        world.begin(&pull, SECOND);
    }
    world
}

/// Extracts the consumer and the stream sequence from a delivery's reply subject.
fn delivery(reply: &str) -> String {
    let tokens: Vec<_> = reply.rsplit('.').collect();
    format!("{} {}", tokens[5], tokens[3])
}

/// Runs the consumers at their timers until `end`, while the disk does no work. Returns the
/// deliveries that were sent.
fn stand_still(stream: &mut Stream, end: u64) -> Vec<String> {
    let mut now = SECOND;
    let mut left = Vec::new();
    while now < end {
        while stream.dispatcher().run_consumers(at(now), &mut Everybody) == SliceStatus::More {}
        stream.drain(&mut |message: &Outgoing<'_>| {
            left.push(delivery(&String::from_utf8_lossy(message.reply)));
            true
        });
        let next = stream.consumers().next_deadline().nanos();
        assert!(next > now, "the consumers come to rest");
        now = next;
    }
    left
}

#[test]
fn the_wait_for_an_ack_begins_when_the_delivery_leaves() {
    let mut world = pulled(&[("ordered", ORDERED)]);
    let thaw = 13 * SECOND;
    assert_eq!(stand_still(&mut world.stream, thaw), [""; 0]);
    let mut delivered_at = |now| -> Vec<String> {
        let heard = world.settle(now).into_iter();
        heard.map(|[_, reply, _]| delivery(&reply)).collect()
    };
    assert_eq!(delivered_at(thaw), ["ordered 1"]);
    assert_eq!(delivered_at(thaw + ACK_WAIT / 10 * 8), [""; 0]);
    assert_eq!(delivered_at(thaw + ACK_WAIT), ["ordered 2"]);
}

#[test]
fn other_consumers_pass_a_delivery_that_waits_for_the_disk() {
    let mut world = pulled(&[("ordered", ORDERED), ("plain", "")]);
    let left = stand_still(&mut world.stream, 2 * SECOND);
    assert_eq!(left, ["plain 1", "plain 2"]);
}
