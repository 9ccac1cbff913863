//! Which sessions act in an account. *Per login, not per message.*
//!
//! A reload that changes some accounts visits their sessions, and no others.

use crate::shard::jetstream::JetStreamAccounts;
use std::collections::BTreeSet;
use trunkline_base::ids::{AccountId, Slot};

/// A session, by its account and its slot. The order is that in which a reload visits sessions.
pub(super) type Member = (AccountId, Slot);

#[derive(Debug)]
pub(super) struct Members {
    all: BTreeSet<Member>,
    /// The last account of each slot.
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

    /// The session in a slot acts in this account from now on, and in no other.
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

    /// The session in a slot has ended.
    pub(super) fn leave(&mut self, slot: Slot) {
        self.all.remove(&(self.account(slot), slot));
    }

    /// The account of the session in a slot, which has one.
    pub(super) fn account(&self, slot: Slot) -> AccountId {
        self.accounts[slot.index()]
    }

    /// The first session that is not before `from`.
    pub(super) fn first_from(&self, from: Member) -> Option<Member> {
        self.all.range(from..).next().copied()
    }
}
