//! The server as its own client, over an in-process connection. It answers requests in the system
//! account (`system`), and calls services in any account (`lookup`).
//!
//! Its subscriptions and messages take the same paths as those of other clients. However, it does
//! not log in, is not pinged, is never paused, and has its own limits. Nothing that it does is
//! counted or logged.

use super::carry::{self, Carry, Ingest};
use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::member::{Member, SessionLimits, publisher};
use super::role::{CloseInfo, Context, Handled, Role};
use super::settings::Settings;
use super::subscriptions::Subscribe;
use bytes::Bytes;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::op::Op;
use trunkline_protocols::protocol::parser::{self, Limits, Step};
use trunkline_protocols::protocol::reply;
use trunkline_routing::interest::{CacheHint, SubscriptionId};
use trunkline_routing::services;

/// A response may be larger than any client's message, since it may list all clients.
const LIMITS: Limits = Limits {
    control_line: 1 << 20,
    payload: 1 << 30,
    headers: true,
};

#[derive(Debug)]
pub struct InternalClient {
    endpoint: Endpoint,
    member: Member,
    carry: Carry,
}

impl InternalClient {
    /// Creates the internal client of `account`. The outbox of connection `id` must be open.
    pub(super) fn new(
        id: ConnectionId,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> InternalClient {
        context
            .router
            .outboxes
            .set_dialect(id.slot, Dialect::Internal);
        InternalClient {
            endpoint: Endpoint::internal(id, context.now),
            member: Member::new(SessionLimits::new(account, context.settings)),
            carry: Carry::default(),
        }
    }

    fn handle_op(
        &mut self,
        op: Op<'_>,
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Handled {
        context.router.charge(cost::OPERATION);
        match op {
            Op::Publish(message) => self.publish(&message, shared_buf, context),
            Op::Subscribe {
                subject,
                queue,
                sid,
            } => {
                let subscribe = Subscribe {
                    subject,
                    queue,
                    sid,
                };
                let slot = self.endpoint.id.slot;
                let account = self.member.rules.account;
                let subscriptions = &mut self.member.subscriptions;
                let added = subscriptions.add(account, slot, subscribe, context.router);
                return added.map_err(|_| CloseReason::ProtocolViolation);
            }
            Op::Ping => {
                let outboxes = &mut context.router.outboxes;
                outboxes.write(self.endpoint.id.slot, |out| {
                    out.extend_from_slice(reply::PONG)
                });
            }
            _ => return Err(CloseReason::ProtocolViolation),
        }
        Ok(())
    }

    fn publish(
        &mut self,
        message: &Message<'_>,
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        let account = self.member.rules.account;
        let settings = context.settings;
        let describe = |_| ClientInfo {
            account: settings.accounts.name(account).to_owned(),
            server: settings.info.server_name.clone(),
            ..ClientInfo::default()
        };

        if services::is_measured(message.subject) {
            let subject = message.subject;
            context
                .services
                .announce_responder(context.router, account, subject, &describe);
        }

        let mut cache_hint = CacheHint::default();
        let echo = false;
        let publisher = publisher(
            &self.endpoint,
            account,
            echo,
            &mut cache_hint,
            context.router,
        );
        let shared = shared_buf.map(|shared_buf| shared_buf.slice_ref(message.tail));
        context.services.publish_internal(
            context.router,
            publisher,
            message,
            shared.as_ref(),
            &describe,
        );
    }
}

impl Ingest for InternalClient {
    fn carry(&mut self) -> &mut Carry {
        &mut self.carry
    }

    fn is_open(&self) -> bool {
        true
    }

    fn handle_operations(
        &mut self,
        bytes: &[u8],
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        let mut consumed = 0;
        while consumed < bytes.len() {
            match parser::parse(&bytes[consumed..], &LIMITS) {
                Ok(Step::Op(op, len)) => {
                    self.handle_op(op, shared_buf, context)?;
                    consumed += len;
                }
                Ok(Step::Incomplete(needed_len)) => {
                    self.carry.set_needed_len(needed_len);
                    break;
                }
                Err(_) => return Err(CloseReason::ProtocolViolation),
            }
            if context.router.is_spent() {
                break;
            }
        }
        Ok(consumed)
    }
}

impl Role for InternalClient {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    fn account(&self) -> AccountId {
        self.member.rules.account
    }

    fn subscription_count(&self) -> usize {
        self.member.subscriptions.len()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.member.subscriptions.ids().collect()
    }

    /// No deadline, because the thread at the other end of the connection only runs when the core
    /// is otherwise idle. The outbox size limit still applies.
    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason> {
        carry::ingest(self, bytes, context)
    }

    fn end_subscription(&mut self, id: SubscriptionId, context: &mut Context<'_>) {
        self.member.subscriptions.end(id, None, context);
    }

    fn end(&mut self, ending: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        let reason = ending.reason;
        let is_expected = matches!(
            reason,
            CloseReason::ServerShutdown | CloseReason::ClientClosed | CloseReason::ReadError
        );
        if !is_expected {
            let text = format!("An internal connection of the server was closed: {reason}");
            context.log.add(Level::Warn, text);
        }
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        self.member.subscriptions.end_some(None, context)
    }
}
