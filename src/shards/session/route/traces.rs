//! Handles a remote server's messages that request tracing. *Off the hot path.*
//!
//! The publisher's server has checked the destination against the publisher's permissions. This
//! server checks it against the cluster's import permissions (nats-server's `initMsgTrace`).

use super::Route;
use super::messages::Way;
use crate::session::failures;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::price;
use trunkline_base::failures::Outcome;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::TRACE_HEADERS_BYTES_MAX;
use trunkline_base::subject::is_publishable;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::Groups;
use trunkline_protocols::protocol::route::delivery::is_ack;
use trunkline_routing::router::Unwatched;
use trunkline_routing::tracing::request::{TraceRequest, is_server_subject};
use trunkline_routing::tracing::{Connection, Traced};

/// What to do with a message that may ask for a trace.
enum TraceAction {
    Plain,
    Drop,
    Traced(Box<Traced>),
}

/// Whether any message of a uniform batch (messages that differ only in their payloads) may ask to
/// be traced. The batch must have headers.
pub(super) fn may_ask_for_trace(
    account: AccountId,
    uniform: &UniformBatch<'_>,
    context: &Context<'_>,
) -> bool {
    let account = context.settings.accounts.get(account);
    let has_context = account.is_some_and(|account| account.message_trace.is_some());
    let mut all = uniform.singly();
    all.any(|one| TraceRequest::may_be_in(one.first.headers(), has_context))
}

impl Route {
    /// Describes the link for a trace event.
    pub fn in_trace(&self) -> Connection {
        Connection {
            number: self.endpoint.number.0,
            name: self.facts.server_name.clone(),
            link: Some(self.kind.family()),
        }
    }

    /// Publishes messages one by one, and traces those that ask for it. Returns the number handled
    /// before the work budget ran out.
    #[cold]
    pub(super) fn route_with_trace_check(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        for (one, done) in uniform.singly().zip(1..) {
            let header_bytes = one.first.headers().len().min(TRACE_HEADERS_BYTES_MAX);
            let steps = price::ERROR + price::TRACE_HEADER_BYTE * header_bytes;
            context.router.charge(steps);
            match self.trace_action_for(account, &one.first, context) {
                TraceAction::Drop => {}
                TraceAction::Plain => {
                    self.route(account, &one, shared, groups, context);
                }
                TraceAction::Traced(traced) => {
                    context.traces.begin(*traced, context.now);
                    self.route_traced(account, &one, shared, groups, context);
                    context.traces.end(context.router);
                }
            }
            if context.router.is_spent() {
                return done;
            }
        }
        uniform.count
    }

    /// [`Route::publish_to_all`] with tracing, for a message that arrived under `subject`.
    pub(super) fn publish_mapped(
        &mut self,
        account: AccountId,
        subject: &[u8],
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) {
        let sent = UniformBatch::of_one(Message {
            subject,
            ..*message
        });
        if is_ack(message.reply()) || !may_ask_for_trace(account, &sent, context) {
            return self.publish_to_all(account, message, context);
        }
        context.router.charge(price::ERROR);
        match self.trace_action_for(account, &sent.first, context) {
            TraceAction::Drop => {}
            TraceAction::Plain => self.publish_to_all(account, message, context),
            TraceAction::Traced(traced) => {
                context.traces.begin(*traced, context.now);
                if message.subject != subject {
                    context.traces.record_mapping(message.subject);
                }
                self.publish_to_all(account, message, context);
                context.traces.end(context.router);
            }
        }
    }

    fn route_traced(
        &mut self,
        account: AccountId,
        one: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let mut journal = context.traces.journal();
        let plain = self.is_plain(groups);
        let publisher = self.publisher(account, router);
        let routed = match &mut journal {
            Some(journal) => {
                router.publish_routed(publisher, one, shared, groups, plain, &mut **journal)
            }
            None => router.publish_routed(publisher, one, shared, groups, plain, Unwatched),
        };
        if routed.is_response {
            self.cross(
                account,
                &one.first,
                shared,
                routed.is_reached,
                Way::Traced,
                context,
            );
        }
    }

    fn trace_action_for(
        &self,
        account: AccountId,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) -> TraceAction {
        let Some(request) = TraceRequest::read(message.headers()) else {
            return TraceAction::Plain;
        };
        let only = request.is_only();
        let accounts = &context.settings.accounts;
        // Without a destination in the request, the account's applies. No sampling is needed here,
        // because the publisher's server has already marked any message that it did not sample.
        let destination = request.destination.clone().or_else(|| {
            let trace = accounts.get(account)?.message_trace.as_ref()?;
            Some(trace.destination.clone().into_bytes())
        });
        let is_valid = |to: &Vec<u8>| request.origin_account().is_none() && is_publishable(to);
        let Some(destination) = destination.filter(is_valid) else {
            return if only {
                TraceAction::Drop
            } else {
                TraceAction::Plain
            };
        };
        let link = context.router.links.get(self.endpoint.id.slot);
        if is_server_subject(&destination, account == accounts.system())
            || !link.is_some_and(|link| link.terms.imports(account, &destination))
        {
            let text = format!("Publish Violation - Subject {}", quoted(&destination));
            self.endpoint.log_seldom(&text, context);
            let failure = failures::forbidden(Outcome::RefusedPublish, &destination);
            self.endpoint.count(failure, context);
            return TraceAction::Drop;
        }
        TraceAction::Traced(Box::new(Traced {
            account,
            destination,
            encoding: request.encoding(),
            headers: request.headers,
            size: message.size(),
            only,
            connection: self.in_trace(),
            subject: String::from_utf8_lossy(message.subject).into_owned(),
        }))
    }
}
