//! An index of sessions by account. *Per login, not per message.*
//!
//! It lets a reload that changes some accounts visit only their sessions.

use crate::shard::jetstream::JetStreamAccounts;
use std::collections::BTreeSet;
use trunkline_base::ids::{AccountId, Slot};

/// A session, identified by its account and slot. A reload visits sessions in this order.
pub(super) type Member = (AccountId, Slot);

#[derive(Debug)]
pub(super) struct Members {
    sessions: BTreeSet<Member>,
    /// The account of each slot's current or most recent session.
    account_by_slot: Vec<AccountId>,
    pub(super) jetstream_accounts: JetStreamAccounts,
}

impl Members {
    pub(super) fn new(jetstream_accounts: JetStreamAccounts) -> Members {
        Members {
            sessions: BTreeSet::new(),
            account_by_slot: Vec::new(),
            jetstream_accounts,
        }
    }

    /// Records that the session in `slot` now belongs to `account`, and to no other.
    pub(super) fn join(&mut self, slot: Slot, account: AccountId) {
        if self.account_by_slot.len() <= slot.index() {
            self.account_by_slot.resize(slot.index() + 1, account);
        }
        let previous = std::mem::replace(&mut self.account_by_slot[slot.index()], account);
        if previous != account {
            self.sessions.remove(&(previous, slot));
        }
        self.sessions.insert((account, slot));
    }

    /// Removes the session in `slot`, which has ended.
    pub(super) fn leave(&mut self, slot: Slot) {
        self.sessions.remove(&(self.account(slot), slot));
    }

    /// The account of the session in `slot`, which must be occupied.
    pub(super) fn account(&self, slot: Slot) -> AccountId {
        self.account_by_slot[slot.index()]
    }

    /// The first session at or after `from`.
    pub(super) fn first_from(&self, from: Member) -> Option<Member> {
        self.sessions.range(from..).next().copied()
    }
}
