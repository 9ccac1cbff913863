//! Tests the order, the limits and the pauses of outboxes.

use super::backpressure::STUCK_TIMEOUT;
use super::*;
use bytes::Bytes;
use proptest::prelude::*;
use trunkline_base::ids::{ConnectionId, ShardId, Slot};

const LIMITS: OutboxLimits = OutboxLimits {
    pending: 8 << 20,
    may_stall_publishers: true,
};
const FAST: Sender = Sender::new(
    ShardId(0),
    ConnectionId {
        slot: Slot(5),
        generation: 0,
    },
);
const SLOT: Slot = Slot(0);

fn opened() -> Outboxes {
    let mut outboxes = Outboxes::new(LIMITS);
    outboxes.open(SLOT);
    outboxes
}

fn fill(outboxes: &mut Outboxes, bytes: usize) {
    outboxes.write(SLOT, |into| into.resize(into.len() + bytes, b'x'));
}

proptest! {
    /// Compared with one flat buffer: all bytes come out once and in order, with one batch in
    /// flight at a time.
    #[test]
    fn bytes_leave_in_the_order_they_came(
        operations in prop::collection::vec((0u8..4, 1usize..40_000), 1..60),
    ) {
        let mut outboxes = opened();
        let mut flat = Vec::new();
        let mut sent = Vec::new();
        let mut in_flight: Option<(SendBatch, usize)> = None;
        let drain = std::iter::repeat_n([(2u8, 40_000usize), (3, 40_000)], 200).flatten();
        for (kind, size) in operations.into_iter().chain(drain) {
            match kind {
                0 | 1 => {
                    let tail = vec![u8::try_from(flat.len() % 251).expect("small"); size];
                    let shared = (kind == 1).then(|| Bytes::from(tail.clone()));
                    let delivered = outboxes.deliver(SLOT, b"MSG ", &tail, shared.as_ref(), size);
                    prop_assert_ne!(delivered, Delivered::Rejected);
                    flat.extend_from_slice(b"MSG ");
                    flat.extend_from_slice(&tail);
                }
                2 => if let Some(batch) = outboxes.take_batch(SLOT) {
                    prop_assert!(in_flight.is_none(), "two batches in flight");
                    in_flight = Some((batch, 0));
                },
                _ => if let Some((batch, done)) = in_flight.take() {
                    let bytes: Vec<u8> = batch.slices(done).collect::<Vec<_>>().concat();
                    let taken = size.min(bytes.len());
                    sent.extend_from_slice(&bytes[..taken]);
                    outboxes.record_sent(SLOT, taken);
                    if taken == bytes.len() {
                        outboxes.finish_batch(SLOT, batch);
                    } else {
                        in_flight = Some((batch, done + taken));
                    }
                },
            }
            prop_assert_eq!(outboxes.pending(SLOT), flat.len() - sent.len());
        }
        prop_assert_eq!(sent, flat);
    }
}

#[test]
fn at_the_limit_it_takes_one_byte_more_and_is_done() {
    let mut outboxes = opened();
    fill(&mut outboxes, LIMITS.pending);
    assert!(!outboxes.has_overflowed(), "the limit itself is allowed");
    fill(&mut outboxes, 1);
    assert_eq!(outboxes.next_overflowed(), Some(SLOT));
    assert_eq!(
        outboxes.deliver(SLOT, b"MSG ", b"x", None, 1),
        Delivered::Rejected
    );
    assert_eq!(outboxes.pending(SLOT), LIMITS.pending + 1);
}

#[test]
fn above_its_share_it_slows_its_publisher_until_it_has_drained() {
    let mut outboxes = opened();
    let payload = vec![b'x'; OUTBOX_SHARE_BYTES];
    let delivered = outboxes.deliver(SLOT, b"", &payload, None, payload.len());
    assert_eq!(
        delivered,
        Delivered::Accepted,
        "the share itself is allowed"
    );
    let delivered = outboxes.deliver(SLOT, b"", b"x", None, 1);
    assert_eq!(delivered, Delivered::OverShare);
    outboxes.apply_backpressure(SLOT, FAST);
    outboxes.apply_backpressure(SLOT, FAST);
    assert_eq!(
        (outboxes.next_pause(), outboxes.next_pause()),
        (Some((FAST, Pause::Short)), None)
    );
    let batch = outboxes.take_batch(SLOT).expect("a batch");
    outboxes.record_sent(SLOT, batch.len());
    outboxes.finish_batch(SLOT, batch);
    assert_eq!(outboxes.next_resume(), Some(FAST));
}

#[test]
fn a_connection_that_takes_one_byte_is_not_stuck() {
    let mut outboxes = opened();
    fill(&mut outboxes, 1000);
    let _batch = outboxes.take_batch(SLOT).expect("a batch");
    assert_eq!(outboxes.stuck_since(SLOT), Some(MonoTime::ZERO));
    let later = MonoTime::ZERO.after(STUCK_TIMEOUT);
    outboxes.set_now(later);
    assert_eq!(outboxes.stuck_since(SLOT), Some(MonoTime::ZERO));
    outboxes.record_sent(SLOT, 1);
    assert_eq!(outboxes.stuck_since(SLOT), Some(later));
}

#[test]
fn the_share_of_an_outbox_follows_a_new_limit() {
    let mut outboxes = opened();
    outboxes.set_limits(OutboxLimits {
        pending: 4000,
        ..LIMITS
    });
    let delivered = outboxes.deliver(SLOT, b"", &[b'x'; 1000], None, 1000);
    assert_eq!(delivered, Delivered::Accepted, "a quarter of the limit");
    let delivered = outboxes.deliver(SLOT, b"", b"x", None, 1);
    assert_eq!(delivered, Delivered::OverShare);
}

/// Asks for a pause every [`PUBLISHER_PAUSE`] until none is granted. Returns how many were granted,
/// and the time.
fn pauses_granted(outboxes: &mut Outboxes, from: MonoTime) -> (usize, MonoTime) {
    let mut now = from;
    for granted in 0..1000 {
        outboxes.set_now(now);
        outboxes.apply_backpressure(SLOT, FAST);
        if std::iter::from_fn(|| outboxes.next_pause()).count() == 0 {
            return (granted, now);
        }
        now = now.after(PUBLISHER_PAUSE);
    }
    (1000, now)
}

#[test]
fn near_its_limit_it_stalls_a_publisher_by_the_bytes_that_it_adds() {
    let mut outboxes = opened();
    fill(&mut outboxes, LIMITS.pending / 4 * 3);
    let mut pause_after = |bytes: usize| {
        let delivered = outboxes.deliver(SLOT, b"", &vec![0; bytes], None, bytes);
        assert_eq!(delivered, Delivered::OverShare);
        outboxes.apply_backpressure(SLOT, FAST);
        let (_, pause) = std::iter::from_fn(|| outboxes.next_pause()).last()?;
        Some(pause)
    };
    assert_eq!(pause_after(100), Some(Pause::SubscriberStall(1)));
    assert_eq!(pause_after(66_000), Some(Pause::SubscriberStall(10)));
    assert_eq!(pause_after(100), Some(Pause::SubscriberStall(1)));
    assert_eq!(pause_after(1_500_000), Some(Pause::SubscriberStall(200)));
}

#[test]
fn pauses_cost_credit_that_only_draining_earns() {
    let mut outboxes = opened();
    fill(&mut outboxes, OUTBOX_SHARE_BYTES * 4);
    let (granted, now) = pauses_granted(&mut outboxes, MonoTime::ZERO);
    assert_eq!(granted, CREDIT_MAX / BYTES_PER_PAUSE_CREDIT);
    let _batch = outboxes.take_batch(SLOT).expect("a batch");
    outboxes.record_sent(SLOT, BYTES_PER_PAUSE_CREDIT * 2);
    assert_eq!(pauses_granted(&mut outboxes, now).0, 2);
}

#[test]
fn near_the_limit_pauses_are_free_but_not_for_the_stuck() {
    let mut outboxes = opened();
    fill(&mut outboxes, LIMITS.pending / 4 * 3 + 1);
    let (granted, now) = pauses_granted(&mut outboxes, MonoTime::ZERO);
    let free = STUCK_TIMEOUT.as_micros() / PUBLISHER_PAUSE.as_micros();
    assert_eq!(granted as u128, free, "until it counts as stuck");
    assert_eq!(now.since(MonoTime::ZERO), STUCK_TIMEOUT);
}

#[test]
fn a_closed_slot_starts_again() {
    let mut outboxes = opened();
    fill(&mut outboxes, 100_000);
    let batch = outboxes.take_batch(SLOT);
    outboxes.close(SLOT);
    assert!(outboxes.next_dirty().is_none() && outboxes.next_heavy().is_none());
    outboxes.open(SLOT);
    assert_eq!(
        (outboxes.pending(SLOT), outboxes.take_batch(SLOT).is_none()),
        (0, true)
    );
    drop(batch);
}
