//! The CRC-32C of records. *Hot path.*
//!
//! The library is fast for long inputs, but for a short one its preparations take longer than the
//! sum. The instructions of the processor cannot be called from this crate, so a program may lend
//! it a function for short inputs. The results are the same with and without it.

use std::sync::OnceLock;

/// Continues a CRC-32C with further bytes.
pub type Crc32c = fn(u32, &[u8]) -> u32;

static FOR_SHORT: OnceLock<Crc32c> = OnceLock::new();

/// From this length on, the library sums three parts at once.
const LONG_BYTES: usize = 768;

/// Lets all logs of the process use `function` for short records. Only the first call counts.
pub fn lend_crc32c(function: Crc32c) {
    FOR_SHORT.get_or_init(|| function);
}

#[inline]
pub(super) fn append(crc: u32, bytes: &[u8]) -> u32 {
    match FOR_SHORT.get() {
        Some(function) if bytes.len() < LONG_BYTES => function(crc, bytes),
        _ => crc32c::crc32c_append(crc, bytes),
    }
}
