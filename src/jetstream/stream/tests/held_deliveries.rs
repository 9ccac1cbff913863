//! Deliveries that wait for a disk which stands still use up neither `ack_wait` nor `max_deliver`.

use super::eviction::{SECOND, Step, World};
use super::*;

const ACK_WAIT: u64 = 2 * SECOND;
/// The deliveries of the first wait for the disk, and those of the second wait behind them.
const CONSUMERS: [(&str, &str); 2] = [("ordered", r#""trunkline.order_by":"a.*""#), ("plain", "")];

/// Lets the consumers run at their timers until `end`, without any work of the disk.
fn stand_still(stream: &mut Stream, mut now: u64, end: u64) {
    while now < end {
        while stream.dispatcher().run_consumers(at(now), &mut Everybody) == Rest::More {}
        stream.drain(&mut |message: &Outgoing<'_>| -> bool { panic!("{message:?} has left") });
        let next = stream.consumers().next_time().nanos();
        assert!(next > now, "the consumers come to rest");
        now = next;
    }
}

#[test]
fn the_wait_for_an_ack_begins_when_the_delivery_leaves() {
    let mut world = World::new("", false, 1);
    world.take(&Step::Publish(vec![("a.key".to_owned(), ""); 2]), SECOND);
    for (name, metadata) in CONSUMERS {
        let body = format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit",
            "ack_wait":{ACK_WAIT},"max_deliver":1,"max_ack_pending":1,"metadata":{{{metadata}}}}}}}"#
        );
        let creation = Step::Request(format!("CONSUMER.CREATE.S.{name}"), body);
        world.take(&creation, SECOND);
    }
    for (name, _) in CONSUMERS {
        let pull = Step::Request(format!("CONSUMER.MSG.NEXT.S.{name}"), "2".to_owned());
        world.begin(&pull, SECOND);
    }
    let thaw = 13 * SECOND;
    stand_still(&mut world.stream, SECOND, thaw);

    // The stream sequences of the deliveries that leave at a time.
    let mut delivered_at = |now| -> Vec<String> {
        let heard = world.settle(now).into_iter();
        let sequences = heard.filter_map(|[_, reply, _]| Some(reply.rsplit('.').nth(3)?.into()));
        sequences.collect()
    };
    assert_eq!(delivered_at(thaw), ["1", "1"]);
    assert_eq!(delivered_at(thaw + ACK_WAIT / 10 * 8), [""; 0]);
    assert_eq!(delivered_at(thaw + ACK_WAIT), ["2", "2"]);
}
