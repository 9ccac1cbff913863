//! The memory that a configuration takes. *Control path.*

use crate::json;
use serde::Serialize;

/// How often a text is kept: by its owner, by the catalog, and in the indexes of subjects.
const COPIES: usize = 4;

/// What a value or a token of a subject takes beside its text. A token of a stream's subject takes
/// most, and this is what was measured for it with two shards.
const PART_BYTES: usize = 384;

/// About the most bytes that the configuration of a stream takes, with all that is made from it.
/// It goes by the JSON, so that no field can be forgotten.
pub fn memory_of(config: &impl Serialize) -> usize {
    let text = json::write(config);
    let parts = memchr::memchr2_iter(b',', b'.', &text).count();
    COPIES * text.len() + PART_BYTES * parts
}
