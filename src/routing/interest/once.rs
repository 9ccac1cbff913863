//! Answers for subjects that are used once. *Hot path of replies.*
//!
//! A client has one subscription for all replies to it, such as `_INBOX.abc.*`, and each reply has
//! a subject of its own. To remember the answer for each would push useful answers out of the
//! cache, and to make each is expensive. So the answer for the subject `_INBOX.abc.*` is
//! remembered, and used for all subjects that differ in the last token only.
//!
//! As a token of a subject, `*` is a word that no literal token equals. So the answer for
//! `_INBOX.abc.*` has the patterns that match whatever the last token is. It is complete for a
//! subject if no pattern names that subject's last token:
//! - No literal pattern is equal to the subject. This is looked up each time.
//! - No wildcard pattern has a literal token in that place ([`AnswerKind::General`]).

use super::answering::hops;
use super::cache::Found;
use super::fanout::{Answer, AnswerKind, Recipients};
use super::space::{Layer, Scope};
use super::{Interest, Memo};
use trunkline_configuration::base::budget::price;
use trunkline_configuration::subject::Subject;

impl Interest {
    /// The answer for a subject, if another subject's answer gives it. `hash` is that of the
    /// subject.
    pub(super) fn answer_once(
        &mut self,
        scope: Scope,
        subject: Subject<'_>,
        hash: u64,
    ) -> Option<Answer> {
        let bytes = subject.as_bytes();
        // Permissions and service imports may name the last token, too.
        if !self.own.hidden.is_empty() || self.has_literal(scope, bytes, hash) {
            return None;
        }
        if hops(&self.own.accounts, &self.responses, scope, bytes).is_some() {
            return None;
        }
        let memo = self.general_answer(scope, bytes)?;
        let general = self.cache.answer(memo);
        if general.kind != AnswerKind::General {
            return None;
        }
        let (recipients, sid) = match general.recipients() {
            Recipients::None => (Recipients::None, &b""[..]),
            Recipients::Shards(shards) => (Recipients::Shards(*shards), &b""[..]),
            Recipients::One { slot, subscription } => {
                let one = Recipients::One {
                    slot: *slot,
                    subscription: *subscription,
                };
                let sid = self.own.subscriptions[*subscription].sid.as_slice();
                (one, sid)
            }
            Recipients::Many(fanout) => {
                let fanout = Box::new(fanout.without_heads()?);
                (Recipients::Many(fanout), &b""[..])
            }
        };
        self.budget.charge(price::LOOK_UP / 4);
        Some(Answer::new(bytes, sid, recipients, &mut self.scratch.head))
    }

    /// Whether a literal pattern is equal to a subject.
    fn has_literal(&self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        let account = scope.account();
        let links = Layer::links(account);
        let is_in = |layer| self.patterns.find_literal(layer, subject, hash).is_some();
        is_in(Layer::own(account))
            || self.own.shadows.has_importers(account) && is_in(Layer::importers(account))
            || self.remote.patterns > 0
                && (is_in(links) || self.remote.digest.has_literal(links, subject))
    }

    /// Where the answer is for the subject whose last token is a `*`. `None` when it is not
    /// remembered.
    fn general_answer(&mut self, scope: Scope, subject: &[u8]) -> Option<Memo> {
        let dot = memchr::memrchr(b'.', subject)?;
        let mut general = std::mem::take(&mut self.scratch.general);
        general.clear();
        general.extend_from_slice(&subject[..=dot]);
        general.push(b'*');
        let memo = self.remembered_answer(scope, &general);
        self.scratch.general = general;
        self.scratch.general_memo = memo.unwrap_or_default();
        memo
    }

    fn remembered_answer(&mut self, scope: Scope, subject: &[u8]) -> Option<Memo> {
        let memo = self.scratch.general_memo;
        let found = self.cache.look_up(scope, subject, memo, &self.epochs);
        if let Found::Current(memo) = found {
            return Some(memo);
        }
        let hash = self.hasher.hash_bytes(subject);
        self.make_remembered(scope, Subject::new(subject)?, hash, found)?
            .ok()
    }
}
