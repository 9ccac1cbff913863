//! Applies a new configuration. Each shard switches to it in one turn, and applies it to its
//! sessions and subscriptions in slices. *Off the hot path.*
//!
//! Every shard receives the same settings from the main thread, and switches to them between two
//! turns (passes of its event loop). For a while, some sessions therefore follow the new settings
//! and some the old, both on this shard and on others.
//!
//! Invariants
//! - Each side of a message follows one configuration. On the publisher's side, it determines
//!   whether the message may be published, how its subject is mapped, and which services it goes
//!   to. A session applies the new settings before it does anything else
//!   ([`Sessions::apply_settings`]).
//! - On the subscriber's side, the configuration determines which subscriptions exist, what they
//!   receive through stream imports, and which subjects are hidden from them. This changes
//!   atomically for each client, and then for each subscription.
//! - A client therefore never receives a message that both configurations forbid. That is why
//!   stream imports change last, once every session has the new settings.
//! - The messages between shards mean the same under every configuration, because an account keeps
//!   its ID for the lifetime of the process. No promise in docs/internals/architecture.md therefore
//!   needs two shards to have the same settings.
//! - Once the last shard reports that it has finished ([`Shard::is_reloading`]), the old settings
//!   are gone.
//!
//! [`Shard::is_reloading`]: super::Shard::is_reloading

use super::members::Member;
use super::sessions::Sessions;
use crate::session::settings::{AffectedSessions, Settings};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_routing::interest::SubscriptionId;

/// A reload that has not reached all affected sessions and subscriptions.
#[derive(Debug)]
pub(super) struct ReloadJob {
    phase: ReloadPhase,
    affected: AffectedSessions,
    /// The accounts whose stream imports changed.
    import_changes: AffectedSessions,
    /// The remaining subscriptions of the current session in one of those accounts.
    subscriptions: Vec<SubscriptionId>,
}

/// The phase of a reload, with the next session to visit.
#[derive(Clone, Copy, Debug)]
enum ReloadPhase {
    Settings(Member),
    /// Clients are closed if their accounts have too many. Those closed in the previous phase no
    /// longer count against the rest.
    Limits(Member),
    /// Updates the stream imports of each session's subscriptions. `None` when no session is left.
    StreamImports(Option<Member>),
}

/// Number of subscriptions whose stream imports are updated in one slice.
const SUBSCRIPTIONS_PER_SLICE: usize = 64;

impl ReloadJob {
    /// Replaces the shard's settings, and starts the reload.
    pub(super) fn start(settings: Arc<Settings>, sessions: &mut Sessions) -> ReloadJob {
        let old_settings = std::mem::replace(&mut sessions.settings, settings);
        let settings = &sessions.settings;
        old_settings.accounts.prepare_successor(&settings.accounts);
        let affected = if settings.accounts.is_successor_of(&old_settings.accounts) {
            settings.affected.clone()
        } else {
            AffectedSessions::All
        };
        sessions.affected = affected.clone();
        let old_accounts = Arc::clone(&old_settings.accounts);
        // If this holds, only the JetStream sessions of changed accounts are updated. Outside
        // operator mode it also requires the very same options, because a skipped account would
        // keep the old ones in memory.
        let has_same_jetstream = old_settings.options.jetstream == settings.options.jetstream
            && old_settings.options.streaming == settings.options.streaming
            && (Arc::ptr_eq(&old_settings.options, &settings.options)
                || (old_settings.options.trust().is_some()
                    && old_settings.options.auth == settings.options.auth));
        sessions.old_settings = Some(old_settings);
        sessions.settings_version = sessions.settings_version.wrapping_add(1);
        let changed = settings.accounts.changed_since(&old_accounts);
        let options = &settings.options;
        sessions.log.debug = options.debug;
        sessions.log.trace = options.trace;
        let router = &mut sessions.router;
        let import_changes = router.reload(&settings.accounts, settings.outbox, options.trace);
        super::routes::relay_if_needed(settings, router);
        sessions.update_jetstream(has_same_jetstream.then_some(&changed));
        sessions.notify_links_of_accounts(&changed);
        ReloadJob {
            phase: ReloadPhase::Settings(Member::default()),
            affected,
            import_changes: AffectedSessions::Accounts(Arc::new(import_changes)),
            subscriptions: Vec::new(),
        }
    }

    /// Applies the new settings to some more sessions or subscriptions. Returns whether there is
    /// more to do.
    pub(super) fn run_slice(&mut self, sessions: &mut Sessions) -> bool {
        let first = Member::default();
        self.phase = match self.phase {
            ReloadPhase::Settings(from) => {
                let next = sessions.visit_members(&self.affected, from, |sessions, id| {
                    sessions.apply_settings(id);
                    true
                });
                next.map_or(ReloadPhase::Limits(first), ReloadPhase::Settings)
            }
            ReloadPhase::Limits(from) => {
                let next = sessions.visit_members(&self.affected, from, Sessions::enforce_limits);
                next.map_or(ReloadPhase::StreamImports(Some(first)), ReloadPhase::Limits)
            }
            ReloadPhase::StreamImports(_) if !self.subscriptions.is_empty() => {
                let slice_start = self
                    .subscriptions
                    .len()
                    .saturating_sub(SUBSCRIPTIONS_PER_SLICE);
                for id in self.subscriptions.drain(slice_start..) {
                    sessions.router.refresh_imports(id);
                }
                self.phase
            }
            ReloadPhase::StreamImports(Some(from)) => {
                let ReloadJob {
                    import_changes,
                    subscriptions,
                    ..
                } = self;
                // One session at a time, because each may have a million subscriptions.
                let next = sessions.visit_members(import_changes, from, |sessions, id| {
                    let is_first_session = subscriptions.is_empty();
                    if is_first_session && let Some(session) = sessions.slots.get(id) {
                        *subscriptions = session.subscription_ids();
                    }
                    is_first_session
                });
                ReloadPhase::StreamImports(next)
            }
            ReloadPhase::StreamImports(None) => {
                sessions.old_settings = None;
                if self
                    .import_changes
                    .first_from(AccountId::default())
                    .is_some()
                {
                    // Some routing results were cached while the imports were changing.
                    sessions.router.interest.invalidate_all_answers();
                }
                return false;
            }
        };
        true
    }
}

impl Sessions {
    /// Closes a session that exceeds the new limits. Returns `false` if that cannot be decided yet.
    fn enforce_limits(&mut self, id: ConnectionId) -> bool {
        let mut is_decided = true;
        self.step(id, |session, context| {
            is_decided = session.enforce_limits(context)?;
            Ok(())
        });
        is_decided
    }
}
