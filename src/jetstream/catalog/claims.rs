//! The subjects that an account's streams capture. A stream *claims* its subjects, so that no other
//! stream can use them. Claims can overlap only after a crash.

use crate::errors::{ApiError, STREAM_SUBJECT_OVERLAP};
use crate::patterns::{Comparison, Patterns};

#[derive(Debug, Default)]
pub struct Claims(Patterns);

/// A dummy owner. No lookup needs to know which stream has claimed a subject.
const OWNER: u32 = 0;

impl Claims {
    /// Claims all subjects of a stream. They must not overlap each other.
    ///
    /// # Errors
    /// If a subject overlaps another stream's, or the overlap check exceeds the work limit of
    /// `comparison`. Nothing is claimed in that case.
    pub fn add(&mut self, subjects: &[String], comparison: Comparison<'_>) -> Result<(), ApiError> {
        for subject in subjects {
            if self
                .0
                .any_overlapping(subject.as_bytes(), comparison, |_| Ok(true))?
            {
                return Err(STREAM_SUBJECT_OVERLAP);
            }
        }
        self.restore(subjects);
        Ok(())
    }

    /// Restores a stream's earlier claims, without checking for overlap.
    pub fn restore(&mut self, subjects: &[String]) {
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
