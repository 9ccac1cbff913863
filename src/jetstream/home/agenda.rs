//! What the streams of a home have to do next. *Hot path.*

use super::StreamId;
use super::line::Line;
use crate::store::FileOp;
use std::collections::{BTreeSet, VecDeque};
use trunkline_configuration::base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Agenda {
    /// Streams with work to do.
    pub(super) busy: Line,
    /// When the others have some.
    pub(super) wakes: BTreeSet<(Now, u32)>,
    /// Streams that may have messages to send.
    pub(super) speaking: Line,
    /// Streams that may have file orders.
    pub(super) changed: Line,
    /// Those that were taken out of a stream, and not given out yet.
    pub(super) orders: VecDeque<(StreamId, FileOp)>,
    /// Streams with push consumers that have no subscriber.
    pub(super) unheard: Line,
    /// The server stops, so no change waits for more to write with it.
    pub(super) is_stopping: bool,
    /// The stream that has sent the last message.
    pub(super) last_speaker: Option<u32>,
}
