//! The keys of an encrypted Trunkline or nats-server store.

use crate::config::language::{ConfigEnv, ConfigError, Map, Value, parse};
use crate::config::streaming::builder::StreamingBuilder;
use crate::model::Secret;
use std::fmt;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreKeys {
    pub key: Option<String>,
    pub previous: Option<String>,
    /// The cipher for new files.
    pub cipher: StoreCipher,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreCipher {
    #[default]
    ChaCha,
    Aes,
}

impl StoreCipher {
    pub(in crate::config) fn from_name(name: &str) -> Option<StoreCipher> {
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
    /// Reads only the keys from a configuration file, without validating the rest. The commands
    /// that work on a store offline need nothing else.
    ///
    /// # Errors
    /// If the file cannot be parsed.
    pub fn read(path: &str, environment: &dyn ConfigEnv) -> Result<StoreKeys, ConfigError> {
        let document = parse(path, environment)?;

        let mut keys = StoreKeys::default();
        for (name, value) in block_entries(&document.root, "jetstream") {
            let Value::Text(text) = value else {
                continue;
            };
            let secret = (!text.is_empty()).then(|| text.to_string());
            match name.as_str() {
                "key" | "ek" | "encryption_key" => keys.key = secret,
                "prev_key" | "prev_ek" | "prev_encryption_key" => keys.previous = secret,
                "cipher" => keys.cipher = StoreCipher::from_name(text).unwrap_or_default(),
                _ => {}
            }
        }

        let mut streaming = StreamingBuilder::default();
        for (name, value) in block_entries(&document.root, "streaming") {
            match (name.as_str(), value) {
                ("encrypt", Value::Boolean(enabled)) => streaming.encrypts = *enabled,
                ("encryption_key", Value::Text(key)) => streaming.key = Some(Secret::new(&**key)),
                ("encryption_cipher", Value::Text(name)) => {
                    streaming.cipher = StoreCipher::from_name(name);
                }
                _ => {}
            }
        }

        streaming.read_key_variable(environment);
        streaming.share_key_with(&mut keys);
        Ok(keys)
    }
}

/// The entries of a top-level block, with lowercased keys.
fn block_entries<'a>(root: &'a Map, block: &str) -> impl Iterator<Item = (String, &'a Value)> {
    let top = root.in_order().into_iter();
    let maps = top.filter_map(move |(name, entry)| match &entry.value {
        Value::Map(map) if name.eq_ignore_ascii_case(block) => Some(map),
        _ => None,
    });
    let entries = maps.flat_map(|map| map.in_order());
    entries.map(|(name, entry)| (name.to_lowercase(), &entry.value))
}

impl fmt::Debug for StoreKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreKeys").finish_non_exhaustive()
    }
}
