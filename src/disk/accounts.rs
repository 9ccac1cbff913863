//! Maps accounts to their directories in the store. *On threads that may block.*
//!
//! Some file systems are case-insensitive, and a store may be copied to one. A new account
//! therefore gets a directory name that differs from all others by more than case. An account keeps
//! its existing directory.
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
pub(super) struct AccountDirectories(Mutex<DirectoryNames>);

#[derive(Debug, Default)]
struct DirectoryNames {
    /// For each account, the variant number: the part of its directory name that distinguishes it
    /// from names that differ only in case.
    variants: BTreeMap<String, u32>,
    /// All names in the store's directory, case-folded.
    used_names: BTreeSet<String>,
}

impl AccountDirectories {
    /// `entries` are the names and paths in the store's directory.
    pub(super) fn new(entries: &[(String, PathBuf)]) -> AccountDirectories {
        let mut dir_names = DirectoryNames::default();
        for (name, path) in entries {
            dir_names.used_names.insert(fold_case(name));
            if let Some((account, variant)) = names::account(name)
                && !path.is_file()
            {
                // If an account has two directories, the one with the higher variant was created
                // later.
                let highest = dir_names.variants.entry(account).or_default();
                *highest = variant.max(*highest);
            }
        }
        AccountDirectories(Mutex::new(dir_names))
    }

    /// Returns an account's directory in `store`, which may not exist yet.
    pub(super) fn path_for(&self, store: &Path, account: &str) -> PathBuf {
        let mut dir_names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(variant) = dir_names.variants.get(account) {
            return store.join(names::account_dir_name(account, *variant));
        }

        let mut variant = 0;
        loop {
            let name = names::account_dir_name(account, variant);
            // Only the file system knows which Unicode spellings it treats as the same name.
            let is_other_spelling = !name.is_ascii() && store.join(&name).exists();
            if !is_other_spelling && dir_names.used_names.insert(fold_case(&name)) {
                dir_names.variants.insert(account.to_owned(), variant);
                return store.join(name);
            }
            variant += 1;
        }
    }
}

fn fold_case(name: &str) -> String {
    name.to_uppercase().to_lowercase()
}
