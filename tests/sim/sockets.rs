//! Sockets without a kernel. Bytes arrive a few at a time.

use super::chance::Rngs;
use std::collections::VecDeque;
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::router::SendBatch;
use trunkline::shard::Shard;

/// The two directions of a socket, as the kernel has them.
#[derive(Debug)]
pub(crate) struct Wire {
    pub(crate) to_server: VecDeque<u8>,
    pub(crate) to_client: VecDeque<u8>,
    /// How many bytes the kernel keeps for a client that does not read.
    pub(crate) room: usize,
    pub(crate) closed_by_server: bool,
}

/// Moves a part of a batch into the socket. Returns how much of the batch is done.
pub(crate) fn transfer(
    shard: &mut Shard,
    id: ConnectionId,
    batch: &SendBatch,
    done: usize,
    wire: &mut Wire,
    rngs: &mut Rngs,
) -> usize {
    let room = wire.room.saturating_sub(wire.to_client.len());
    let count = some_of(batch.len() - done, &mut rngs.kernel).min(room);
    let bytes = batch.slices(done).flatten().take(count);
    wire.to_client.extend(bytes);
    if count > 0 {
        shard.batch_progressed(id, count);
    }
    done + count
}

/// Mostly all of `len`, and sometimes a part, down to one byte.
pub(crate) fn some_of(len: usize, rng: &mut Rng) -> usize {
    match (u32::try_from(len).unwrap_or(u32::MAX), rng.below(10)) {
        (0 | 1, _) | (_, 0..5) => len,
        (_, 5) => 1,
        (_, 6) => len.min(1 + rng.below(30) as usize),
        (most, _) => 1 + rng.below(most) as usize,
    }
}
