//! Checks that a JetStream message has a subscriber, across service imports. *Control path.*
//!
//! A pull that passes a service import gets a reply subject of the server, `_R_.…`. All of these
//! subjects have a recipient: the requester's shard. But a consumer must not give a message to a
//! pull whose client has gone. So that shard announces the client's own reply subject while the
//! pull's responses are awaited, and the consumer's shard looks for subscriptions to that one.
//!
//! Invariant: the announcement is on every lane before the pull is.

use super::Router;
use crate::interest::{Hop, InterestUpdate, Layer, Memo, Recipients, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, has_white_space, tokens};

/// Ends the third token of the reply subjects that are announced.
pub const PULL_MARK: u8 = b'_';

/// The account and the reply subject of each imported pull of any shard, by [`name_of_pull`].
#[derive(Debug, Default)]
pub(super) struct ImportedPulls(BTreeMap<Box<[u8]>, Requester>);

type Requester = (AccountId, Box<[u8]>);

/// Who gets a request beside the JetStream of its account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherResponders {
    None,
    /// Subscribers in other accounts only.
    Imports,
    Subscribers,
}

impl Router {
    /// Whether a message would have a recipient. `false` if `subject` is no valid subject.
    pub fn is_wanted(&mut self, account: AccountId, subject: &[u8]) -> bool {
        if name_of_pull(subject).is_some() {
            return is_pull_wanted(self, account, subject);
        }
        if has_white_space(subject) {
            return false;
        }
        let scope = Scope::published(account);
        let known = self.interest.answer(scope, subject, &mut Memo::default());
        // A subscription from which the subject is hidden gets deliveries that show another one.
        known.is_some_and(|known| {
            known.answer.is_filtered() || !matches!(known.answer.recipients(), Recipients::None)
        })
    }

    /// Who gets a request beside the connection in `slot`.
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
        match self.heard_imports(account, &hops) {
            0 => OtherResponders::None,
            _ => OtherResponders::Imports,
        }
    }

    /// How many of these ways out of an account are imports that lead to a recipient.
    pub fn heard_imports(&mut self, account: AccountId, hops: &[Hop]) -> usize {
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
    // A mapping may choose another subject for each message.
    let is_mapped = account.is_some_and(|account| account.mappings.find(&reply).is_some());
    // In a chain of imports, `reply` is that of an earlier pull. So the recursion ends.
    is_mapped || router.is_wanted(importer, &reply)
}

/// Whether a shard of another server takes the responses to a reply subject. Only that server
/// knows whether the requester is still there.
fn is_awaited_behind_link(router: &Router, exporter: AccountId, subject: &[u8]) -> bool {
    let prefix = memchr::memchr_iter(b'.', subject).nth(1);
    let pattern = prefix.map(|dot| [&subject[..=dot], b">"].concat());
    pattern.is_some_and(|pattern| router.interest.is_linked(exporter, &pattern))
}

/// Tells all shards that responses to `subject` go to `reply` in the account `importer`.
pub(crate) fn begin_pull(router: &mut Router, subject: &[u8], importer: AccountId, reply: &[u8]) {
    announce_pull(
        router,
        &InterestUpdate::new(Layer::pulls(importer), subject, reply, 1),
    );
}

/// Tells all shards that responses to `subject` are awaited no more.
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
    let name = name_of_pull(wants.pattern).expect("services marks the subjects of pulls");
    if wants.weight > 0 {
        let requester = (wants.layer.account(), wants.queue.into());
        router.pulls.0.insert(name.into(), requester);
    } else {
        router.pulls.0.remove(name);
    }
}

/// The token that names a pull in its reply subject. `None` for any other subject.
fn name_of_pull(subject: &[u8]) -> Option<&[u8]> {
    let name = tokens(subject.strip_prefix(IMPORTED_REPLY_PREFIX)?).nth(1)?;
    name.ends_with(&[PULL_MARK]).then_some(name)
}
