//! Publishes the outgoing messages of a host's streams. *Hot path.*

use super::Port;
use crate::session::client::mqtt::agent::is_api_response_subject;
use crate::session::failures;
use crate::session::reserved_subjects::{is_for_session_stores, is_jetstream_control_subject};
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::failures::Failure;
use trunkline_jetstream::history::Event;
use trunkline_jetstream::stream::{Outgoing, Outlet};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::tail::TailParts;
use trunkline_routing::interest::Scope;
use trunkline_routing::lanes::ReferencedMessage;
use trunkline_routing::router::{DeliveryBatch, Published, Publisher, Sender};

/// Sends consecutive messages from a port. It borrows the context, so no subscription can change in
/// the meantime.
pub(in crate::shard::storage) struct PortOutlet<'a, 'c> {
    port: &'a mut Port,
    context: &'a mut Context<'c>,
    batch: DeliveryBatch,
}

impl Port {
    #[inline]
    pub(in crate::shard::storage) fn outlet<'a, 'c>(
        &'a mut self,
        context: &'a mut Context<'c>,
    ) -> PortOutlet<'a, 'c> {
        let sender = Sender::stream(context.router.lanes.shard(), self.id);
        PortOutlet {
            batch: DeliveryBatch::new(Scope::published(self.account), sender),
            port: self,
            context,
        }
    }
}

impl Outlet for PortOutlet<'_, '_> {
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        let router = &mut *self.context.router;
        let services = &mut *self.context.services;
        let port = &mut *self.port;
        let subject = message.to;

        // A client chooses where responses and deliveries go, so keep them from trusted subjects.
        if is_for_session_stores(subject)
            && !message.is_from_service
            && !is_api_response_subject(subject)
        {
            router.counters.dropped_no_interest += 1;
            self.count_failure(failures::misaddressed(subject));
            return false;
        }
        if is_jetstream_control_subject(subject)
            || services.intercepts_rejection(
                router,
                port.account,
                port.id.slot,
                subject,
                message.headers,
            )
        {
            return false;
        }

        if let Some(payload) = message.shared_payload {
            let referenced = ReferencedMessage {
                scope: Scope::published(port.account),
                publisher: Sender::stream(router.lanes.shard(), port.id),
                subject,
                shown_subject: message.display_subject,
                reply: message.reply,
                headers: message.headers,
                payload,
            };
            if router.send_by_reference(&mut self.batch, &referenced, &mut port.cache_hint) {
                router.charge(cost::LOOKUP);
                return true;
            }
        }

        let tail = TailParts {
            reply: message.reply,
            headers: message.headers,
            payload: message.payload,
        };
        let size = tail.headers.len() + tail.payload.len();
        router.charge(cost::OPERATION + size / cost::COPIED_BYTES_PER_STEP);

        // The delivery batch looks each inbox's recipient up once. `None` means that it cannot
        // handle this message.
        let subjects = (subject, message.display_subject);
        router
            .publish_in_delivery_batch(&mut self.batch, subjects, &tail, &mut port.cache_hint)
            .unwrap_or_else(|| self.publish_unbatched(message))
    }

    #[cold]
    fn count_failure(&mut self, mut failure: Failure) {
        let context = &mut *self.context;
        failure.scope.account = context.settings.accounts.name(self.port.account).to_owned();
        context.router.charge(cost::LOOKUP);
        context.requests.failures.add(failure, context.now);
    }

    #[cold]
    fn record_event(&mut self, event: Event) {
        self.context.requests.history.push(Box::new(event));
    }
}

impl PortOutlet<'_, '_> {
    /// Publishes a message on the general path. Returns whether it reached a subscription.
    #[inline(never)]
    fn publish_unbatched(&mut self, outgoing: &Outgoing<'_>) -> bool {
        let router = &mut *self.context.router;
        let services = &mut *self.context.services;
        let port = &mut *self.port;
        let &Outgoing {
            to: subject,
            display_subject,
            reply,
            headers,
            payload,
            ..
        } = outgoing;

        port.tail.clear();
        let message = Message::write(subject, reply, headers, payload, &mut port.tail);
        let sender = Sender::stream(router.lanes.shard(), port.id);
        let publisher = Publisher {
            sender,
            scope: Scope::published(port.account),
            echo: true,
            hint: &mut port.cache_hint,
        };

        match router.publish_for_stream(publisher, message, display_subject) {
            Published::Delivered => true,
            Published::Undelivered => false,
            Published::Imported => {
                self.batch.reset();
                services.publish_shown(router, port.account, sender, &message, display_subject)
            }
        }
    }
}
