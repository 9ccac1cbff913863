//! `o.dat`: the delivery state of a nats-server consumer. The file has no checksum.
//!
//! ```text
//! 22, 2 | floor: consumer, stream | delivered: consumer, stream |
//! count | [base time in s | each: stream - floor, consumer - floor, base time - time] |
//! count | each: stream - floor, deliveries - 1
//! ```
//!
//! The first list holds the pending messages, and the second the redelivered ones. A message that
//! is only in the second list has used up its deliveries (`given_up`). Differences use wrapping
//! arithmetic.

use super::{put_signed, take_signed, unsigned_time};
use crate::progress::{PortablePending, PortableProgress, SequencePair};
use trunkline_base::codec::{Decode, Encode};

const MAGIC: &[u8] = &[22, 2];

/// Returns `None` if the file is corrupt or has an unknown version.
pub fn read(file: &[u8]) -> Option<PortableProgress> {
    let mut progress = PortableProgress::default();
    if file.is_empty() {
        return Some(progress);
    }

    let rest = &mut file.strip_prefix(MAGIC)?;
    let floor = take_sequence_pair(rest)?;
    progress.floor = floor;
    progress.delivered = take_sequence_pair(rest)?;

    // Pending deliveries, whose sequences are relative to the ack floor.
    let count = rest.take_varint()?;
    let base_time = if count > 0 { take_signed(rest)? } else { 0 };
    for _ in 0..count {
        let [sequence, consumer_sequence] = rest.take_varints()?;
        let pending = PortablePending {
            consumer_sequence: floor.consumer_sequence.wrapping_add(consumer_sequence),
            deliveries: 1,
            since_seconds: unsigned_time(base_time.checked_sub(take_signed(rest)?)?),
        };
        let sequence = floor.stream_sequence.wrapping_add(sequence);
        progress.pending.insert(sequence, pending);
    }

    // Redelivery counts. A message that has one but is not pending was given up.
    for _ in 0..rest.take_varint()? {
        let [sequence, redeliveries] = rest.take_varints()?;
        let sequence = floor.stream_sequence.wrapping_add(sequence);
        let redeliveries = u32::try_from(redeliveries).unwrap_or(u32::MAX);
        match progress.pending.get_mut(&sequence) {
            // Leave headroom for the next redelivery to increment the count.
            Some(pending) => pending.deliveries = redeliveries.min(u32::MAX - 2) + 1,
            None => drop(progress.given_up.insert(sequence)),
        }
    }

    rest.is_empty().then_some(progress)
}

fn take_sequence_pair(rest: &mut &[u8]) -> Option<SequencePair> {
    let [consumer_sequence, stream_sequence] = rest.take_varints()?;
    (consumer_sequence.max(stream_sequence) < 1 << 63).then_some(SequencePair {
        consumer_sequence,
        stream_sequence,
    })
}

/// Serializes `progress`. `max_deliver` comes from the consumer's configuration.
pub fn write(progress: &PortableProgress, max_deliver: i64) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    let floor = progress.floor;
    for pair in [floor, progress.delivered] {
        out.put_varints(&[pair.consumer_sequence, pair.stream_sequence]);
    }

    out.put_varint(progress.pending.len() as u64);
    let times = progress.pending.values().map(|entry| entry.since_seconds);
    if let Some(base_time) = times.max() {
        put_signed(&mut out, base_time.cast_signed());
        for (sequence, pending) in &progress.pending {
            out.put_varint(sequence.wrapping_sub(floor.stream_sequence));
            out.put_varint((pending.consumer_sequence).wrapping_sub(floor.consumer_sequence));
            put_signed(&mut out, (base_time - pending.since_seconds).cast_signed());
        }
    }

    let redelivered = progress
        .pending
        .iter()
        .filter(|(_, entry)| entry.deliveries > 1)
        .map(|(sequence, entry)| (*sequence, u64::from(entry.deliveries - 1)));
    // The count is at least 1, because nats-server ignores a count of 0.
    let max_redeliveries = (max_deliver.max(2) - 1).cast_unsigned();
    let given_up = progress
        .given_up
        .iter()
        .map(|sequence| (*sequence, max_redeliveries));
    let redelivered = redelivered.chain(given_up);

    out.put_varint(redelivered.clone().count() as u64);
    for (sequence, count) in redelivered {
        out.put_varints(&[sequence.wrapping_sub(floor.stream_sequence), count]);
    }
    out
}
