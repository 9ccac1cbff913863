//! The encryption of nats-server's files.
//!
//! Each stream, consumer and block has its own random key, called a *seed*, which is stored in a
//! key file. *Sealed* data consists of a nonce, the ciphertext and a tag, using XChaCha20-Poly1305
//! or AES-256-GCM with a 16-byte nonce. A key file is itself sealed. Its key is the HMAC-SHA-256 of
//! the names of its account and its owner, computed with the configured key. Blocks have no tag:
//! they are encrypted with the bare stream cipher and the nonce of their key file.

use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U16;
use aes_gcm::aead::{Aead, KeyInit};
use aes_gcm::aes::Aes256;
use aws_lc_rs::hmac;
use chacha20::XChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher};
use chacha20poly1305::XChaCha20Poly1305;
use std::fmt;
use trunkline_configuration::config::{StoreCipher, StoreKeys};

const SEED_BYTES: usize = 32;
const TAG_BYTES: usize = 16;

/// Random, single-use bytes. AES uses the first 16.
pub type Nonce = [u8; 24];

/// The key of one stream, consumer or block.
pub struct Seed {
    cipher: StoreCipher,
    key: [u8; SEED_BYTES],
    /// The nonce of the key file.
    nonce: Nonce,
}

/// What a key file belongs to.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    Stream(&'a str),
    /// The names of the stream and of the consumer.
    Consumer(&'a str, &'a str),
    /// The stream's name and the block's number.
    Block(&'a str, u32),
}

impl Seed {
    /// Decrypts a key file. Returns `None` if no configured key fits, or if the file is corrupt.
    pub fn read(file: &[u8], keys: &StoreKeys, account: &str, owner: Owner<'_>) -> Option<Seed> {
        let mut ciphers = [StoreCipher::ChaCha, StoreCipher::Aes].into_iter();
        // The ciphers have different nonce lengths, so the file's length identifies its cipher.
        let cipher = ciphers
            .find(|candidate| file.len() == nonce_bytes(*candidate) + SEED_BYTES + TAG_BYTES)?;
        let nonce = *file.first_chunk()?;
        let mut configured_keys = keys.key.iter().chain(&keys.previous);
        let key =
            configured_keys.find_map(|key| Seed::derive(cipher, key, account, owner).open(file))?;
        let key = key.try_into().ok()?;
        Some(Seed { cipher, key, nonce })
    }

    /// Creates a seed from random bytes, and its key file. Returns `None` if no key is configured.
    pub fn create(
        keys: &StoreKeys,
        account: &str,
        owner: Owner<'_>,
        key: [u8; SEED_BYTES],
        nonce: Nonce,
    ) -> Option<(Seed, Vec<u8>)> {
        let cipher = keys.cipher;
        let file = Seed::derive(cipher, keys.key.as_ref()?, account, owner).seal(&key, &nonce);
        Some((Seed { cipher, key, nonce }, file))
    }

    /// Derives the key that seals a key file.
    fn derive(cipher: StoreCipher, key: &str, account: &str, owner: Owner<'_>) -> Seed {
        let context = match owner {
            Owner::Stream(stream) => format!("{account}{stream}"),
            Owner::Consumer(stream, consumer) => format!("{account}{stream}.{consumer}"),
            Owner::Block(stream, number) => format!("{account}{stream}:{number}"),
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        let digest = hmac::sign(&key, context.as_bytes());
        Seed {
            cipher,
            key: digest.as_ref().try_into().expect("SHA-256 has 32 bytes"),
            nonce: Nonce::default(),
        }
    }

    /// Decrypts `sealed`. Returns `None` if authentication fails.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let key = &self.key.into();
        let (nonce, rest) = sealed.split_at_checked(nonce_bytes(self.cipher))?;
        let plain = match self.cipher {
            StoreCipher::ChaCha => {
                XChaCha20Poly1305::new(key).decrypt(nonce.try_into().ok()?, rest)
            }
            StoreCipher::Aes => {
                AesGcm::<Aes256, U16>::new(key).decrypt(nonce.try_into().ok()?, rest)
            }
        };
        plain.ok()
    }

    /// Encrypts `plain`. Returns the nonce, followed by the ciphertext and the tag.
    pub fn seal(&self, plain: &[u8], nonce: &Nonce) -> Vec<u8> {
        let key = &self.key.into();
        let sealed = match self.cipher {
            StoreCipher::ChaCha => XChaCha20Poly1305::new(key).encrypt(&(*nonce).into(), plain),
            StoreCipher::Aes => {
                AesGcm::<Aes256, U16>::new(key).encrypt(&aes_nonce(nonce).into(), plain)
            }
        };
        let sealed = sealed.expect("the plaintext is below the cipher's limit of 64 GiB");
        [&nonce[..nonce_bytes(self.cipher)], &sealed].concat()
    }

    /// Encrypts or decrypts a whole block in place.
    pub fn apply_to_block(&self, block: &mut [u8]) {
        let key = &self.key.into();
        match self.cipher {
            StoreCipher::ChaCha => XChaCha20::new(key, &self.nonce.into()).apply_keystream(block),
            StoreCipher::Aes => {
                let nonce = &aes_nonce(&self.nonce).into();
                ctr::Ctr128BE::<Aes256>::new(key, nonce).apply_keystream(block);
            }
        }
    }
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seed").finish_non_exhaustive()
    }
}

fn nonce_bytes(cipher: StoreCipher) -> usize {
    match cipher {
        StoreCipher::ChaCha => 24,
        StoreCipher::Aes => 16,
    }
}

fn aes_nonce(nonce: &Nonce) -> [u8; 16] {
    std::array::from_fn(|index| nonce[index])
}
