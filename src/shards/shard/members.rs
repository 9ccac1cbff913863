//! An index of sessions and storage parts by account. *Per login, not per message.*
//!
//! It lets a reload that changes some accounts visit only their members.

use std::collections::BTreeSet;
use trunkline_base::ids::{AccountId, Slot};

/// The owner of a slot, with its account. A reload visits members in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) account: AccountId,
    pub(super) slot: Slot,
}

#[derive(Debug, Default)]
pub(super) struct Members {
    members: BTreeSet<Member>,
    /// The account of each slot's current or most recent owner.
    account_by_slot: Vec<AccountId>,
}

impl Members {
    /// Records that the owner of `slot` belongs to `account`, and to no other.
    pub(super) fn join(&mut self, slot: Slot, account: AccountId) {
        if self.account_by_slot.len() <= slot.index() {
            self.account_by_slot.resize(slot.index() + 1, account);
        }

        if self.account(slot) != account {
            self.leave(slot);
            self.account_by_slot[slot.index()] = account;
        }
        self.members.insert(Member { account, slot });
    }

    /// Removes the owner of `slot` from its account.
    pub(super) fn leave(&mut self, slot: Slot) {
        let account = self.account(slot);
        self.members.remove(&Member { account, slot });
    }

    /// The account of the owner of `slot`, which must be occupied.
    pub(super) fn account(&self, slot: Slot) -> AccountId {
        self.account_by_slot[slot.index()]
    }

    /// The first member at or after `from`.
    pub(super) fn first_from(&self, from: Member) -> Option<Member> {
        self.members.range(from..).next().copied()
    }
}
