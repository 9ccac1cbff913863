//! Checks that a JetStream message has a subscriber, across service imports. *Control path.*
//!
//! A pull request that passes through a service import gets a server-generated reply subject,
//! `_R_.…`. Such a subject always has a recipient: the requester's shard. But a consumer must not
//! deliver a message to a pull whose client is gone. The requester's shard therefore announces the
//! client's original reply subject while the pull is outstanding, and the consumer's shard checks
//! for subscriptions to that subject.
//!
//! Invariant: the announcement is queued for every other shard before the pull request is.

use super::Router;
use crate::interest::{Hop, InterestUpdate, Layer, Memo, Recipients, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, has_white_space, tokens};

/// The suffix of the third token in reply subjects that are announced.
pub const PULL_MARK: u8 = b'_';

/// The account and original reply subject of each imported pull on any shard, keyed by
/// [`name_of_pull`].
#[derive(Debug, Default)]
pub(super) struct ImportedPulls(BTreeMap<Box<[u8]>, Requester>);

type Requester = (AccountId, Box<[u8]>);

/// Who receives a request besides the account's JetStream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherResponders {
    None,
    /// Subscribers in other accounts only.
    Imports,
    Subscribers,
}

impl Router {
    /// Whether a message would have a recipient. `false` if `subject` is invalid.
    pub fn is_wanted(&mut self, account: AccountId, subject: &[u8]) -> bool {
        if name_of_pull(subject).is_some() {
            return is_pull_wanted(self, account, subject);
        }
        if has_white_space(subject) {
            return false;
        }
        let scope = Scope::published(account);
        let known = self.interest.answer(scope, subject, &mut Memo::default());
        // A subscription that is denied this subject can still receive deliveries that show it a
        // different subject, so a filtered answer counts as interest.
        known.is_some_and(|known| {
            known.answer.is_filtered() || !matches!(known.answer.recipients(), Recipients::None)
        })
    }

    /// Who receives a request besides the connection in `slot`.
    pub fn other_responders(
        &mut self,
        account: AccountId,
        slot: Slot,
        subject: &[u8],
    ) -> OtherResponders {
        let scope = Scope::published(account);
        let known = self.interest.answer(scope, subject, &mut Memo::default());
        let fanout = match known.map(|known| known.answer.recipients()) {
            None | Some(Recipients::None) => return OtherResponders::None,
            Some(Recipients::One { slot: only, .. }) if *only == slot => {
                return OtherResponders::None;
            }
            Some(Recipients::One { .. } | Recipients::Shards(_)) => {
                return OtherResponders::Subscribers;
            }
            Some(Recipients::Many(fanout)) => fanout,
        };
        let has_others = fanout.has_links || !fanout.shards.is_empty() || !fanout.groups.is_empty();
        if has_others || fanout.targets.iter().any(|target| target.slot != slot) {
            return OtherResponders::Subscribers;
        }
        let hops = fanout.hops.clone().unwrap_or_default();
        match self.count_imports_with_interest(account, &hops) {
            0 => OtherResponders::None,
            _ => OtherResponders::Imports,
        }
    }

    /// The number of `hops` that are service imports with a recipient.
    pub fn count_imports_with_interest(&mut self, account: AccountId, hops: &[Hop]) -> usize {
        let accounts = Arc::clone(self.interest.accounts());
        let is_heard = |hop: &&Hop| match hop {
            Hop::Request { import, subject } => {
                accounts.service(account, *import).is_some_and(|import| {
                    self.interest.is_heard(
                        Scope::served(import.from),
                        subject,
                        &mut Memo::default(),
                    )
                })
            }
            Hop::Response => false,
        };
        hops.iter().filter(is_heard).count()
    }
}

#[cold]
fn is_pull_wanted(router: &mut Router, exporter: AccountId, subject: &[u8]) -> bool {
    let pull = name_of_pull(subject).and_then(|name| router.pulls.0.get(name));
    let Some((importer, reply)) = pull.cloned() else {
        return is_awaited_behind_link(router, exporter, subject);
    };
    let account = router.interest.accounts().get(importer);
    // A mapping may choose a different subject for each message, so assume that a mapped reply
    // subject has a recipient.
    let is_mapped = account.is_some_and(|account| account.mappings.find(&reply).is_some());
    // In a chain of imports, `reply` belongs to an earlier pull, so the recursion terminates.
    is_mapped || router.is_wanted(importer, &reply)
}

/// Whether a shard of another server expects the responses to a reply subject. Only that server
/// knows whether the requester is still connected.
fn is_awaited_behind_link(router: &Router, exporter: AccountId, subject: &[u8]) -> bool {
    let prefix = memchr::memchr_iter(b'.', subject).nth(1);
    let pattern = prefix.map(|dot| [&subject[..=dot], b">"].concat());
    pattern.is_some_and(|pattern| router.interest.is_linked(exporter, &pattern))
}

/// Announces to all shards that responses to `subject` go to `reply` in the account `importer`.
pub(crate) fn begin_pull(router: &mut Router, subject: &[u8], importer: AccountId, reply: &[u8]) {
    announce_pull(
        router,
        &InterestUpdate::new(Layer::pulls(importer), subject, reply, 1),
    );
}

/// Announces to all shards that responses to `subject` are no longer expected.
pub(crate) fn end_pull(router: &mut Router, subject: &[u8], importer: AccountId) {
    announce_pull(
        router,
        &InterestUpdate::new(Layer::pulls(importer), subject, b"", 0),
    );
}

fn announce_pull(router: &mut Router, wants: &InterestUpdate<'_>) {
    router.lanes.announce(wants);
    note_pull(router, wants);
}

#[inline(never)]
pub(super) fn note_pull(router: &mut Router, wants: &InterestUpdate<'_>) {
    router.interest.budget.charge(price::SUBSCRIPTION);
    let name = name_of_pull(wants.pattern).expect("an announced pull's reply subject has the pull suffix");
    if wants.weight > 0 {
        let requester = (wants.layer.account(), wants.queue.into());
        router.pulls.0.insert(name.into(), requester);
    } else {
        router.pulls.0.remove(name);
    }
}

/// The token that identifies a pull in its reply subject. `None` for any other subject.
fn name_of_pull(subject: &[u8]) -> Option<&[u8]> {
    let name = tokens(subject.strip_prefix(IMPORTED_REPLY_PREFIX)?).nth(1)?;
    name.ends_with(&[PULL_MARK]).then_some(name)
}
