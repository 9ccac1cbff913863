//! Handles a remote server's messages that request tracing. *Off the hot path.*
//!
//! The publisher's server has checked the destination against the publisher's permissions. This
//! server checks it against the cluster's import permissions (nats-server's `initMsgTrace`).

use super::Route;
use super::messages::MessageKind;
use crate::session::failures;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::failures::Outcome;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::TRACE_HEADERS_BYTES_MAX;
use trunkline_base::subject::is_publishable;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::QueueGroups;
use trunkline_protocols::protocol::route::delivery::is_ack;
use trunkline_routing::tracing::request::{TraceRequest, is_server_subject};
use trunkline_routing::tracing::{Connection, TracedMessage};

/// What to do with a message that may ask for a trace.
enum TraceAction {
    Untraced,
    Drop,
    Traced(Box<TracedMessage>),
}

/// Whether any message of a uniform batch (messages that differ only in their payloads) may ask to
/// be traced. The batch must have headers.
pub(super) fn may_request_trace(
    account: AccountId,
    uniform: &UniformBatch<'_>,
    context: &Context<'_>,
) -> bool {
    let account = context.settings.accounts.get(account);
    let account_traces = account.is_some_and(|account| account.message_trace.is_some());
    let mut messages = uniform.iter_single();
    messages.any(|single| TraceRequest::may_be_in(single.first.headers(), account_traces))
}

impl Route {
    /// Describes the link for a trace event.
    pub fn trace_connection(&self) -> Connection {
        Connection {
            number: self.endpoint.number.0,
            name: self.info.server_name.clone(),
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
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        for (single, count) in uniform.iter_single().zip(1..) {
            let header_bytes = single.first.headers().len().min(TRACE_HEADERS_BYTES_MAX);
            let steps = cost::ERROR + cost::TRACE_HEADER_BYTE * header_bytes;
            context.router.charge(steps);

            match self.trace_action_for(account, &single.first, context) {
                TraceAction::Drop => {}
                TraceAction::Untraced => {
                    self.route(account, &single, shared, groups, context);
                }
                TraceAction::Traced(traced) => {
                    context.traces.start(*traced, context.now);
                    self.route_one(
                        account,
                        &single,
                        shared,
                        groups,
                        MessageKind::Traced,
                        context,
                    );
                    context.traces.end(context.router);
                }
            }

            if context.router.is_spent() {
                return count;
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
        let original = UniformBatch::single(Message {
            subject,
            ..*message
        });
        if is_ack(message.reply()) || !may_request_trace(account, &original, context) {
            return self.publish_to_all(account, message, context);
        }

        context.router.charge(cost::ERROR);
        match self.trace_action_for(account, &original.first, context) {
            TraceAction::Drop => {}
            TraceAction::Untraced => self.publish_to_all(account, message, context),
            TraceAction::Traced(traced) => {
                context.traces.start(*traced, context.now);
                if message.subject != subject {
                    context.traces.record_mapping(message.subject);
                }
                self.publish_to_all(account, message, context);
                context.traces.end(context.router);
            }
        }
    }

    fn trace_action_for(
        &self,
        account: AccountId,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) -> TraceAction {
        let Some(request) = TraceRequest::read(message.headers()) else {
            return TraceAction::Untraced;
        };

        let is_trace_only = request.is_trace_only();
        let accounts = &context.settings.accounts;

        // Without a destination in the request, the account's applies. No sampling is needed here,
        // because the publisher's server has already marked any message that it did not sample.
        let destination = request.destination.clone().or_else(|| {
            let trace = accounts.get(account)?.message_trace.as_ref()?;
            Some(trace.destination.clone().into_bytes())
        });
        let Some(destination) = destination
            .filter(|subject| request.origin_account().is_none() && is_publishable(subject))
        else {
            return if is_trace_only {
                TraceAction::Drop
            } else {
                TraceAction::Untraced
            };
        };

        let link = context.router.links.get(self.endpoint.id.slot);
        if is_server_subject(&destination, account == accounts.system())
            || !link.is_some_and(|link| link.policy.imports(account, &destination))
        {
            let text = format!("Publish Violation - Subject {}", quoted(&destination));
            self.endpoint.log_rate_limited(&text, context);
            let failure = failures::forbidden(Outcome::RejectedPublish, &destination);
            self.endpoint.record_failure(failure, context);
            return TraceAction::Drop;
        }

        TraceAction::Traced(Box::new(TracedMessage {
            account,
            destination,
            encoding: request.encoding(),
            headers: request.headers,
            size: message.size(),
            trace_only: is_trace_only,
            connection: self.trace_connection(),
            subject: String::from_utf8_lossy(message.subject).into_owned(),
        }))
    }
}
