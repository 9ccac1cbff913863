//! The challenge in `INFO`, which nkey users and proxies sign.
//!
//! nats-server generates 11 random bytes for each connection. Trunkline hashes the client's number
//! with a secret key. Client numbers are never reused, so the nonces are equally hard to guess, and
//! shards need no random number source.

use data_encoding::BASE64URL_NOPAD;
use sha2::{Digest, Sha256};
use std::fmt;
use trunkline_base::ids::ClientNumber;

/// Number of digest bytes in a nonce. They take `NONCE_CHARS` characters in base64.
const RAW_BYTES: usize = 11;
const NONCE_CHARS: usize = 15;

/// The text that a client signs, as sent in `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nonce([u8; NONCE_CHARS]);

impl Nonce {
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("base64 is ASCII")
    }
}

/// The secret key from which this process derives nonces. The main thread generates it at startup.
#[derive(Clone, Copy)]
pub struct NonceKey([u8; 32]);

impl NonceKey {
    pub fn new(random: [u8; 32]) -> NonceKey {
        NonceKey(random)
    }

    /// Derives the nonce for a client.
    pub fn nonce(&self, client: ClientNumber) -> Nonce {
        // The input and key have fixed lengths, which rules out length extension attacks.
        let mut hash = Sha256::new();
        hash.update(self.0);
        hash.update(client.0.to_be_bytes());
        let digest = hash.finalize();
        let mut nonce = [0; NONCE_CHARS];
        BASE64URL_NOPAD.encode_mut(&digest[..RAW_BYTES], &mut nonce);
        Nonce(nonce)
    }
}

impl fmt::Debug for NonceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[REDACTED]")
    }
}
