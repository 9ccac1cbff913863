//! Passes the messages of a host's port to its streams, and answers the streams' questions about
//! the account's clients. *Hot path.*

use crate::session::failures;
use crate::session::reserved_subjects::{is_for_session_stores, is_jetstream_control_subject};
use crate::session::role::Context;
use crate::shard::storage::port::{Arrival, Receiver, SinkRun};
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::relayed;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::host::JetStreamAccount;
use trunkline_jetstream::interest::InterestId;
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_routing::interest::Scope;
use trunkline_routing::router::{Origin, Router};
use trunkline_routing::services::Services;

/// The account's streams as the port's receiver, with a fixed current time.
pub(super) struct StreamReceiver<'a> {
    pub(super) jetstream: &'a mut JetStreamAccount,
    pub(super) account: AccountId,
    pub(super) time: Moment,
}

impl Receiver for StreamReceiver<'_> {
    #[inline]
    fn handle_message(&mut self, arrival: &Arrival<'_>, context: &mut Context<'_>) {
        let jetstream = &mut *self.jetstream;
        let id = arrival.id;
        let message = &arrival.message;
        let mut clients = ClientInterest {
            router: context.router,
            account: self.account,
            ingesting: Some((arrival, context.services)),
        };

        // A message sent by a stream may be stored, but not executed as a request, because no
        // permission was checked for its subject. A response on its way to the frontend is no
        // request.
        let is_unchecked_request = arrival.sender.origin() == Origin::Stream
            && !jetstream.is_for_messages(id)
            && relayed::parse(message.subject.as_bytes()).is_none();
        let is_trace_only = arrival.trace.is_some_and(|ticket| ticket.is_trace_only());

        let mut trace_step = None;
        if is_unchecked_request {
            clients.router.counters.dropped_no_interest += 1;
            let mut failure = failures::misaddressed(message.subject.as_bytes());
            // Expected, since other subscribers still get the message.
            failure.reason = failure.reason.expected_if(true);
            context.requests.failures.add(failure, context.now);
        } else if arrival.is_rejected {
            if !is_trace_only {
                jetstream.reject_busy(id, message);
            }
        } else if arrival.trace.is_some() {
            trace_step =
                jetstream.handle_traced(id, message, is_trace_only, self.time, &mut clients);
        } else {
            jetstream.handle_message(id, message, self.time, &mut clients);
        }

        context.router.charge(jetstream.take_steps());
        if let Some(ticket) = arrival.trace {
            context
                .traces
                .report_stream(ticket, trace_step, context.router);
        }
    }

    #[inline]
    fn handle_run<'a>(
        &mut self,
        first: &Arrival<'a>,
        rest: &mut SinkRun<'a>,
        context: &mut Context<'_>,
    ) {
        if first.sender.origin() == Origin::Stream && !self.jetstream.is_for_messages(first.id) {
            return self.handle_message(first, context);
        }

        let mut clients = ClientInterest {
            router: context.router,
            account: self.account,
            ingesting: Some((first, context.services)),
        };
        self.jetstream
            .handle_batch(first.id, &first.message, rest, self.time, &mut clients);
        context.router.charge(self.jetstream.take_steps());
    }

    #[inline]
    fn waiting_bytes(&self, id: InterestId) -> u64 {
        self.jetstream.queued_bytes(id)
    }

    fn weight(&self, id: InterestId) -> u64 {
        self.jetstream.weight(id)
    }
}

/// The consumers' view of the account's clients.
pub(super) struct ClientInterest<'a> {
    router: &'a mut Router,
    account: AccountId,
    /// The message being ingested, and the services that may describe its publisher.
    ingesting: Option<(&'a Arrival<'a>, &'a Services)>,
}

impl ClientInterest<'_> {
    pub(super) fn new(router: &mut Router, account: AccountId) -> ClientInterest<'_> {
        ClientInterest {
            router,
            account,
            ingesting: None,
        }
    }
}

impl Interest for ClientInterest<'_> {
    fn requester(&self) -> Option<ClientInfo> {
        let (arrival, services) = self.ingesting.filter(|(current, _)| !current.is_imported)?;
        let requester = services.requester(self.account, arrival.sender);
        Some(requester.cloned().unwrap_or_default())
    }

    fn is_publisher_paced(&self) -> bool {
        self.ingesting
            .is_some_and(|(arrival, _)| arrival.is_publisher_throttleable)
    }

    fn exists(&mut self, subject: &[u8]) -> bool {
        self.router
            .charge(cost::NODE + subject.len() / cost::SUBJECT_BYTES);
        self.router.has_interest(self.account, subject)
    }

    fn has_other_recipient(&mut self, subject: &[u8]) -> bool {
        self.router
            .interest
            .has_wide_interest(Scope::published(self.account), subject)
    }

    fn exists_in_system(&mut self, subject: &[u8]) -> bool {
        let system = self.router.interest.accounts().system();
        self.router.has_interest(system, subject)
    }

    fn has_system_receiver(&mut self, subject: &[u8]) -> bool {
        let system = self.router.interest.accounts().system();
        self.router.interest.has_subscription(system, subject, true)
    }

    fn has_receiver(&mut self, subject: &[u8], group: &[u8]) -> bool {
        if is_jetstream_control_subject(subject) || is_for_session_stores(subject) {
            return false;
        }

        let scope = Scope::published(self.account);
        let interest = &mut self.router.interest;
        interest.has_subscription(self.account, subject, group.is_empty())
            && (group.is_empty() || interest.has_group_interest(scope, subject, group))
    }
}
