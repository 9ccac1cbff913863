//! A load thread's connection, together with its role. *Hot path.*

use super::LoadError;
use super::churn::Churn;
use super::command::RunContext;
use super::connect::ConnectionSpec;
use super::connection::Connection;
use super::counters::Counters;
use super::frames::Frames;
use super::jetstream::Puller;
use super::pacing::Clock;
use super::plan::{Purpose, ThreadPlan};
use super::publisher::Publisher;
use super::reconnect::Outage;
use super::subscriber::{IgnoreMessages, Responder, Subscriber};
use crate::scenario::{Exchange, Scenario};
use crate::wire::Wire;
use std::mem;
use std::sync::Arc;
use std::time::SystemTime;

pub(super) struct Client<W> {
    pub(super) connection: Connection<W>,
    pub(super) role: Role,
    /// Index of its server in the pool.
    pub(super) server: usize,
    /// Set while the client is reconnecting. It then counts as blocked.
    pub(super) outage: Option<Box<Outage>>,
    /// Whether the client is on the worker's readable and runnable lists.
    pub(super) in_readable_list: bool,
    pub(super) in_runnable_list: bool,
    /// Whether the socket's send buffer is full.
    pub(super) is_blocked: bool,
    /// Whether a flush (a round trip such as `PING`) is awaiting its response.
    pub(super) is_flushing: bool,
    /// Whether a publisher has sent the flush that follows the phase's last message.
    pub(super) sent_final_flush: bool,
}

#[derive(Debug)]
pub(super) enum Role {
    Publisher(Box<Publisher>),
    Subscriber(Subscriber),
    Puller(Box<Puller>),
    Responder,
    Churn(Churn),
    Idle,
}

impl<W: Wire> Client<W> {
    pub(super) fn new(connection: Connection<W>, role: Role, server: usize) -> Client<W> {
        Client {
            connection,
            role,
            server,
            outage: None,
            in_readable_list: false,
            in_runnable_list: false,
            is_blocked: false,
            is_flushing: false,
            sent_final_flush: true,
        }
    }

    /// Whether this client must stop reading requests until the server has drained some of its
    /// replies.
    pub(super) fn has_full_outbox(&self) -> bool {
        self.is_blocked && self.connection.out.length() > OUTBOX_BYTES_MAX
    }

    /// Reads once, and sends any replies. Returns the number of completed flushes.
    pub(super) fn receive(
        &mut self,
        buffer: &mut [u8],
        clock: &Clock,
        counters: &mut Counters,
    ) -> Result<u32, LoadError> {
        let connection = &mut self.connection;
        let flushed = match &mut self.role {
            Role::Subscriber(subscriber) => {
                connection.receive(buffer, clock, counters, subscriber)?
            }
            Role::Puller(puller) => {
                let flushed = connection.receive(buffer, clock, counters, puller.as_mut())?;
                puller.check_refusal(&connection.peer)?;
                flushed
            }
            Role::Publisher(publisher) => {
                connection.receive(buffer, clock, counters, publisher.as_mut())?
            }
            Role::Responder => connection.receive(buffer, clock, counters, &mut Responder)?,
            Role::Churn(_) | Role::Idle => {
                connection.receive(buffer, clock, counters, &mut IgnoreMessages)?
            }
        };
        if !self.is_blocked && !connection.out.is_empty() {
            self.is_blocked = !connection.send()?;
        }
        Ok(flushed)
    }

    /// Whether this is a publisher that may send messages now, or that still has to send the flush
    /// after its last message.
    pub(super) fn may_publish(&self) -> bool {
        let Role::Publisher(publisher) = &self.role else {
            return false;
        };
        publisher.budget() > 0 || !self.sent_final_flush && publisher.is_finished()
    }

    /// Sends one batch. Returns whether more may be ready immediately.
    pub(super) fn send(
        &mut self,
        now_ns: u64,
        phase: PhaseState,
        counters: &mut Counters,
    ) -> Result<bool, LoadError> {
        let connection = &mut self.connection;
        if connection.out.is_empty() {
            let out = &mut connection.out.bytes;
            match &mut self.role {
                Role::Publisher(publisher) => {
                    publisher.render(&connection.wire, out, now_ns, counters);
                }
                Role::Puller(puller) => puller.request_more(&connection.wire, out, now_ns),
                Role::Churn(churn) if phase == PhaseState::Active => {
                    churn.render(&mut connection.wire, out, now_ns);
                }
                _ => {}
            }
        }
        self.is_blocked = !connection.send()?;
        let Role::Publisher(publisher) = &mut self.role else {
            return Ok(false);
        };
        publisher.was_blocked |= self.is_blocked;
        let has_more = publisher.budget() > 0 && !self.is_blocked;
        let is_finished = publisher.is_finished() && !self.is_blocked;
        // After the phase's last message, send one flush.
        if phase != PhaseState::None
            && is_finished
            && !mem::replace(&mut self.sent_final_flush, true)
        {
            self.is_flushing = true;
            connection.wire.flush(&mut connection.out.bytes);
            self.is_blocked = !connection.send()?;
        }
        Ok(has_more)
    }

    /// Enters an outage, and abandons the replies and deliveries that were pending on the broken
    /// connection.
    pub(super) fn disconnect(&mut self, outage: Outage, counters: &mut Counters) {
        counters.counts.disconnects += 1;
        counters.disconnected_at.get_or_insert_with(SystemTime::now);
        self.outage = Some(Box::new(outage));
        self.is_blocked = true;
        self.connection.is_readable = false;
        match &mut self.role {
            Role::Publisher(publisher) => publisher.abandon_in_flight(counters),
            Role::Puller(puller) => puller.reset_requests(),
            Role::Subscriber(_) | Role::Responder | Role::Churn(_) | Role::Idle => {}
        }
    }

    /// Resumes on the new connection, and resends a pending flush.
    pub(super) fn resume(&mut self, counters: &mut Counters) {
        let outage = self.outage.take().expect("the client was reconnecting");
        counters.counts.reconnects += 1;
        self.server = outage.server;
        self.is_blocked = false;
        if self.is_flushing {
            let connection = &mut self.connection;
            connection.wire.flush(&mut connection.out.bytes);
        }
    }

    /// Handles timeouts. Returns `true` if the client may now have something to send.
    pub(super) fn tick(&mut self, now_ns: u64, counters: &mut Counters) -> bool {
        match &mut self.role {
            Role::Publisher(publisher) => {
                publisher.tick(now_ns, counters);
                self.may_publish()
            }
            Role::Puller(puller) => self.outage.is_none() && puller.tick(now_ns, counters),
            Role::Subscriber(_) | Role::Responder | Role::Churn(_) | Role::Idle => false,
        }
    }

    /// Sends a flush, to which the server responds once it has processed all earlier operations.
    pub(super) fn flush(&mut self) -> Result<(), LoadError> {
        self.is_flushing = true;
        if self.outage.is_some() {
            return Ok(());
        }
        let connection = &mut self.connection;
        connection.wire.flush(&mut connection.out.bytes);
        if !self.is_blocked {
            self.is_blocked = !connection.send()?;
        }
        Ok(())
    }
}

/// The state of the current phase (warm-up or measurement), as seen by a client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PhaseState {
    None,
    Active,
    /// The phase's time is up. Overdue messages may still be sent.
    Expired,
}

/// The roles of one thread's connections.
pub(super) fn roles<W: Wire>(context: &RunContext, plan: &ThreadPlan, wire: &W) -> Vec<Role> {
    let scenario = &*context.scenario;
    let is_publisher = |purpose: &&Purpose| matches!(purpose, Purpose::Publish(_));
    let publishers = plan.purposes.iter().filter(is_publisher).count();
    let frames =
        (publishers > 0).then(|| Arc::new(Frames::new(scenario, context.names.clone(), wire)));
    let role = |(purpose, spec): (&Purpose, &ConnectionSpec)| match (*purpose, &frames) {
        (Purpose::Publish(id), Some(frames)) => {
            let batch = batch_bytes(scenario, publishers);
            let frames = Arc::clone(frames);
            let publisher =
                Publisher::new(scenario, id, frames, &context.names, batch, context.timeout);
            Role::Publisher(Box::new(publisher))
        }
        (Purpose::Subscribe(index), _) => match (scenario.exchange, &scenario.jetstream) {
            (_, Some(jetstream)) => {
                let puller = Puller::new::<W>(scenario, jetstream, index, &context.names);
                Role::Puller(Box::new(puller))
            }
            (Exchange::Publish, None) => {
                let subscriptions = spec.patterns.len() as u64;
                Role::Subscriber(Subscriber::new::<W>(
                    scenario,
                    index,
                    &context.names,
                    subscriptions,
                ))
            }
            (Exchange::Request { .. }, None) => Role::Responder,
        },
        (Purpose::Churn, _) => Role::Churn(Churn::new(context.names.clone(), scenario.churn_per_s)),
        (Purpose::Idle | Purpose::Publish(_), _) => Role::Idle,
    };
    plan.purposes.iter().zip(&plan.specs).map(role).collect()
}

/// Returns the size of a publisher's writes. With verification or latency recording, each payload
/// has a stamp with its write time. All messages of a batch share one write time, so those batches
/// are kept smaller.
fn batch_bytes(scenario: &Scenario, publishers: usize) -> usize {
    let max_bytes = if scenario.verify || scenario.latency {
        64 << 10
    } else {
        128 << 10
    };
    (TOTAL_BATCH_BYTES_MAX / publishers.max(1)).clamp(4 << 10, max_bytes)
}

/// Maximum total batch size of all publishers on a thread.
const TOTAL_BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum size of unsent replies. Beyond it, a blocked client also stops reading.
const OUTBOX_BYTES_MAX: usize = 1 << 20;
