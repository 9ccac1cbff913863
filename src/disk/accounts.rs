//! Which directory of the store each account has. *On threads that may wait.*
//!
//! Some disks ignore the case of names, and a store may be copied to such a disk. So a new account
//! gets a name that differs from all others in more than case. An account that has a directory
//! keeps it.
#![allow(
    clippy::disallowed_types,
    reason = "workers hold the lock for one look-up, and no shard uses it"
)]

use super::names;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The directories of the accounts of one store.
#[derive(Debug)]
pub(super) struct AccountDirectories(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The variant of each account's name.
    variants: BTreeMap<String, u32>,
    /// All names in the store's directory, without their case.
    taken: BTreeSet<String>,
}

impl AccountDirectories {
    /// `entries` are the names and paths of what is in the store's directory.
    pub(super) fn new(entries: &[(String, PathBuf)]) -> AccountDirectories {
        let mut known = Known::default();
        for (name, path) in entries {
            known.taken.insert(without_case(name));
            if let Some((account, variant)) = names::account(name).filter(|_| !path.is_file()) {
                // Of two directories, the one with the higher variant was made later.
                let highest = known.variants.entry(account).or_default();
                *highest = variant.max(*highest);
            }
        }
        AccountDirectories(Mutex::new(known))
    }

    /// The directory of an account in `store`. It need not exist yet.
    pub(super) fn of(&self, store: &Path, account: &str) -> PathBuf {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(variant) = known.variants.get(account) {
            return store.join(names::of_account(account, *variant));
        }
        let mut variant = 0;
        loop {
            let name = names::of_account(account, variant);
            // Only the disk knows which other spellings of Unicode it takes for the same name.
            let is_other_spelling = !name.is_ascii() && store.join(&name).exists();
            if !is_other_spelling && known.taken.insert(without_case(&name)) {
                known.variants.insert(account.to_owned(), variant);
                return store.join(name);
            }
            variant += 1;
        }
    }
}

fn without_case(name: &str) -> String {
    name.to_uppercase().to_lowercase()
}
