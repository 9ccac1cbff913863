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
    all: BTreeSet<Member>,
    /// The account of each slot's current or most recent session.
    accounts: Vec<AccountId>,
    pub(super) jetstream_accounts: JetStreamAccounts,
}

impl Members {
    pub(super) fn new(jetstream_accounts: JetStreamAccounts) -> Members {
        Members {
            all: BTreeSet::new(),
            accounts: Vec::new(),
            jetstream_accounts,
        }
    }

    /// Records that the session in `slot` now belongs to `account`, and to no other.
    pub(super) fn join(&mut self, slot: Slot, account: AccountId) {
        if self.accounts.len() <= slot.index() {
            self.accounts.resize(slot.index() + 1, account);
        }
        let before = std::mem::replace(&mut self.accounts[slot.index()], account);
        if before != account {
            self.all.remove(&(before, slot));
        }
        self.all.insert((account, slot));
    }

    /// Removes the session in `slot`, which has ended.
    pub(super) fn leave(&mut self, slot: Slot) {
        self.all.remove(&(self.account(slot), slot));
    }

    /// The account of the session in `slot`, which must be occupied.
    pub(super) fn account(&self, slot: Slot) -> AccountId {
        self.accounts[slot.index()]
    }

    /// The first session at or after `from`.
    pub(super) fn first_from(&self, from: Member) -> Option<Member> {
        self.all.range(from..).next().copied()
    }
}
