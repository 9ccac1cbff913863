//! A port, which replaces the socket in a session that hosts streams. *Hot path* for stream
//! messages.
//!
//! A port subscribes and publishes in one account. Messages arrive through its sink (an in-memory
//! input queue), each with its subscription's ID and its origin.
//!
//! Invariants
//! - The receiver gets the messages in arrival order, and none waits here for a stream. A stream
//!   whose disk is behind therefore blocks no request and no other stream. Its own publishers are
//!   paused instead (`throttles`).
//! - No response or delivery can become a JetStream request. Only [`Port::send_outbound`] sends
//!   those.
//! - Only the MQTT session store itself publishes to the subjects of session stores and their
//!   agents.

mod holds;
mod message_batch;
mod outlet;
mod remote_holds;

use super::failures;
use super::role::Context;
use super::subscriptions::{Subscribe, Subscriptions};
use holds::{Holds, is_remote_publisher};
use std::collections::BTreeSet;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, is_copy};
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::stream::{OutboundMessage, Outgoing, Outlet, Publication};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{Memo, SYSTEM_QUEUE, SubscriptionId};
use trunkline_routing::router::{
    Origin, SINK_SEES_SHOWN, Sender, SinkBatch, SinkMessage, StreamTicket,
};
use trunkline_routing::services::is_for_jetstream;

pub(super) use message_batch::SinkRun;
pub(super) use remote_holds::{HOLDS, handle_hold_notice};

/// The connection of a socketless session to its account.
#[derive(Debug)]
pub(super) struct Port {
    id: ConnectionId,
    account: AccountId,
    subscriptions: Subscriptions,
    /// Subscriptions in the system account, used in a cluster.
    in_system: Subscriptions,
    /// The sids of the subscriptions that are in the queue group of all servers.
    shared: BTreeSet<Box<[u8]>>,
    /// While the port is suspended, the subscriptions that it had.
    resting: Option<Vec<Ended>>,
    /// A partially read batch, and the index of its next message.
    reading: Option<(SinkBatch, usize)>,
    /// Total number of messages read.
    read: u64,
    holds: Holds,
    /// The cached routing result for the last subject.
    memo: Memo,
    /// A scratch buffer for encoding a message.
    tail: Vec<u8>,
}

/// The kinds of [`InterestChange`] that start a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Own,
    Shared,
    InSystem,
}

/// A subscription to restore when the port resumes.
#[derive(Debug)]
struct Ended {
    sid: Box<[u8]>,
    pattern: Box<[u8]>,
    kind: Kind,
}

/// A message received by one of a port's subscriptions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    pub(super) id: InterestId,
    pub(super) message: Publication<'a>,
    pub(super) sender: Sender,
    /// The message came from another account through a service import.
    pub(super) is_imported: bool,
    /// Whether the publisher would be throttled if the stream fell behind.
    pub(super) is_paced: bool,
    pub(super) trace: Option<StreamTicket>,
    /// There was no capacity for the headers and payload. The publisher gets an error.
    pub(super) is_refused: bool,
}

/// The consumer of a port's messages, such as an account's streams.
pub(super) trait Receiver {
    /// Handles a message, and charges any work beyond that of an ordinary one.
    fn take(&mut self, arrival: &Arrival<'_>, context: &mut Context<'_>);

    /// Handles a message that is neither traced nor rejected, and any number of those that follow
    /// it.
    #[inline]
    fn take_run<'a>(
        &mut self,
        first: &Arrival<'a>,
        _rest: &mut SinkRun<'a>,
        context: &mut Context<'_>,
    ) {
        self.take(first, context);
    }

    /// The size of a subscription's ingested messages that are pending in memory, waiting for the
    /// disk or for their stream to open.
    fn waiting_bytes(&self, id: InterestId) -> u64;

    /// How many pending bytes each byte of a message for this subscription adds.
    fn weight(&self, _id: InterestId) -> u64 {
        1
    }
}

impl Port {
    /// Opens the port of a new session, whose outbox must be open.
    pub(super) fn open(id: ConnectionId, account: AccountId, context: &mut Context<'_>) -> Port {
        context.router.outboxes.open_sink(id.slot);
        Port {
            id,
            account,
            subscriptions: Subscriptions::new(),
            in_system: Subscriptions::new(),
            shared: BTreeSet::new(),
            resting: None,
            reading: None,
            read: 0,
            holds: Holds::default(),
            memo: Memo::default(),
            tail: Vec::new(),
        }
    }

    /// Passes received messages to the receiver: at least one, and more as the budget allows.
    /// Returns whether any remain, in which case the session must call again without waiting for a
    /// notification.
    pub(super) fn read(&mut self, receiver: &mut impl Receiver, context: &mut Context<'_>) -> bool {
        let slot = self.id.slot;
        let mut may_go_on = true;
        loop {
            let outboxes = &mut context.router.outboxes;
            let next = || Some((outboxes.take_from_sink(slot)?, 0));
            let Some((batch, mut index)) = self.reading.take().or_else(next) else {
                return false;
            };
            // The subscription of the current run of messages, and the index at which it starts.
            let mut span: Option<(InterestId, usize)> = None;
            while may_go_on && let Some(message) = batch.get(index) {
                let id = InterestId(message.key);
                let sender = message.sender;
                if let Some((ended, from)) = span.take_if(|(last, _)| *last != id) {
                    self.holds
                        .note(ended, &batch, from..index, receiver, context);
                }
                span.get_or_insert((id, index));
                let can_be_held =
                    sender.origin() == Origin::Client || is_remote_publisher(sender, context);
                let is_paced = can_be_held && !self.holds.is_stuck(id);
                let mut rest = SinkRun::behind(&batch, index);
                give(&message, &mut rest, is_paced, receiver, context);
                index += rest.taken();
                self.read += rest.taken() as u64;
                may_go_on = !context.router.is_spent();
            }
            if let Some((id, from)) = span {
                self.holds.note(id, &batch, from..index, receiver, context);
            }
            if batch.get(index).is_some() {
                self.reading = Some((batch, index));
                return true;
            }
            context.router.outboxes.finish_reading(slot, batch);
        }
    }

    /// Returns a position that covers all messages received so far.
    pub(super) fn mark(&self, context: &Context<'_>) -> u64 {
        context.router.outboxes.arrived_at_sink(self.id.slot)
    }

    /// Whether the receiver has been given all messages up to a [`Port::mark`].
    pub(super) fn has_read(&self, mark: u64) -> bool {
        self.read >= mark
    }

    /// Releases publishers whose streams have caught up. Call this whenever the streams have run.
    /// Returns the deadline for the next call.
    pub(super) fn pace(&mut self, receiver: &impl Receiver, context: &mut Context<'_>) -> Now {
        let next = self.holds.review(receiver, context);
        while let Some(due) = self.holds.next_notice() {
            self.send_hold(due, context);
        }
        next
    }

    /// Publishes a message for a mirror, a source or a transfer. A request to an origin (the stream
    /// that is copied from) is published as the server.
    pub(super) fn ask(&mut self, ask: &OutboundMessage, context: &mut Context<'_>) {
        let reply = ask.reply.as_bytes();
        let headers = ask.headers.as_bytes();
        if !ask.is_for_origin || is_for_session_stores(&ask.to) {
            self.outlet(context).send(&Outgoing {
                to: &ask.to,
                shown: None,
                reply,
                headers,
                payload: &ask.payload,
                is_of_service: false,
            });
            return;
        }
        let router = &mut *context.router;
        self.tail.clear();
        let message = Message::write(&ask.to, reply, headers, &ask.payload, &mut self.tail);
        router.charge(price::OPERATION + message.tail.len() / price::COPIED);
        context
            .services
            .publish_as_server(router, self.account, &message);
    }

    /// Publishes a Raft frame or a coordinator's message in the system account. It is published as
    /// the server, so that no link can pause the port.
    pub(super) fn publish_in_system(
        &mut self,
        subject: &str,
        payload: &[u8],
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let system = context.settings.accounts.system();
        if is_reserved(subject.as_bytes()) || is_for_session_stores(subject.as_bytes()) {
            return;
        }
        self.tail.clear();
        let message = Message::write(subject.as_bytes(), b"", b"", payload, &mut self.tail);
        router.charge(price::OPERATION + message.tail.len() / price::COPIED);
        let sender = Sender::server(router.lanes.shard());
        context
            .services
            .publish_shown(router, system, sender, &message, None);
    }

    /// Adds or removes a subscription.
    pub(super) fn change_interest(&mut self, change: &InterestChange, context: &mut Context<'_>) {
        match change {
            InterestChange::Add { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(sid.as_bytes(), pattern.as_bytes(), Kind::Own, context);
            }
            InterestChange::AddForDeliveries { id, pattern } => {
                let sid = format!("{SINK_SEES_SHOWN}{}", id.0);
                self.subscribe(sid.as_bytes(), pattern.as_bytes(), Kind::Own, context);
            }
            InterestChange::AddShared { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(sid.as_bytes(), pattern.as_bytes(), Kind::Shared, context);
            }
            InterestChange::AddInSystem { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(sid.as_bytes(), pattern.as_bytes(), Kind::InSystem, context);
            }
            InterestChange::Remove { id } => {
                let sid = id.0.to_string();
                for all in [&mut self.subscriptions, &mut self.in_system] {
                    all.end_after(sid.as_bytes(), None, None, context);
                }
                self.shared.remove(sid.as_bytes());
                let sid = format!("{SINK_SEES_SHOWN}{sid}");
                self.subscriptions
                    .end_after(sid.as_bytes(), None, None, context);
            }
        }
    }

    /// Whether a subscription is a member of a queue group.
    pub(super) fn is_shared(&self, id: InterestId) -> bool {
        self.shared.contains(id.0.to_string().as_bytes())
    }

    pub(super) fn is_resting(&self) -> bool {
        self.resting.is_some()
    }

    /// Suspends the port by ending all its subscriptions, until [`Port::go_on`].
    pub(super) fn rest(&mut self, context: &mut Context<'_>) {
        if self.is_resting() {
            return;
        }
        let interest = &context.router.interest;
        let own = self.subscriptions.ids().map(|id| (id, Kind::Own));
        let all = own.chain(self.in_system.ids().map(|id| (id, Kind::InSystem)));
        let known = all.map(|(id, kind)| {
            let sid = interest.subscription(id).sid.as_slice();
            Ended {
                sid: sid.into(),
                pattern: interest.pattern_of_subscription(id).1.into(),
                kind: if self.shared.contains(sid) {
                    Kind::Shared
                } else {
                    kind
                },
            }
        });
        self.resting = Some(known.collect());
        while !self.end_some(context) {}
    }

    /// Restores the subscriptions that [`Port::rest`] ended.
    pub(super) fn go_on(&mut self, context: &mut Context<'_>) {
        for Ended { sid, pattern, kind } in self.resting.take().unwrap_or_default() {
            self.subscribe(&sid, &pattern, kind, context);
        }
    }

    pub(super) fn subscription_count(&self) -> usize {
        self.subscriptions.len() + self.in_system.len()
    }

    pub(super) fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions
            .ids()
            .chain(self.in_system.ids())
            .collect()
    }

    /// Ends subscriptions, as many as the budget allows. Returns whether all have ended.
    pub(super) fn end_some(&mut self, context: &mut Context<'_>) -> bool {
        self.subscriptions.end_some(None, context) && self.in_system.end_some(None, context)
    }

    fn subscribe(&mut self, sid: &[u8], pattern: &[u8], kind: Kind, context: &mut Context<'_>) {
        let mut subscribe = Subscribe {
            subject: pattern,
            queue: b"",
            sid,
        };
        if kind == Kind::Shared {
            subscribe.queue = SYSTEM_QUEUE;
            self.shared.insert(sid.into());
        }
        let (all, account) = match kind {
            Kind::InSystem => (&mut self.in_system, context.settings.accounts.system()),
            Kind::Own | Kind::Shared => (&mut self.subscriptions, self.account),
        };
        let added = all.add(account, self.id.slot, subscribe, context.router);
        if let Err(error) = added {
            let account = context.settings.accounts.name(self.account);
            let pattern = String::from_utf8_lossy(pattern);
            let error = error.text();
            let text = format!(
                "JetStream of account {account:?} cannot subscribe to {pattern:?}: {error}"
            );
            context.log.add(Level::Error, text);
        }
    }
}

/// Passes one message to the receiver, which may consume more of its run.
#[inline]
fn give<'a>(
    message: &SinkMessage<'a>,
    rest: &mut SinkRun<'a>,
    is_paced: bool,
    receiver: &mut impl Receiver,
    context: &mut Context<'_>,
) {
    let price = if message.subject.starts_with(b"$JS.API.") {
        price::STREAM_REQUEST
    } else {
        price::STORED
    };
    let size = message.headers.len() + message.payload.len();
    context.router.charge(price + size / price::COPIED);
    // An import's transform may produce an invalid subject.
    let Some(subject) = Subject::new(message.subject) else {
        context.router.counters.dropped_no_interest += 1;
        let failure = failures::misaddressed(message.subject);
        context.requests.failures.add(failure, context.now);
        if let Some(ticket) = message.trace {
            context.traces.report_stream(ticket, None, context.router);
        }
        return;
    };
    let arrival = Arrival {
        id: InterestId(message.key),
        message: Publication {
            subject,
            reply: message.reply,
            headers: message.headers,
            payload: message.payload,
        },
        sender: message.sender,
        is_imported: message.is_imported,
        is_paced,
        trace: message.trace,
        is_refused: message.is_refused,
    };
    if arrival.trace.is_some() || arrival.is_refused {
        return receiver.take(&arrival, context);
    }
    receiver.take_run(&arrival, rest, context);
    context.router.charge(rest.price());
}

/// Whether JetStream would treat the subject as a request, an ack or a flow control response. A
/// port must not send to such subjects, because clients choose where responses and deliveries go,
/// and the system services cannot see a message's origin.
#[inline]
pub(super) fn is_reserved(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.") && (is_for_jetstream(subject) || subject.starts_with(b"$JS.FC."))
}

/// Whether MQTT session stores or their agents trust messages on this subject. Over a link, they
/// cannot see whether a stream sent the message to a subject that a client chose.
#[inline]
pub(super) fn is_for_session_stores(subject: &[u8]) -> bool {
    subject.starts_with(b"$M")
        && (subject.starts_with(PRIVATE_PREFIX.as_bytes()) || is_copy(subject))
}
