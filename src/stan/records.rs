//! The log records of clients and subscriptions: one JSON message each. *Control path.*

use super::subscribing::MemberOptions;
use super::{Adapter, Io, Stage};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_base::subject::Subject;
use trunkline_jetstream::json;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Filter, Log, Lookup, NewMessage, Position, SearchResult, Sequence};

const CLIENT: &[u8] = b"$STAN.client";
const SUBSCRIPTION: &[u8] = b"$STAN.subscription";

#[derive(Debug, Serialize, Deserialize)]
struct ClientRecord {
    id: String,
    heartbeat_inbox: String,
    /// In Base64.
    connection_id: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SubscriptionRecord {
    /// The sequence of the client's record.
    pub(super) client: Sequence,
    /// The id of the member (the subscription), which is the suffix of its ack inbox.
    pub(super) member: u64,
    pub(super) consumer: String,
    pub(super) terms: MemberOptions,
}

/// An action that is deferred until all earlier changes are durable.
#[derive(Debug)]
pub(super) enum WhenDurable {
    /// Sends a response, given as subject and payload.
    Respond(Vec<u8>, Vec<u8>),
    /// Starts deliveries to this member.
    Start(u64),
}

#[derive(Debug, Default)]
pub(super) struct Records {
    /// Records to remove. Queued, because an old record's index may have to be read first.
    removals: VecDeque<Sequence>,
    /// Actions whose changes are not all in the log yet.
    unwritten: Vec<WhenDurable>,
    awaiting_sync: VecDeque<(Position, WhenDurable)>,
    /// Whether a removal waits for a disk read.
    is_reading: bool,
}

impl Records {
    pub(super) fn remove(&mut self, record: Sequence) {
        self.removals.push_back(record);
    }

    pub(super) fn when_durable(&mut self, action: WhenDurable) {
        self.unwritten.push(action);
    }

    pub(super) fn can_progress(&self, log: &Log) -> bool {
        let has_changes = !self.removals.is_empty() || !self.unwritten.is_empty();
        has_changes && !self.is_reading
            || (self.awaiting_sync.front()).is_some_and(|(at, _)| *at <= log.durable())
    }
}

pub(super) fn add_client(id: &str, inbox: &str, connection_id: &[u8], io: &mut Io<'_>) -> Sequence {
    let record = ClientRecord {
        id: id.to_owned(),
        heartbeat_inbox: inbox.to_owned(),
        connection_id: BASE64.encode(connection_id),
    };
    append(CLIENT, &record, io)
}

pub(super) fn add_subscription(record: &SubscriptionRecord, io: &mut Io<'_>) -> Sequence {
    append(SUBSCRIPTION, record, io)
}

fn append(subject: &[u8], record: &impl Serialize, io: &mut Io<'_>) -> Sequence {
    io.log.meter.count(cost::SESSION);
    let time = io.time.wall.max(io.log.state().last_time);
    io.log.append(&NewMessage {
        subject: Subject::new(subject).expect("the record subjects are valid constants"),
        headers: b"",
        payload: &json::write(record),
        time,
    })
}

impl Adapter {
    /// Whether anything is waiting for the log to become durable.
    pub fn awaits_log(&self) -> bool {
        !self.records.awaiting_sync.is_empty() || self.lease.awaits_log()
    }

    /// Recovers one slice (a bounded number) of the records.
    pub(super) fn recover_slice(&mut self, mut from: Sequence, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while !io.log.meter.has_reached(slice_end) {
            let SearchResult::Message(sequence) = io.log.next(from, &Filter::all()) else {
                return SliceStatus::Idle;
            };

            io.log.meter.count(cost::SESSION);
            let parsed = match io.log.get(sequence) {
                Lookup::Reading => return SliceStatus::Reading,
                Lookup::Ready(message) => self.load(sequence, message.subject, message.payload()),
                Lookup::Damaged | Lookup::NotFound => None,
            };
            if parsed.is_none() {
                self.warn("has a client or a subscription that cannot be read".to_owned());
            }

            from = sequence + 1;
            self.stage = Stage::Loading(from);
        }
        SliceStatus::More
    }

    /// Restores a client or a subscription from its record. Returns `None` if the record is
    /// invalid.
    fn load(&mut self, sequence: Sequence, subject: &[u8], payload: &[u8]) -> Option<()> {
        if subject == CLIENT {
            let record: ClientRecord = serde_json::from_slice(payload).ok()?;
            let connection_id = BASE64.decode(record.connection_id.as_bytes()).ok()?;
            let inbox = record.heartbeat_inbox;
            (self.subjects.may_send_to(inbox.as_bytes()))
                .then(|| self.add_client(sequence, record.id, inbox, connection_id))
        } else if subject == SUBSCRIPTION {
            self.restore_member(sequence, serde_json::from_slice(payload).ok()?)
        } else {
            None
        }
    }

    /// Removes one slice of the ended records, and executes the actions whose changes are durable.
    pub(super) fn commit_slice(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let records = &mut self.records;
        let slice_end = io.log.slice_end();
        records.is_reading = false;
        while !io.log.meter.has_reached(slice_end)
            && let Some(&record) = records.removals.front()
        {
            if !io.log.is_indexed(record) {
                records.is_reading = true;
                break;
            }
            io.log.meter.count(cost::STORE_MESSAGE);
            io.log.remove(record, io.time);
            records.removals.pop_front();
        }

        // All changes are in the log now, so the deferred actions wait for its current end.
        if records.removals.is_empty() && self.departures.is_empty() {
            let end = io.log.end();
            records
                .awaiting_sync
                .extend(records.unwritten.drain(..).map(|action| (end, action)));
        }

        let durable = io.log.durable();
        while !io.log.meter.has_reached(slice_end)
            && let Some((_, action)) =
                (self.records.awaiting_sync).pop_front_if(|(at, _)| *at <= durable)
        {
            io.log.meter.count(cost::LOOKUP);
            match action {
                WhenDurable::Respond(to, payload) => self.send(to, payload),
                WhenDurable::Start(member) => self.start_member(member),
            }
        }

        if self.records.is_reading {
            SliceStatus::Reading
        } else {
            SliceStatus::Idle
        }
    }
}
