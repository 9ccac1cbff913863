//! Work on the log that takes several slices, or waits for reads.

mod headers;
mod subjects;

pub(super) use headers::{Headed, next_headed};
pub(super) use subjects::{SubjectWalk, Walked, still_matches};
