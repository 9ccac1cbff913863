//! A port, which connects a host or the coordinator to the router and the scheduler. *Hot path* for
//! stream messages.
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

use crate::session::failures;
use crate::session::intake::Intake;
use crate::session::reserved_subjects::{is_for_session_stores, is_jetstream_control_subject};
use crate::session::role::Context;
use crate::session::subscriptions::{Subscribe, Subscriptions};
use crate::shard::common::Common;
use crate::shard::slots::Owner;
use std::collections::{BTreeMap, BTreeSet};
use throttles::{Throttles, is_remote_publisher};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_base::subject::Subject;
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::stream::{OutboundMessage, Outgoing, Outlet, Publication};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{CacheHint, SYSTEM_QUEUE, SubscriptionId};
use trunkline_routing::router::{
    Origin, SINK_SEES_SHOWN, Sender, SinkBatch, SinkMessage, StreamTicket,
};

pub(super) use message_batch::SinkRun;
pub(super) use remote_throttles::{THROTTLE_NOTICES, handle_throttle_notice};

#[derive(Debug)]
pub(in crate::shard) struct Port {
    /// The port's slot. It is the publisher of its messages, and the owner of its file operations.
    pub(super) id: ConnectionId,
    pub(super) account: AccountId,
    /// Whether the port's owner is paused, or has work left.
    pub(in crate::shard) intake: Intake,
    /// The deadline that was reported to the shard.
    pub(in crate::shard) wake_at: MonoTime,
    subscriptions: Subscriptions,
    /// Subscriptions in the system account, used in a cluster.
    system_subscriptions: Subscriptions,
    /// The sids of the subscriptions that are in the queue group of all servers.
    shared_sids: BTreeSet<Box<[u8]>>,
    /// While the port is suspended, the subscriptions that it will have again, by sid.
    suspended: Option<BTreeMap<Box<[u8]>, SavedSubscription>>,
    partial_batch: Option<PartialBatch>,
    /// Total number of messages read.
    messages_read: u64,
    throttles: Throttles,
    /// The cached routing result for the last subject.
    cache_hint: CacheHint,
    /// A scratch buffer for encoding a message.
    tail: Vec<u8>,
}

/// A partially read batch.
#[derive(Debug)]
struct PartialBatch {
    batch: SinkBatch,
    next_index: usize,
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
    /// Opens a slot with a sink. The new port is behind, so its owner runs once it is queued.
    pub(super) fn open(common: &mut Common, owner: Owner, account: AccountId) -> Port {
        let id = common.open_slot(owner);
        common.router.outboxes.open_sink(id.slot);
        common.members.join(id.slot, account);

        let mut intake = Intake::default();
        intake.fall_behind();
        Port {
            id,
            account,
            intake,
            wake_at: MonoTime::NEVER,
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

    /// Has the shard resume the port's owner among its jobs.
    pub(in crate::shard) fn continue_later(&mut self, context: &mut Context<'_>) {
        self.intake.fall_behind();
        context.requests.changed.push(self.id);
    }

    pub(super) fn set_timer(&mut self, at: MonoTime, context: &mut Context<'_>) {
        self.wake_at = at;
        context.requests.changed.push(self.id);
    }

    /// Passes received messages to the receiver: at least one, and more as the budget allows.
    /// Returns whether any remain, in which case the owner must call again without waiting for a
    /// notification.
    pub(super) fn read(&mut self, receiver: &mut impl Receiver, context: &mut Context<'_>) -> bool {
        let slot = self.id.slot;
        let mut has_budget = true;
        loop {
            let (batch, mut index) = match self.partial_batch.take() {
                Some(partial) => (partial.batch, partial.next_index),
                None => match context.router.outboxes.take_from_sink(slot) {
                    Some(batch) => (batch, 0),
                    None => return false,
                },
            };

            // Backpressure is checked once per run of messages for the same subscription.
            let throttles = &mut self.throttles;
            let mut run_id = None;
            let mut run_start = index;
            while has_budget && let Some(message) = batch.get(index) {
                let id = InterestId(message.key);
                if let Some(last_id) = run_id
                    && last_id != id
                {
                    throttles.throttle_if_behind(
                        last_id,
                        &batch,
                        run_start..index,
                        receiver,
                        context,
                    );
                    run_start = index;
                }
                run_id = Some(id);

                let sender = message.sender;
                let can_throttle =
                    sender.origin() == Origin::Client || is_remote_publisher(sender, context);
                let is_paced = can_throttle && !throttles.is_stuck(id);
                let mut rest = SinkRun::starting_at(&batch, index);
                deliver(&message, &mut rest, is_paced, receiver, context);

                index += rest.consumed();
                self.messages_read += rest.consumed() as u64;
                has_budget = !context.router.is_spent();
            }
            if let Some(id) = run_id {
                throttles.throttle_if_behind(id, &batch, run_start..index, receiver, context);
            }

            if batch.get(index).is_some() {
                self.partial_batch = Some(PartialBatch {
                    batch,
                    next_index: index,
                });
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
        let payload = &outbound.payload;
        self.tail.clear();
        let message = Message::write(&outbound.to, reply, headers, payload, &mut self.tail);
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
        let subject = subject.as_bytes();
        if is_jetstream_control_subject(subject) || is_for_session_stores(subject) {
            return;
        }

        let router = &mut *context.router;
        self.tail.clear();
        let message = Message::write(subject, b"", b"", payload, &mut self.tail);
        router.charge(cost::OPERATION + message.tail.len() / cost::COPIED_BYTES_PER_STEP);

        let system = context.settings.accounts.system();
        let sender = Sender::server(router.lanes.shard());
        context
            .services
            .publish_shown(router, system, sender, &message, None);
    }

    /// Adds or removes a subscription.
    pub(super) fn change_interest(&mut self, change: &InterestChange, context: &mut Context<'_>) {
        let (sid, pattern, kind) = match change {
            InterestChange::Add { id, pattern } => {
                (id.0.to_string(), pattern, SubscriptionKind::Own)
            }
            InterestChange::AddForDeliveries { id, pattern } => {
                (delivery_sid(*id), pattern, SubscriptionKind::Own)
            }
            InterestChange::AddShared { id, pattern } => {
                (id.0.to_string(), pattern, SubscriptionKind::Shared)
            }
            InterestChange::AddInSystem { id, pattern } => {
                (id.0.to_string(), pattern, SubscriptionKind::InSystem)
            }
            InterestChange::Remove { id } => return self.unsubscribe(*id, context),
        };
        self.subscribe(sid.as_bytes(), pattern.as_bytes(), kind, context);
    }

    /// Ends a subscription, of whichever kind it is.
    fn unsubscribe(&mut self, id: InterestId, context: &mut Context<'_>) {
        let sid = id.0.to_string();
        let delivery_sid = delivery_sid(id);
        if let Some(saved) = &mut self.suspended {
            saved.remove(sid.as_bytes());
            saved.remove(delivery_sid.as_bytes());
        }

        for subscriptions in [&mut self.subscriptions, &mut self.system_subscriptions] {
            subscriptions.end_after(sid.as_bytes(), None, None, context);
        }
        self.shared_sids.remove(sid.as_bytes());

        self.subscriptions
            .end_after(delivery_sid.as_bytes(), None, None, context);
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
        let mut saved = BTreeMap::new();
        for (subscriptions, kind) in [
            (&self.subscriptions, SubscriptionKind::Own),
            (&self.system_subscriptions, SubscriptionKind::InSystem),
        ] {
            for id in subscriptions.ids() {
                let sid = interest.subscription(id).sid.as_slice();
                let is_shared = self.shared_sids.contains(sid);
                let subscription = SavedSubscription {
                    pattern: interest.pattern_of_subscription(id).1.into(),
                    kind: if is_shared {
                        SubscriptionKind::Shared
                    } else {
                        kind
                    },
                };
                saved.insert(sid.into(), subscription);
            }
        }
        self.suspended = Some(saved);

        for subscriptions in [&mut self.subscriptions, &mut self.system_subscriptions] {
            while !subscriptions.end_some(None, context) {}
        }
    }

    /// Restores the subscriptions that [`Port::suspend`] ended.
    pub(super) fn resume(&mut self, context: &mut Context<'_>) {
        for (sid, SavedSubscription { pattern, kind }) in self.suspended.take().unwrap_or_default()
        {
            self.subscribe(&sid, &pattern, kind, context);
        }
    }

    pub(in crate::shard) fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions
            .ids()
            .chain(self.system_subscriptions.ids())
            .collect()
    }

    fn subscribe(
        &mut self,
        sid: &[u8],
        pattern: &[u8],
        kind: SubscriptionKind,
        context: &mut Context<'_>,
    ) {
        if let Some(saved) = &mut self.suspended {
            let pattern = pattern.into();
            saved.insert(sid.into(), SavedSubscription { pattern, kind });
            return;
        }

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

        if let Err(error) = subscriptions.add(account, self.id.slot, subscribe, context.router) {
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

/// The sid of a subscription that receives messages with the subject that subscribers see.
fn delivery_sid(id: InterestId) -> String {
    format!("{SINK_SEES_SHOWN}{}", id.0)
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
