//! The subjects that streams have claimed. They overlap only after a crash.

use crate::errors::{ApiError, STREAM_SUBJECT_OVERLAP};
use crate::patterns::{Comparison, Patterns};

#[derive(Debug, Default)]
pub struct Claims(Patterns);

/// No search asks which stream has a subject.
const OWNER: u32 = 0;

impl Claims {
    /// Claims all subjects of a stream. They do not overlap each other.
    ///
    /// # Errors
    /// If one of them overlaps with another stream's, or at the limit of the comparison. Then none
    /// is claimed.
    pub fn add(&mut self, subjects: &[String], comparison: Comparison<'_>) -> Result<(), ApiError> {
        for subject in subjects {
            if self
                .0
                .any_overlapping(subject.as_bytes(), comparison, |_| Ok(true))?
            {
                return Err(STREAM_SUBJECT_OVERLAP);
            }
        }
        self.put_back(subjects);
        Ok(())
    }

    /// Claims subjects that a stream had before, without a comparison.
    pub fn put_back(&mut self, subjects: &[String]) {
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
