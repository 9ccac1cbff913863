//! The subjects that an account's streams capture. A stream *claims* its subjects, so that no other
//! stream can use them. Claims can overlap only after a crash.

use crate::errors::{ApiError, STREAM_SUBJECT_OVERLAP};
use crate::patterns::{Comparison, Patterns};

#[derive(Debug, Default)]
pub struct Claims(Patterns);

/// A dummy owner. No lookup needs to know which stream has claimed a subject.
const OWNER: u32 = 0;

impl Claims {
    /// Checks that `subjects` overlap no claim, apart from `own_subjects`, which are the present
    /// claims of the same stream. The claims are unchanged afterwards.
    ///
    /// # Errors
    /// If a subject overlaps another stream's, or the check exceeds the work limit of `comparison`.
    pub fn check_free(
        &mut self,
        subjects: &[String],
        own_subjects: &[String],
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError> {
        self.remove(own_subjects);
        let result = subjects.iter().try_for_each(|subject| {
            if self
                .0
                .any_overlapping(subject.as_bytes(), comparison, |_| Ok(true))?
            {
                return Err(STREAM_SUBJECT_OVERLAP);
            }
            Ok(())
        });
        self.insert(own_subjects);
        result
    }

    /// Claims subjects, without checking for overlap.
    pub fn insert(&mut self, subjects: &[String]) {
        for subject in subjects {
            self.0.insert(subject.as_bytes(), OWNER);
        }
    }

    pub fn remove(&mut self, subjects: &[String]) {
        for subject in subjects {
            self.0.remove(subject.as_bytes(), OWNER);
        }
    }
}
