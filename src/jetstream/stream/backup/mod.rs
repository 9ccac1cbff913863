//! Backups through the API: a stream sends its archive to a client, or is made from one. *Off the
//! hot path.*
//!
//! Invariants
//! - A snapshot has the messages and the consumers of the moment of its request, and leaves when
//!   that is durable.
//! - A stream that is restored takes and shows nothing until it is whole. Its saved configuration
//!   says so meanwhile, and a start that finds it deletes the stream.

mod older;
mod patience;
mod restore;
mod snapshot;

use super::Rest;
use super::{Publication, Quota, Stream, StreamEffect, StreamSubscription};
use crate::advisory::Transfer;
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{ArchivedProgress, Interest, Moment};
use restore::Restore;
use serde::{Deserialize, Serialize};
use snapshot::Snapshot;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::clock::Now;

/// What a stream has while a snapshot or its restore is under way.
#[derive(Debug, Default)]
pub(super) struct Backups {
    snapshots: BTreeMap<u8, Snapshot>,
    restore: Option<Box<Restore>>,
    pub(super) effects: VecDeque<StreamEffect>,
    events: VecDeque<Transfer>,
}

/// The entry of a consumer.
#[derive(Debug, Serialize, Deserialize)]
struct ArchivedConsumer {
    config: ConsumerConfig,
    state: ArchivedProgress,
}

const STATE_ENTRY: &[u8] = b"state.json";
const CONSUMER_ENTRY: &str = "consumers/";
/// The bytes of a chunk, unless a client chooses others.
const CHUNK_BYTES_DEFAULT: usize = 128 << 10;

impl Stream {
    fn with_backups<T>(&mut self, act: impl FnOnce(&mut Backups, &mut Stream) -> T) -> Option<T> {
        let mut own = self.backups.take()?;
        let result = act(&mut own, self);
        self.backups = Some(own);
        Some(result)
    }

    /// Whether a snapshot or its restore is under way.
    #[inline]
    pub fn has_transfers(&self) -> bool {
        self.backups.is_some()
    }

    /// Does one slice of these. `is_serving`: the stream is known to clients, or would be if it
    /// were whole.
    pub fn run_transfers(
        &mut self,
        quota: &Quota,
        is_serving: bool,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> Rest {
        self.time = time;
        let rest = self.with_backups(|own, stream| {
            own.run_snapshots(stream, quota, clients)
                .or(own.run_restore(stream, quota, is_serving))
        });
        rest.unwrap_or(Rest::Idle)
    }

    /// Takes what the subscription of a transfer has got.
    pub fn take_for_transfer(
        &mut self,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        time: Moment,
    ) {
        self.time = time;
        self.with_backups(|own, stream| match subscription {
            StreamSubscription::Snapshot(number) => own.take_ack(number, time.now),
            _ => own.take_chunk(stream, message),
        });
    }

    /// The stream is deleted, or ceases to lead, or the server stops.
    pub fn stop_transfers(&mut self) {
        self.with_backups(|own, stream| {
            own.stop_snapshots(stream);
            own.stop_restore(stream);
        });
    }

    /// When [`Stream::run_transfers`] has something to do, if no event comes first.
    #[inline]
    pub fn transfers_next_time(&self) -> Now {
        self.backups.as_ref().map_or(Now::NEVER, |own| {
            let restore = own.restore.as_ref().map(|it| it.next_time());
            let all = own.snapshots.values().map(|it| it.wake).chain(restore);
            all.min().unwrap_or(Now::NEVER)
        })
    }

    /// The next beginning or end of a transfer, for an advisory.
    pub fn next_transfer(&mut self) -> Option<Transfer> {
        let event = self.backups.as_mut()?.events.pop_front();
        self.backups.take_if(|own| {
            own.snapshots.is_empty()
                && own.restore.is_none()
                && own.effects.is_empty()
                && own.events.is_empty()
        });
        event
    }
}
