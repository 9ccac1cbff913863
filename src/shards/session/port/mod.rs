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

mod message_batch;
mod outlet;
mod remote_throttles;
mod throttles;

use super::failures;
use super::role::Context;
use super::subscriptions::{Subscribe, Subscriptions};
use std::collections::BTreeSet;
use throttles::{Throttles, is_remote_publisher};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, is_copy};
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::stream::{OutboundMessage, Outgoing, Outlet, Publication};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{CacheHint, SYSTEM_QUEUE, SubscriptionId};
use trunkline_routing::router::{
    Origin, SINK_SEES_SHOWN, Sender, SinkBatch, SinkMessage, StreamTicket,
};
use trunkline_routing::services::is_for_jetstream;

pub(super) use message_batch::SinkRun;
pub(super) use remote_throttles::{THROTTLE_NOTICES, handle_throttle_notice};

/// The connection of a socketless session to its account.
#[derive(Debug)]
pub(super) struct Port {
    id: ConnectionId,
    account: AccountId,
    subscriptions: Subscriptions,
    /// Subscriptions in the system account, used in a cluster.
    system_subscriptions: Subscriptions,
    /// The sids of the subscriptions that are in the queue group of all servers.
    shared_sids: BTreeSet<Box<[u8]>>,
    /// While the port is suspended, the subscriptions that it had.
    suspended: Option<Vec<SavedSubscription>>,
    /// A partially read batch, and the index of its next message.
    partial_batch: Option<(SinkBatch, usize)>,
    /// Total number of messages read.
    messages_read: u64,
    throttles: Throttles,
    /// The cached routing result for the last subject.
    cache_hint: CacheHint,
    /// A scratch buffer for encoding a message.
    tail: Vec<u8>,
}

/// The kinds of [`InterestChange`] that start a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionKind {
    Own,
    Shared,
    InSystem,
}

/// A subscription to restore when the port resumes.
#[derive(Debug)]
struct SavedSubscription {
    sid: Box<[u8]>,
    pattern: Box<[u8]>,
    kind: SubscriptionKind,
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
    pub(super) is_publisher_throttleable: bool,
    pub(super) trace: Option<StreamTicket>,
    /// There was no capacity for the headers and payload. The publisher gets an error.
    pub(super) is_rejected: bool,
}

/// The consumer of a port's messages, such as an account's streams.
pub(super) trait Receiver {
    /// Handles a message, and charges any work beyond that of an ordinary one.
    fn handle_message(&mut self, arrival: &Arrival<'_>, context: &mut Context<'_>);

    /// Handles a message that is neither traced nor rejected, and any number of those that follow
    /// it.
    #[inline]
    fn handle_run<'a>(
        &mut self,
        first: &Arrival<'a>,
        _rest: &mut SinkRun<'a>,
        context: &mut Context<'_>,
    ) {
        self.handle_message(first, context);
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
            system_subscriptions: Subscriptions::new(),
            shared_sids: BTreeSet::new(),
            suspended: None,
            partial_batch: None,
            messages_read: 0,
            throttles: Throttles::default(),
            cache_hint: CacheHint::default(),
            tail: Vec::new(),
        }
    }

    /// Passes received messages to the receiver: at least one, and more as the budget allows.
    /// Returns whether any remain, in which case the session must call again without waiting for a
    /// notification.
    pub(super) fn read(&mut self, receiver: &mut impl Receiver, context: &mut Context<'_>) -> bool {
        let slot = self.id.slot;
        let mut has_budget = true;
        loop {
            let outboxes = &mut context.router.outboxes;
            let next_batch = || Some((outboxes.take_from_sink(slot)?, 0));
            let Some((batch, mut index)) = self.partial_batch.take().or_else(next_batch) else {
                return false;
            };
            // The subscription of the current run of messages, and the index at which it starts.
            let mut current_run: Option<(InterestId, usize)> = None;
            while has_budget && let Some(message) = batch.get(index) {
                let id = InterestId(message.key);
                let sender = message.sender;
                if let Some((previous_id, start)) = current_run.take_if(|(last, _)| *last != id) {
                    self.throttles.throttle_if_behind(
                        previous_id,
                        &batch,
                        start..index,
                        receiver,
                        context,
                    );
                }
                current_run.get_or_insert((id, index));
                let can_throttle =
                    sender.origin() == Origin::Client || is_remote_publisher(sender, context);
                let is_paced = can_throttle && !self.throttles.is_stuck(id);
                let mut rest = SinkRun::starting_at(&batch, index);
                deliver(&message, &mut rest, is_paced, receiver, context);
                index += rest.consumed();
                self.messages_read += rest.consumed() as u64;
                has_budget = !context.router.is_spent();
            }
            if let Some((id, start)) = current_run {
                self.throttles
                    .throttle_if_behind(id, &batch, start..index, receiver, context);
            }
            if batch.get(index).is_some() {
                self.partial_batch = Some((batch, index));
                return true;
            }
            context.router.outboxes.finish_reading(slot, batch);
        }
    }

    /// Returns a position that covers all messages received so far.
    pub(super) fn position(&self, context: &Context<'_>) -> u64 {
        context.router.outboxes.sink_message_count(self.id.slot)
    }

    /// Whether the receiver has been given all messages up to a [`Port::position`].
    pub(super) fn has_read(&self, position: u64) -> bool {
        self.messages_read >= position
    }

    /// Releases publishers whose streams have caught up. Call this whenever the streams have run.
    /// Returns the deadline for the next call.
    pub(super) fn update_throttles(
        &mut self,
        receiver: &impl Receiver,
        context: &mut Context<'_>,
    ) -> MonoTime {
        let next = self.throttles.update(receiver, context);
        while let Some(due) = self.throttles.poll_notice() {
            self.send_throttle_notice(due, context);
        }
        next
    }

    /// Publishes a message for a mirror, a source or a transfer. A request to an origin (the stream
    /// that is copied from) is published as the server.
    pub(super) fn send_outbound(&mut self, outbound: &OutboundMessage, context: &mut Context<'_>) {
        let reply = outbound.reply.as_bytes();
        let headers = outbound.headers.as_bytes();
        if !outbound.is_for_origin || is_for_session_stores(&outbound.to) {
            self.outlet(context).send(&Outgoing {
                to: &outbound.to,
                display_subject: None,
                reply,
                headers,
                payload: &outbound.payload,
                shared_payload: None,
                is_from_service: false,
            });
            return;
        }
        let router = &mut *context.router;
        self.tail.clear();
        let message = Message::write(
            &outbound.to,
            reply,
            headers,
            &outbound.payload,
            &mut self.tail,
        );
        router.charge(cost::OPERATION + message.tail.len() / cost::COPIED_BYTES_PER_STEP);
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
        if is_jetstream_control_subject(subject.as_bytes())
            || is_for_session_stores(subject.as_bytes())
        {
            return;
        }
        self.tail.clear();
        let message = Message::write(subject.as_bytes(), b"", b"", payload, &mut self.tail);
        router.charge(cost::OPERATION + message.tail.len() / cost::COPIED_BYTES_PER_STEP);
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
                self.subscribe(
                    sid.as_bytes(),
                    pattern.as_bytes(),
                    SubscriptionKind::Own,
                    context,
                );
            }
            InterestChange::AddForDeliveries { id, pattern } => {
                let sid = format!("{SINK_SEES_SHOWN}{}", id.0);
                self.subscribe(
                    sid.as_bytes(),
                    pattern.as_bytes(),
                    SubscriptionKind::Own,
                    context,
                );
            }
            InterestChange::AddShared { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(
                    sid.as_bytes(),
                    pattern.as_bytes(),
                    SubscriptionKind::Shared,
                    context,
                );
            }
            InterestChange::AddInSystem { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(
                    sid.as_bytes(),
                    pattern.as_bytes(),
                    SubscriptionKind::InSystem,
                    context,
                );
            }
            InterestChange::Remove { id } => {
                let sid = id.0.to_string();
                for subscriptions in [&mut self.subscriptions, &mut self.system_subscriptions] {
                    subscriptions.end_after(sid.as_bytes(), None, None, context);
                }
                self.shared_sids.remove(sid.as_bytes());
                let sid = format!("{SINK_SEES_SHOWN}{sid}");
                self.subscriptions
                    .end_after(sid.as_bytes(), None, None, context);
            }
        }
    }

    /// Whether a subscription is a member of a queue group.
    pub(super) fn is_shared(&self, id: InterestId) -> bool {
        self.shared_sids.contains(id.0.to_string().as_bytes())
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Suspends the port by ending all its subscriptions, until [`Port::resume`].
    pub(super) fn suspend(&mut self, context: &mut Context<'_>) {
        if self.is_suspended() {
            return;
        }
        let interest = &context.router.interest;
        let in_account = self
            .subscriptions
            .ids()
            .map(|id| (id, SubscriptionKind::Own));
        let ids = in_account.chain(
            self.system_subscriptions
                .ids()
                .map(|id| (id, SubscriptionKind::InSystem)),
        );
        let saved = ids.map(|(id, kind)| {
            let sid = interest.subscription(id).sid.as_slice();
            SavedSubscription {
                sid: sid.into(),
                pattern: interest.pattern_of_subscription(id).1.into(),
                kind: if self.shared_sids.contains(sid) {
                    SubscriptionKind::Shared
                } else {
                    kind
                },
            }
        });
        self.suspended = Some(saved.collect());
        while !self.end_some(context) {}
    }

    /// Restores the subscriptions that [`Port::suspend`] ended.
    pub(super) fn resume(&mut self, context: &mut Context<'_>) {
        for SavedSubscription { sid, pattern, kind } in self.suspended.take().unwrap_or_default() {
            self.subscribe(&sid, &pattern, kind, context);
        }
    }

    pub(super) fn subscription_count(&self) -> usize {
        self.subscriptions.len() + self.system_subscriptions.len()
    }

    pub(super) fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions
            .ids()
            .chain(self.system_subscriptions.ids())
            .collect()
    }

    /// Ends subscriptions, as many as the budget allows. Returns whether all have ended.
    pub(super) fn end_some(&mut self, context: &mut Context<'_>) -> bool {
        self.subscriptions.end_some(None, context)
            && self.system_subscriptions.end_some(None, context)
    }

    fn subscribe(
        &mut self,
        sid: &[u8],
        pattern: &[u8],
        kind: SubscriptionKind,
        context: &mut Context<'_>,
    ) {
        let mut subscribe = Subscribe {
            subject: pattern,
            queue: b"",
            sid,
        };
        if kind == SubscriptionKind::Shared {
            subscribe.queue = SYSTEM_QUEUE;
            self.shared_sids.insert(sid.into());
        }
        let (subscriptions, account) = match kind {
            SubscriptionKind::InSystem => (
                &mut self.system_subscriptions,
                context.settings.accounts.system(),
            ),
            SubscriptionKind::Own | SubscriptionKind::Shared => {
                (&mut self.subscriptions, self.account)
            }
        };
        let added = subscriptions.add(account, self.id.slot, subscribe, context.router);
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
fn deliver<'a>(
    message: &SinkMessage<'a>,
    rest: &mut SinkRun<'a>,
    is_publisher_throttleable: bool,
    receiver: &mut impl Receiver,
    context: &mut Context<'_>,
) {
    let cost = if message.subject.starts_with(b"$JS.API.") {
        cost::STREAM_REQUEST
    } else {
        cost::STORE_MESSAGE
    };
    let size = message.headers.len() + message.payload.len();
    context
        .router
        .charge(cost + size / cost::COPIED_BYTES_PER_STEP);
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
        is_publisher_throttleable,
        trace: message.trace,
        is_rejected: message.is_rejected,
    };
    if arrival.trace.is_some() || arrival.is_rejected {
        return receiver.handle_message(&arrival, context);
    }
    receiver.handle_run(&arrival, rest, context);
    context.router.charge(rest.cost());
}

/// Whether JetStream would treat the subject as a request, an ack or a flow control response. A
/// port must not send to such subjects, because clients choose where responses and deliveries go,
/// and the system services cannot see a message's origin.
#[inline]
pub(super) fn is_jetstream_control_subject(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.") && (is_for_jetstream(subject) || subject.starts_with(b"$JS.FC."))
}

/// Whether MQTT session stores or their agents trust messages on this subject. Over a link, they
/// cannot see whether a stream sent the message to a subject that a client chose.
#[inline]
pub(super) fn is_for_session_stores(subject: &[u8]) -> bool {
    subject.starts_with(b"$M")
        && (subject.starts_with(PRIVATE_PREFIX.as_bytes()) || is_copy(subject))
}
