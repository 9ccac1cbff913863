//! Starts and stops the queueing of a subscription's messages. *Control path.*
//!
//! An unshared subscription uses its session's queue. The queue of a shared one is a session of its
//! own, the *group*, which is created for its first member. Once the last member has left, the
//! group ends, unless its messages can be handed over to a *peer*: the session store of another
//! JetStream (`delivery::shared_queue_transfer`).

use super::Subscriptions;
use crate::call_context::Io;
use crate::core::Core;
use crate::federation::shared_subscriptions::announce_first_member;
use crate::sessions::shared::QUERIES_MAX;
use crate::sessions::{SessionKey, group_id};
use crate::store_protocol::records::{NEVER, Note, Subscription};

impl Subscriptions {
    /// Has the messages of a subscription of the session `member` queued. For a shared one, the
    /// session joins the group, which is created if necessary.
    pub(crate) fn start_queueing(
        &mut self,
        core: &mut Core,
        member: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.add_patterns(member, pattern, io);
        }

        let id = group_id(group, pattern);
        let group_key = core.sessions.find_by_id(&id).unwrap_or_else(|| {
            let group_key = self.create_group(core, &id, member, pattern, io);
            self.unqueued.invite_all(core, group, pattern, io);
            group_key
        });

        // Link the member and the group to each other.
        for (key, partner) in [(member, group_key), (group_key, member)] {
            if let Some(durable) = &mut core.sessions[key].durable {
                durable.partners.push_back(partner);
            }
        }

        core.sessions.wake(group_key);
        if core.sessions[member].address.is_some() {
            announce_first_member(core, group_key, io);
        }
    }

    /// Creates a group that has the settings of its first member, but never expires.
    fn create_group(
        &mut self,
        core: &mut Core,
        id: &[u8],
        first_member: SessionKey,
        pattern: &[u8],
        io: &mut Io<'_>,
    ) -> SessionKey {
        let group_key = core.sessions.create(id, true, io);
        core.sessions[group_key].settings = core.sessions[first_member].settings;
        core.sessions[group_key].settings.expiry_seconds = NEVER;

        // The group has one unshared subscription, with QoS 2 (the low bits of `options`).
        let subscription = Subscription {
            pattern,
            options: 2,
            ..Subscription::default()
        };
        let since = io.log.next_sequence();
        core.sessions[group_key].apply(&Note::Subscribed {
            subscription,
            since,
        });
        self.count += 1;

        core.sessions.save(group_key, &mut io.log);
        core.add_patterns(group_key, pattern, io);
        group_key
    }

    /// Undoes [`Subscriptions::start_queueing`]. A group ends with its last member.
    pub(super) fn stop_queueing(
        &mut self,
        core: &mut Core,
        member: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.remove_patterns(member, pattern, io);
        }
        let Some(group_key) = core.sessions.find_by_id(&group_id(group, pattern)) else {
            return;
        };

        for (key, partner) in [(member, group_key), (group_key, member)] {
            if let Some(durable) = &mut core.sessions[key].durable {
                io.log.meter.count(durable.partners.len() / 8);
                durable.partners.retain(|other| *other != partner);
            }
        }
        if core.sessions.partners(group_key).next().is_some() {
            return;
        }

        let has_messages =
            core.sessions.is_abandoned(group_key) && core.sessions.has_undelivered(group_key);
        let handover = core.sessions.handover_mut(group_key);
        if !has_messages || !handover.has_peer_queue {
            return self.end_group(core, group_key, io);
        }

        // A peer has a queue for the messages, so restart the search for a recipient.
        handover.query_count = 0;
        if !handover.awaits_receipt {
            core.sessions.set_timer(group_key, None);
        }
        core.sessions.wake(group_key);
    }

    /// Handles a timeout during a handover: of the query for a peer's queue, or of the receipt for
    /// offered messages.
    pub(crate) fn handle_handover_timeout(
        &mut self,
        core: &mut Core,
        group_key: SessionKey,
        io: &mut Io<'_>,
    ) {
        let has_messages = core.sessions.has_undelivered(group_key);
        let handover = core.sessions.handover_mut(group_key);
        handover.awaits_receipt = false;
        handover.recipient = None;
        handover.receipt_timeouts = handover.receipt_timeouts.saturating_add(1);

        let should_retry = has_messages && handover.query_count != QUERIES_MAX;
        if should_retry || !core.sessions.is_abandoned(group_key) {
            return core.sessions.wake(group_key);
        }

        if has_messages {
            // The id starts with a null byte.
            let id = String::from_utf8_lossy(&core.sessions[group_key].id[1..]);
            core.output.warn(format!(
                "is dropping the messages of the shared subscription {id:.200?}: no member is left"
            ));
        }
        self.end_group(core, group_key, io);
    }

    /// Ends a group. Unlike a client's session, it has no connection and no will.
    fn end_group(&mut self, core: &mut Core, group_key: SessionKey, io: &mut Io<'_>) {
        core.sessions.set_timer(group_key, None);
        self.unsubscribe_all(core, group_key, io);
        core.remove_session(group_key, io);
    }
}
