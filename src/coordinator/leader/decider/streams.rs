//! Turns the decisions to create, update or delete a stream into changes of the meta group's state.
//! Only choosing the stream's servers can still fail here. *Control path.*

use super::RoundDecider;
use crate::catalog::CatalogChangeSet;
use crate::hosts::free_ordinal;
use crate::leader::outcome::Outcome;
use crate::leader::placement::ReplicaSize;
use trunkline_api::config::StreamConfig;
use trunkline_api::errors::ApiError;
use trunkline_api::history::{Action, Event, changed_fields, initial_fields};
use trunkline_jetstream::catalog::Entry;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase};

impl RoundDecider<'_> {
    pub(super) fn create(
        &mut self,
        request: &ClientRequest,
        entry: Entry,
        is_restore: bool,
        changes: &mut CatalogChangeSet,
    ) -> Result<Outcome, ApiError> {
        let Entry { config, created } = entry;
        let known_peers = &self.round.context.known_peers;
        let clusters = known_peers.clusters_from(&[request.origin]);
        let placer = self.round.placer();
        let servers = placer.place(&config, ReplicaSize::default(), &[], &clusters)?;

        let action = if is_restore {
            Action::StreamRestored
        } else {
            Action::StreamCreated
        };
        let event = Box::new(Event {
            changes: initial_fields(&config),
            ..self.event(action, request, &config.name)
        });

        // Clear the top bit, because half of all numbers are reserved for Raft logs. The lowest
        // numbers are not used for streams either.
        let number = (self.round.context.rng.next_u64() >> 1).max(2);
        let is_replicated = servers.len() > 1;
        changes.put(Assignment {
            account: request.account.clone(),
            number,
            created,
            revision: 1,
            group: u64::from(is_replicated),
            ordinal: is_replicated.then(|| free_ordinal(self.round.catalog)),
            founder: Some((servers[0], self.round.context.boot_id_of(servers[0]))),
            restore_for: is_restore.then(|| request.reply.clone()),
            active: servers.clone(),
            holders: servers.clone(),
            wanted: servers,
            config,
            ..Assignment::default()
        });

        Ok(if is_restore {
            Outcome::FounderResponds(event)
        } else {
            Outcome::AwaitRevision {
                number,
                revision: 1,
                event: Some(event),
            }
        })
    }

    pub(super) fn update(
        &self,
        request: &ClientRequest,
        old: &Assignment,
        config: StreamConfig,
        changes: &mut CatalogChangeSet,
    ) -> Result<Outcome, ApiError> {
        let placer = self.round.placer();
        let mut new = placer.reconfigure(old, &config, request.origin)?;
        let event = Box::new(Event {
            changes: changed_fields(&old.config, &config),
            ..self.event(Action::StreamUpdated, request, &config.name)
        });

        // Programs repeat an update each time they start. One that changes nothing is not written.
        let mut revision = old.revision;
        if new != *old || !config.eq_with_time_zones(&old.config) {
            revision += 1;
            new.revision = revision;
            new.previous = Some(std::mem::replace(&mut new.config, config));
            changes.put(new);
        }

        Ok(Outcome::AwaitRevision {
            number: old.number,
            revision,
            event: Some(event),
        })
    }

    /// Marks a stream as deleted, and returns the event for its history.
    pub(super) fn delete(
        &self,
        request: &ClientRequest,
        stream: &Assignment,
        changes: &mut CatalogChangeSet,
    ) -> Event {
        changes.put(Assignment {
            phase: Phase::Deleted,
            ..stream.clone()
        });
        Event {
            id: Event::deletion_id(stream.number),
            account: stream.account.clone(),
            uncounted: true,
            ..self.event(Action::StreamDeleted, request, stream.name())
        }
    }

    /// The history event for a change that `request` makes to a stream.
    fn event(&self, action: Action, request: &ClientRequest, stream: &str) -> Event {
        let time = self.round.context.time.wall;
        Event {
            by: request.actor.as_deref().cloned(),
            ..Event::new(action, &request.account, stream, time)
        }
    }
}
