//! A deployment's master key, from which each object's key is derived.
//!
//! The master key is derived from the configured key with PBKDF2-SHA256, salted with the
//! deployment's random id. All servers thus get the same key without coordination, and losing an
//! object cannot lose the key. The key id is derived from the master key, and shows whether a
//! configured key is correct.

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use aws_lc_rs::{hmac, pbkdf2};
use std::num::NonZeroU32;

const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("the round count is not zero");

/// The default value disables encryption.
#[derive(Clone, Debug, Default)]
pub struct MasterKey(Option<hmac::Key>);

impl MasterKey {
    pub fn new(configured: Option<&str>, deployment: u64) -> MasterKey {
        MasterKey(configured.map(|text| {
            let salt = format!("trunkline archive {deployment:016x}");
            let mut secret = [0; 32];
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                PBKDF2_ROUNDS,
                salt.as_bytes(),
                text.as_bytes(),
                &mut secret,
            );
            hmac::Key::new(hmac::HMAC_SHA256, &secret)
        }))
    }

    /// Returns the key id. It is 0 without encryption. With a key, the lowest bit is set so that
    /// the id is never 0.
    pub(crate) fn id(&self) -> u64 {
        self.0.as_ref().map_or(0, |key| {
            let tag = hmac::sign(key, b"id");
            u64::from_le_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes")) | 1
        })
    }

    /// Derives an object's key from `identity`, which is the object's header and name. `None`
    /// without encryption.
    pub(super) fn derive(&self, identity: &[u8]) -> Option<LessSafeKey> {
        let secret = hmac::sign(self.0.as_ref()?, identity);
        let key = UnboundKey::new(&AES_256_GCM, secret.as_ref());
        Some(LessSafeKey::new(key.expect("a tag has 32 bytes")))
    }
}

pub fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system gives random bytes");
    bytes
}
