//! Tests that sinks preserve the parts and order of messages, and enforce their limits.

use super::super::OutboxLimits;
use super::*;
use bytes::Bytes;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_protocols::protocol::message::Message;

const SLOT: Slot = Slot(0);
const HEADERS: &[u8] = b"NATS/1.0\r\nA: b\r\n\r\n";

fn connection(slot: u32) -> ConnectionId {
    let slot = Slot(slot);
    ConnectionId {
        slot,
        generation: 0,
    }
}

fn client(slot: u32) -> Sender {
    Sender::new(ShardId(0), connection(slot))
}

fn opened() -> Outboxes {
    let mut outboxes = Outboxes::new(OutboxLimits {
        pending: 64 << 20,
        may_stall_publishers: true,
    });
    outboxes.open(SLOT);
    outboxes.open_sink(SLOT);
    outboxes
}

/// Delivers reply subject, headers and payload.
fn deliver(outboxes: &mut Outboxes, sender: Sender, parts: [&[u8]; 3], is_shared: bool) -> bool {
    let mut tail = Vec::new();
    let message = Message::write(b"routed", parts[0], parts[1], parts[2], &mut tail);
    let shared = is_shared.then(|| Bytes::copy_from_slice(message.tail));
    let incoming = IncomingMessage {
        key: 7,
        subject: b"seen",
        message: &message,
        shared: shared.as_ref(),
        sender,
        is_imported: false,
        trace: None,
    };
    outboxes.deliver_to_sink(SLOT, incoming)
}

fn read_all(outboxes: &mut Outboxes, mut read: impl FnMut(SinkMessage<'_>)) {
    while let Some(batch) = outboxes.take_from_sink(SLOT) {
        (0..)
            .map_while(|index| batch.get(index))
            .for_each(&mut read);
        outboxes.finish_reading(SLOT, batch);
    }
}

#[test]
fn messages_come_out_with_their_parts_and_in_order() {
    let large = vec![b'x'; BATCH_BYTES];
    let all: [[&[u8]; 3]; 5] = [
        [b"", b"", b""],
        [b"in", b"", b"a payload\r\nwith lines"],
        [b"in", HEADERS, &large],
        [b"", HEADERS, b""],
        [b"in.1", HEADERS, b"hi"],
    ];
    for is_shared in [false, true] {
        let mut outboxes = opened();
        for parts in all {
            assert!(deliver(&mut outboxes, client(1), parts, is_shared));
        }
        assert_eq!(outboxes.sink_message_count(SLOT), 5);
        assert_eq!(outboxes.next_unread(), Some(SLOT));
        assert_eq!(outboxes.next_unread(), None);
        let mut expected = all.iter();
        read_all(&mut outboxes, |one| {
            let parts = [one.reply, one.headers, one.payload];
            assert_eq!(Some(&parts), expected.next());
            assert_eq!((one.key, one.subject), (7, &b"seen"[..]));
            assert_eq!((one.sender, one.is_rejected), (client(1), false));
        });
        assert_eq!(expected.next(), None);
    }
}

#[test]
fn only_the_client_that_fills_a_sink_is_paused() {
    let mut outboxes = opened();
    let large = vec![b'x'; OUTBOX_SHARE_BYTES];
    deliver(&mut outboxes, client(1), [b"", b"", &large], false);
    assert_eq!(outboxes.next_pause(), None, "one message is no backlog");
    let link = Sender::link(ShardId(0), connection(3));
    deliver(&mut outboxes, client(2), [b"in", b"", b"hi"], false);
    deliver(&mut outboxes, link, [b"", b"", &large], false);
    deliver(&mut outboxes, client(1), [b"", b"", &large], false);
    assert_eq!(outboxes.next_pause(), Some((client(1), Pause::Long)));
    assert_eq!(outboxes.next_pause(), None);
    read_all(&mut outboxes, |_| {});
    assert_eq!(outboxes.next_resume(), Some(client(1)));
    assert_eq!(outboxes.next_resume(), None);
}

#[test]
fn a_full_sink_keeps_what_an_error_needs() {
    let mut outboxes = opened();
    let link = Sender::link(ShardId(0), connection(3));
    deliver(&mut outboxes, link, [b"", b"", &vec![0; BYTES_MAX]], true);
    let reply = vec![b'r'; 4000];
    let mut rejected = 0;
    while deliver(&mut outboxes, link, [&reply, HEADERS, b"hi"], true) {
        rejected += 1;
        assert!(rejected * reply.len() <= BYTES_MAX);
    }
    assert!(rejected > 0);
    read_all(&mut outboxes, |one| {
        if one.is_rejected {
            assert_eq!(
                [one.reply, one.headers, one.payload],
                [&reply[..], b"", b""]
            );
            rejected -= 1;
        }
    });
    assert_eq!(rejected, 0);
    assert!(deliver(&mut outboxes, link, [b"", b"", b"hi"], false));
}

#[test]
fn feeders_go_on_in_turn() {
    let mut feeders = Feeders::default();
    for slot in [3, 1, 2] {
        assert!(feeders.add(client(slot), 1 << 20));
    }
    let mut released = Vec::new();
    feeders.release(2 << 20, |sender| released.push(sender));
    assert!(feeders.add(client(3), 1 << 20));
    feeders.release_all(|sender| released.push(sender));
    assert_eq!(released, [3, 1, 2, 3].map(client));
    assert!(feeders.is_empty());
}

#[test]
fn a_closed_gate_rejects_the_message_of_a_queue_group() {
    for (queue_member_keys, has_copy) in [(vec![], true), (vec![7], false)] {
        let mut outboxes = opened();
        let gate = SinkGate {
            id: 1,
            keys: vec![7],
            queue_member_keys,
            admitted: trunkline_base::ids::ShardSet::EMPTY,
        };
        outboxes.add_sink_gate(SLOT, gate);
        let is_taken = deliver(&mut outboxes, client(1), [b"reply", b"", b"get"], false);
        assert_eq!(is_taken, has_copy);
        assert!(outboxes.take_from_sink(SLOT).is_none());
    }
}
