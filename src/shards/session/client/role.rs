//! The `Role` implementation of a client.

use super::login::{Login, Stage};
use super::mqtt::Device;
use super::mqtt::device_of;
use super::{Client, trace};
use crate::session::carry;
use crate::session::close::CloseReason;
use crate::session::description::Description;
use crate::session::endpoint::Endpoint;
use crate::session::intake::Intake;
use crate::session::role::{Context, Ending, Handled, Role};
use crate::session::session_move::Immovable;
use crate::session::settings::Settings;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::info::{InfoReason, ServerInfo};
use trunkline_protocols::wire::handshake::{Greeting, HandshakeInfo};
use trunkline_routing::auth::CheckResult;
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::router::{Asked, Delivery};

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

    fn describe(&self) -> Option<Description<'_>> {
        Some(self.description())
    }

    fn greet(&mut self, how: Greeting, context: &mut Context<'_>) {
        if how.is_leaf || self.is_leaf() {
            return self.greet_leaf(how, context);
        }
        if how.is_mqtt {
            self.user.endpoint.kind = ConnectionType::MqttWebsocket;
            self.login = Login::new(context.settings.directory(ConnectionType::MqttWebsocket));
            self.device = Some(Device::new(context.now));
        }
        if self.device.is_some() {
            return;
        }
        self.tls_offer = how.tls;
        let info = &context.settings.info;
        self.write_info(info, how, InfoReason::Greeting, context);
    }

    fn open(&mut self, facts: HandshakeInfo, context: &mut Context<'_>) -> Handled {
        if let Some(introduction) = facts.introduction {
            self.user.endpoint.introduction = Some(introduction);
            // A WebSocket client is logged only now, because its name in the log depends on the
            // upgrade request.
            self.log_connection_created(context);
        }
        if let Some(mut secured) = facts.secured {
            if !context
                .settings
                .directory(self.user.endpoint.kind)
                .takes_tokens()
            {
                // Nothing here will need the certificate's bytes, so free them.
                secured.leaf = None;
            }
            let text = "TLS handshake complete";
            context.log.debug(|| self.user.endpoint.line(text));
            context.log.debug(|| {
                let version = secured.version;
                let suite = secured.cipher_suite;
                let text = format!("TLS version {version}, cipher suite {suite}");
                self.user.endpoint.line(&text)
            });
            self.user.profile.note_handshake(secured);
        }
        self.begin(context);
        // A reload may have happened during the handshake.
        self.user.check_revocation(context)?;
        self.user.check_pinned_key(context)
    }

    #[inline]
    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason> {
        if self.device.is_some() {
            return self.receive_packets(bytes, context);
        }
        self.liveness.hear(context.now);
        carry::ingest(self, bytes, context)
    }

    fn follow_clock(&mut self, context: &Context<'_>) {
        if self.login.ends.0 < Now::NEVER {
            self.login.ends = self.user.end(context);
        }
    }

    fn deadline(&self) -> Now {
        let (ends_at, _) = self.login.ends;
        let own = self
            .device
            .as_ref()
            .map_or_else(|| self.liveness.ping_at(), |device| device.deadline());
        let next_at = own.min(ends_at);
        let login = self.login.deadline;
        login.map_or(next_at, |deadline| deadline.min(next_at))
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        let login = self.login.deadline;
        if login.is_some_and(|deadline| deadline <= context.now) {
            let text = "Authentication Timeout";
            context.log.debug(|| self.user.endpoint.line(text));
            return Err(CloseReason::AuthenticationTimeout);
        }
        let (ends_at, reason) = self.login.ends;
        if ends_at <= context.now {
            if let Some(error_reply) = reason.error_reply() {
                let text = error_reply.text();
                context.log.debug(|| self.user.endpoint.line(&text));
            }
            return Err(reason);
        }
        if self.device.is_some() {
            return self.tick_device(context);
        }
        if self.liveness.ping_at() <= context.now {
            return self.ping(context);
        }
        Ok(())
    }

    fn intake(&mut self) -> Option<&mut Intake> {
        Some(&mut self.intake)
    }

    fn resume(&mut self, context: &mut Context<'_>) -> Handled {
        self.go_on(context)
    }

    fn checked(&mut self, result: CheckResult, context: &mut Context<'_>) -> Handled {
        match result {
            CheckResult::Inquiry(answered) => self.end_inquiry(*answered, context),
            result => self.end_check(result, context),
        }
    }

    fn reload(&mut self, before: &Settings, context: &mut Context<'_>) -> Handled {
        self.take_settings(before, context)
    }

    fn enforce_limits(&mut self, context: &mut Context<'_>) -> Result<bool, CloseReason> {
        // Do not wait for the client to resume, because it may be paused for another reason.
        if !self.revise(context) {
            return Ok(false);
        }
        self.user.enforce_limits(context)?;
        Ok(true)
    }

    fn send_info(&self, info: &ServerInfo, context: &mut Context<'_>) -> bool {
        let is_wanted = self.user.profile.options.protocol >= 1 && self.has_pinged;
        if is_wanted {
            self.renew_info(info, InfoReason::Announcement, context);
        }
        is_wanted
    }

    fn note_request(&mut self, asked: &Asked, context: &mut Context<'_>) {
        if asked.is_tracked {
            if self.device.is_none() && !self.is_leaf() {
                self.unacked.track(&asked.reply);
            }
        } else if let Some(granted) = &mut self.user.granted {
            granted.note_reply(&asked.reply, context.now);
            context.router.charge(granted.take_steps());
        }
    }

    fn trace_delivery(&self, delivery: &Delivery, context: &mut Context<'_>) {
        trace::delivery(&self.user.endpoint, delivery, context);
    }

    fn end_subscription(&mut self, id: SubscriptionId, context: &mut Context<'_>) {
        let traced = Some(&self.user.endpoint);
        self.user.member.subscriptions.end(id, traced, context);
    }

    fn may_move(&self) -> Result<(), Immovable> {
        if self.login.stage != Stage::Connected || self.intake.is_checking() || self.is_leaf() {
            Err(Immovable::NotLoggedIn)
        } else if self.device.is_some() {
            Err(Immovable::Mqtt)
        } else if !self.user.profile.options.echo {
            Err(Immovable::WithoutEcho)
        } else if !self.intake.is_open() || self.revision.is_some() || self.may_lose {
            Err(Immovable::Busy)
        } else {
            Ok(())
        }
    }

    fn arrive(
        &mut self,
        id: ConnectionId,
        subscriptions: &[SubscriptionId],
        context: &mut Context<'_>,
    ) {
        // The client is no longer in its old shard's queue of sessions to resume.
        self.intake.dequeue();
        self.user.arrive(id, subscriptions, context);
    }

    fn end(&mut self, ending: Ending<'_>, context: &mut Context<'_>) -> bool {
        if self.device.is_some() {
            device_of(&mut self.device).end_device(&mut self.user, ending.reason, context);
        } else if let Some(error_reply) = ending.reason.error_reply() {
            self.user.endpoint.send_error(&error_reply, context);
        }
        let have_ended = self.end_subscriptions(context);
        self.release_unacked_deliveries(context);
        self.user.leave(ending, context);
        context.log.debug(|| {
            let text = format!("Client connection closed: {}", ending.reason);
            self.user.endpoint.line(&text)
        });
        have_ended
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        let traced = Some(&self.user.endpoint);
        self.user.member.subscriptions.end_some(traced, context)
    }
}
