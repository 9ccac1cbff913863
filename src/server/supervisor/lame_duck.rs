//! The state machine of lame duck mode.
//!
//! ```text
//! Serving ── start ──► ClosingListeners ── listeners_closed ──► Draining ── all drained ──► (stop)
//! ```
//!
//! Invariant: the shards enter lame duck mode only after shard 0 has accepted its last connection.
//! A shard without clients reports that it is drained, and must not be given a client afterwards.

use trunkline_base::ids::{ShardId, ShardSet};

#[derive(Debug, Default)]
pub(super) enum LameDuck {
    #[default]
    Serving,
    /// Shard 0 is closing the listening sockets.
    ClosingDoors,
    /// The shards are disconnecting their clients. Those in `drained` have none left.
    Leaving { deserted: ShardSet },
}

impl LameDuck {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, LameDuck::Serving)
    }

    /// Records that shard 0 was told to stop accepting connections.
    pub(super) fn begin(&mut self) {
        *self = LameDuck::ClosingDoors;
    }

    /// Records that shard 0 has handed out its last connection. Returns whether the shards must
    /// enter lame duck mode now.
    pub(super) fn doors_closed(&mut self) -> bool {
        let is_next = matches!(self, LameDuck::ClosingDoors);
        if is_next {
            let deserted = ShardSet::EMPTY;
            *self = LameDuck::Leaving { deserted };
        }
        is_next
    }

    /// Records that a shard has no clients, which it may report repeatedly. Returns whether all
    /// `shards` are now drained.
    pub(super) fn deserted(
        &mut self,
        shard: ShardId,
        mut shards: impl Iterator<Item = ShardId>,
    ) -> bool {
        let LameDuck::Leaving { deserted } = self else {
            return false;
        };
        deserted.insert(shard);
        shards.all(|shard| deserted.contains(shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_enter_lame_duck_mode_once_and_after_the_last_accept() {
        let shards = || [ShardId(0), ShardId(1)].into_iter();
        let mut duck = LameDuck::default();
        assert!(!duck.has_begun() && !duck.doors_closed());
        duck.begin();
        assert!(duck.has_begun());
        assert!(!duck.deserted(ShardId(1), shards()));
        assert!(duck.doors_closed());
        assert!(!duck.doors_closed());
        // Shard 1 may have adopted a client since its first report.
        assert!(!duck.deserted(ShardId(0), shards()));
        assert!(!duck.deserted(ShardId(0), shards()));
        assert!(duck.deserted(ShardId(1), shards()));
    }
}
