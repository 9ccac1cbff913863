//! The `Role` implementation of a client.

use super::login::{Login, LoginStage};
use super::mqtt::Device;
use super::{Client, trace};
use crate::session::carry;
use crate::session::close::CloseReason;
use crate::session::description::ClientView;
use crate::session::endpoint::Endpoint;
use crate::session::intake::Intake;
use crate::session::role::{CloseInfo, Context, Handled, Role};
use crate::session::session_move::MoveError;
use crate::session::settings::Settings;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::info::{InfoReason, ServerInfo};
use trunkline_protocols::wire::handshake::{Greeting, HandshakeInfo};
use trunkline_routing::auth::CheckResult;
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::router::{DeliveredRequest, Delivery, DeliveryKind};

impl Role for Client {
    fn endpoint(&self) -> &Endpoint {
        &self.user.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.user.endpoint
    }

    fn account(&self) -> AccountId {
        self.user.account()
    }

    fn subscription_count(&self) -> usize {
        self.user.member.subscriptions.len()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.user.member.subscriptions.ids().collect()
    }

    fn describe(&self) -> Option<ClientView<'_>> {
        Some(self.description())
    }

    fn greet(&mut self, greeting: Greeting, context: &mut Context<'_>) {
        if greeting.is_leaf || self.is_leaf() {
            return self.greet_leaf(greeting, context);
        }
        if greeting.is_mqtt {
            self.user.endpoint.kind = ConnectionType::MqttWebsocket;
            self.login = Login::new(context.settings.directory(ConnectionType::MqttWebsocket));
            self.device = Some(Device::new(context.now));
        }

        if self.device.is_some() {
            return;
        }
        self.tls_offer = greeting.tls;
        let info = &context.settings.info;
        self.write_info(info, greeting, InfoReason::Greeting, context);
    }

    fn open(&mut self, info: HandshakeInfo, context: &mut Context<'_>) -> Handled {
        if let Some(upgrade_request) = info.websocket {
            self.user.endpoint.upgrade_request = Some(upgrade_request);
            // A WebSocket client is logged only now, because its name in the log depends on the
            // upgrade request.
            self.log_connection_created(context);
        }

        if let Some(mut tls) = info.tls {
            let directory = context.settings.directory(self.user.endpoint.kind);
            if !directory.accepts_jwts() {
                // Nothing here will need the certificate's bytes, so free them.
                tls.leaf = None;
            }

            let text = "TLS handshake complete";
            context.log.debug(|| self.user.endpoint.log_line(text));
            context.log.debug(|| {
                let version = tls.version;
                let suite = tls.cipher_suite;
                let text = format!("TLS version {version}, cipher suite {suite}");
                self.user.endpoint.log_line(&text)
            });
            self.user.profile.record_handshake(tls);
        }

        self.start(context);
        // A reload may have happened during the handshake.
        self.user.check_revocation(context)?;
        self.user.check_pinned_key(context)
    }

    #[inline]
    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason> {
        if self.device.is_some() {
            return self.receive_packets(bytes, context);
        }
        self.liveness.record_activity(context.now);
        carry::ingest(self, bytes, context)
    }

    fn handle_clock_step(&mut self, context: &Context<'_>) {
        if self.login.expiry.0 < MonoTime::NEVER {
            self.login.expiry = self.user.login_expiry(context);
        }
    }

    fn deadline(&self) -> MonoTime {
        let (expires_at, _) = self.login.expiry;
        let timer_at = match &self.device {
            Some(device) => device.deadline(),
            None => self.liveness.ping_at(),
        };
        let next_at = timer_at.min(expires_at);
        let login_deadline = self.login.deadline;
        login_deadline.map_or(next_at, |deadline| deadline.min(next_at))
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        let login_deadline = self.login.deadline;
        if login_deadline.is_some_and(|deadline| deadline <= context.now) {
            let text = "Authentication Timeout";
            context.log.debug(|| self.user.endpoint.log_line(text));
            return Err(CloseReason::AuthenticationTimeout);
        }

        let (expires_at, reason) = self.login.expiry;
        if expires_at <= context.now {
            if let Some(error_reply) = reason.error_reply() {
                let text = error_reply.text();
                context.log.debug(|| self.user.endpoint.log_line(&text));
            }
            return Err(reason);
        }

        if self.device.is_some() {
            return self.tick_device(context);
        }
        if self.liveness.ping_at() <= context.now {
            return self.handle_ping_timer(context);
        }
        Ok(())
    }

    fn intake(&mut self) -> Option<&mut Intake> {
        Some(&mut self.intake)
    }

    fn resume(&mut self, context: &mut Context<'_>) -> Handled {
        self.resume_input(context)
    }

    fn handle_check_result(&mut self, result: CheckResult, context: &mut Context<'_>) -> Handled {
        match result {
            CheckResult::GrantLookup(lookup) => self.handle_lookup_result(*lookup, context),
            result => self.handle_check_result(result, context),
        }
    }

    fn reload(&mut self, old_settings: &Settings, context: &mut Context<'_>) -> Handled {
        self.apply_settings(old_settings, context)
    }

    fn enforce_limits(&mut self, context: &mut Context<'_>) -> Result<bool, CloseReason> {
        // Do not wait for the client to resume, because it may be paused for another reason.
        if !self.apply_pending_permissions(context) {
            return Ok(false);
        }
        self.user.enforce_limits(context)?;
        Ok(true)
    }

    fn send_info(&self, info: &ServerInfo, context: &mut Context<'_>) -> bool {
        let accepts_info = self.user.profile.options.protocol >= 1 && self.has_pinged;
        if accepts_info {
            self.send_info_update(info, InfoReason::Announcement, context);
        }
        accepts_info
    }

    fn record_delivered_request(&mut self, request: &DeliveredRequest, context: &mut Context<'_>) {
        let is_nats_client = self.device.is_none() && !self.is_leaf();
        match request.kind {
            DeliveryKind::Request => {
                if let Some(granted) = &mut self.user.granted {
                    granted.record_reply(&request.subject, context.now);
                    context.router.charge(granted.take_steps());
                }
            }
            DeliveryKind::Tracked if is_nats_client => self.unacked.track(&request.subject),
            DeliveryKind::Withheld if is_nats_client => {
                self.user.report_withheld(&request.subject, context);
            }
            DeliveryKind::Tracked | DeliveryKind::Withheld => {}
        }
    }

    fn trace_delivery(&self, delivery: &Delivery, context: &mut Context<'_>) {
        trace::delivery(&self.user.endpoint, delivery, context);
    }

    fn end_subscription(&mut self, id: SubscriptionId, context: &mut Context<'_>) {
        let traced = Some(&self.user.endpoint);
        self.user.member.subscriptions.end(id, traced, context);
    }

    fn check_movable(&self) -> Result<(), MoveError> {
        if self.login.stage != LoginStage::Connected || self.intake.is_checking() || self.is_leaf()
        {
            Err(MoveError::NotLoggedIn)
        } else if self.device.is_some() {
            Err(MoveError::Mqtt)
        } else if !self.intake.is_open() || self.pending_permissions.is_some() {
            Err(MoveError::Busy)
        } else {
            Ok(())
        }
    }

    fn finish_migration(
        &mut self,
        id: ConnectionId,
        subscriptions: &[SubscriptionId],
        context: &mut Context<'_>,
    ) {
        // The client is no longer in its old shard's queue of sessions to resume.
        self.intake.dequeue();
        self.user.finish_migration(id, subscriptions, context);
    }

    fn end(&mut self, close_info: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        if let Some(device) = &mut self.device {
            device.end_device(&mut self.user, close_info.reason, context);
        } else if let Some(error_reply) = close_info.reason.error_reply() {
            self.user.endpoint.send_error(&error_reply, context);
        }

        let all_removed = self.end_subscriptions(context);
        self.release_unacked_deliveries(context);
        self.user.leave(close_info, context);

        context.log.debug(|| {
            let text = format!("Client connection closed: {}", close_info.reason);
            self.user.endpoint.log_line(&text)
        });
        all_removed
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        let traced = Some(&self.user.endpoint);
        self.user.member.subscriptions.end_some(traced, context)
    }
}
