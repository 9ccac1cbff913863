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
//!   ([`Connections::apply_settings`]).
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

use super::common::Common;
use super::connections::Connections;
use super::members::Member;
use super::storage::Storage;
use crate::session::settings::{AffectedSessions, Settings};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_routing::interest::SubscriptionId;

/// A reload that has not reached all affected sessions and subscriptions.
#[derive(Debug)]
pub(super) struct ReloadJob {
    phase: ReloadPhase,
    affected: AffectedSessions,
    /// The accounts whose stream imports changed.
    import_changes: AffectedSessions,
    /// The remaining subscriptions of the current member of one of those accounts.
    subscriptions: Vec<SubscriptionId>,
}

/// The phase of a reload, with the next member to visit.
#[derive(Clone, Copy, Debug)]
enum ReloadPhase {
    Settings(Member),
    /// Clients are closed if their accounts have too many. Those closed in the previous phase no
    /// longer count against the rest.
    Limits(Member),
    /// Updates the stream imports of each member's subscriptions. `None` when no member is left.
    StreamImports(Option<Member>),
}

/// Number of subscriptions whose stream imports are updated in one slice.
const SUBSCRIPTIONS_PER_SLICE: usize = 64;

impl ReloadJob {
    /// Replaces the shard's settings, and starts the reload.
    pub(super) fn start(
        settings: Arc<Settings>,
        common: &mut Common,
        connections: &mut Connections,
        storage: &mut Storage,
    ) -> ReloadJob {
        let old_settings = std::mem::replace(&mut common.settings, settings);
        let settings = &common.settings;
        old_settings.accounts.prepare_successor(&settings.accounts);
        let affected = if settings.accounts.is_successor_of(&old_settings.accounts) {
            settings.affected.clone()
        } else {
            AffectedSessions::All
        };
        let changed = settings.accounts.changed_since(&old_settings.accounts);
        let is_storage_same = has_same_storage_options(&old_settings, settings);

        // From here on, a session applies the new settings before its next step.
        connections.affected = affected.clone();
        connections.old_settings = Some(old_settings);
        connections.settings_version = connections.settings_version.wrapping_add(1);

        let options = &settings.options;
        common.log.debug = options.debug;
        common.log.trace = options.trace;
        let router = &mut common.router;
        let import_changes = router.reload(&settings.accounts, settings.outbox, options.trace);
        super::routes::relay_if_needed(settings, router);

        storage.apply_settings(common, is_storage_same.then_some(&changed));
        connections.notify_links_of_accounts(common, &changed);

        ReloadJob {
            phase: ReloadPhase::Settings(Member::default()),
            affected,
            import_changes: AffectedSessions::Accounts(Arc::new(import_changes)),
            subscriptions: Vec::new(),
        }
    }

    /// Applies the new settings to some more sessions or subscriptions. Returns whether there is
    /// more to do.
    pub(super) fn run_slice(
        &mut self,
        common: &mut Common,
        connections: &mut Connections,
        storage: &mut Storage,
    ) -> bool {
        let first = Member::default();
        self.phase = match self.phase {
            ReloadPhase::Settings(from) => {
                let next = common.visit_members(&self.affected, from, |common, id| {
                    connections.apply_settings(common, id);
                    true
                });
                next.map_or(ReloadPhase::Limits(first), ReloadPhase::Settings)
            }
            ReloadPhase::Limits(from) => {
                let next = common.visit_members(&self.affected, from, |common, id| {
                    let is_decided = connections.step(common, id, |session, context| {
                        session.enforce_limits(context)
                    });
                    is_decided.unwrap_or(true)
                });
                next.map_or(ReloadPhase::StreamImports(Some(first)), ReloadPhase::Limits)
            }
            ReloadPhase::StreamImports(_) if !self.subscriptions.is_empty() => {
                let count = self.subscriptions.len();
                let slice_start = count.saturating_sub(SUBSCRIPTIONS_PER_SLICE);
                for id in self.subscriptions.drain(slice_start..) {
                    common.router.refresh_imports(id);
                }
                self.phase
            }
            ReloadPhase::StreamImports(Some(from)) => {
                // One member at a time, because each may have a million subscriptions.
                let next = common.visit_members(&self.import_changes, from, |common, id| {
                    if !self.subscriptions.is_empty() {
                        return false;
                    }
                    if let Some(part) = storage.part(&common.slots, id) {
                        self.subscriptions = part.port().subscription_ids();
                    } else if let Some(session) = connections.sessions.get(id) {
                        self.subscriptions = session.subscription_ids();
                    }
                    true
                });
                ReloadPhase::StreamImports(next)
            }
            ReloadPhase::StreamImports(None) => {
                connections.old_settings = None;
                // Some routing results were cached while the imports were changing.
                let first_changed = self.import_changes.first_from(AccountId::default());
                if first_changed.is_some() {
                    common.router.interest.invalidate_all_answers();
                }
                return false;
            }
        };
        true
    }
}

/// Whether only the hosts of changed accounts need the new settings. Outside operator mode this
/// requires the very same options, because a skipped account would keep the old ones in memory.
fn has_same_storage_options(old: &Settings, new: &Settings) -> bool {
    old.options.jetstream == new.options.jetstream
        && old.options.streaming == new.options.streaming
        && (Arc::ptr_eq(&old.options, &new.options)
            || (old.options.trust().is_some() && old.options.auth == new.options.auth))
}
