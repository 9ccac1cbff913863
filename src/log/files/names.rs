//! Assigns a number to each new file of a log, and a salt (a random seed for its checksums) to each
//! segment. *Control path.*
//!
//! Invariant: no number is assigned twice.

use crate::format::file_op::FileNumber;
use crate::format::record::Salt;
use crate::messages::segment::SegmentFile;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub(crate) struct FileNames {
    salts: Rng,
    next_number: u32,
}

impl FileNames {
    pub(crate) fn new(seed: u64) -> FileNames {
        FileNames {
            salts: Rng::from_seed(seed),
            next_number: FileNumber::FIRST.0,
        }
    }

    /// Sets the number of the next new file. `number` must exceed the numbers of all existing
    /// files.
    pub(crate) fn set_next_number(&mut self, number: u32) {
        self.next_number = number;
    }

    /// Allocates the number and salt for a segment file that does not exist on disk yet.
    pub(crate) fn next_file(&mut self) -> SegmentFile {
        let salt = self.salts.next_u64() >> 32;
        let salt = Salt(u32::try_from(salt).unwrap_or(0));
        SegmentFile::new(self.next_number(), salt)
    }

    pub(crate) fn next_number(&mut self) -> FileNumber {
        let number = FileNumber(self.next_number);
        self.next_number += 1;
        number
    }
}
