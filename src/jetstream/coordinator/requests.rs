//! Takes requests to the server that answers them, and holds them while there is none. *Control
//! path.*
//!
//! A request about one stream goes to that stream's leader, if it has one. All others go to the
//! catalog's leader, which also says whether a stream without a leader exists.
//!
//! Invariant: a request that has reached a leader is never sent again. Its outcome is unknown if
//! that leader fails.

use super::{Coordinator, Network};
use crate::api::{Call, Kind};
use crate::cluster::is_for_stream;
use crate::cluster::messages::{self, Asked, Blob, Control, Order, ToReplica};
use crate::cluster::subjects;
use crate::errors::{self, ApiError};
use crate::stream::refusal;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::majority;

/// Requests that wait for a leader.
#[derive(Debug, Default)]
pub(super) struct Held {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// `None`: at once.
    retry_at: Option<Now>,
    /// Answers for clients of accounts from which the coordinator has had no letter.
    unanswered: Vec<(Box<Asked>, Vec<u8>, bool)>,
}

#[derive(Debug)]
struct Waiting {
    asked: Asked,
    until: Now,
    /// The catalog has said that its stream exists.
    is_confirmed: bool,
}

/// How long a request waits for an election.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(3);
const RETRY_EVERY: Duration = Duration::from_millis(20);
pub(super) const HELD_BYTES_MAX: usize = 32 << 20;
/// Servers that disagree about a leader pass a request on so often at most.
const HOPS_MAX: u8 = 16;

impl Held {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn retry_soon(&mut self) {
        self.retry_at = None;
    }

    pub(super) fn next_time(&self) -> Now {
        match self.waiting.is_empty() {
            true => Now::NEVER,
            false => self.retry_at.unwrap_or(Now::ZERO),
        }
    }
}

impl Coordinator {
    /// Takes a request of a front, of a host or of another server.
    pub(super) fn hold(&mut self, asked: Asked) {
        self.hold_as(asked, false);
    }

    pub(super) fn hold_as(&mut self, asked: Asked, is_confirmed: bool) {
        if asked.hops > HOPS_MAX {
            return self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
        }
        if self.held.bytes + asked.bytes() > HELD_BYTES_MAX {
            return self.refuse(asked, errors::STREAM_TOO_MANY_REQUESTS);
        }
        self.held.bytes += asked.bytes();
        let until = self.time.now.after(HOLD_MAX);
        self.held.waiting.push_back(Waiting {
            asked,
            until,
            is_confirmed,
        });
        self.held.retry_soon();
    }

    pub(super) fn run_held(&mut self, network: &mut dyn Network) {
        let now = self.time.now;
        for (asked, payload, is_refusal) in std::mem::take(&mut self.held.unanswered) {
            if let Some(account) = network.account(&asked.account) {
                self.order((account, None), Order::Answer(asked, payload, is_refusal));
            }
        }
        if self.held.next_time() > now {
            return;
        }
        self.held.retry_at = Some(now.after(RETRY_EVERY));
        for _ in 0..self.held.waiting.len() {
            let Some(waiting) = self.held.waiting.pop_front() else {
                break;
            };
            let bytes = waiting.asked.bytes();
            match self.pass_on(waiting, network) {
                Some(waiting) => self.held.waiting.push_back(waiting),
                None => self.held.bytes -= bytes,
            }
        }
    }

    /// Returns the request if it must wait on.
    fn pass_on(&mut self, mut waiting: Waiting, network: &mut dyn Network) -> Option<Waiting> {
        let (asked, cluster) = (&waiting.asked, self.roster.cluster);
        let call = Call::of(asked.subject.as_bytes());
        let stream = call.filter(|call| is_for_stream(call) || asked.revision > 0);
        let subject = stream.map(|call| subjects::leader(cluster, &asked.account, call.stream));
        let leader = self
            .catalog_leader()
            .filter(|_| !waiting.is_confirmed && asked.revision == 0);
        if let Some(subject) = subject.filter(|subject| network.has_receiver(subject)) {
            waiting.asked.hops += 1;
            let message = messages::write(&ToReplica::Request(Box::new(waiting.asked)));
            self.wire.messages.push_back((subject, message));
        } else if let Some(leader) = leader.filter(|leader| *leader != self.roster.me) {
            waiting.asked.hops += 1;
            self.send(leader, &Control::Request(Box::new(waiting.asked)));
        } else if self.lead.is_some() && leader.is_some() {
            self.enqueue(waiting.asked);
        } else if waiting.until <= self.time.now || waiting.is_confirmed && self.is_offline(asked) {
            self.give_up(waiting.asked, network);
        } else {
            return Some(waiting);
        }
        None
    }

    /// Whether no server of the stream of a request is up.
    fn is_offline(&self, asked: &Asked) -> bool {
        let call = Call::of(asked.subject.as_bytes());
        let stream = self
            .seat
            .as_ref()
            .zip(call)
            .and_then(|(seat, call)| seat.catalog.named(&asked.account, call.stream));
        stream.is_some_and(|stream| !stream.active.iter().any(|peer| self.roster.is_up(*peer)))
    }

    /// No leader has come. Any replica can show a stream.
    fn give_up(&mut self, mut asked: Asked, network: &mut dyn Network) {
        let call = Call::of(asked.subject.as_bytes());
        let stream = self
            .seat
            .as_ref()
            .zip(call)
            .and_then(|(seat, call)| seat.catalog.named(&asked.account, call.stream));
        let Some((stream, kind)) = stream.zip(call.filter(is_for_stream).map(|call| call.kind))
        else {
            return self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
        };
        let up = stream.active.iter().find(|peer| self.roster.is_up(**peer));
        let is_offline = up.is_none() || stream.group == 0;
        let running = stream.active.iter().filter(|it| self.roster.is_up(**it));
        let has_majority = running.count() >= majority(stream.active.len());
        let call = call.filter(|_| (is_offline || !has_majority) && self.is_current());
        let listed = call.and_then(|call| self.list_defined(stream, &call, &asked.body.0));
        if let Some(payload) = listed {
            return self.answer(asked, payload, false);
        }
        match (up.filter(|_| !is_offline), kind) {
            (Some(_), Kind::StreamInfo) => {
                // A server starts its replicas only when its catalog is current.
                let up = stream
                    .active
                    .iter()
                    .filter(|peer| self.roster.is_up(**peer));
                let mut all =
                    up.map(|it| subjects::replica(self.roster.cluster, *it, stream.number));
                let Some(subject) = all.find(|subject| network.has_receiver(subject)) else {
                    return self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
                };
                (asked.is_for_any_replica, asked.hops) = (true, HOPS_MAX + 1);
                self.wire.messages.push_back((
                    subject,
                    messages::write(&ToReplica::Request(Box::new(asked))),
                ));
            }
            (None, Kind::ConsumerInfo) => self.refuse(asked, errors::CONSUMER_IS_OFFLINE),
            (None, _) => self.refuse(asked, errors::STREAM_IS_OFFLINE),
            _ => self.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
        }
    }

    pub(super) fn refuse(&mut self, asked: Asked, error: ApiError) {
        let payload = match Call::of(asked.subject.as_bytes()) {
            Some(call) => refusal(&call, error),
            None => super::operators::refusal(&asked.subject, error),
        };
        self.answer(asked, payload, true);
    }

    /// Sends an answer to the server of the client, which knows the client's subscription.
    pub(super) fn answer(&mut self, mut asked: Asked, payload: Vec<u8>, is_refusal: bool) {
        if asked.audited.is_none() {
            asked.body = Blob::default();
        }
        match asked.origin == self.roster.me {
            true => self.answer_here(Box::new(asked), payload, is_refusal),
            false => self.send(
                asked.origin,
                &Control::Answer(Box::new(asked), Blob(payload), is_refusal),
            ),
        }
    }

    pub(super) fn answer_here(&mut self, asked: Box<Asked>, payload: Vec<u8>, is_refusal: bool) {
        if asked.account == self.setup.system_account {
            let reply = String::from_utf8(asked.reply.0)
                .ok()
                .filter(|reply| !reply.is_empty());
            self.wire
                .messages
                .extend(reply.map(|reply| (reply, payload)));
        } else if let Some(account) = self.hosts.accounts.get(&asked.account).copied() {
            self.order((account, None), Order::Answer(asked, payload, is_refusal));
        } else {
            self.held.unanswered.push((asked, payload, is_refusal));
            self.has_work = true;
        }
    }
}
