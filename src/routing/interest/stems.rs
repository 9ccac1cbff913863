//! The recipients of all subjects that differ in their last token only, for a sender that keeps
//! them from one message to the next. *Hot path of the answers of streams.*
//!
//! The *stem* of a subject ends with its last dot. [`super::one_off_subjects`] explains when the
//! answer for the stem with a `*` behind it is that of the subject.
//!
//! Gain: `stream-publish-window` takes 13 % more processor time without it.

use super::Interest;
use super::fanout::{AnswerKind, Recipients};
use super::matching::hops;
use super::space::Scope;
use trunkline_base::budget::price;

impl Interest {
    /// Whether permissions hide some subjects from some connection. No stem stands for its subjects
    /// then.
    #[inline]
    pub fn hides_subjects(&self) -> bool {
        self.own.hides_some()
    }

    /// Whether a subject may have other recipients than its stem.
    #[inline]
    pub fn names(&mut self, scope: Scope, subject: &[u8]) -> bool {
        self.budget.charge(price::NODE);
        self.has_literal(scope, subject, self.hasher.hash_bytes(subject))
            || hops(&self.own.accounts, &self.responses, scope, subject).is_some()
    }

    /// The recipients of the subjects with this stem, except those that [`Interest::names`]. `None`
    /// if they differ, or if the cache does not have them. A full cache is asked to take them only
    /// if the stem `is_repeated`.
    pub fn recipients_below(
        &mut self,
        scope: Scope,
        stem: &[u8],
        is_repeated: bool,
    ) -> Option<&Recipients> {
        self.budget.charge(price::NODE);
        let memo = self.general_answer(scope, stem, is_repeated || !self.cache.is_selective())?;
        let answer = self.cache.answer(memo);
        matches!(answer.kind, AnswerKind::General | AnswerKind::OpenEnded)
            .then(|| answer.recipients())
    }
}
