//! `subs.dat`: the log of one channel's subscriptions. Each member of a queue group has its own
//! records. Compaction rewrites the current state using the same record types.

use super::records::{Crc, Framing, Record, RecordError, Records};
use super::slice::UnreadableTail;
use prost::Message;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek};
use std::time::Duration;
use trunkline_jetstream::backup::nats_files::meta::new_consumer;
use trunkline_jetstream::config::StreamConfig;
use trunkline_jetstream::consumer::{PortablePending, PortableProgress, SequencePair};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::portable::PortableConsumer;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Sequence};
use trunkline_stan::mapping::Identity;

/// The record types.
const NEW: u8 = 1;
const CHANGED: u8 = 2;
const DELETED: u8 = 3;
const ACKNOWLEDGED: u8 = 4;
const SENT: u8 = 5;

/// The durable subscriptions by id, each with its unacknowledged messages.
#[derive(Debug, Default)]
pub struct Durables(BTreeMap<u64, (Subscription, BTreeSet<Sequence>)>);

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Subscription {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(string, tag = "2")]
    pub(super) client: String,
    /// `DURABLE:GROUP` if the group is durable.
    #[prost(string, tag = "3")]
    pub(super) group: String,
    #[prost(int32, tag = "6")]
    pub(super) max_in_flight: i32,
    #[prost(int32, tag = "7")]
    pub(super) ack_wait_seconds: i32,
    #[prost(string, tag = "8")]
    pub(super) durable: String,
    #[prost(uint64, tag = "9")]
    pub(super) last_sent: Sequence,
    /// Early versions of nats-streaming-server set this flag only for queue groups.
    #[prost(bool, tag = "10")]
    pub(super) is_durable: bool,
}

/// The body of `DELETED`, `ACKNOWLEDGED` and `SENT` records.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Event {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: Sequence,
}

impl Durables {
    /// Reads a file up to its end or its first invalid record.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(
        file: impl Read + Seek,
        crc: &Crc,
    ) -> io::Result<(Durables, Option<UnreadableTail>)> {
        let mut records = Records::open(file, Framing::WithKinds, crc)?;
        let mut durables = Durables::default();
        loop {
            let offset = records.offset();
            let bytes = records.bytes_left();
            let applied = match records.read_next()? {
                Ok(Some(record)) => durables.apply(record),
                Ok(None) => return Ok((durables, None)),
                Err(flaw) => Err(flaw),
            };
            if let Err(flaw) = applied {
                let tail = UnreadableTail {
                    offset,
                    bytes,
                    flaw,
                };
                return Ok((durables, Some(tail)));
            }
        }
    }

    fn apply(&mut self, record: Record<'_>) -> Result<(), RecordError> {
        match record.kind {
            NEW | CHANGED => {
                let subscription: Subscription = record.decode()?;
                let old = self.0.remove(&subscription.id);
                if !subscription.identity().durable.is_empty() {
                    let pending = match old {
                        Some((_, pending)) if record.kind == CHANGED => pending,
                        _ => BTreeSet::new(),
                    };
                    self.0.insert(subscription.id, (subscription, pending));
                }
            }
            DELETED => drop(self.0.remove(&record.decode::<Event>()?.id)),
            ACKNOWLEDGED | SENT => {
                let Event { id, sequence } = record.decode()?;
                match self.0.get_mut(&id) {
                    Some((subscription, pending)) if record.kind == SENT => {
                        subscription.last_sent = subscription.last_sent.max(sequence);
                        pending.insert(sequence);
                    }
                    Some((_, pending)) => drop(pending.remove(&sequence)),
                    None => {}
                }
            }
            _ => return Err(RecordError::Content),
        }
        Ok(())
    }

    /// Converts the subscriptions to consumers of a channel whose first sequence is `first`. A
    /// group gets the pending messages of all its members, and the ack wait of the newest member.
    /// Pending messages are due for redelivery immediately.
    ///
    /// # Errors
    /// The reason why JetStream rejects one of the consumers.
    pub fn consumers(
        &self,
        stream: &StreamConfig,
        first: Sequence,
        created: Time,
    ) -> Result<BTreeMap<String, PortableConsumer>, String> {
        let mut consumers = BTreeMap::new();
        for (subscription, pending) in self.0.values().rev() {
            let identity = subscription.identity();
            let name = identity
                .consumer_name()
                .expect("only durable subscriptions are kept");
            let consumer = match consumers.entry(name) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let max_in_flight = subscription.max_in_flight.max(1).unsigned_abs();
                    let ack_wait = Duration::from_secs(
                        subscription.ack_wait_seconds.max(1).unsigned_abs().into(),
                    );
                    let config = identity.consumer_config(entry.key(), max_in_flight, ack_wait);
                    entry.insert(new_consumer(config, created, stream)?)
                }
            };
            let progress = consumer.progress.get_or_insert_default();
            add_member(progress, subscription.last_sent, pending.range(first..));
        }
        Ok(consumers)
    }
}

/// Merges the state of one subscription or group member into `progress`. nats-streaming-server does
/// not count deliveries, so consumer sequences equal stream sequences.
fn add_member<'a>(
    progress: &mut PortableProgress,
    last_sent: Sequence,
    pending: impl Iterator<Item = &'a Sequence>,
) {
    let pair = |sequence| SequencePair {
        consumer_sequence: sequence,
        stream_sequence: sequence,
    };
    let pending_entry = |sequence| PortablePending {
        consumer_sequence: sequence,
        deliveries: 1,
        since_seconds: 0,
    };
    (progress.pending).extend(pending.map(|sequence| (*sequence, pending_entry(*sequence))));

    let newest = progress.pending.keys().next_back().copied().unwrap_or(0);
    let last = (progress.delivered.stream_sequence).max(last_sent.max(newest));
    let last = last.min(CLIENT_SEQUENCE_MAX);
    let oldest = progress.pending.keys().next();
    progress.floor = pair(oldest.map_or(last, |sequence| sequence.saturating_sub(1).min(last)));
    progress.delivered = pair(last);
}

impl Subscription {
    /// The client, durable name and queue group. The durable name is empty unless the subscription
    /// is durable.
    fn identity(&self) -> Identity<'_> {
        let (durable, group) = match self.group.split_once(':') {
            Some((durable, group)) if self.is_durable && !group.is_empty() => (durable, group),
            None if self.group.is_empty() => (&*self.durable, ""),
            _ => ("", &*self.group),
        };
        Identity {
            client: &self.client,
            durable,
            group,
        }
    }
}
