//! The files that hold an encrypted store's random key. *At startup.*
//!
//! ```text
//! magic and version [8] | salt [16] | the key, sealed with AES-256-GCM [48] | crc u32
//! ```
//!
//! The sealing key is derived from the configured key and the salt with PBKDF2-SHA256, so rotating
//! the configured key rewrites only these files. There are two copies, because losing the key would
//! lose all streams.
//!
//! Either copy is sufficient, and startup repairs the other.

use super::encrypted::{StoreKey, random};
use super::sweep;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::pbkdf2;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::num::NonZeroU32;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use trunkline_configuration::config::StoreKeys;

/// The two copies of the key. These names cannot collide with an account's directory.
const KEY_FILES: [&str; 2] = ["%key", "%key.copy"];
const TEMP_FILE: &str = "%key.new";
/// While this marker file exists, some of the store's files may be unencrypted.
pub(super) const PLAINTEXT_MARKER: &str = "%plain";

const MAGIC: &[u8; 8] = b"TRKLKEY\x01";
const FILE_BYTES: u64 = 76;
const PBKDF2_ROUNDS: NonZeroU32 =
    NonZeroU32::new(100_000).expect("the number of rounds is not zero");

/// The decrypted content of a store's key files.
pub(crate) struct UnlockedKey {
    secret: [u8; 32],
    /// Whether both copies are intact and sealed with the current key.
    is_current: bool,
}

/// Whether an entry of the store's directory is one of these files.
pub(crate) fn is_key_file(name: &str) -> bool {
    KEY_FILES.contains(&name) || [TEMP_FILE, PLAINTEXT_MARKER].contains(&name)
}

/// Reads a store's key without modifying anything. Returns `None` if the store is not encrypted.
/// `has_layers` says whether the store's format allows compressed or encrypted files.
///
/// # Errors
/// Returns a message for the operator, which continues a sentence that starts with "The store
/// directory PATH".
pub(crate) fn unlock(
    store: &Path,
    has_layers: bool,
    keys: &StoreKeys,
) -> Result<Option<UnlockedKey>, String> {
    let mut files = Vec::new();
    for name in KEY_FILES {
        let mut bytes = Vec::new();
        match File::open(store.join(name))
            .and_then(|file| file.take(FILE_BYTES).read_to_end(&mut bytes))
        {
            Ok(_) => files.push(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("has a file {name} that cannot be read: {error}")),
        }
    }

    if files.is_empty() && !(has_layers && sweep::has_encrypted_files(store)) {
        return Ok(None);
    }

    files.retain(|file| split_key_file(file).is_some());
    if files.is_empty() {
        let [primary, backup] = KEY_FILES;
        return Err(format!(
            "is encrypted, and its files {primary} and {backup} are missing or damaged. Put one back from a copy of the store"
        ));
    }
    let Some(key) = &keys.key else {
        return Err("is encrypted, and no key is configured: it needs `key` in the block `jetstream` of the file that -c names".to_owned());
    };

    let unseal_with = |key: &String| files.iter().find_map(|file| unseal(file, key));
    let (secret, is_current) = match unseal_with(key) {
        Some(secret) => (Some(secret), files.len() == 2 && files[0] == files[1]),
        None => (keys.previous.as_ref().and_then(unseal_with), false),
    };
    let secret = secret.ok_or(
        "is encrypted with a different key. To change it, set the old one as `prev_key` for one \
         start",
    )?;
    Ok(Some(UnlockedKey { secret, is_current }))
}

impl UnlockedKey {
    /// Generates a key for a store that has none. Its existing files are encrypted later.
    pub(crate) fn create(store: &Path) -> io::Result<UnlockedKey> {
        File::create(store.join(PLAINTEXT_MARKER))?.sync_all()?;
        File::open(store)?.sync_all()?;
        Ok(UnlockedKey {
            secret: random()?,
            is_current: false,
        })
    }

    /// Writes both copies, sealed with the configured `key`.
    pub(crate) fn save(&self, store: &Path, key: &str) -> io::Result<()> {
        if self.is_current {
            return Ok(());
        }

        let salt = random()?;
        let mut sealed = self.secret.to_vec();
        sealing_key(key, &salt)
            .seal_in_place_append_tag(nonce(), Aad::from(MAGIC), &mut sealed)
            .map_err(|_| io::Error::other("the key could not be sealed"))?;
        let mut bytes = [&MAGIC[..], &salt, &sealed].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());

        for name in KEY_FILES {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            let mut file = options.open(store.join(TEMP_FILE))?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(store.join(TEMP_FILE), store.join(name))?;
        }
        File::open(store)?.sync_all()
    }

    pub(crate) fn to_store_key(&self, keys: &StoreKeys) -> io::Result<StoreKey> {
        StoreKey::new(&self.secret, keys.cipher)
    }
}

/// Returns the salt and the sealed key, if the file is intact.
fn split_key_file(file: &[u8]) -> Option<(&[u8; 16], &[u8])> {
    let (fields, crc) = file.split_last_chunk()?;
    if crc32c::crc32c(fields) != u32::from_le_bytes(*crc) {
        return None;
    }
    fields.strip_prefix(MAGIC)?.split_first_chunk()
}

fn unseal(file: &[u8], key: &str) -> Option<[u8; 32]> {
    let (salt, sealed) = split_key_file(file)?;
    let mut sealed = sealed.to_vec();
    let secret = sealing_key(key, salt).open_in_place(nonce(), Aad::from(MAGIC), &mut sealed);
    (&*secret.ok()?).try_into().ok()
}

fn sealing_key(key: &str, salt: &[u8; 16]) -> LessSafeKey {
    let mut derived = [0; 32];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        PBKDF2_ROUNDS,
        salt,
        key.as_bytes(),
        &mut derived,
    );
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, &derived)
            .expect("the derived key has the length that AES-256 needs"),
    )
}

/// A fixed nonce is safe, because each salt yields a key that seals only once.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}
