//! The steps of one traced message on one shard. *Off the hot path.*
//!
//! While the router delivers, the journal records each delivery's subscription ID. It resolves the
//! subscriptions immediately afterwards, while they all still exist. Connection names are added
//! when the journal is rendered.
//!
//! The journal also holds a share of the trace's *weight*. Each copy of the message takes part of
//! it, and each report returns its part. The trace is complete when the whole weight is back.
//! Invariant: the records and their JSON each take at most [`TRACE_PART_BYTES_MAX`] plus one step.
//! The journal counts the steps that do not fit.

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
    /// Deliveries whose subscriptions have not been resolved yet.
    deliveries: Vec<Delivery>,
    entries: Vec<Entry>,
    /// The bytes remaining for `deliveries`.
    room_for_deliveries: usize,
    /// The bytes remaining for `entries`.
    room: usize,
    /// The number of steps that did not fit.
    omitted: usize,
    /// The number of other servers that received the message and will report on it.
    hops: u32,
}

/// A journal's steps, rendered for a report.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The steps as comma-separated JSON.
    steps: Vec<u8>,
    /// The number of steps in `steps`.
    told: usize,
    omitted: usize,
}

/// The details of a connection in a trace event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub number: u64,
    pub name: String,
    /// Set for a link, in which case `name` is the other server's.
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
        /// The hop's name, if the other server will report on the message. It uses the link's
        /// number, because shards cannot share a hop counter.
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
        self.record_delivery(Some(slot), subscription, miss);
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
            // No weight is left. The copy is delivered, but its steps are not reported.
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
        // A trace-only message is sent to streams only to get their report.
        if share.is_some() || self.delivers() {
            let ticket = share.unwrap_or(Ticket {
                weight: 0,
                ..self.ticket
            });
            let origin = self.origin;
            if !deliver(Some(StreamTicket { origin, ticket })) {
                // The message was not queued, so no report will come. Take the share back.
                self.ticket.weight += ticket.weight;
                return;
            }
        }
        self.record_delivery(None, subscription, None);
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
            // The other server would not trace it, and so would deliver the trace-only message.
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

    fn record_delivery(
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

    /// Reserves `bytes` for a step. If it does not fit, counts it as omitted and returns `false`.
    fn take_room(&mut self, bytes: usize) -> bool {
        let left = self.room.checked_sub(bytes);
        self.omitted += usize::from(left.is_none());
        self.room = left.unwrap_or(self.room);
        left.is_some()
    }

    /// The number of recorded steps.
    pub(super) fn steps(&self) -> usize {
        self.entries.len()
    }

    /// The shard of the message's publisher.
    pub(super) fn origin(&self) -> ShardId {
        self.origin
    }

    /// The trace's number on the publisher's shard.
    pub(super) fn number(&self) -> u32 {
        self.ticket.number
    }

    /// Builds the report for the publisher's shard.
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

    /// Records that a mapping changed the message's subject.
    pub(super) fn map(&mut self, subject: &[u8]) {
        if self.take_room(STEP_BYTES + subject.len()) {
            self.entries.push(Entry::Mapping { to: text(subject) });
        }
    }

    /// Records that a request or response crosses into another account.
    pub fn cross_service(&mut self, account: AccountId, from: &[u8], to: &[u8]) {
        if self.take_room(STEP_BYTES + from.len() + to.len()) {
            self.entries.push(Entry::ServiceImport {
                account,
                from: text(from),
                to: text(to),
            });
        }
    }

    /// Records that a stream import of `account` matches the message, giving it the subject `to`.
    pub fn cross_stream(&mut self, account: AccountId, to: &[u8]) {
        let to = text(to);
        self.entries.push(Entry::StreamExport { account, to });
    }

    /// Records what a stream did with the message.
    pub(super) fn reach_stream(&mut self, step: StreamStep) {
        if self.take_room(STEP_BYTES + step.stream.len() + step.subject.len() + step.error.len()) {
            self.entries.push(Entry::Stream(Box::new(step)));
        }
    }

    /// Splits off a share of the weight for a copy of the message. Returns `None` if too little is
    /// left.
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

    /// Renders the entries as JSON. `describe_connection` describes the connection in a slot.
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
            // Check the size again, because connection names and JSON escapes add to it.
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

/// The size of a step's JSON, excluding its strings.
const STEP_BYTES: usize = 96;

/// The initial weight of a message. Each copy takes 1/64 of the remainder, which leaves enough for
/// all shards, including those that redirect the message.
pub(super) const WHOLE: u32 = 1 << 31;
const SHARES: u32 = 64;
/// The minimum weight, which cannot be split for a copy.
pub(super) const LEAST: u32 = 1;
