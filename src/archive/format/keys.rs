//! The master key of a deployment, from which each object derives its own.
//!
//! It comes from the configured key by PBKDF2 with SHA-256, with the deployment's random id as the
//! salt. So all servers find the same one without an agreement, and no lost object can take it
//! away. Its id is derived from it, and shows whether a configured key is the right one.

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use aws_lc_rs::{hmac, pbkdf2};
use std::num::NonZeroU32;

const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");

/// The default encrypts nothing.
#[derive(Clone, Debug, Default)]
pub struct MasterKey(Option<hmac::Key>);

impl MasterKey {
    pub fn new(configured: Option<&str>, deployment: u64) -> MasterKey {
        MasterKey(configured.map(|text| {
            let salt = format!("trunkline archive {deployment:016x}");
            let mut secret = [0; 32];
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                ROUNDS,
                salt.as_bytes(),
                text.as_bytes(),
                &mut secret,
            );
            hmac::Key::new(hmac::HMAC_SHA256, &secret)
        }))
    }

    /// It is 0 only without encryption.
    pub(crate) fn id(&self) -> u64 {
        self.0.as_ref().map_or(0, |key| {
            let tag = hmac::sign(key, b"id");
            u64::from_le_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes")) | 1
        })
    }

    /// The key of the object with this head and name. `None` without encryption.
    pub(super) fn derive(&self, identity: &[u8]) -> Option<LessSafeKey> {
        let key = UnboundKey::new(
            &AES_256_GCM,
            hmac::sign(self.0.as_ref()?, identity).as_ref(),
        );
        Some(LessSafeKey::new(key.expect("a tag has 32 bytes")))
    }
}

pub fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system gives random bytes");
    bytes
}
