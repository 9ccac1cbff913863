//! The life cycle of a stream in its host.
//!
//! ```text
//! Unloaded ──► Loading ──► Recovering ──► Open        a new stream begins as Open
//!               ▲   │                     ▲
//!               │   ▼                     │           any but Arriving ──► Deleting
//!               Failed                 Arriving
//! ```
//!
//! What comes for a stream that is not open waits in its own backlog, so it holds up no other
//! stream. The backlog is handled in order when the stream is open, has failed or is deleted.

use super::backlog::{Backlog, QueuedMessage};
use super::deletions::Deleting;
use super::messages::{Forwarded, Question};
use super::open_failure::{Failure, Salvage};
use super::open_stream::OpenStream;
use super::unloaded::Unloaded;
use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::ids::StreamId;
use crate::interest::InterestId;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_log::{Opening, StreamDirectory};

/// A stream in any state.
#[derive(Debug)]
pub(super) struct StreamSlot {
    pub(super) id: StreamId,
    pub(super) name: String,
    pub(super) state: State,
    pub(super) backlog: Backlog<Queued>,
    /// Its timer.
    pub(super) wake: Now,
    /// File work of the last [`Opening`], or of its [`Salvage`], that is not done. No other work
    /// begins before it is.
    pub(super) opening_orders: usize,
    /// File work of the open stream that is not done.
    pub(super) orders_out: usize,
    /// It is about to move to another shard, and begins no file work.
    pub(super) is_leaving: bool,
    /// Its work since the driver last asked.
    pub(super) steps: u64,
    /// It loads because the server starts, and not because a client asks.
    pub(super) is_starting: bool,
    /// Whether the front knows that it is open.
    pub(super) is_announced: bool,
    /// Whether it subscribes to pulls and acks.
    pub(super) serves_consumers: bool,
    pub(super) serves_direct_gets: bool,
    /// A mirror here answers the direct gets for an external stream of the same name.
    pub(super) has_sharing_mirror: bool,
    /// Once the front has agreed to its move: the requests that have found no responder since.
    pub(super) unanswered: Option<Vec<QueuedMessage>>,
    /// In a cluster: its part of the account's usage.
    pub(super) counted: CountedUsage,
    /// In a cluster: whether it has its subjects, and whether it may answer direct gets.
    pub(super) is_serving: bool,
    /// Its files cannot be opened, and its removal sets them aside.
    pub(super) keeps_files: bool,
    pub(super) serves_reads: bool,
}

#[derive(Debug)]
pub(super) enum State {
    /// Its files have not been needed since the start.
    Unloaded(Box<Closed>),
    /// Its files are read.
    Loading(Box<Closed>, Box<Opening>),
    /// The second part of loading: it reads its message ids, and counts for its consumers.
    Recovering(Box<OpenStream>),
    /// It is on its way from another shard.
    Arriving(Box<StreamConfig>),
    Open(Box<OpenStream>),
    /// Its files could not be opened, and are tried again. Clients know it as offline.
    Failed(Box<Closed>),
    /// Its files are removed.
    Deleting(Box<Deleting>),
    /// Only its backlog is left.
    Deleted,
}

/// What is known of a stream whose files are not open.
#[derive(Debug)]
pub(super) struct Closed {
    pub(super) directory: Arc<StreamDirectory>,
    pub(super) entry: Entry,
    /// What it counts for the limits of storage.
    pub(super) bytes: u64,
    pub(super) cause: Cause,
}

/// Why the files of a stream are not open.
#[derive(Debug)]
pub(super) enum Cause {
    Unloaded(Unloaded),
    Failed(Failure),
    /// It was a leader with changes that may never be committed.
    RolledBack,
}

/// What waits for a stream.
#[derive(Debug)]
pub(super) enum Queued {
    /// One of its subscriptions has got it.
    Message(InterestId, QueuedMessage),
    Forwarded(Question, Forwarded),
}

/// The figures that a stream adds to the tally of its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counted {
    pub(super) tier: usize,
    pub(super) kind: usize,
    pub(super) bytes: u64,
    pub(super) consumers: usize,
}

/// The part of a stream in the tally of its host.
#[derive(Debug, Default)]
pub(super) struct CountedUsage {
    /// `None` unless the stream serves here.
    pub(super) part: Option<Counted>,
    /// The coordinator has been told of it.
    pub(super) is_told: bool,
}

impl StreamSlot {
    pub(super) fn new(id: StreamId, name: String, state: State) -> StreamSlot {
        StreamSlot {
            id,
            name,
            state,
            backlog: Backlog::default(),
            wake: Now::NEVER,
            opening_orders: 0,
            orders_out: 0,
            is_leaving: false,
            steps: 0,
            is_starting: false,
            is_announced: false,
            serves_consumers: false,
            serves_direct_gets: false,
            has_sharing_mirror: false,
            unanswered: None,
            counted: CountedUsage::default(),
            is_serving: false,
            keeps_files: false,
            serves_reads: false,
        }
    }

    /// The stream, if its files are open.
    #[inline]
    pub(super) fn as_open(&self) -> Option<&OpenStream> {
        match &self.state {
            State::Open(open) | State::Recovering(open) => Some(open),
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
            State::Open(open) | State::Recovering(open) => Some((&self.name, open)),
            _ => None,
        }
    }

    pub(super) fn closed(&self) -> Option<&Closed> {
        match &self.state {
            State::Unloaded(closed) | State::Loading(closed, _) | State::Failed(closed) => {
                Some(closed)
            }
            _ => None,
        }
    }

    /// The best that is known of its configuration. `None` if it is deleted.
    pub(super) fn config(&self) -> Option<&StreamConfig> {
        match &self.state {
            State::Open(open) | State::Recovering(open) => Some(open.stream.config()),
            State::Arriving(config) => Some(config),
            _ => Some(&self.closed()?.entry.config),
        }
    }

    /// What the checkpoint says, until the files are open or have failed.
    pub(super) fn unloaded(&self) -> Option<&Unloaded> {
        match &self.closed()?.cause {
            Cause::Unloaded(unloaded) => Some(unloaded),
            Cause::Failed(_) | Cause::RolledBack => None,
        }
    }

    /// Why the stream is offline, if it is.
    pub(super) fn failure(&self) -> Option<&Failure> {
        match &self.closed()?.cause {
            Cause::Unloaded(_) | Cause::RolledBack => None,
            Cause::Failed(failure) => Some(failure),
        }
    }

    /// The salvage of the last attempt to open the files, while no other attempt is under way.
    pub(super) fn salvage(&mut self) -> Option<&mut Salvage> {
        match &mut self.state {
            State::Failed(closed) => match &mut closed.cause {
                Cause::Failed(failure) => Some(&mut failure.salvage),
                Cause::Unloaded(_) | Cause::RolledBack => None,
            },
            _ => None,
        }
    }

    /// Whether a message goes to the stream at once.
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_)) && self.backlog.is_empty()
    }

    /// Whether a message can be answered now: by the stream, or with an error.
    pub(super) fn is_settled(&self) -> bool {
        !matches!(
            self.state,
            State::Unloaded(_) | State::Loading(..) | State::Recovering(_) | State::Arriving(_)
        )
    }

    /// Whether its traffic switches from one shard to another.
    #[inline]
    pub(super) fn is_switching(&self) -> bool {
        self.unanswered.is_some() || self.is_arriving()
    }

    #[inline]
    pub(super) fn is_arriving(&self) -> bool {
        matches!(self.state, State::Arriving(_))
    }

    /// Takes the state out, for a transition.
    pub(super) fn take_state(&mut self) -> State {
        std::mem::replace(&mut self.state, State::Deleted)
    }

    pub(super) fn consumers(&self) -> usize {
        match (self.as_open(), self.unloaded()) {
            (Some(open), _) => open.stream.consumer_count(),
            (None, unloaded) => unloaded.map_or(0, Unloaded::consumers),
        }
    }
}
