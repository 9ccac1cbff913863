//! Gives a stream the messages for its subjects, a batch at a time. *Hot path.*
//!
//! The room of the account, the server and a majority is found once for a batch, and the
//! stream's use is counted once. A batch ends before it could use up the memory for
//! indexes, and where the entry of a replicated stream is full.

use super::stream_host::StreamHost;
use crate::consumer::Interest;
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::price;
use trunkline_consensus::replica::ENTRY_BYTES;

/// The bytes of the index for each byte that a message counts, at most: a token of two bytes may
/// take a node.
const INDEX_FACTOR: u64 = 64;

/// The bytes of the index for one message with the longest subject.
const INDEX_BYTES_OF_MESSAGE: u64 = 32 << 10;

impl StreamHost {
    /// Gives a stream `first` and as much of its batch as it takes, or refuses `first` if
    /// the stream is offline.
    #[inline]
    pub(super) fn take_publishes<'a>(
        &mut self,
        key: u32,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let mut view = self.streams.view(key, &mut self.context);
        let Some(open) = view.slot.as_open_mut() else {
            return view.refuse_offline_message(first);
        };
        let mut room = view.context.room(open, Some(first));
        room.is_paced = clients.is_publisher_paced();
        let index = view.context.usage.index.allowance();
        let mut bytes_max = index.saturating_sub(INDEX_BYTES_OF_MESSAGE) / INDEX_FACTOR;
        if let Some(own) = open.stream.log().replication() {
            // An entry that could not be closed has grown beyond its size.
            let left = ENTRY_BYTES - own.open_bytes().unwrap_or(0) % ENTRY_BYTES;
            bytes_max = bytes_max.min(left.saturating_sub(first.payload.len()) as u64);
        }
        let time = view.context.responder.time;
        let further = (open.stream.intake()).publish_plain(first, rest, bytes_max, &room, time);
        view.slot.steps += (further * price::IN_RUN) as u64;
        view.note_waiting(first.reply, 1 + further);
        view.touch();
        if let Some(replicas) = &mut self.replicas {
            replicas[key].end_full_entry(&mut view);
        }
    }
}
