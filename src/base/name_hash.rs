//! The short hash by which subjects name servers and accounts.

use sha2::{Digest, Sha256};

/// The hash that represents the name of a server or an account in subjects (nats-server's
/// `getHash`).
pub fn server_hash(name: &str) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    Sha256::digest(name)
        .iter()
        .take(8)
        .map(|byte| char::from(DIGITS[usize::from(*byte) % DIGITS.len()]))
        .collect()
}
