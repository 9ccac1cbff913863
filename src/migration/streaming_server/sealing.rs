//! Payload encryption in nats-streaming-server's store. Only payloads are encrypted, and no file
//! records whether encryption was enabled.
//!
//! ```text
//! 1 (AES-256-GCM) or 2 (ChaCha20-Poly1305) | nonce: 4 random bytes, u64 counter | ciphertext | tag
//! ```
//!
//! The counter is big-endian, and is reset to the channel's next sequence at each start. A store
//! may use both ciphers, and may also hold plaintext payloads from before the key was set.

use aws_lc_rs::aead::{
    AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
};
use sha2::{Digest, Sha256};
use trunkline_log::Sequence;

const TAG_BYTES: usize = 16;
/// How far the counter may be ahead of the sequence. A failed write consumes a nonce but no
/// sequence.
const COUNTER_LEAD_MAX: u64 = 1 << 16;

/// The key of one channel, for each cipher.
#[derive(Debug)]
pub struct ChannelKey([LessSafeKey; 2]);

impl ChannelKey {
    pub fn new(key: &str, channel: &str) -> ChannelKey {
        let secret = [&Sha256::digest(key)[..], b".", channel.as_bytes()].concat();
        // Before hashing, nats-streaming-server prepends as many zero bytes as the secret is long.
        let key = Sha256::digest([vec![0; secret.len()], secret].concat());
        ChannelKey([&AES_256_GCM, &CHACHA20_POLY1305].map(|cipher| {
            LessSafeKey::new(UnboundKey::new(cipher, &key).expect("SHA-256 has 32 bytes"))
        }))
    }

    /// Decrypts a payload. Returns `None` unless it was encrypted with this key.
    pub fn open(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let (cipher, nonce, sealed) = split_payload(payload)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let mut bytes = sealed.to_vec();
        let plain = self.0[cipher].open_in_place(nonce, Aad::empty(), &mut bytes);
        let length = plain.ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// Whether a payload looks encrypted, with a counter that is plausible for its sequence.
pub fn looks_encrypted(payload: &[u8], sequence: Sequence) -> bool {
    // The counter follows the nonce's four random bytes.
    split_payload(payload).is_some_and(|(_, [_, _, _, _, counter @ ..], _)| {
        (1..=sequence.saturating_add(COUNTER_LEAD_MAX)).contains(&u64::from_be_bytes(counter))
    })
}

/// Splits a payload into the cipher's index in a [`ChannelKey`], the nonce, and the ciphertext with
/// its tag.
fn split_payload(payload: &[u8]) -> Option<(usize, [u8; NONCE_LEN], &[u8])> {
    let (code @ (1 | 2), rest) = payload.split_first()? else {
        return None;
    };
    let (nonce, sealed) = rest.split_first_chunk()?;
    (sealed.len() > TAG_BYTES).then_some((usize::from(code - 1), *nonce, sealed))
}
