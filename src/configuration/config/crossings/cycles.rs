//! Detects import cycles.
//!
//! *Control path.* No I/O.
//!
//! - An import closes a cycle if its messages would come from an account that they have already
//!   passed through. Unlike nats-server, the search follows subjects through their transforms.
//! - Imports are added in file order. The error is reported at the import that closes the cycle.
//! - The search is bounded. It skips the accounts that could not be part of a cycle whatever their
//!   subjects.

use super::patterns::{Exhausted, PatternTrie, SearchBudget};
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
pub(super) enum CycleError {
    Found,
    /// The search hit its depth or effort limit without a result.
    TooDeep,
}

/// The graph of the stream or service imports added so far.
#[derive(Debug)]
pub(super) struct ImportGraph {
    /// Accounts that may be part of a cycle. `None` means all.
    candidates: Option<BTreeSet<AccountId>>,
    /// Keyed by importer, then by local subject.
    edges: BTreeMap<AccountId, PatternTrie<ImportEdge>>,
    budget: SearchBudget,
}

impl Default for ImportGraph {
    /// For use when the imports are not known in advance, so every account is a candidate.
    fn default() -> ImportGraph {
        ImportGraph {
            candidates: None,
            edges: BTreeMap::new(),
            budget: SearchBudget::new(SEARCH_BUDGET),
        }
    }
}

impl ImportGraph {
    /// Creates an empty graph. `edges` are the imports that will be added later, and determine the
    /// candidates.
    pub(super) fn new(edges: &[ImportEdge]) -> ImportGraph {
        ImportGraph {
            candidates: Some(cycle_candidates(edges)),
            ..ImportGraph::default()
        }
    }

    /// Removes an account's imports. `budget` bounds the search for its new imports.
    pub(super) fn remove_account(&mut self, importer: AccountId, budget: SearchBudget) {
        self.edges.remove(&importer);
        self.budget = budget;
    }

    /// Adds an import.
    ///
    /// # Errors
    /// If the import closes a cycle, in which case it is not added.
    pub(super) fn add(&mut self, edge: ImportEdge) -> Result<(), CycleError> {
        // Every account in a cycle is a candidate, so other imports need no search.
        let is_candidate = |account| {
            self.candidates
                .as_ref()
                .is_none_or(|candidates| candidates.contains(account))
        };
        if is_candidate(&edge.importer) && is_candidate(&edge.exporter) {
            let mut search = Search {
                edges: &self.edges,
                budget: &mut self.budget,
                path: vec![edge.importer],
                visited: BTreeSet::new(),
            };
            search.visit(edge.exporter, edge.remote.as_bytes())?;
        }
        let edges = self.edges.entry(edge.importer).or_default();
        edges.insert(&edge.local.clone(), edge);
        Ok(())
    }
}

/// A depth-first search that starts at the exporter of a new import.
struct Search<'a> {
    edges: &'a BTreeMap<AccountId, PatternTrie<ImportEdge>>,
    budget: &'a mut SearchBudget,
    /// The path of accounts from the importer to the current account.
    path: Vec<AccountId>,
    /// Subjects that were searched without finding a cycle.
    visited: BTreeSet<(AccountId, Vec<u8>)>,
}

impl Search<'_> {
    /// Follows the imports that supply `subject` to `account`. The limit on `path` bounds the
    /// recursion.
    fn visit(&mut self, account: AccountId, subject: &[u8]) -> Result<(), CycleError> {
        if self.path.len() >= DEPTH_MAX {
            return Err(CycleError::TooDeep);
        }
        let state = (account, subject.to_owned());
        if self.visited.contains(&state) {
            return Ok(());
        }

        self.path.push(account);
        let edges = self.edges;
        if let Some(edges) = edges.get(&account) {
            for edge in edges.overlapping(subject, self.budget)? {
                if self.path.contains(&edge.exporter) {
                    return Err(CycleError::Found);
                }
                let remote = edge.remote.as_bytes();
                // If the import does not rename subjects, only messages that match `subject`
                // matter.
                let narrowed_subject = if edge.local == edge.remote {
                    intersection(remote, subject)
                } else {
                    None
                };
                self.visit(edge.exporter, narrowed_subject.as_deref().unwrap_or(remote))?;
            }
        }
        self.path.pop();

        self.visited.insert(state);
        Ok(())
    }
}

impl From<Exhausted> for CycleError {
    fn from(_: Exhausted) -> CycleError {
        CycleError::TooDeep
    }
}

/// The accounts that may be part of a cycle: those left after repeatedly removing accounts that
/// have no importers or no imports.
fn cycle_candidates(edges: &[ImportEdge]) -> BTreeSet<AccountId> {
    let pruned = [
        prune_sinks(edges, |edge| (edge.importer, edge.exporter)),
        prune_sinks(edges, |edge| (edge.exporter, edge.importer)),
    ];
    pruned[0].intersection(&pruned[1]).copied().collect()
}

/// The accounts left after repeatedly removing those with no outgoing edge.
fn prune_sinks(
    edges: &[ImportEdge],
    direction: impl Fn(&ImportEdge) -> (AccountId, AccountId),
) -> BTreeSet<AccountId> {
    let mut out_degree: BTreeMap<AccountId, usize> = BTreeMap::new();
    let mut predecessors: BTreeMap<AccountId, Vec<AccountId>> = BTreeMap::new();
    for edge in edges {
        let (from, to) = direction(edge);
        *out_degree.entry(from).or_default() += 1;
        out_degree.entry(to).or_default();
        predecessors.entry(to).or_default().push(from);
    }
    let is_sink = |(account, count): (&AccountId, &usize)| (*count == 0).then_some(*account);
    let mut sinks: Vec<AccountId> = out_degree.iter().filter_map(is_sink).collect();
    while let Some(sink) = sinks.pop() {
        out_degree.remove(&sink);
        for from in predecessors.get(&sink).into_iter().flatten() {
            let Some(count) = out_degree.get_mut(from) else {
                continue;
            };
            *count -= 1;
            if *count == 0 {
                sinks.push(*from);
            }
        }
    }
    out_degree.into_keys().collect()
}

/// Maximum number of accounts in a chain of imports, as in nats-server.
const DEPTH_MAX: usize = 1024;
/// Limits the search over all imports of one kind to a few seconds. Real configurations stay far
/// below it.
const SEARCH_BUDGET: usize = 5_000_000;
