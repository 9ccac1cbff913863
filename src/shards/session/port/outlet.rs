//! Publishes the outgoing messages of the streams behind a port (the socket replacement of a
//! JetStream session). *Hot path.*

use super::{Port, is_for_session_stores, is_reserved};
use crate::session::client::mqtt::agent::is_api_response_subject;
use crate::session::failures;
use crate::session::role::Context;
use trunkline_base::budget::price;
use trunkline_base::failures::Failure;
use trunkline_jetstream::history::Event;
use trunkline_jetstream::stream::{Outgoing, Outlet};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::tail::Parts;
use trunkline_routing::interest::Scope;
use trunkline_routing::router::{DeliveryBatch, Published, Publisher, Sender};

/// Sends consecutive messages from a port. It borrows the context, so no subscription can change in
/// the meantime.
pub(in crate::session) struct PortOutlet<'a, 'c> {
    port: &'a mut Port,
    context: &'a mut Context<'c>,
    batch: DeliveryBatch,
}

impl Port {
    #[inline]
    pub(in crate::session) fn outlet<'a, 'c>(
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
        let to = message.to;
        if is_for_session_stores(to) && !message.is_of_service && !is_api_response_subject(to) {
            router.counters.dropped_no_interest += 1;
            self.count(failures::misaddressed(to));
            return false;
        }
        let own = (port.account, port.id.slot);
        if is_reserved(to) || services.intercepts_refusal(router, own, to, message.headers) {
            return false;
        }
        let tail = Parts {
            reply: message.reply,
            headers: message.headers,
            payload: message.payload,
        };
        router.charge(price::OPERATION + (tail.headers.len() + tail.payload.len()) / price::COPIED);
        let subjects = (to, message.shown);
        // The delivery batch looks each inbox's recipient up once. `None` means that it cannot
        // handle this message.
        match router.publish_in_delivery_batch(&mut self.batch, subjects, &tail, &mut port.memo) {
            Some(is_delivered) => is_delivered,
            None => self.publish(message),
        }
    }

    #[cold]
    fn count(&mut self, mut failure: Failure) {
        let context = &mut *self.context;
        failure.whom.account = context.settings.accounts.name(self.port.account).to_owned();
        context.router.charge(price::LOOK_UP);
        context.requests.failures.add(failure, context.now);
    }

    #[cold]
    fn record(&mut self, event: Event) {
        self.context.requests.history.push(Box::new(event));
    }
}

impl PortOutlet<'_, '_> {
    /// Publishes a message on the general path. Returns whether it reached a subscription.
    #[inline(never)]
    fn publish(&mut self, outgoing: &Outgoing<'_>) -> bool {
        let router = &mut *self.context.router;
        let services = &mut *self.context.services;
        let port = &mut *self.port;
        let &Outgoing {
            to,
            shown,
            reply,
            headers,
            payload,
            ..
        } = outgoing;
        port.tail.clear();
        let message = Message::write(to, reply, headers, payload, &mut port.tail);
        let sender = Sender::stream(router.lanes.shard(), port.id);
        let publisher = Publisher {
            sender,
            scope: Scope::published(port.account),
            echo: true,
            memo: &mut port.memo,
        };
        match router.publish_for_stream(publisher, message, shown) {
            Published::Delivered => true,
            Published::Undelivered => false,
            Published::Imported => {
                self.batch.forget();
                services.publish_shown(router, port.account, sender, &message, shown)
            }
        }
    }
}
