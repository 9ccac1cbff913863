//! Backup and restore through the API: a stream sends a backup to a client, or is created from one.
//! A *transfer* is a backup, a restore, or a fill session of a live migration. *Off the hot path.*
//!
//! A stream with a damaged consumer rejects backups that include consumers. A restored stream
//! resumes each source after its last message from that source.
//!
//! | file | purpose |
//! |---|---|
//! | `sending` | sends a stream's backup in chunks |
//! | `restore` | fills a new stream from the chunks of a backup |
//! | `fill` | applies the records of a live migration |
//! | `legacy` | restores backups from nats-server 2.10 to 2.14 |
//! | `timeout` | computes how long a transfer waits for its client |
//!
//! Invariants
//! - A backup contains the messages and consumers as of its request, and is sent once that state is
//!   durable.
//! - A stream that is being restored accepts and reveals nothing until it is complete. Its saved
//!   configuration marks it as incomplete. A server that finds the mark at startup deletes the
//!   stream.

mod awaited_clients;
mod fill;
mod legacy;
mod restore;
mod sending;
mod timeout;

use super::core::Core;
use super::{Publication, StreamEffect, StreamSubscription};
use crate::advisory::Transfer;
use crate::backup::{BackupConsumer, CONSUMER_ENTRY, STATE_ENTRY};
use crate::consumer::Moment;
use crate::errors::{ApiError, CLUSTER_NOT_AVAILABLE};
pub use awaited_clients::mark_restored;
use fill::FillSession;
use restore::Restore;
use sending::OutgoingBackup;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use trunkline_base::clock::MonoTime;

pub(super) use fill::FillTarget;
pub(super) use restore::RestoreProgress;

/// The state of a stream's running backups, restore and fill session.
#[derive(Debug, Default)]
pub(super) struct TransferState {
    outgoing: BTreeMap<u8, OutgoingBackup>,
    restore: Option<Box<Restore>>,
    fill: Option<Box<FillSession>>,
    /// The bytes that the restore or the fill session holds while it waits for its client.
    buffered_bytes: u64,
    pub(super) effects: VecDeque<StreamEffect>,
    events: VecDeque<Transfer>,
}

/// The chunk size, unless the client chooses another.
const CHUNK_BYTES_DEFAULT: usize = 128 << 10;

impl TransferState {
    /// Returns the bytes that count towards `max_asset_memory`.
    pub(super) fn asset_bytes(&self) -> u64 {
        self.buffered_bytes
    }

    /// Charges the input that a transfer cannot process until its client sends more, against
    /// `max_asset_memory`. A client could leave such input behind in any number of streams, so it
    /// must be limited.
    fn charge_buffered(
        buffered_bytes: &mut u64,
        bytes: usize,
        stream: &mut Core,
    ) -> Result<(), ApiError> {
        let growth = (bytes as u64).saturating_sub(*buffered_bytes);
        if growth > stream.memory_allowance {
            return Err(out_of_memory_error());
        }
        stream.memory_allowance -= growth;
        *buffered_bytes = bytes as u64;
        Ok(())
    }

    /// Returns when a transfer next has work to do, unless an event arrives first.
    pub(super) fn next_deadline(&self) -> MonoTime {
        let restore = self.restore.as_ref().map(|it| it.next_deadline());
        let deadlines = self.outgoing.values().map(|it| it.wake_at).chain(restore);
        let deadlines = deadlines.chain(self.fill.as_ref().map(|it| it.next_deadline()));
        deadlines.min().unwrap_or(MonoTime::NEVER)
    }
}

fn out_of_memory_error() -> ApiError {
    restore::restore_error("an unfinished record does not fit into max_asset_memory")
}

/// A handle for starting and ending a stream's transfers, and for passing messages to them.
#[derive(Debug)]
pub struct Transfers<'a> {
    core: &'a mut Core,
    state: &'a mut Option<Box<TransferState>>,
}

impl<'a> Transfers<'a> {
    #[inline]
    pub(super) fn new(core: &'a mut Core, state: &'a mut Option<Box<TransferState>>) -> Self {
        Transfers { core, state }
    }

    /// Handles a message received on a transfer's subscription.
    pub fn handle_transfer_message(
        &mut self,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        time: Moment,
    ) {
        self.core.time = time;
        let Some(state) = self.state else {
            return;
        };
        match subscription {
            StreamSubscription::Backup(number) => state.handle_ack(number, time.now),
            _ if state.restore.is_none() => state.handle_fill_chunk(self.core, message),
            _ => state.handle_chunk(self.core, message),
        }
    }

    /// Aborts all transfers, because the stream was deleted or lost leadership, or the server is
    /// stopping.
    pub fn stop_transfers(&mut self) {
        if let Some(state) = self.state {
            state.stop_backups(self.core);
            state.stop_restore(self.core);
            state.end_fill(self.core, &CLUSTER_NOT_AVAILABLE);
        }
    }

    /// Returns the next start or end of a transfer, for an advisory.
    pub fn poll_transfer_event(&mut self) -> Option<Transfer> {
        let event = self.state.as_mut()?.events.pop_front();
        self.state.take_if(|state| {
            state.outgoing.is_empty()
                && state.restore.is_none()
                && state.fill.is_none()
                && state.effects.is_empty()
                && state.events.is_empty()
        });
        event
    }
}
