//! Handles MQTT messages from a leaf node link whose permissions forbid their copies.
//! *Hot path: [`Route::forbidden_copies`].*

use super::Route;
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{CopyState, may_have_copies};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::route::{QueueGroups, delivery};
use trunkline_routing::router::Router;

impl Route {
    /// The status of these messages' copies, if they are MQTT messages and the link forbids their
    /// copies.
    #[inline]
    pub(super) fn forbidden_copies(
        &self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        router: &Router,
    ) -> Option<CopyState> {
        // An MQTT message always has headers.
        uniform.first.header_len?;
        let policy = &router.links.get(self.endpoint.id.slot)?.policy;
        let subject = uniform.first.subject;
        if policy.permissions.is_none()
            || !may_have_copies(uniform)
            || !policy.imports(account, subject)
        {
            return None;
        }

        let copy_state = policy.incoming_copy(account, subject);
        (copy_state != CopyState::Forwarded).then_some(copy_state)
    }

    /// Publishes MQTT messages with a header that tells local sessions not to expect copies.
    /// Returns the number handled before the budget ran out.
    #[inline(never)]
    pub(super) fn publish_without_copies(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        copy_state: CopyState,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        self.warn_of_missing_copy(account, &uniform.first, context);

        let payload_max = context.settings.payload_max;
        let limit = self.local_size_limit();
        for (single, count) in uniform.iter_single().zip(1..) {
            context
                .router
                .charge(single.first.tail.len() / cost::COPIED_BYTES_PER_STEP);

            // A message that the header would push over a size limit is published without it.
            let mut tail = Vec::new();
            let mut message = single.first;
            if let Some(annotated) = copy_state.annotate(&single.first, &mut tail)
                && annotated.size() <= payload_max
                && limit.is_none_or(|limit| limit.allows(&annotated))
            {
                message = annotated;
            }

            self.publish_from_leaf(
                account,
                &UniformBatch::single(message),
                None,
                groups,
                context,
            );
            if context.router.is_spent() || self.failure.is_some() {
                return count;
            }
        }
        uniform.count
    }

    fn warn_of_missing_copy(
        &self,
        account: AccountId,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) {
        let options = &context.settings.options;
        let name = context.settings.accounts.name(account);
        if options.mqtt.is_some()
            && Envelope::read(message.headers()).has_copy(message.subject)
            && !delivery::is_ack(message.reply())
            && (self.info.edge.as_ref()).is_some_and(|edge| edge.has_jetstream)
            && !options.has_remote_mqtt_store(name)
        {
            let text = "Persistent MQTT sessions miss the QoS 1 and 2 messages of the other side: \
                        the permissions of this leaf node link do not allow \"$MQTT.>\"";
            context.log.add_rate_limited_for_client(
                context.now,
                Level::Warn,
                self.endpoint.log_line(text),
            );
        }
    }
}
