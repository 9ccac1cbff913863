//! Reply subjects whose messages go to one gateway alone for a moment, and come back from there for
//! all other recipients (`router::relay::ways_back`). *When an answer is made.*
//!
//! Invariant: a detour holds only for messages that may go to a gateway. So it does not hold for
//! the copy that comes back.

use super::Interest;
use super::space::Scope;
use std::collections::BTreeMap;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::subject::Pattern;

/// The only recipient of a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detour {
    Link(Slot),
    /// The shard that has the link.
    Shard(ShardId),
}

/// There are no more of them than ways back.
#[derive(Debug, Default)]
pub(super) struct Detours(BTreeMap<AccountId, BTreeMap<Box<[u8]>, Detour>>);

impl Detours {
    pub(super) fn has_any(&self, account: AccountId) -> bool {
        self.0.contains_key(&account)
    }

    #[inline]
    pub(super) fn of(&self, scope: Scope, subject: &[u8]) -> Option<Detour> {
        let detour = self.0.get(&scope.account())?.get(subject)?;
        let audience = scope.audience();
        (audience.has_links() && !audience.is_of_peer()).then_some(*detour)
    }
}

impl Interest {
    pub fn has_detour(&self, account: AccountId, subject: &[u8]) -> bool {
        self.detours
            .of(Scope::published(account), subject)
            .is_some()
    }

    /// Begins the detour of a subject, or with `None`, ends it.
    pub fn set_detour(&mut self, account: AccountId, subject: &[u8], detour: Option<Detour>) {
        self.budget.charge(price::SUBSCRIPTION);
        let own = self.detours.0.entry(account).or_default();
        match detour {
            Some(detour) => own.insert(subject.into(), detour),
            None => own.remove(subject),
        };
        if own.is_empty() {
            self.detours.0.remove(&account);
        }
        let pattern = Pattern::new(subject).expect("a way back has a valid subject");
        self.epochs.move_on(account, pattern);
    }
}
