//! A reverse index from each account to its importers. *Control path*, except for the stream
//! imports, which may be read when routing a message through a service import.

use super::Account;
use super::pages::Pages;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::AccountId;

/// The accounts that import from one account. The lists are sorted, so they do not depend on the
/// order of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Importers {
    pub(super) streams: Vec<StreamImportId>,
    /// The accounts with service imports.
    pub(super) services: Vec<AccountId>,
}

/// Identifies a stream import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamImportId {
    pub(super) importer: AccountId,
    /// An index into the importer's [`Account::stream_imports`].
    pub(super) index: usize,
}

impl Importers {
    /// All accounts that import something.
    pub(super) fn accounts(&self) -> impl Iterator<Item = AccountId> {
        let streams = self.streams.iter().map(|id| id.importer);
        streams.chain(self.services.iter().copied())
    }
}

/// Updates `importers` for the `changed` accounts. `old_accounts` and `new_accounts` contain all
/// accounts.
pub(super) fn update_importers(
    importers: &mut Pages<Importers>,
    old_accounts: &Pages<Account>,
    new_accounts: &Pages<Account>,
    changed: &BTreeSet<AccountId>,
) {
    // The changed accounts' current imports, grouped by exporter so that each list changes only
    // once.
    let mut additions: BTreeMap<AccountId, Importers> = BTreeMap::new();
    for &importer in changed {
        // Include the former exporters, so that stale entries are removed from their lists.
        if let Some(old) = old_accounts.get(importer.index()) {
            for exporter in exporters(old) {
                additions.entry(exporter).or_default();
            }
        }

        let Some(account) = new_accounts.get(importer.index()) else {
            continue;
        };
        for (index, stream) in account.stream_imports.iter().enumerate() {
            let added = additions.entry(stream.from).or_default();
            added.streams.push(StreamImportId { importer, index });
        }
        for service in account.services.iter() {
            let added = additions.entry(service.from).or_default();
            if added.services.last() != Some(&importer) {
                added.services.push(importer);
            }
        }
    }

    // In each of these lists, replace the entries of the changed accounts.
    for (exporter, added) in additions {
        let old = importers.get(exporter.index());
        let mut merged = old.cloned().unwrap_or_default();
        merged.streams.retain(|id| !changed.contains(&id.importer));
        merged.services.retain(|id| !changed.contains(id));
        merged.streams.extend(added.streams);
        merged.services.extend(added.services);
        merged.streams.sort_cold();
        merged.services.sort_cold();

        // An unchanged list stays shared with the previous version.
        if old != Some(&merged) {
            importers.set(exporter.index(), merged);
        }
    }
}

/// The accounts that an account imports from.
fn exporters(account: &Account) -> BTreeSet<AccountId> {
    let streams = account.stream_imports.iter().map(|stream| stream.from);
    let services = account.services.iter().map(|service| service.from);
    streams.chain(services).collect()
}
