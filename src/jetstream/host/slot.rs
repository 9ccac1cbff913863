//! The life cycle of a stream in its host (the part that runs an account's streams on one shard).
//!
//! ```text
//! Unloaded ──► Loading ──► Recovering ──► Open        a new stream starts as Open
//!               ▲   │                     ▲
//!               │   ▼                     │           any but Arriving ──► Deleting
//!               Failed                 Arriving
//! ```
//!
//! Messages for a stream that is not open wait in that stream's own backlog, so they block no other
//! stream. The backlog is processed in order once the stream is open, has failed or was deleted.

use super::backlog::{Backlog, QueuedMessage};
use super::deletions::Deleting;
use super::messages::{ForwardReason, ForwardedRequest};
use super::open_failure::{OpenFailure, Salvage};
use super::open_stream::OpenStream;
use super::unloaded::Unloaded;
use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::ids::StreamId;
use crate::interest::InterestId;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_log::{LogOpener, StreamDirectory};

/// A stream in any state.
#[derive(Debug)]
pub(super) struct StreamSlot {
    pub(super) id: StreamId,
    pub(super) name: String,
    pub(super) state: SlotState,
    pub(super) backlog: Backlog<BacklogItem>,
    /// The stream's timer.
    pub(super) wake_at: MonoTime,
    /// Number of file operations in flight for the last [`LogOpener`] or its [`Salvage`]. No other
    /// operation starts until they are done.
    pub(super) opening_ops_in_flight: usize,
    /// Number of file operations in flight for the open stream.
    pub(super) ops_in_flight: usize,
    /// The stream is about to move to another shard, and starts no file operations.
    pub(super) is_leaving: bool,
    /// The stream's work, in budget steps, since its work stats were last collected.
    pub(super) steps: u64,
    /// The stream is loading because of startup, not because of a client's request.
    pub(super) is_loading_for_startup: bool,
    /// Whether the account's frontend, which owns the catalog, knows that the stream is open.
    pub(super) is_reported_open: bool,
    /// Whether the stream subscribes to pull requests and acks.
    pub(super) serves_consumers: bool,
    pub(super) serves_direct_gets: bool,
    /// A local mirror serves the direct gets for an external stream with the same name.
    pub(super) has_sharing_mirror: bool,
    /// Set once the frontend has agreed to the stream's move: the requests that have found no
    /// responder since.
    pub(super) no_responder_requests: Option<Vec<QueuedMessage>>,
    /// In a cluster: the stream's share of the account's usage.
    pub(super) counted_usage: CountedUsage,
    /// In a cluster: whether this replica is serving as the leader, and so subscribes to the
    /// stream's subjects.
    pub(super) is_serving: bool,
    /// Whether removing the stream while its files are not open sets them aside instead of deleting
    /// them. For an open stream, its log decides.
    pub(super) sets_files_aside: bool,
    /// In a cluster: whether this replica may serve direct gets.
    pub(super) serves_reads: bool,
}

#[derive(Debug)]
pub(super) enum SlotState {
    /// The files have not been needed since startup.
    Unloaded(Box<ClosedStream>),
    /// The files are being read.
    Loading(Box<ClosedStream>, Box<LogOpener>),
    /// The second phase of loading: the stream reads its message ids, and computes its consumers'
    /// counts.
    Recovering(Box<OpenStream>),
    /// The stream is moving here from another shard.
    Arriving(Box<StreamConfig>),
    Open(Box<OpenStream>),
    /// The files could not be opened, and opening is retried. Clients see the stream as offline.
    Failed(Box<ClosedStream>),
    /// The files are being removed.
    Deleting(Box<Deleting>),
    /// Only the backlog is left.
    Deleted,
}

/// What is known about a stream whose files are not open.
#[derive(Debug)]
pub(super) struct ClosedStream {
    pub(super) directory: Arc<StreamDirectory>,
    pub(super) entry: Entry,
    /// The bytes that it counts against the storage limits.
    pub(super) bytes: u64,
    pub(super) reason: ClosedReason,
}

/// Why a stream's files are not open.
#[derive(Debug)]
pub(super) enum ClosedReason {
    Unloaded(Unloaded),
    Failed(OpenFailure),
    /// The stream was a leader with changes that may never be committed.
    RolledBack,
}

/// An item in a stream's backlog.
#[derive(Debug)]
pub(super) enum BacklogItem {
    /// A message for one of the stream's subscriptions.
    Message(InterestId, QueuedMessage),
    Forwarded(ForwardReason, ForwardedRequest),
}

/// The values that a stream adds to its host's usage totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UsageShare {
    pub(super) tier: usize,
    pub(super) storage_index: usize,
    pub(super) bytes: u64,
    pub(super) consumers: usize,
}

/// A stream's share of its host's usage totals.
#[derive(Debug, Default)]
pub(super) struct CountedUsage {
    /// `None` unless the stream is serving here.
    pub(super) share: Option<UsageShare>,
    /// Whether `share` has been reported to the coordinator.
    pub(super) is_reported: bool,
}

impl StreamSlot {
    pub(super) fn new(id: StreamId, name: String, state: SlotState) -> StreamSlot {
        StreamSlot {
            id,
            name,
            state,
            backlog: Backlog::default(),
            wake_at: MonoTime::NEVER,
            opening_ops_in_flight: 0,
            ops_in_flight: 0,
            is_leaving: false,
            steps: 0,
            is_loading_for_startup: false,
            is_reported_open: false,
            serves_consumers: false,
            serves_direct_gets: false,
            has_sharing_mirror: false,
            no_responder_requests: None,
            counted_usage: CountedUsage::default(),
            is_serving: false,
            sets_files_aside: false,
            serves_reads: false,
        }
    }

    /// The stream, if its files are open.
    #[inline]
    pub(super) fn as_open(&self) -> Option<&OpenStream> {
        match &self.state {
            SlotState::Open(open) | SlotState::Recovering(open) => Some(open),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn as_open_mut(&mut self) -> Option<&mut OpenStream> {
        self.name_and_open().map(|(_, open)| open)
    }

    #[inline]
    pub(super) fn name_and_open(&mut self) -> Option<(&String, &mut OpenStream)> {
        match &mut self.state {
            SlotState::Open(open) | SlotState::Recovering(open) => Some((&self.name, open)),
            _ => None,
        }
    }

    /// Like `as_open_mut`, but `None` for a stream that is still being restored from a backup.
    #[inline]
    pub(super) fn as_available_mut(&mut self) -> Option<&mut OpenStream> {
        self.as_open_mut()
            .filter(|open| !open.stream.is_restoring())
    }

    pub(super) fn closed(&self) -> Option<&ClosedStream> {
        match &self.state {
            SlotState::Unloaded(closed)
            | SlotState::Loading(closed, _)
            | SlotState::Failed(closed) => Some(closed),
            _ => None,
        }
    }

    /// The best known configuration. Returns `None` if the stream was deleted.
    pub(super) fn config(&self) -> Option<&StreamConfig> {
        match &self.state {
            SlotState::Open(open) | SlotState::Recovering(open) => Some(open.stream.config()),
            SlotState::Arriving(config) => Some(config),
            _ => Some(&self.closed()?.entry.config),
        }
    }

    /// The data from the checkpoint, until the files have opened or failed.
    pub(super) fn unloaded(&self) -> Option<&Unloaded> {
        match &self.closed()?.reason {
            ClosedReason::Unloaded(unloaded) => Some(unloaded),
            ClosedReason::Failed(_) | ClosedReason::RolledBack => None,
        }
    }

    /// Like `unloaded`, but `None` for a stream that loads at startup, whose checkpoint may be
    /// stale.
    pub(super) fn current_checkpoint(&self) -> Option<&Unloaded> {
        self.unloaded()
            .filter(|unloaded| !unloaded.loads_at_startup())
    }

    /// Why the stream is offline, if it is.
    pub(super) fn failure(&self) -> Option<&OpenFailure> {
        match &self.closed()?.reason {
            ClosedReason::Unloaded(_) | ClosedReason::RolledBack => None,
            ClosedReason::Failed(failure) => Some(failure),
        }
    }

    /// The messages that could be salvaged in the last attempt to open the files, unless another
    /// attempt is in progress.
    pub(super) fn salvage(&mut self) -> Option<&mut Salvage> {
        match &mut self.state {
            SlotState::Failed(closed) => match &mut closed.reason {
                ClosedReason::Failed(failure) => Some(&mut failure.salvage),
                ClosedReason::Unloaded(_) | ClosedReason::RolledBack => None,
            },
            _ => None,
        }
    }

    /// Whether a message goes straight to the stream, rather than to its backlog.
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, SlotState::Open(_)) && self.backlog.is_empty()
    }

    /// Whether a message can be answered now, either by the stream or with an error.
    pub(super) fn can_respond(&self) -> bool {
        !matches!(
            self.state,
            SlotState::Unloaded(_)
                | SlotState::Loading(..)
                | SlotState::Recovering(_)
                | SlotState::Arriving(_)
        )
    }

    /// Whether the stream's traffic is switching from one shard to another.
    #[inline]
    pub(super) fn is_switching(&self) -> bool {
        self.no_responder_requests.is_some() || self.is_arriving()
    }

    #[inline]
    pub(super) fn is_arriving(&self) -> bool {
        matches!(self.state, SlotState::Arriving(_))
    }

    /// Takes the state for a transition, leaving `Deleted` in its place.
    pub(super) fn take_state(&mut self) -> SlotState {
        std::mem::replace(&mut self.state, SlotState::Deleted)
    }

    pub(super) fn consumer_count(&self) -> usize {
        match (self.as_open(), self.unloaded()) {
            (Some(open), _) => open.stream.consumer_count(),
            (None, unloaded) => unloaded.map_or(0, Unloaded::consumers),
        }
    }
}
