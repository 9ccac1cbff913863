//! Handles messages that request tracing. *Off the hot path: only messages whose headers appear to
//! request it come here.*
//!
//! The order of checks, and the handling of messages that cannot be traced, match nats-server
//! (`msgtrace.go`).

use super::ConnectedUser;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::limits::TRACE_HEADERS_BYTES_MAX;
use trunkline_base::subject::{is_publishable, user_inbox};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::{ErrorReply, quoted};
use trunkline_routing::tracing::request::{DESTINATION, DISABLED, TraceRequest};
use trunkline_routing::tracing::{Connection, TracedMessage};

/// What to do with a message that may ask for a trace.
enum TraceAction {
    /// There is no valid trace request, so deliver the message untraced. If another server could
    /// still find a destination in it, this is treated like `DisableTracing`.
    Deliver,
    /// Deliver the message with a header that prevents other servers from tracing it.
    DisableTracing,
    Drop,
    Traced(Box<TracedMessage>),
}

impl ConnectedUser {
    /// Publishes messages one by one, and traces those that ask for it.
    #[cold]
    #[inline(never)]
    pub(super) fn publish_with_trace_check(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        for (single, count) in uniform.iter_single().zip(1..) {
            let message = &single.first;
            let header_bytes = message.headers().len().min(TRACE_HEADERS_BYTES_MAX);
            context
                .router
                .charge(cost::TRACE_HEADER_BYTE * header_bytes);

            match self.trace_action_for(message.headers(), message.subject, message.size(), context)
            {
                TraceAction::Drop => {}
                TraceAction::Deliver if !may_be_traced_elsewhere(message.headers(), context) => {
                    self.map_and_publish::<false>(&single, shared, context);
                }
                TraceAction::Deliver | TraceAction::DisableTracing => {
                    let mut tail = Vec::new();
                    let message = with_destination(message, DISABLED.as_bytes(), &mut tail);
                    self.map_and_publish::<false>(&UniformBatch::single(message), None, context);
                }
                TraceAction::Traced(traced) => {
                    let mut single = single;
                    let mut shared = shared;
                    let mut tail = Vec::new();
                    // The destination was rewritten to the user's qualified inbox. Put it into the
                    // header too, because other servers read it from there.
                    if user_inbox::is_qualified(&traced.destination) {
                        let rewritten = with_destination(message, &traced.destination, &mut tail);
                        single = UniformBatch::single(rewritten);
                        shared = None;
                    }
                    context.traces.start(*traced, context.now);
                    self.map_and_publish::<true>(&single, shared, context);
                    context.traces.end(context.router);
                }
            }

            context.router.charge(cost::ERROR);
            if context.router.defer_rest(uniform, count) {
                break;
            }
        }
    }

    /// Traces an oversized message, using the headers that arrived with its control line. The
    /// caller then closes the connection.
    #[cold]
    pub(in crate::session) fn trace_oversized(&mut self, bytes: &[u8], context: &mut Context<'_>) {
        let Some(newline) = memchr::memchr(b'\n', bytes) else {
            return;
        };
        let (line, rest) = bytes.split_at(newline + 1);
        let words: Vec<&[u8]> = line
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty())
            .collect();
        let ([verb, subject, header_len, size] | [verb, subject, _, header_len, size]) = words[..]
        else {
            return;
        };

        let number = |word| std::str::from_utf8(word).ok()?.parse::<usize>().ok();
        let (Some(header_len), Some(size)) = (number(header_len), number(size)) else {
            return;
        };
        // `PUB` with a reply has as many words as `HPUB` without one.
        if !verb.eq_ignore_ascii_case(b"HPUB") {
            return;
        }

        let block = &rest[..header_len.min(rest.len())];
        if let TraceAction::Traced(traced) = self.trace_action_for(block, subject, size, context) {
            context.traces.start(*traced, context.now);
            context.traces.record_rejection("maximum payload exceeded");
            context.traces.end(context.router);
        }
    }

    /// Routes a traced message. Returns whether it reached a subscription.
    #[cold]
    pub(super) fn publish_traced(
        &mut self,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let mut cache_hint = self.member.cache_hint;
        let publisher = self.publisher(&mut cache_hint, context.router);
        let settings = context.settings;
        let status = context.status;
        let describe = |detail| self.info(detail, settings, status);
        context.services.publish_traced(
            context.router,
            context.traces.journal(),
            publisher,
            message,
            shared,
            &describe,
        )
    }

    fn trace_action_for(
        &mut self,
        block: &[u8],
        subject: &[u8],
        size: usize,
        context: &mut Context<'_>,
    ) -> TraceAction {
        let Some(request) = TraceRequest::read(block) else {
            return TraceAction::Deliver;
        };
        let is_trace_only = request.is_trace_only();
        let fallback = if is_trace_only {
            TraceAction::Drop
        } else {
            TraceAction::Deliver
        };

        if let Some(account) = request.origin_account() {
            let text = format!(
                "Message tracing disabled because of header \"Nats-Trace-Origin-Account\" with value={}",
                quoted(account.as_bytes())
            );
            self.endpoint.log_rate_limited(&text, context);
            return if is_trace_only {
                TraceAction::Drop
            } else {
                TraceAction::DisableTracing
            };
        }

        let account = self.member.rules.account;
        let destination = match &request.destination {
            Some(destination) => destination.clone(),
            None if may_be_traced_elsewhere(block, context) => return TraceAction::DisableTracing,
            None => {
                let config = context.settings.accounts.get(account);
                let Some(trace) = config.and_then(|config| config.message_trace.as_ref()) else {
                    return TraceAction::Deliver;
                };
                if !draw_sample(trace.sampling, context) {
                    return TraceAction::DisableTracing;
                }
                trace.destination.clone().into_bytes()
            }
        };

        if !is_publishable(&destination) {
            let text = format!(
                "Destination {} is not valid, won't be able to trace events",
                quoted(&destination)
            );
            self.endpoint.log_rate_limited(&text, context);
            return fallback;
        }
        if !self.may_publish_trace(&destination, context) {
            let error = ErrorReply::PublishRejected(&destination);
            self.endpoint.send_error(&error, context);
            self.log_publish_violation(&destination, context);
            return TraceAction::Drop;
        }

        TraceAction::Traced(Box::new(TracedMessage {
            account,
            destination: self.qualified_inbox(&destination).unwrap_or(destination),
            encoding: request.encoding(),
            headers: request.headers,
            size,
            trace_only: is_trace_only,
            connection: Connection {
                number: self.endpoint.number.0,
                name: self.profile.options.name.to_string(),
                link: None,
            },
            subject: String::from_utf8_lossy(subject).into_owned(),
        }))
    }

    fn may_publish_trace(&mut self, destination: &[u8], context: &Context<'_>) -> bool {
        if self.is_server_subject(destination, context)
            || !self.grants_allow_trace(destination, context)
        {
            return false;
        }
        let granted = self.granted.as_mut();
        granted.is_none_or(|granted| granted.may_always_publish(destination))
    }
}

/// Copies a message into `tail`, with this value in its trace destination header.
fn with_destination<'a>(
    message: &Message<'a>,
    destination: &[u8],
    tail: &'a mut Vec<u8>,
) -> Message<'a> {
    let block = headers::with(message.headers(), DESTINATION, destination);
    Message::write(
        message.subject,
        message.reply(),
        &block,
        message.payload(),
        tail,
    )
}

/// Whether another server could find a trace destination in a message that this one does not trace.
/// That destination would not have been checked against the publisher's permissions.
fn may_be_traced_elsewhere(block: &[u8], context: &Context<'_>) -> bool {
    context.settings.options.has_peers() && headers::has(block, DESTINATION)
}

/// Draws whether to trace a message with a trace context, at its account's sampling rate.
fn draw_sample(percent: u8, context: &mut Context<'_>) -> bool {
    // Match nats-server, which draws from 0 to 99 and compares with "less or equal".
    percent >= 100 || context.router.random_below(100) <= u32::from(percent)
}
