//! A new configuration: taken over in one turn of each shard, and brought to its sessions and
//! subscriptions in slices. *Off the hot path.*
//!
//! Every shard gets the same settings as a directive, and takes them over between two turns. So for
//! a while some sessions follow the new settings and some the old ones, on this shard and on
//! others.
//!
//! Invariants
//! - Each side of a message follows one configuration. On the publisher's side that configuration
//!   says whether the message may be published, how its subject is mapped, and which services it
//!   goes to. A session takes over the new settings before it does anything else
//!   ([`Sessions::take_settings`]).
//! - On the subscriber's side the configuration says which subscriptions exist, what they hear
//!   through stream imports, and which subjects are hidden from them. This changes at once for each
//!   client, and then for each subscription.
//! - So a client never hears what both configurations keep from it. That is why stream imports
//!   change last, when every session has the new settings.
//! - Shards tell each other the same things under every configuration: an account keeps its number
//!   as long as the process lives. So no promise of docs/internals/architecture.md needs two shards
//!   with the same settings.
//! - When the last shard says that it has finished ([`Shard::is_reloading`]), the old settings are
//!   gone.
//!
//! [`Shard::is_reloading`]: super::Shard::is_reloading

use super::members::Member;
use super::sessions::Sessions;
use crate::session::settings::{Concerned, Settings};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_routing::interest::SubscriptionId;

/// A configuration that has not reached all sessions and subscriptions that it concerns.
#[derive(Debug)]
pub(super) struct Reloading {
    phase: Phase,
    concerned: Concerned,
    /// The accounts that have other stream imports than before.
    streams: Concerned,
    /// Subscriptions of a session in one of these accounts.
    subscriptions: Vec<SubscriptionId>,
}

/// What is being done, and the session to go on with.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Settings(Member),
    /// Clients go if their accounts have too many. Those that have gone by now take no room from
    /// those that stay.
    Limits(Member),
    /// `None` when no session is left.
    Streams(Option<Member>),
}

/// Subscriptions that get new stream imports in one slice.
const SUBSCRIPTIONS_AT_ONCE: usize = 64;

impl Reloading {
    /// Puts the new settings in the place of the old ones.
    pub(super) fn begin(settings: Arc<Settings>, sessions: &mut Sessions) -> Reloading {
        let before = std::mem::replace(&mut sessions.settings, settings);
        let settings = &sessions.settings;
        before.accounts.give_way_to(&settings.accounts);
        let concerned = if settings.accounts.succeeds(&before.accounts) {
            settings.concerned.clone()
        } else {
            Concerned::All
        };
        sessions.concerned = concerned.clone();
        let before_accounts = Arc::clone(&before.accounts);
        // Without an operator, an account that was left out would keep these options in memory.
        let has_same_jetstream = before.options.jetstream == settings.options.jetstream
            && before.options.streaming == settings.options.streaming
            && (Arc::ptr_eq(&before.options, &settings.options)
                || (before.options.trust().is_some()
                    && before.options.auth == settings.options.auth));
        sessions.settings_before = Some(before);
        sessions.settings_number = sessions.settings_number.wrapping_add(1);
        let changed = settings.accounts.changed_since(&before_accounts);
        let options = &settings.options;
        sessions.log.debug = options.debug;
        sessions.log.trace = options.trace;
        let router = &mut sessions.router;
        let streams = router.reload(&settings.accounts, settings.outbox, options.trace);
        super::routes::relay_if_needed(settings, router);
        sessions.update_jetstream(has_same_jetstream.then_some(&changed));
        sessions.tell_routes_of_accounts(&changed);
        Reloading {
            phase: Phase::Settings(Member::default()),
            concerned,
            streams: Concerned::Accounts(Arc::new(streams)),
            subscriptions: Vec::new(),
        }
    }

    /// Brings the new settings to some more sessions or subscriptions. Says whether there is more
    /// to do.
    pub(super) fn go_on(&mut self, sessions: &mut Sessions) -> bool {
        let first = Member::default();
        self.phase = match self.phase {
            Phase::Settings(from) => {
                let next = sessions.visit_some(&self.concerned, from, |sessions, id| {
                    sessions.take_settings(id);
                    true
                });
                next.map_or(Phase::Limits(first), Phase::Settings)
            }
            Phase::Limits(from) => {
                let next = sessions.visit_some(&self.concerned, from, Sessions::keep_to_limits);
                next.map_or(Phase::Streams(Some(first)), Phase::Limits)
            }
            Phase::Streams(_) if !self.subscriptions.is_empty() => {
                let left = self
                    .subscriptions
                    .len()
                    .saturating_sub(SUBSCRIPTIONS_AT_ONCE);
                for id in self.subscriptions.drain(left..) {
                    sessions.router.renew(id);
                }
                self.phase
            }
            Phase::Streams(Some(from)) => {
                let Reloading {
                    streams,
                    subscriptions,
                    ..
                } = self;
                // One session at a time, because each may have a million subscriptions.
                let next = sessions.visit_some(streams, from, |sessions, id| {
                    let is_next = subscriptions.is_empty();
                    if is_next && let Some(session) = sessions.slots.get(id) {
                        *subscriptions = session.subscription_ids();
                    }
                    is_next
                });
                Phase::Streams(next)
            }
            Phase::Streams(None) => {
                sessions.settings_before = None;
                if self.streams.first_from(AccountId::default()).is_some() {
                    // Some answers were made while the imports changed.
                    sessions.router.interest.outdate_all();
                }
                return false;
            }
        };
        true
    }
}

impl Sessions {
    /// Closes a session if the new limits leave no room for it. Says `false` if that cannot be said
    /// yet.
    fn keep_to_limits(&mut self, id: ConnectionId) -> bool {
        let mut is_known = true;
        self.step(id, |session, context| {
            is_known = session.keep_to_limits(context)?;
            Ok(())
        });
        is_known
    }
}
