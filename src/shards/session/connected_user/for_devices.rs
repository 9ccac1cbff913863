//! Publishing in steps, for MQTT: the keeper needs the subject after the mappings, and only of
//! messages that are allowed. *Hot path* of MQTT.

use super::ConnectedUser;
use crate::session::role::Context;
use std::borrow::Cow;
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
use trunkline_configuration::subject::{Mapped, is_publishable};
use trunkline_jetstream::mqtt::records::{Content, Request};
use trunkline_protocols::protocol::message::Run;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::reply::{self, ErrorReply, quoted};
use trunkline_protocols::protocol::route::delivery::is_ack;
use trunkline_protocols::protocol::route::marks::may_be_marked;
use trunkline_routing::router::Sender;

/// Why a message is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum Withheld {
    /// A mapping leads nowhere.
    Unmapped,
    Forbidden,
}

/// Whether only the server may choose such a reply subject.
pub(in crate::session) fn is_reserved_reply(reply: &[u8]) -> bool {
    reply.starts_with(b"_R_.")
        || is_ack(reply)
        || may_be_marked(reply)
        || reply.starts_with(PRIVATE_PREFIX.as_bytes())
}

impl ConnectedUser {
    /// The subject under which a message of the user is published.
    #[inline]
    pub(in crate::session) fn admit<'s>(
        &mut self,
        subject: &'s [u8],
        context: &mut Context<'_>,
    ) -> Result<Cow<'s, [u8]>, Withheld> {
        let mut subject = Cow::Borrowed(subject);
        if self.member.rules.has_mappings
            && let Some(account) = context.settings.accounts.get(self.account())
        {
            context.router.charge(account.mappings.price(&subject));
            let draw = &mut |below| context.router.draw(below);
            match account
                .mappings
                .find(&subject)
                .map(|it| it.map(&subject, draw))
            {
                Some(Mapped::To(mapped)) if is_publishable(&mapped) => subject = Cow::Owned(mapped),
                Some(_) => return Err(Withheld::Unmapped),
                None => {}
            }
        }
        let is_allowed = self.granted.as_mut().is_none_or(|granted| {
            let is_allowed = granted.admit_publish(&subject, context.now);
            context.router.charge(granted.take_steps());
            is_allowed
        });
        if is_allowed
            && !(matches!(subject[0], b'$' | b'_') && self.is_server_subject(&subject, context))
        {
            return Ok(subject);
        }
        let text = format!("Publish Violation - Subject {}", quoted(&subject));
        self.endpoint.log_seldom(&text, context);
        self.endpoint
            .send_error(&ErrorReply::PublishRefused(&subject), context);
        Err(Withheld::Forbidden)
    }

    /// Gives the messages of a NATS client to the keeper, if their headers ask for a QoS or to be
    /// retained. Returns whether they do.
    #[inline(never)]
    pub(super) fn publish_for_devices(&mut self, run: &Run<'_>, context: &mut Context<'_>) -> bool {
        let is_for_keeper = |headers: &[u8]| {
            let envelope =
                memchr::memmem::find(headers, b"Nmqtt-").map(|_| Envelope::read(headers));
            envelope.is_some_and(|it| it.qos > 0 || it.is_retained)
        };
        if !run
            .singly()
            .any(|one| is_for_keeper(one.first.headers()) && !self.may_ask_for_trace(&one))
        {
            return false;
        }
        for one in run.singly() {
            let message = &one.first;
            if run.count > 1 {
                self.publish(&one, None, context);
            } else if is_reserved_reply(message.reply()) {
                self.endpoint
                    .send_error(&ErrorReply::ReplyReserved(message.reply()), context);
            } else if let Ok(subject) = self.admit(message.subject, context) {
                let (headers, payload) = (message.headers(), message.payload());
                self.inject(
                    message.reply(),
                    Content {
                        subject: &subject,
                        headers,
                        payload,
                    },
                    context,
                );
            }
        }
        true
    }

    fn inject(&self, reply: &[u8], content: Content<'_>, context: &mut Context<'_>) {
        if self.profile.options.verbose {
            self.endpoint.send(reply::OK, context);
        }
        let uplink = context.requests.uplinks.touch(self.account());
        if uplink.is_overloaded() {
            context.router.counters.dropped_no_interest += 1;
            return self
                .endpoint
                .log_seldom("The keeper of MQTT sessions takes no message", context);
        }
        uplink.channel.push(&Request::Inject { reply, content });
        if uplink.channel.is_congested() {
            let own = Sender::new(context.router.lanes.shard(), self.endpoint.id);
            uplink.hold(own, context.router);
        }
    }
}
