//! The steps of one traced message on one shard. *Off the hot path.*
//!
//! The journal notes the subscription of each delivery while the router delivers. Directly
//! afterwards it looks the subscriptions up, while all of them are still there. Connections get
//! their names when the journal is written up.
//!
//! Invariant: the notes and the JSON made of them each take at most [`TRACE_PART_BYTES_MAX`] and
//! one step. The journal counts the steps that there is no room for.

use super::StreamStep;
use super::event::{ConnectionKind, TraceStep};
use super::request::{hop_behind, with_hop};
use crate::account::Accounts;
use crate::interest::{Interest, SubscriptionId};
use crate::lanes::{Lanes, Report, Ticket};
use crate::links::{Family, LinkKind};
use crate::router::{Copy, Miss, Onward, OpenLink, StreamTicket, Watch};
use std::time::Duration;
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::limits::TRACE_PART_BYTES_MAX;
use trunkline_protocols::events::rfc3339;

/// What happened to one traced message on this shard.
#[derive(Debug)]
pub struct Journal {
    /// The publisher's shard.
    origin: ShardId,
    ticket: Ticket,
    /// The time of all steps, since the Unix epoch.
    at: Duration,
    /// The queue group of the next deliveries.
    group: Vec<u8>,
    /// Deliveries whose subscription is not looked up yet.
    deliveries: Vec<Delivery>,
    entries: Vec<Entry>,
    /// Bytes that further deliveries may take.
    room_for_deliveries: usize,
    /// Bytes that further entries may take.
    room: usize,
    /// Steps that there was no room for.
    omitted: usize,
    /// Other servers that have got the message, and report on it.
    hops: u32,
}

/// The steps of a journal, as they are reported.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// JSON, with commas between the steps.
    steps: Vec<u8>,
    /// How many steps these are.
    told: usize,
    omitted: usize,
}

/// What an event says of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub number: u64,
    pub name: String,
    /// For a link. The name is that of the other server.
    pub link: Option<Family>,
}

impl Connection {
    pub(super) fn kind(&self) -> ConnectionKind {
        match self.link {
            Some(Family::Routes) => ConnectionKind::Route,
            Some(Family::Gateways) => ConnectionKind::Gateway,
            Some(Family::Leafs) => ConnectionKind::Leaf,
            None => ConnectionKind::Client,
        }
    }
}

#[derive(Debug)]
struct Delivery {
    /// `None` for streams, which report their step themselves.
    slot: Option<Slot>,
    subscription: SubscriptionId,
    group: Vec<u8>,
    miss: Option<Miss>,
}

#[derive(Debug)]
enum Entry {
    Mapping {
        to: String,
    },
    StreamExport {
        account: AccountId,
        to: String,
    },
    ServiceImport {
        account: AccountId,
        from: String,
        to: String,
    },
    Egress {
        slot: Slot,
        account: AccountId,
        pattern: String,
        queue: String,
        miss: Option<Miss>,
    },
    Stream(Box<StreamStep>),
    Link {
        slot: Slot,
        /// The name of the hop, if the other server reports on the message. The name has the number
        /// of the link, because the shards cannot count links together.
        hop: Option<String>,
    },
}

impl Watch for &mut Journal {
    fn delivers(&self) -> bool {
        !self.ticket.only
    }

    fn enter_group(&mut self, name: &[u8]) {
        self.group.clear();
        self.group.extend_from_slice(name);
    }

    fn saw(&mut self, slot: Slot, subscription: SubscriptionId, miss: Option<Miss>) {
        self.note_delivery(Some(slot), subscription, miss);
    }

    fn send<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        copy: Copy<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        match self.share() {
            Some(ticket) => {
                lanes.send_traced(to, ticket, copy.uniform, copy.shared, copy.routing, picks);
            }
            // The copy is delivered, but its steps are not told.
            None if self.delivers() => {
                lanes.send(to, copy.uniform, copy.shared, copy.routing, picks);
            }
            None => {}
        }
    }

    fn is_traced(&self) -> bool {
        true
    }

    fn reach_streams(
        &mut self,
        subscription: SubscriptionId,
        may_be_shown: bool,
        deliver: &mut dyn FnMut(Option<StreamTicket>) -> bool,
    ) {
        let share = may_be_shown.then(|| self.share()).flatten();
        // A message that is only traced goes to streams for their report alone.
        if share.is_some() || self.delivers() {
            let ticket = share.unwrap_or(Ticket {
                weight: 0,
                ..self.ticket
            });
            let origin = self.origin;
            if !deliver(Some(StreamTicket { origin, ticket })) {
                self.ticket.weight += ticket.weight;
                return;
            }
        }
        self.note_delivery(None, subscription, None);
    }

    fn reach_link(&mut self, link: &OpenLink, headers: &[u8]) -> Onward {
        let can_follow = link.has_traces && link.has_headers;
        let hop = hop_behind(headers, link.number.0, link.kind == LinkKind::Spoke);
        let headers = can_follow.then(|| with_hop(headers, &hop)).flatten();
        let slot = link.id.slot;
        let hop = headers.is_some().then_some(hop);
        self.hops += u32::from(hop.is_some());
        if self.take_room(STEP_BYTES + hop.as_ref().map_or(0, String::len)) {
            self.entries.push(Entry::Link { slot, hop });
        }
        match headers {
            Some(headers) => Onward::With(headers),
            None if self.delivers() => Onward::Unchanged,
            // The other server would deliver the message.
            None => Onward::Nothing,
        }
    }

    fn conclude(&mut self, interest: &Interest, subject: &[u8]) {
        self.room_for_deliveries = TRACE_PART_BYTES_MAX;
        for seen in std::mem::take(&mut self.deliveries) {
            let (mut account, pattern) = interest.pattern_of_subscription(seen.subscription);
            let mut is_shown = true;
            if let Some((importer, import)) = interest.import_of(seen.subscription) {
                account = importer;
                is_shown = import.allow_trace;
                let to = import.subject_here(subject);
                if self.take_room(STEP_BYTES + to.len()) {
                    let to = text(&to);
                    self.entries.push(Entry::StreamExport { account, to });
                }
            }
            if let Some(slot) = seen.slot
                && is_shown
                && self.take_room(STEP_BYTES + pattern.len() + seen.group.len())
            {
                self.entries.push(Entry::Egress {
                    slot,
                    account,
                    pattern: text(pattern),
                    queue: text(&seen.group),
                    miss: seen.miss,
                });
            }
        }
    }
}

impl Journal {
    pub(super) fn new(origin: ShardId, ticket: Ticket, at: Duration) -> Journal {
        Journal {
            origin,
            ticket,
            at,
            group: Vec::new(),
            deliveries: Vec::new(),
            entries: Vec::new(),
            room_for_deliveries: TRACE_PART_BYTES_MAX,
            room: TRACE_PART_BYTES_MAX,
            omitted: 0,
            hops: 0,
        }
    }

    fn note_delivery(
        &mut self,
        slot: Option<Slot>,
        subscription: SubscriptionId,
        miss: Option<Miss>,
    ) {
        let left = self
            .room_for_deliveries
            .checked_sub(STEP_BYTES + self.group.len());
        let Some(left) = left else {
            self.omitted += 1;
            return;
        };
        self.room_for_deliveries = left;
        self.deliveries.push(Delivery {
            slot,
            subscription,
            group: self.group.clone(),
            miss,
        });
    }

    /// Takes room for a step of so many bytes. Without room, counts the step and returns `false`.
    fn take_room(&mut self, bytes: usize) -> bool {
        let left = self.room.checked_sub(bytes);
        self.omitted += usize::from(left.is_none());
        self.room = left.unwrap_or(self.room);
        left.is_some()
    }

    /// How many steps were noted.
    pub(super) fn steps(&self) -> usize {
        self.entries.len()
    }

    /// The shard of the message's publisher.
    pub(super) fn origin(&self) -> ShardId {
        self.origin
    }

    /// The number of the trace on that shard.
    pub(super) fn number(&self) -> u32 {
        self.ticket.number
    }

    /// The report to that shard.
    pub(super) fn report<'w>(&self, written: &'w Written) -> Report<'w> {
        let narrow = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Report {
            number: self.ticket.number,
            weight: self.ticket.weight,
            steps: &written.steps,
            told: narrow(written.told),
            omitted: narrow(written.omitted),
            hops: self.hops,
        }
    }

    /// Notes that mappings give the message another subject.
    pub(super) fn map(&mut self, subject: &[u8]) {
        if self.take_room(STEP_BYTES + subject.len()) {
            self.entries.push(Entry::Mapping { to: text(subject) });
        }
    }

    /// Notes that a request or a response goes to another account.
    pub fn cross_service(&mut self, account: AccountId, from: &[u8], to: &[u8]) {
        if self.take_room(STEP_BYTES + from.len() + to.len()) {
            self.entries.push(Entry::ServiceImport {
                account,
                from: text(from),
                to: text(to),
            });
        }
    }

    /// Notes that a stream import of `account` takes the message, with the subject `to`.
    pub fn cross_stream(&mut self, account: AccountId, to: &[u8]) {
        let to = text(to);
        self.entries.push(Entry::StreamExport { account, to });
    }

    /// Notes what a stream has done with the message.
    pub(super) fn reach_stream(&mut self, step: StreamStep) {
        if self.take_room(STEP_BYTES + step.stream.len() + step.subject.len() + step.error.len()) {
            self.entries.push(Entry::Stream(Box::new(step)));
        }
    }

    /// Takes a share of the weight, for a copy of the message. `None` if too little weight is left.
    pub(super) fn share(&mut self) -> Option<Ticket> {
        let weight = match self.ticket.weight {
            ..=LEAST => return None,
            weight => (weight / SHARES).max(LEAST),
        };
        self.ticket.weight -= weight;
        Some(Ticket {
            weight,
            ..self.ticket
        })
    }

    /// Turns the notes into JSON. `connection` describes the connection in a slot.
    pub(super) fn write(
        &self,
        accounts: &Accounts,
        connection: &dyn Fn(Slot) -> Connection,
    ) -> Written {
        let ts = &*rfc3339(self.at);
        let mut steps = Vec::new();
        let mut told = 0;
        for entry in &self.entries {
            let before = steps.len();
            self.write_entry(entry, ts, accounts, connection, &mut steps);
            // The names of connections are new here, and escapes make texts longer.
            if steps.len() > TRACE_PART_BYTES_MAX {
                steps.truncate(before);
                break;
            }
            told += 1;
        }
        Written {
            steps,
            told,
            omitted: self.omitted + self.entries.len() - told,
        }
    }

    fn write_entry(
        &self,
        entry: &Entry,
        ts: &str,
        accounts: &Accounts,
        connection: &dyn Fn(Slot) -> Connection,
        steps: &mut Vec<u8>,
    ) {
        match entry {
            Entry::Mapping { to } => TraceStep::Mapping { ts, to }.write(steps),
            Entry::StreamExport { account, to } => {
                let account = accounts.name(*account);
                TraceStep::StreamExport { ts, account, to }.write(steps);
            }
            Entry::ServiceImport { account, from, to } => {
                let account = accounts.name(*account);
                let step = TraceStep::ServiceImport {
                    ts,
                    account,
                    from,
                    to,
                };
                step.write(steps);
            }
            Entry::Egress {
                slot,
                account,
                pattern,
                queue,
                miss,
            } => {
                let is_elsewhere = *account != self.ticket.account;
                let Connection { number, name, .. } = connection(*slot);
                let step = TraceStep::Egress {
                    ts,
                    kind: ConnectionKind::Client,
                    cid: number,
                    name: &name,
                    hop: "",
                    account: if is_elsewhere {
                        accounts.name(*account)
                    } else {
                        ""
                    },
                    pattern,
                    queue,
                    error: miss.map_or("", reason),
                };
                step.write(steps);
            }
            Entry::Stream(step) => {
                let step = TraceStep::Stream {
                    ts,
                    stream: &step.stream,
                    subject: &step.subject,
                    has_no_interest: step.has_no_interest,
                    error: &step.error,
                };
                step.write(steps);
            }
            Entry::Link { slot, hop } => {
                self.write_link(&connection(*slot), hop.as_deref(), ts, steps);
            }
        }
    }

    fn write_link(&self, link: &Connection, hop: Option<&str>, ts: &str, steps: &mut Vec<u8>) {
        let error = match hop {
            Some(_) => "",
            None if self.ticket.only => NOT_SENT,
            None => NOT_FOLLOWED,
        };
        let step = TraceStep::Egress {
            ts,
            kind: link.kind(),
            cid: link.number,
            name: &link.name,
            hop: hop.unwrap_or_default(),
            account: "",
            pattern: "",
            queue: "",
            error,
        };
        step.write(steps);
    }
}

fn reason(miss: Miss) -> &'static str {
    match miss {
        Miss::NoEcho => "Not delivered because of no echo",
        Miss::Spent => "Not delivered because auto-unsubscribe exceeded",
        Miss::Closed => "Not delivered because client is closed",
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const NOT_SENT: &str = "Not delivered because remote does not support message tracing";
const NOT_FOLLOWED: &str = "Message delivered but remote does not support message tracing so no \
                            trace event generated from there";

/// The JSON of a step without its texts.
const STEP_BYTES: usize = 96;

/// The weight of a message. A copy takes a 64th of what is left. So there is enough for all shards,
/// and for shards that hand the message on.
pub(super) const WHOLE: u32 = 1 << 31;
const SHARES: u32 = 64;
/// With this weight a message has no share for a copy.
pub(super) const LEAST: u32 = 1;
