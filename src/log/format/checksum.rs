//! The CRC-32C of records. *Hot path.*
//!
//! The `crc32c` crate is fast for long inputs, but for short ones its setup costs more than the
//! checksum. This crate forbids unsafe code, so it cannot use the CPU's CRC instructions directly.
//! Instead, the program may install a function for short inputs. The results are the same either
//! way.

use std::sync::OnceLock;

/// Continues a CRC-32C with further bytes.
pub type Crc32c = fn(u32, &[u8]) -> u32;

static SHORT_INPUT_CRC: OnceLock<Crc32c> = OnceLock::new();

/// From this length on, the `crc32c` crate is used, because it processes three parts in parallel.
const LONG_INPUT_BYTES: usize = 768;

/// Installs `function` for the short records of all logs in the process. Only the first call has an
/// effect.
pub fn install_crc32c(function: Crc32c) {
    SHORT_INPUT_CRC.get_or_init(|| function);
}

#[inline]
pub(super) fn append(crc: u32, bytes: &[u8]) -> u32 {
    match SHORT_INPUT_CRC.get() {
        Some(function) if bytes.len() < LONG_INPUT_BYTES => function(crc, bytes),
        _ => crc32c::crc32c_append(crc, bytes),
    }
}
