//! Lets tests use a few messages to reach states that otherwise need large streams: many segments,
//! index files and checkpoints. A release build ignores the environment variable that enables this.
//! *At the start.*

use trunkline_jetstream::capacity::{Capacity, Tuning};

/// The environment variable that sets the size at which segments are closed.
const SEGMENT_BYTES_VARIABLE: &str = "TRUNKLINE_TEST_SEGMENT_BYTES";

pub(super) fn apply(capacity: &Capacity) {
    if cfg!(debug_assertions)
        && let Ok(text) = std::env::var(SEGMENT_BYTES_VARIABLE)
        && let Ok(segment_bytes_max) = text.parse()
    {
        capacity.tuning.get_or_init(|| Tuning {
            segment_bytes_max,
            prepare: |log| {
                log.checkpointer().write_eagerly();
                log.cache().evict_eagerly();
            },
        });
    }
}
