//! Detects import cycles.
//!
//! *Control path.* No I/O.
//!
//! - An import closes a cycle if its messages would come from an account that they have already
//!   passed through. Unlike nats-server, the search follows subjects through their transforms.
//! - Imports are added in file order. The error is reported at the import that closes the cycle.
//! - The search is bounded. It skips the accounts that could not be part of a cycle whatever their
//!   subjects.

use super::patterns::{Effort, Exhausted, PatternTrie};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::intersection;

/// The part of an import that matters for cycles.
#[derive(Clone, Debug)]
pub(super) struct ImportEdge {
    pub(super) importer: AccountId,
    pub(super) exporter: AccountId,
    /// The pattern in the importing account.
    pub(super) local: String,
    /// The pattern in the exporting account.
    pub(super) remote: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cycle {
    Found,
    /// The search hit its depth or effort limit without a result.
    TooDeep,
}

/// The graph of the stream or service imports added so far.
#[derive(Debug)]
pub(super) struct Cycles {
    /// Accounts that may be part of a cycle. `None` means all.
    suspects: Option<BTreeSet<AccountId>>,
    /// Keyed by importer, then by local subject.
    links: BTreeMap<AccountId, PatternTrie<ImportEdge>>,
    effort: Effort,
}

impl Default for Cycles {
    /// For use when the imports are not known in advance, so every account is a candidate.
    fn default() -> Cycles {
        Cycles {
            suspects: None,
            links: BTreeMap::new(),
            effort: Effort::new(EFFORT),
        }
    }
}

impl Cycles {
    /// Creates an empty graph. `edges` are the imports that will be added later, and determine the
    /// candidates.
    pub(super) fn new(all: &[ImportEdge]) -> Cycles {
        Cycles {
            suspects: Some(suspects(all)),
            ..Cycles::default()
        }
    }

    /// Removes an account's imports. `effort` bounds the search for its new imports.
    pub(super) fn forget(&mut self, importer: AccountId, effort: Effort) {
        self.links.remove(&importer);
        self.effort = effort;
    }

    /// Adds an import.
    ///
    /// # Errors
    /// If the import closes a cycle, in which case it is not added.
    pub(super) fn add(&mut self, link: ImportEdge) -> Result<(), Cycle> {
        // Every account in a cycle is a candidate, so other imports need no search.
        let is_suspect = |account| {
            self.suspects
                .as_ref()
                .is_none_or(|all| all.contains(account))
        };
        if is_suspect(&link.importer) && is_suspect(&link.exporter) {
            let mut search = Search {
                links: &self.links,
                effort: &mut self.effort,
                way: vec![link.importer],
                done: BTreeSet::new(),
            };
            search.visit(link.exporter, link.remote.as_bytes())?;
        }
        let links = self.links.entry(link.importer).or_default();
        links.insert(&link.local.clone(), link);
        Ok(())
    }
}

/// A depth-first search that starts at the exporter of a new import.
struct Search<'a> {
    links: &'a BTreeMap<AccountId, PatternTrie<ImportEdge>>,
    effort: &'a mut Effort,
    /// The path of accounts from the importer to the current account.
    way: Vec<AccountId>,
    /// Subjects that were searched without finding a cycle.
    done: BTreeSet<(AccountId, Vec<u8>)>,
}

impl Search<'_> {
    /// Follows the imports that supply `subject` to `account`. The limit on `way` bounds the
    /// recursion.
    fn visit(&mut self, account: AccountId, subject: &[u8]) -> Result<(), Cycle> {
        if self.way.len() >= DEPTH_MAX {
            return Err(Cycle::TooDeep);
        }
        let state = (account, subject.to_owned());
        if self.done.contains(&state) {
            return Ok(());
        }
        self.way.push(account);
        let links = self.links;
        if let Some(links) = links.get(&account) {
            for link in links.overlapping(subject, self.effort)? {
                if self.way.contains(&link.exporter) {
                    return Err(Cycle::Found);
                }
                let remote = link.remote.as_bytes();
                // If the import does not rename subjects, only messages that match `subject`
                // matter.
                let common = if link.local == link.remote {
                    intersection(remote, subject)
                } else {
                    None
                };
                self.visit(link.exporter, common.as_deref().unwrap_or(remote))?;
            }
        }
        self.way.pop();
        self.done.insert(state);
        Ok(())
    }
}

impl From<Exhausted> for Cycle {
    fn from(_: Exhausted) -> Cycle {
        Cycle::TooDeep
    }
}

/// The accounts that may be part of a cycle: those left after repeatedly removing accounts that
/// have no importers or no imports.
fn suspects(links: &[ImportEdge]) -> BTreeSet<AccountId> {
    let ways = [
        prune_sinks(links, |link| (link.importer, link.exporter)),
        prune_sinks(links, |link| (link.exporter, link.importer)),
    ];
    ways[0].intersection(&ways[1]).copied().collect()
}

/// The accounts left after repeatedly removing those with no outgoing edge.
fn prune_sinks(
    links: &[ImportEdge],
    arrow: impl Fn(&ImportEdge) -> (AccountId, AccountId),
) -> BTreeSet<AccountId> {
    let mut arrows: BTreeMap<AccountId, usize> = BTreeMap::new();
    let mut backwards: BTreeMap<AccountId, Vec<AccountId>> = BTreeMap::new();
    for link in links {
        let (from, to) = arrow(link);
        *arrows.entry(from).or_default() += 1;
        arrows.entry(to).or_default();
        backwards.entry(to).or_default().push(from);
    }
    let is_end = |(account, count): (&AccountId, &usize)| (*count == 0).then_some(*account);
    let mut ends: Vec<AccountId> = arrows.iter().filter_map(is_end).collect();
    while let Some(end) = ends.pop() {
        arrows.remove(&end);
        for from in backwards.get(&end).into_iter().flatten() {
            let Some(count) = arrows.get_mut(from) else {
                continue;
            };
            *count -= 1;
            if *count == 0 {
                ends.push(*from);
            }
        }
    }
    arrows.into_keys().collect()
}

/// Maximum number of accounts in a chain of imports, as in nats-server.
const DEPTH_MAX: usize = 1024;
/// Limits the search over all imports of one kind to a few seconds. Real configurations stay far
/// below it.
const EFFORT: usize = 5_000_000;
