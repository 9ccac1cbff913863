//! Estimates the memory used by a configuration. *Control path.*

use crate::json;
use serde::Serialize;

/// How many copies of each string exist: in its owner, in the catalog and in the subject indexes.
const COPIES: usize = 4;

/// The overhead of each value or subject token. Tokens of a stream's subjects cost the most, and
/// this is their overhead as measured with two shards.
const TOKEN_OVERHEAD_BYTES: usize = 384;

/// Returns an approximate upper bound on the memory used by a stream's configuration and everything
/// derived from it. The estimate is based on the JSON, so that no field can be missed.
pub fn estimate_memory(config: &impl Serialize) -> usize {
    let text = json::write(config);
    // Commas separate JSON values, and dots separate subject tokens.
    let tokens = memchr::memchr2_iter(b',', b'.', &text).count();
    COPIES * text.len() + TOKEN_OVERHEAD_BYTES * tokens
}
