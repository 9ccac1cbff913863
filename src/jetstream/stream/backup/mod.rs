//! Backup and restore through the API: a stream sends a backup to a client, or is created from one.
//! A *transfer* is a backup, a restore, or a fill session of a live migration. *Off the hot path.*
//!
//! A stream with a damaged consumer rejects backups that include consumers. A restored stream
//! resumes each source after its last message from that source.
//!
//! | file | purpose |
//! |---|---|
//! | `awaited_clients` | keeps restored consumers until their clients return |
//! | `sending` | sends a stream's backup in chunks |
//! | `restore` | fills a new stream from the chunks of a backup |
//! | `content` | interprets the entries that a restore reads |
//! | `fill` | applies the records of a live migration |
//! | `checks` | the checks and errors that a restore and a fill session share |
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
mod checks;
mod content;
mod fill;
mod legacy;
mod restore;
mod sending;
mod timeout;

use super::core::Core;
use super::{Publication, StreamEffect, StreamSubscription};
use crate::advisory::Transfer;
use crate::consumer::Moment;
use crate::errors::CLUSTER_NOT_AVAILABLE;
use fill::FillSession;
use restore::Restore;
use sending::OutgoingBackup;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use trunkline_base::clock::MonoTime;

pub use awaited_clients::mark_restored;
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

    fn subscribe(&mut self, subscription: StreamSubscription, subject: Option<String>) {
        self.effects
            .push_back(StreamEffect::Subscribe(subscription, subject));
    }

    /// Subscribes to a new subject for the chunks of a restore or a fill session, and returns it.
    fn subscribe_to_chunks(&mut self, stream: &mut Core) -> String {
        let token = stream.random.next_name();
        let subject = format!("$JS.SNAPSHOT.RESTORE.{}.{token}", stream.config.name);
        self.subscribe(StreamSubscription::Restore, Some(subject.clone()));
        subject
    }

    /// Returns when a transfer next has work to do, unless an event arrives first.
    pub(super) fn next_deadline(&self) -> MonoTime {
        let backups = self.outgoing.values().map(|backup| backup.wake_at);
        let restore = self.restore.as_deref().map(Restore::next_deadline);
        let fill = self.fill.as_deref().map(FillSession::next_deadline);
        let earliest = backups.chain(restore).chain(fill).min();
        earliest.unwrap_or(MonoTime::NEVER)
    }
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
        if let StreamSubscription::Backup(number) = subscription {
            state.handle_ack(number, time.now);
        } else if state.restore.is_some() {
            state.handle_restore_chunk(self.core, message);
        } else {
            state.handle_fill_chunk(self.core, message);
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
