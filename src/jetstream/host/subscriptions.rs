//! Maintains the subscriptions that a stream needs in its current state. *Control path.*
//!
//! On a standalone server, a stream always serves. In a cluster, its replica decides when it does.

use super::interests::{InterestKind, Role, api_patterns};
use super::view::StreamView;
use trunkline_base::subject::leaders::badge_of;

impl StreamView<'_> {
    /// Subscribes to the pull requests, acks and direct gets that the stream handles in its current
    /// state.
    pub(super) fn sync_subscriptions(&mut self) {
        let slot = &*self.slot;
        let (consumers, direct_gets) = match (slot.as_open(), slot.closed()) {
            // Once a stream has had a consumer, it keeps these subscriptions, even while it has
            // none.
            (Some(open), _) => (
                slot.serves_consumers || !open.stream.consumers().is_empty(),
                open.stream.config().allow_direct,
            ),
            (None, Some(closed)) if slot.failure().is_none() => {
                (slot.consumers() > 0, closed.entry.config.allow_direct)
            }
            // An offline stream subscribes to everything, so that it can respond that it is
            // offline.
            (None, Some(_)) => (true, true),
            // The stream is arriving from another shard, or has been deleted.
            (None, None) => (slot.config()).map_or((false, false), |of| (true, of.allow_direct)),
        };
        let (consumers, direct_gets) = match self.context.cluster {
            Some(_) => (slot.is_serving, direct_gets && slot.serves_reads),
            None => (consumers, direct_gets),
        };
        if (consumers, direct_gets) != (slot.serves_consumers, slot.serves_direct_gets) {
            self.serve(consumers, direct_gets);
        }
    }

    /// The kind of subscription to use for the stream's direct gets.
    fn kind_of_gets(&self) -> InterestKind {
        let slot = &*self.slot;
        // A mirror with the same name as its origin serves the origin's gets on the same subjects
        // as its own. It must then use the queue group.
        let origin = slot.config().and_then(|it| it.mirror.as_ref());
        let is_namesake = origin.is_some_and(|origin| origin.name == slot.name);
        if self.context.cluster.is_some() || is_namesake || slot.has_sharing_mirror {
            InterestKind::Shared
        } else {
            InterestKind::Own
        }
    }

    /// Moves the stream's direct gets into a mirror's queue group, or out of it.
    pub(super) fn share_gets(&mut self, has_sharing_mirror: bool) {
        let before = self.kind_of_gets();
        self.slot.has_sharing_mirror = has_sharing_mirror;
        let place = self.kind_of_gets();
        if place != before {
            self.context
                .interests
                .move_to(place, (self.key, Role::DirectGets));
        }
    }

    #[cold]
    pub(super) fn serve(&mut self, consumers: bool, direct_gets: bool) {
        let kind_of_gets = self.kind_of_gets();
        let slot = &mut *self.slot;
        slot.serves_consumers = consumers;
        slot.serves_direct_gets = direct_gets;
        let name = &slot.name;
        let domain = &self.context.responder.server.domain;
        let pulls = api_patterns(domain, &[&format!("CONSUMER.MSG.NEXT.{name}.*")]);
        let get = format!("DIRECT.GET.{name}");
        let gets = api_patterns(domain, &[&get, &format!("{get}.>")]);
        let newer = self.context.responder.server.ack_form.newer_tokens(name);
        for (role, is_served, patterns) in [
            (Role::Pulls, consumers, pulls),
            (Role::Acks, consumers, vec![format!("$JS.ACK.{name}.>")]),
            (
                Role::FlowControl,
                consumers,
                vec![format!("$JS.FC.{name}.>")],
            ),
            (
                Role::NewerAcks,
                consumers,
                vec![format!("$JS.ACK.{newer}.*.*.*.*.*.>")],
            ),
            (
                Role::NewerFlowControl,
                consumers,
                vec![format!("$JS.FC.{newer}.*.*")],
            ),
            (Role::DirectGets, direct_gets, gets),
        ] {
            let patterns = if is_served { &patterns[..] } else { &[] };
            let place = match role {
                Role::DirectGets => kind_of_gets,
                _ => InterestKind::Own,
            };
            self.context
                .interests
                .set_in(place, (self.key, role), patterns);
        }
    }

    /// Whether the stream accepts messages, and runs its mirror, sources and service.
    pub(super) fn is_serving(&self) -> bool {
        self.context.cluster.is_none() || self.slot.is_serving
    }

    /// Subscribes to the stream's subjects in a cluster. If it acknowledges publishes, advertises
    /// that to other servers.
    pub(super) fn subscribe_as_leader(&mut self, subjects: &[String], has_acks: bool) {
        let answered = subjects.iter().filter(|_| has_acks);
        let badges: Vec<_> = answered.map(|subject| badge_of(subject)).collect();
        let interests = &mut self.context.interests;
        interests.set_in(InterestKind::Shared, (self.key, Role::Badges), &badges);
        interests.set((self.key, Role::Messages), subjects);
    }

    /// Subscribes to the stream's subjects on a standalone server. In a cluster, its replica does
    /// that.
    pub(super) fn subscribe_alone(&mut self, subjects: &[String]) {
        if self.context.cluster.is_none() {
            self.context
                .interests
                .set((self.key, Role::Messages), subjects);
        }
    }
}
