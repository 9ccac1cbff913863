//! What the broker has promised (docs/internals/architecture.md), and whether it has kept it. The
//! oracle knows nothing of shards, lanes or batches.
//!
//! The oracle learns of each operation when its first byte is sent, and of each delivery when its
//! last byte is read. A run has rounds. At the end of a round everything has come to rest, and each
//! message must be where it belongs.
//!
//! - A message may belong in several accounts, under several names (`geography`). A response to a
//!   request from another account belongs in that account, once.
//! - A message *causes* all that are published after a client has read it. The same holds if a
//!   client has read something that the server can only have said later. A subscription that gets
//!   both messages must get the cause first.
//! - A subscription is *settled* for all later publishes when a client has read something that the
//!   server can only have said after the `SUB`: the `PONG` of a later `PING`, or a later message of
//!   the subscriber.

mod delivery;
mod expected;
mod judging;
mod meddling;

pub(crate) use expected::matches;

use super::geography::{self, Place, Way};
use super::promise::{Checked, Promise, broken};
use expected::payload;
use std::collections::{BTreeMap, HashMap};

pub(crate) use expected::{PAYLOAD_MIN, TRACED};

/// A message as a client has read it.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) subject: String,
    pub(crate) sid: u32,
    pub(crate) reply: String,
    pub(crate) headers: Option<Vec<u8>>,
    pub(crate) payload: Vec<u8>,
}

/// The options in a client's `CONNECT` that change what it gets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manners {
    pub(crate) verbose: bool,
    pub(crate) echo: bool,
    pub(crate) headers: bool,
    pub(crate) no_responders: bool,
}

/// Whether a client has gone, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Here,
    /// It has sent everything and closed the connection. What it sent counts.
    Left,
    /// It was cut off. What was on the way, in both directions, may be lost.
    CutOff,
}

/// The counters of all shards together, and what the driver saw.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) published: u64,
    pub(crate) delivered: u64,
    pub(crate) dropped_no_interest: u64,
    pub(crate) dropped_interest_gone: u64,
    pub(crate) dropped_group_gone: u64,
    pub(crate) handed_on: u64,
    /// Connections that the server has closed for being slow or stale.
    pub(crate) closed_by_server: u64,
    /// Messages put into outboxes, by connection.
    pub(crate) into_outboxes: u64,
    /// Messages put into outboxes of connections that ended before their clients read them.
    pub(crate) lost_with_connections: u64,
}

#[derive(Debug)]
struct Subscription {
    client: usize,
    account: usize,
    pattern: String,
    queue: Option<&'static str>,
    made_by: u64,
    round: u32,
    /// The operation that has ended or limited it.
    ended_by: Option<u64>,
    delivered_max: Option<u64>,
    /// Messages that must still come: their publishers had their `PONG` before the `UNSUB` was
    /// sent.
    owed: Vec<u64>,
    /// The most deliveries that it may have had, once the server has confirmed its end.
    bound: Option<u64>,
    /// Without those of stream imports, which do not count for `UNSUB`.
    received: u64,
    last_from: HashMap<usize, u64>,
    /// By publisher: all operations up to this one are causes of something that has come.
    caused_until: Vec<u64>,
    /// By publisher: the numbers of the messages that came in this round. For members of groups.
    heard: BTreeMap<usize, Vec<u64>>,
}

#[derive(Debug)]
struct Published {
    client: usize,
    operation: u64,
    sequence: u64,
    places: Vec<Place>,
    reply: String,
    headers: Option<Vec<u8>>,
    payload_len: usize,
    /// By client: the last operation known to have been handled when it was sent.
    causes: Vec<u64>,
    /// Subscriptions that were settled when it was sent.
    settled: Vec<usize>,
    /// The same for subscriptions that get it as a response, if it is the first response.
    settled_for_response: Vec<usize>,
    /// Subscriptions that had certainly ended when it was sent.
    impossible: Vec<usize>,
    received: BTreeMap<usize, u32>,
    rejected: u32,
}

#[derive(Debug)]
struct Peer {
    manners: Manners,
    account: usize,
    fate: Fate,
    gone_in: u32,
    /// The last operation known to have been handled.
    settled: u64,
    /// The last operation that was confirmed by a `PONG`.
    flushed: u64,
    sequence: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    round: u32,
    subscriptions: Vec<Subscription>,
    peers: Vec<Peer>,
    /// The messages of this round. The first one has the number `first`.
    messages: Vec<Published>,
    first: u64,
    before: Totals,
    pub(crate) delivered: u64,
    /// Where the server's own reply subjects lead, as far as clients have seen them.
    replies: HashMap<String, Route>,
    /// How many messages have come to another account.
    pub(crate) crossed: Crossed,
}

/// Where a response to a request from another account goes.
#[derive(Clone, Debug)]
struct Route {
    request: u64,
    /// The accounts on its way.
    via: Vec<usize>,
    origin: usize,
    reply: String,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Crossed {
    pub(crate) streams: u64,
    pub(crate) requests: u64,
    pub(crate) responses: u64,
}

impl Published {
    /// Where it appears in an account.
    fn place(&self, account: usize) -> Option<&Place> {
        self.places.iter().find(|place| place.account == account)
    }

    /// Where a subscription finds it.
    fn place_for(&self, subscription: &Subscription) -> Option<&Place> {
        let place = self.place(subscription.account)?;
        matches(&subscription.pattern, &place.name).then_some(place)
    }

    /// The queue group of a member, for this message. Members that get it as it was published, in
    /// its account or through streams, are one group. Members in an account that it reaches as a
    /// request are another.
    fn group<'a>(&self, member: &'a Subscription) -> Option<(&'a str, usize)> {
        let queue = member.queue?;
        let place = self.place(member.account)?;
        let is_published = matches!(place.way, Way::Published | Way::Stream);
        Some((queue, if is_published { 0 } else { 1 + place.account }))
    }

    fn subject(&self) -> &str {
        &self.places[0].name
    }

    /// Whether it is a response to that request.
    fn answers(&self, number: u64) -> bool {
        let mut places = self.places.iter();
        places.any(|place| place.way == Way::Response { request: number })
    }
}

impl Oracle {
    pub(crate) fn round(&self) -> u32 {
        self.round
    }

    pub(crate) fn joined(&mut self, manners: Manners, account: usize) {
        self.peers.push(Peer {
            manners,
            account,
            fate: Fate::Here,
            gone_in: 0,
            settled: 0,
            flushed: 0,
            sequence: 0,
        });
    }

    pub(crate) fn gone(&mut self, client: usize, fate: Fate) {
        let peer = &mut self.peers[client];
        peer.fate = fate;
        peer.gone_in = self.round;
    }

    pub(crate) fn subscribed(
        &mut self,
        client: usize,
        pattern: &str,
        queue: Option<&'static str>,
        operation: u64,
    ) -> usize {
        self.subscriptions.push(Subscription {
            client,
            account: self.peers[client].account,
            pattern: pattern.to_owned(),
            queue,
            made_by: operation,
            round: self.round,
            ended_by: None,
            delivered_max: None,
            owed: Vec::new(),
            bound: None,
            received: 0,
            last_from: HashMap::new(),
            caused_until: Vec::new(),
            heard: BTreeMap::new(),
        });
        self.subscriptions.len() - 1
    }

    pub(crate) fn unsubscribed(&mut self, subscription: usize, max: Option<u64>, operation: u64) {
        let is_owed = |message: &Published| {
            message.operation < self.peers[message.client].flushed
                && message.settled.contains(&subscription)
                && !message.received.contains_key(&subscription)
        };
        let numbers = (self.first..).zip(&self.messages);
        let owed = numbers.filter(|(_, message)| is_owed(message));
        let owed = owed.map(|(number, _)| number).collect();
        let subscription = &mut self.subscriptions[subscription];
        subscription.ended_by = Some(operation);
        subscription.delivered_max = max;
        if max.is_none() && subscription.queue.is_none() {
            subscription.owed = owed;
        }
    }

    /// Whether the client may end it. The model knows one end per subscription.
    pub(crate) fn is_open(&self, subscription: usize) -> bool {
        self.subscriptions[subscription].ended_by.is_none()
    }

    pub(crate) fn is_group(&self, subscription: usize) -> bool {
        self.subscriptions[subscription].queue.is_some()
    }

    /// All places where a message belongs.
    fn places(&self, account: usize, subject: &str) -> Vec<Place> {
        let mut places = geography::places(account, subject);
        if let Some(route) = self.replies.get(subject) {
            places.extend(route.via.iter().map(|account| Place {
                account: *account,
                name: "_R_.?.?".to_owned(),
                way: Way::Passing,
            }));
            places.push(Place {
                account: route.origin,
                name: route.reply.clone(),
                way: Way::Response {
                    request: route.request,
                },
            });
        }
        places
    }

    /// Notes a publish that is about to be sent, and returns its payload.
    pub(crate) fn published(
        &mut self,
        client: usize,
        subject: &str,
        reply: &str,
        headers: Option<Vec<u8>>,
        payload_len: usize,
        operation: u64,
    ) -> Vec<u8> {
        let number = self.first + self.messages.len() as u64;
        let mut message = Published {
            client,
            operation,
            sequence: 0,
            places: self.places(self.peers[client].account, subject),
            reply: reply.to_owned(),
            headers,
            payload_len,
            causes: self.peers.iter().map(|peer| peer.settled).collect(),
            settled: Vec::new(),
            settled_for_response: Vec::new(),
            impossible: Vec::new(),
            received: BTreeMap::new(),
            rejected: 0,
        };
        for (index, subscription) in self.subscriptions.iter().enumerate() {
            let Some(place) = message.place_for(subscription) else {
                continue;
            };
            if self.wants_no_echo(subscription, client) {
                continue;
            }
            let settled = match place.way {
                Way::Published | Way::Stream | Way::Service { .. } => &mut message.settled,
                Way::Response { .. } => &mut message.settled_for_response,
                Way::Passing => continue,
            };
            let peer = &self.peers[subscription.client];
            // Until the end of the round, the server may not have noticed that a client is gone.
            let is_over = peer.fate != Fate::Here && peer.gone_in < self.round;
            if subscription.bound == Some(subscription.received) || is_over {
                message.impossible.push(index);
            } else if peer.fate == Fate::Here && subscription.made_by < peer.settled {
                settled.push(index);
            }
        }
        let peer = &mut self.peers[client];
        peer.sequence += 1;
        message.sequence = peer.sequence;
        self.messages.push(message);
        payload(number, payload_len)
    }

    /// A client has read the `PONG` to a `PING`.
    pub(crate) fn flushed(&mut self, client: usize, operation: u64) {
        self.settle_until(client, operation);
        let flushed = &mut self.peers[client].flushed;
        *flushed = operation.max(*flushed);
        let ended = self.subscriptions.iter_mut().filter(|subscription| {
            subscription.client == client
                && subscription.bound.is_none()
                && subscription.ended_by.is_some_and(|by| by < operation)
        });
        for subscription in ended {
            let max = subscription.delivered_max.unwrap_or(0);
            subscription.bound = Some(max.max(subscription.received));
        }
    }

    fn settle_until(&mut self, client: usize, operation: u64) {
        let settled = &mut self.peers[client].settled;
        *settled = operation.max(*settled);
    }

    /// A client is about to answer a request. If the request came from another account, its reply
    /// subject is the server's own.
    pub(crate) fn learn_reply(&mut self, index: usize, delivery: &Delivery) {
        let Some((number, at)) = self.find(&delivery.payload) else {
            return;
        };
        let message = &self.messages[at];
        let place = message.place(self.subscriptions[index].account);
        if let Some(Way::Service { via }) = place.map(|place| &place.way) {
            let route = Route {
                request: number,
                via: via.clone(),
                origin: self.peers[message.client].account,
                reply: message.reply.clone(),
            };
            self.replies.insert(delivery.reply.clone(), route);
        }
    }

    /// A client was told that its request has no responders.
    pub(crate) fn rejected(&mut self, client: usize, reply: &str) -> Checked {
        let requests = self.messages.iter_mut();
        let mut requests = requests.filter(|m| m.client == client && m.reply == reply);
        let Some(request) = requests.next() else {
            let text = format!("client {client} never asked with reply {reply}");
            return broken(Promise::Protocol, text);
        };
        request.rejected += 1;
        Ok(())
    }

    /// Whether a subscription does not get a client's messages because it is the client's own.
    fn wants_no_echo(&self, subscription: &Subscription, publisher: usize) -> bool {
        subscription.client == publisher && !self.peers[publisher].manners.echo
    }

    /// The message of this round that a payload belongs to: its number and its index.
    fn find(&self, bytes: &[u8]) -> Option<(u64, usize)> {
        let number = u64::from_le_bytes(*bytes.first_chunk()?);
        let place = usize::try_from(number.checked_sub(self.first)?).ok()?;
        (place < self.messages.len()).then_some((number, place))
    }
}
