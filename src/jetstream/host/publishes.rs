//! Passes published messages to their stream, in batches. *Hot path.*
//!
//! The quota of the account, the server and a majority of the replicas is computed once per batch,
//! and the stream's usage is counted once. A batch ends before it could exhaust the index memory,
//! or when a replicated stream's open entry (the Raft entry being filled) is full.

use super::stream_host::StreamHost;
use crate::consumer::Interest;
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::cost;
use trunkline_consensus::replica::ENTRY_BYTES;

/// Upper bound on the index memory that one byte of a message can need. A two-byte subject token
/// may need a whole node of the subject tree.
const MAX_INDEX_BYTES_PER_BYTE: u64 = 64;

/// The index bytes needed for one message with the longest subject.
const MAX_INDEX_BYTES_PER_MESSAGE: u64 = 32 << 10;

impl StreamHost {
    /// Passes the message `first` to the stream, along with as many messages from `rest` as the
    /// stream accepts. Rejects `first` if the stream is offline.
    #[inline]
    pub(super) fn handle_publishes<'a>(
        &mut self,
        key: u32,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let mut view = self.streams.view(key, &mut self.context);
        let Some(open) = view.slot.as_open_mut() else {
            return view.reject_offline_message(first);
        };

        let mut quota = view.context.quota(open, Some(first));
        quota.is_paced = clients.is_publisher_paced();

        // Limit the batch by the index memory and, on a replica, by the open Raft entry.
        let index_allowance = view.context.usage.index.allowance();
        let mut max_bytes =
            index_allowance.saturating_sub(MAX_INDEX_BYTES_PER_MESSAGE) / MAX_INDEX_BYTES_PER_BYTE;
        if let Some(replication) = open.stream.log().replication() {
            // If the open entry could not be closed, it may already exceed `ENTRY_BYTES`, hence the
            // modulo.
            let entry_remaining = ENTRY_BYTES - replication.open_bytes().unwrap_or(0) % ENTRY_BYTES;
            max_bytes = max_bytes.min(entry_remaining.saturating_sub(first.payload.len()) as u64);
        }

        let time = view.context.responder.time;
        let batched_count =
            (open.stream.intake()).publish_plain(first, rest, max_bytes, &quota, time);
        view.slot.steps += (batched_count * cost::BATCHED_MESSAGE) as u64;
        view.record_awaiting_ack(first.reply, 1 + batched_count);
        view.touch();
        if let Some(replicas) = &mut self.replicas {
            replicas[key].propose_full_entry(&mut view);
        }
    }
}
