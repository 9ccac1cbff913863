//! The shared recipients of subjects that differ only in their last token, for senders that cache
//! them between messages. *Hot path of stream responses.*
//!
//! A subject's *stem* is its prefix through the last dot. [`super::one_off_subjects`] explains when
//! the answer (lookup result) for the stem followed by `*` is also the subject's answer.
//!
//! Gain: without stems, the benchmark `stream-publish-window` takes 13 % more CPU time.

use super::Interest;
use super::fanout::{AnswerKind, Recipients};
use super::matching::hops;
use super::space::Scope;
use trunkline_base::budget::cost;

impl Interest {
    /// Whether any connection has denied subjects. If so, a stem cannot stand in for its subjects.
    #[inline]
    pub fn has_denied_subjects(&self) -> bool {
        self.local.has_denied_subjects()
    }

    /// Whether a subject's recipients may differ from those of its stem.
    #[inline]
    pub fn has_specific_recipients(&mut self, scope: Scope, subject: &[u8]) -> bool {
        self.budget.charge(cost::NODE);
        self.has_literal(scope, subject, self.hasher.hash_bytes(subject))
            || hops(&self.local.accounts, &self.response_prefix, scope, subject).is_some()
    }

    /// The recipients of all subjects with this stem, except subjects for which
    /// [`Interest::has_specific_recipients`] is true. Returns `None` if the recipients vary or are
    /// not cached. Once the cache is large enough to be selective, a missing answer is offered to
    /// it only if `is_repeated` is set.
    pub fn stem_recipients(
        &mut self,
        scope: Scope,
        stem: &[u8],
        is_repeated: bool,
    ) -> Option<&Recipients> {
        self.budget.charge(cost::NODE);
        let hint = self.general_answer(scope, stem, is_repeated || !self.cache.is_selective())?;
        let answer = self.cache.answer(hint);
        matches!(answer.kind, AnswerKind::General | AnswerKind::OpenEnded)
            .then(|| answer.recipients())
    }
}
