//! Maintains the subscriptions that a stream needs in its current state. *Control path.*
//!
//! On a standalone server, a stream always serves. In a cluster, its replica decides when it does.

use super::interests::{InterestKind, SubscriptionRole, api_patterns, direct_get_patterns};
use super::view::StreamView;
use trunkline_base::subject::inquiries;
use trunkline_base::subject::leaders::marker_for;

impl StreamView<'_> {
    /// Replaces the patterns that the stream subscribes to for one role.
    pub(super) fn subscribe(&mut self, role: SubscriptionRole, patterns: &[String]) {
        self.context.subscribe(self.key, role, patterns);
    }

    /// Subscribes to the pull requests, acks and direct gets that the stream handles in its current
    /// state.
    pub(super) fn sync_subscriptions(&mut self) {
        let slot = &*self.slot;
        let (mut serves_consumers, mut serves_direct_gets) = match (slot.as_open(), slot.closed()) {
            // Once a stream has had a consumer, it keeps these subscriptions, even while it has
            // none.
            (Some(open), _) => (
                slot.serves_consumers || !open.stream.consumers().is_empty(),
                open.stream.config().allow_direct,
            ),
            (None, Some(closed)) if slot.failure().is_none() => {
                (slot.consumer_count() > 0, closed.entry.config.allow_direct)
            }
            // An offline stream subscribes to everything, so that it can respond that it is
            // offline.
            (None, Some(_)) => (true, true),
            // The stream is arriving from another shard, or has been deleted.
            (None, None) => {
                (slot.config()).map_or((false, false), |config| (true, config.allow_direct))
            }
        };

        // In a cluster, the stream's replica decides what it serves.
        if !self.context.rules.always_serves {
            serves_consumers = slot.is_serving;
            serves_direct_gets &= slot.serves_reads;
        }
        if (serves_consumers, serves_direct_gets)
            != (slot.serves_consumers, slot.serves_direct_gets)
        {
            self.set_subscriptions(serves_consumers, serves_direct_gets);
        }
    }

    /// The kind of subscription to use for the stream's direct gets.
    fn direct_get_kind(&self) -> InterestKind {
        let slot = &*self.slot;
        // A mirror with the same name as its origin serves the origin's gets on the same subjects
        // as its own. It must then use the queue group.
        let has_origin_name = slot
            .config()
            .is_some_and(|config| config.has_name_of_origin());
        if self.context.rules.shares_direct_gets || has_origin_name || slot.has_sharing_mirror {
            InterestKind::Shared
        } else {
            InterestKind::Plain
        }
    }

    /// Moves the stream's direct gets into a mirror's queue group, or out of it.
    pub(super) fn share_gets(&mut self, has_sharing_mirror: bool) {
        let old_kind = self.direct_get_kind();
        self.slot.has_sharing_mirror = has_sharing_mirror;
        let kind = self.direct_get_kind();
        if kind != old_kind {
            self.context
                .interests
                .change_kind(kind, (self.key, SubscriptionRole::DirectGets));
        }
    }

    #[cold]
    pub(super) fn set_subscriptions(&mut self, serves_consumers: bool, serves_direct_gets: bool) {
        let direct_get_kind = self.direct_get_kind();
        let slot = &mut *self.slot;
        slot.serves_consumers = serves_consumers;
        slot.serves_direct_gets = serves_direct_gets;

        let name = &slot.name;
        let server = &self.context.responder.server;
        let interests = &mut self.context.interests;
        let pulls = api_patterns(&server.domain, &[&format!("CONSUMER.MSG.NEXT.{name}.*")]);
        let v2_tokens = server.ack_format.v2_tokens(name);
        for (role, patterns) in [
            (SubscriptionRole::Pulls, pulls),
            (SubscriptionRole::Acks, vec![format!("$JS.ACK.{name}.>")]),
            (
                SubscriptionRole::FlowControl,
                vec![format!("$JS.FC.{name}.>")],
            ),
            (
                SubscriptionRole::AcksV2,
                vec![format!("$JS.ACK.{v2_tokens}.*.*.*.*.*.>")],
            ),
            (
                SubscriptionRole::FlowControlV2,
                vec![format!("$JS.FC.{v2_tokens}.*.*")],
            ),
        ] {
            interests.set(
                (self.key, role),
                if serves_consumers { &patterns } else { &[] },
            );
        }

        let gets = direct_get_patterns(&server.domain, name);
        let patterns = if serves_direct_gets { &gets[..] } else { &[] };
        interests.set_with_kind(
            direct_get_kind,
            (self.key, SubscriptionRole::DirectGets),
            patterns,
        );
    }

    /// Subscribes to the stream's subjects and requests in a cluster, or ends these subscriptions
    /// if the replica does not serve. If it acknowledges publishes, advertises that to other
    /// servers, and subscribes to their inquiries.
    pub(super) fn subscribe_as_leader(&mut self, subjects: &[String], has_acks: bool) {
        let inquiry_prefix = inquiries::prefix(&self.context.responder.account);
        let acked_subjects = if has_acks { subjects } else { &[] };
        let mut leader_markers = Vec::new();
        let mut request_patterns = Vec::new();
        for subject in acked_subjects {
            leader_markers.push(marker_for(subject));
            request_patterns.push(format!("{inquiry_prefix}{subject}"));
        }
        if self.slot.is_serving {
            request_patterns.push(self.context.leader_subject(&self.slot.name));
        }

        self.subscribe(SubscriptionRole::LeaderMarkers, &leader_markers);
        self.subscribe(SubscriptionRole::Messages, subjects);
        self.sync_subscriptions();

        // This comes last, so that a server that finds the leader already knows its subjects.
        self.subscribe(SubscriptionRole::Requests, &request_patterns);
    }

    /// Subscribes to the stream's subjects on a standalone server. In a cluster, its replica does
    /// that.
    pub(super) fn subscribe_standalone(&mut self, subjects: &[String]) {
        if self.context.rules.always_serves {
            self.subscribe(SubscriptionRole::Messages, subjects);
        }
    }
}
