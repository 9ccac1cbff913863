//! The keys of nats-server's encrypted store. A server refuses them, but the commands that move a
//! store read and write nats-server's files with them.

use super::{Configured, FileRequest};
use crate::config::language::{Document, Fault, Position, Surroundings, Value, parse};
use crate::model;
use std::fmt;

#[derive(Clone, Default)]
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

impl StoreKeys {
    /// The keys in a file, whatever else it has.
    ///
    /// # Errors
    /// If the file cannot be parsed.
    pub fn read(path: &str, surroundings: &dyn Surroundings) -> Result<StoreKeys, Fault> {
        Ok(StoreKeys::find(&parse(path, surroundings)?).0)
    }

    /// Also returns where the two keys stand.
    fn find(document: &Document) -> (StoreKeys, Vec<Position>) {
        let (mut keys, mut positions) = (StoreKeys::default(), Vec::new());
        let top = document.root.in_order().into_iter();
        let blocks = top.filter_map(|(name, entry)| match &entry.value {
            Value::Map(map) if name.eq_ignore_ascii_case("jetstream") => Some(map),
            _ => None,
        });
        for (name, entry) in blocks.flat_map(|block| block.in_order()) {
            let Value::Text(text) = &entry.value else {
                continue;
            };
            let place = match name.to_lowercase().as_str() {
                "key" | "ek" | "encryption_key" => &mut keys.key,
                "prev_key" | "prev_ek" | "prev_encryption_key" => &mut keys.previous,
                "cipher" if text.eq_ignore_ascii_case("aes") => {
                    keys.cipher = StoreCipher::Aes;
                    continue;
                }
                _ => continue,
            };
            *place = (!text.is_empty()).then(|| text.to_string());
            positions.push(entry.position);
        }
        (keys, positions)
    }
}

impl fmt::Debug for StoreKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreKeys").finish_non_exhaustive()
    }
}

impl FileRequest {
    /// As [`FileRequest::configure`], but the keys of the store are no mistake.
    ///
    /// # Errors
    /// All other mistakes.
    pub fn configure_with_keys(
        &self,
        surroundings: &dyn Surroundings,
    ) -> Result<(Configured, StoreKeys), Vec<Fault>> {
        let document = parse(&self.path, surroundings).map_err(|fault| vec![fault])?;
        let (keys, positions) = StoreKeys::find(&document);
        let configured = self.read(&document, surroundings, &model::predefined(), &positions)?;
        Ok((configured, keys))
    }
}
