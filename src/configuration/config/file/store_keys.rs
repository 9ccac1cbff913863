//! The keys of an encrypted store, ours or nats-server's.

use crate::config::language::{Fault, Surroundings, Value, parse};
use std::fmt;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreKeys {
    pub key: Option<String>,
    pub previous: Option<String>,
    /// For new files.
    pub cipher: StoreCipher,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreCipher {
    #[default]
    ChaCha,
    Aes,
}

impl StoreCipher {
    pub(super) fn named(name: &str) -> Option<StoreCipher> {
        match name.to_lowercase().as_str() {
            "chacha" | "chachapoly" => Some(StoreCipher::ChaCha),
            "aes" => Some(StoreCipher::Aes),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            StoreCipher::ChaCha => "ChaCha20",
            StoreCipher::Aes => "AES-256",
        }
    }
}

impl StoreKeys {
    /// The keys in a file, whatever else it has: the commands for stores need nothing more.
    ///
    /// # Errors
    /// If the file cannot be parsed.
    pub fn read(path: &str, surroundings: &dyn Surroundings) -> Result<StoreKeys, Fault> {
        let (document, mut keys) = (parse(path, surroundings)?, StoreKeys::default());
        let top = document.root.in_order().into_iter();
        let blocks = top.filter_map(|(name, entry)| match &entry.value {
            Value::Map(map) if name.eq_ignore_ascii_case("jetstream") => Some(map),
            _ => None,
        });
        for (name, entry) in blocks.flat_map(|block| block.in_order()) {
            let Value::Text(text) = &entry.value else {
                continue;
            };
            let secret = (!text.is_empty()).then(|| text.to_string());
            match name.to_lowercase().as_str() {
                "key" | "ek" | "encryption_key" => keys.key = secret,
                "prev_key" | "prev_ek" | "prev_encryption_key" => keys.previous = secret,
                "cipher" => keys.cipher = StoreCipher::named(text).unwrap_or_default(),
                _ => {}
            }
        }
        Ok(keys)
    }
}

impl fmt::Debug for StoreKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreKeys").finish_non_exhaustive()
    }
}
