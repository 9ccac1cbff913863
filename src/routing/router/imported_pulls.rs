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
use crate::interest::{CacheHint, Hop, InterestUpdate, Layer, Recipients, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, has_white_space, tokens};

/// The suffix of the third token in reply subjects that are announced.
pub const PULL_SUFFIX: u8 = b'_';

/// The requester of each imported pull on any shard, keyed by [`pull_name`].
#[derive(Debug, Default)]
pub(super) struct ImportedPulls(BTreeMap<Box<[u8]>, Requester>);

#[derive(Clone, Debug)]
struct Requester {
    account: AccountId,
    /// The reply subject that the client has sent.
    reply: Box<[u8]>,
}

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
    pub fn has_interest(&mut self, account: AccountId, subject: &[u8]) -> bool {
        if pull_name(subject).is_some() {
            return pull_has_interest(self, account, subject);
        }
        if has_white_space(subject) {
            return false;
        }

        let hint = &mut CacheHint::default();
        let resolved = self
            .interest
            .answer(Scope::published(account), subject, hint);
        // A subscription that is denied this subject can still receive deliveries that show it a
        // different subject, so a filtered answer counts as interest.
        resolved.is_some_and(|resolved| {
            resolved.answer.is_filtered()
                || !matches!(resolved.answer.recipients(), Recipients::None)
        })
    }

    /// Who receives a request besides the connection in `slot`.
    pub fn other_responders(
        &mut self,
        account: AccountId,
        slot: Slot,
        subject: &[u8],
    ) -> OtherResponders {
        let hint = &mut CacheHint::default();
        let resolved = self
            .interest
            .answer(Scope::published(account), subject, hint);
        let fanout = match resolved.map(|resolved| resolved.answer.recipients()) {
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
        let mut count = 0;
        for hop in hops {
            if let Hop::Request { import, subject } = hop
                && let Some(import) = accounts.service(account, *import)
            {
                let scope = Scope::served(import.from);
                let hint = &mut CacheHint::default();
                count += usize::from(self.interest.has_recipients(scope, subject, hint));
            }
        }
        count
    }
}

#[cold]
fn pull_has_interest(router: &mut Router, exporter: AccountId, subject: &[u8]) -> bool {
    let pull = pull_name(subject).and_then(|name| router.pulls.0.get(name));
    let Some(Requester { account, reply }) = pull.cloned() else {
        return has_remote_requester(router, exporter, subject);
    };

    // A mapping may choose a different subject for each message, so assume that a mapped reply
    // subject has a recipient.
    let importer = router.interest.accounts().get(account);
    let is_mapped = importer.is_some_and(|importer| importer.mappings.find(&reply).is_some());

    // In a chain of imports, `reply` belongs to an earlier pull, so the recursion terminates.
    is_mapped || router.has_interest(account, &reply)
}

/// Whether a shard of another server expects the responses to a reply subject. Only that server
/// knows whether the requester is still connected, and it withdraws the pull if not.
fn has_remote_requester(router: &Router, exporter: AccountId, subject: &[u8]) -> bool {
    let second_dot = memchr::memchr_iter(b'.', subject).nth(1);
    let pattern = second_dot.map(|dot| [&subject[..=dot], b">"].concat());
    pattern.is_some_and(|pattern| router.interest.has_remote_pattern(exporter, &pattern))
}

/// Announces to all shards that responses to `subject` go to `reply` in the account `importer`.
pub(crate) fn start_pull(router: &mut Router, subject: &[u8], importer: AccountId, reply: &[u8]) {
    let update = InterestUpdate::new(Layer::pulls(importer), subject, reply, 1);
    announce_pull(router, &update);
}

/// Announces to all shards that responses to `subject` are no longer expected.
pub(crate) fn end_pull(router: &mut Router, subject: &[u8], importer: AccountId) {
    let update = InterestUpdate::new(Layer::pulls(importer), subject, b"", 0);
    announce_pull(router, &update);
}

fn announce_pull(router: &mut Router, update: &InterestUpdate<'_>) {
    router.lanes.announce(update);
    apply_pull_update(router, update);
}

#[inline(never)]
pub(super) fn apply_pull_update(router: &mut Router, update: &InterestUpdate<'_>) {
    router.interest.budget.charge(cost::SUBSCRIPTION);
    let name =
        pull_name(update.pattern).expect("an announced pull's reply subject has the pull suffix");

    if update.weight > 0 {
        // The update's `queue` field carries the client's reply subject, not a queue name.
        let account = update.layer.account();
        let reply = update.queue.into();
        router
            .pulls
            .0
            .insert(name.into(), Requester { account, reply });
    } else {
        router.pulls.0.remove(name);
    }
}

/// The token that identifies a pull in its reply subject. `None` for any other subject.
fn pull_name(subject: &[u8]) -> Option<&[u8]> {
    let name = tokens(subject.strip_prefix(IMPORTED_REPLY_PREFIX)?).nth(1)?;
    name.ends_with(&[PULL_SUFFIX]).then_some(name)
}
