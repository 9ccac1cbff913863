//! Validates exports and imports between accounts, and resolves the subjects of each import.
//!
//! *Control path.* No I/O. The same checks apply to accounts from a configuration file and from
//! JWTs.
//!
//! - Every import in the options is authorized by its exporter, has compatible subjects, and is not
//!   part of a cycle. No later code checks this again.
//! - Within one account and kind, exports have distinct subjects. Duplicates are merged, as in
//!   nats-server.
//! - If an export has both an account list and a token position, an importer must satisfy both.
//!   nats-server checks only the token position.

mod cycles;
mod patterns;

use super::quote_value;
use super::subjects;
use crate::model::{Account, Export, ExportKind, Import, ImportKind, ResponseKind};
use cycles::{CycleError, ImportEdge, ImportGraph};
use patterns::{Exhausted, PatternTrie, SearchBudget};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Transform, number_wildcards, tokens, unnumber_wildcards};

/// The exports of one account and kind, keyed by subject. Values are indices into the account's
/// export list.
type ExportTrie = PatternTrie<usize>;

/// The exports of all accounts, by kind.
#[derive(Debug)]
pub struct ExportIndex {
    streams: BTreeMap<AccountId, ExportTrie>,
    services: BTreeMap<AccountId, ExportTrie>,
    /// Bounds the work of matching imports to exports.
    budget: SearchBudget,
    has_system_account: bool,
}

/// An import that has not been validated yet.
#[derive(Clone, Copy, Debug)]
pub struct ImportRequest<'a> {
    pub importer: AccountId,
    pub exporter: AccountId,
    /// The subject in the exporting account.
    pub subject: &'a str,
    /// The subject prefix of a stream import. If set, `to` in `kind` is `None`.
    pub prefix: Option<&'a str>,
    pub kind: &'a ImportKind,
    pub allow_trace: bool,
}

impl ImportRequest<'_> {
    /// The pattern that the import covers in the exporting account. For a service, a token such as
    /// `$1` counts as a wildcard.
    fn remote_pattern(&self) -> String {
        match self.kind {
            ImportKind::Stream { .. } => self.subject.to_owned(),
            ImportKind::Service { .. } => unnumber_wildcards(self.subject),
        }
    }
}

/// An import that is valid on its own. Duplicates and cycles are checked later.
#[derive(Debug)]
pub struct ResolvedImport {
    import: Import,
    edge: ImportEdge,
}

impl ExportIndex {
    pub fn new(has_system_account: bool) -> ExportIndex {
        ExportIndex {
            streams: BTreeMap::new(),
            services: BTreeMap::new(),
            budget: SearchBudget::new(SEARCH_BUDGET),
            has_system_account,
        }
    }

    /// Removes the exports of an account.
    pub fn remove_account(&mut self, account: AccountId) {
        self.streams.remove(&account);
        self.services.remove(&account);
    }

    /// Resets the search budget, so that one account is not charged for the previous one.
    pub fn reset_budget(&mut self) {
        self.budget = SearchBudget::new(SEARCH_BUDGET_PER_ACCOUNT);
    }

    /// Adds an export to its account.
    ///
    /// # Errors
    /// nats-server's error message. If only the latency settings are invalid, the export is still
    /// added, without them.
    pub fn add_export(
        &mut self,
        accounts: &mut [Account],
        account: AccountId,
        export: Export,
    ) -> Result<(), String> {
        let is_stream = export.kind == ExportKind::Stream;
        let subject = quote_value(&export.subject);
        if let Err(reason) = check_token_position(&export) {
            let kind_name = if is_stream { "stream" } else { "service" };
            return Err(format!(
                "Error adding {kind_name} export {subject}: {reason}"
            ));
        }

        let exports = &mut accounts[account.index()].exports;
        let budget = &mut self.budget;
        let tries = if is_stream {
            &mut self.streams
        } else {
            &mut self.services
        };
        let exported = tries.entry(account).or_default();
        let index = match exported.get(&export.subject) {
            [index, ..] => {
                merge(&mut exports[*index], export);
                *index
            }
            [] => {
                exported.insert(&export.subject, exports.len());
                exports.push(export);
                exports.len() - 1
            }
        };

        let checked = check_latency(&exports[index], exported, self.has_system_account, budget);
        checked.map_err(|reason| {
            if let ExportKind::Service { latency, .. } = &mut exports[index].kind {
                *latency = None;
            }
            format!("Error adding service latency sampling for {subject}: {reason}")
        })
    }

    /// The index of the export that governs an import. If several match, the most specific one
    /// wins, compared token by token. nats-server picks an arbitrary one.
    ///
    /// # Errors
    /// If there are too many exports to compare.
    pub fn find_export(&mut self, request: &ImportRequest<'_>) -> Result<Option<usize>, String> {
        let tries = match request.kind {
            ImportKind::Stream { .. } => &self.streams,
            ImportKind::Service { .. } => &self.services,
        };
        let Some(exported) = tries.get(&request.exporter) else {
            return Ok(None);
        };
        if !subjects::is_pattern(request.subject) {
            return Ok(None);
        }
        let remote_pattern = request.remote_pattern();
        let indexes = match exported.get(&remote_pattern) {
            [] => {
                let covering = exported.covering(&remote_pattern, &mut self.budget);
                covering.map_err(|Exhausted| TOO_MANY_EXPORTS.to_owned())?
            }
            indexes => indexes,
        };
        Ok(indexes.first().copied())
    }

    /// Validates an import.
    ///
    /// # Errors
    /// If the import is not authorized, or its subjects are invalid.
    pub fn resolve(
        &mut self,
        accounts: &[Account],
        request: &ImportRequest<'_>,
    ) -> Result<ResolvedImport, String> {
        let importer = &accounts[request.importer.index()].name;
        let is_allowed = self.find_export(request)?.is_some_and(|index| {
            let export = &accounts[request.exporter.index()].exports[index];
            let pattern = request.remote_pattern();
            allows(export, &pattern, request.importer, importer)
        });
        if !is_allowed {
            let kind = kind_name(request.kind);
            return Err(format!("{kind} import not authorized"));
        }

        let (to, local) = local_subject(request)?;
        Ok(ResolvedImport {
            import: Import {
                from: request.exporter,
                subject: request.subject.to_owned(),
                kind: match request.kind {
                    ImportKind::Stream { .. } => ImportKind::Stream { to },
                    ImportKind::Service { share, .. } => ImportKind::Service { to, share: *share },
                },
                allow_trace: request.allow_trace,
            },
            edge: ImportEdge {
                importer: request.importer,
                exporter: request.exporter,
                local,
                remote: request.subject.to_owned(),
            },
        })
    }
}

/// Adds imports to their accounts. Each import comes with a `T` by which the caller identifies it.
/// Returns the `T` of each rejected import (a duplicate or a cycle), with the reason.
pub fn add_imports<T>(
    accounts: &mut [Account],
    resolved: Vec<(T, ResolvedImport)>,
) -> Vec<(T, String)> {
    let edges = |want_streams: bool| -> Vec<ImportEdge> {
        let imports = resolved.iter().map(|(_, entry)| entry);
        let matching = imports.filter(|entry| is_stream(&entry.import) == want_streams);
        matching.map(|entry| entry.edge.clone()).collect()
    };
    let streams = ImportGraph::new(&edges(true));
    let services = ImportGraph::new(&edges(false));
    Imports { streams, services }.add(accounts, resolved)
}

fn is_stream(import: &Import) -> bool {
    matches!(import.kind, ImportKind::Stream { .. })
}

/// The imports of all accounts, by kind.
#[derive(Debug, Default)]
pub struct Imports {
    streams: ImportGraph,
    services: ImportGraph,
}

impl Imports {
    /// Like [`add_imports`], but replaces the existing imports of one account.
    pub fn replace<T>(
        &mut self,
        accounts: &mut [Account],
        importer: AccountId,
        resolved: Vec<(T, ResolvedImport)>,
    ) -> Vec<(T, String)> {
        accounts[importer.index()].imports.clear();
        for graph in [&mut self.streams, &mut self.services] {
            graph.remove_account(importer, SearchBudget::new(SEARCH_BUDGET_PER_ACCOUNT));
        }
        self.add(accounts, resolved)
    }

    fn add<T>(
        &mut self,
        accounts: &mut [Account],
        resolved: Vec<(T, ResolvedImport)>,
    ) -> Vec<(T, String)> {
        let mut seen = BTreeSet::new();
        let mut rejected = Vec::new();
        for (tag, ResolvedImport { import, edge }) in resolved {
            let importer = edge.importer;
            let is_stream = is_stream(&import);
            // Streams are deduplicated by the exporter's subject, and services by the local
            // subject.
            let name = if is_stream { &edge.remote } else { &edge.local };
            if !seen.insert((is_stream, importer, import.from, name.clone())) {
                let reason = if is_stream {
                    "stream import already exists".to_owned()
                } else {
                    format!("duplicate service import subject {}", quote_value(name))
                };
                rejected.push((tag, reason));
                continue;
            }

            let graph = if is_stream {
                &mut self.streams
            } else {
                &mut self.services
            };
            let reason = match graph.add(edge) {
                Ok(()) => {
                    accounts[importer.index()].imports.push(import);
                    continue;
                }
                Err(CycleError::Found) => "import forms a cycle",
                Err(CycleError::TooDeep) => "search cycle depth exhausted",
            };
            rejected.push((tag, reason.to_owned()));
        }
        rejected
    }
}

pub fn kind_name(kind: &ImportKind) -> &'static str {
    match kind {
        ImportKind::Stream { .. } => "stream",
        ImportKind::Service { .. } => "service",
    }
}

/// Checks that the token at `account_token_position` is a `*` in the export's subject.
fn check_token_position(export: &Export) -> Result<(), &'static str> {
    let Some(index) = export.account_token_position.checked_sub(1) else {
        return Ok(());
    };
    match tokens(export.subject.as_bytes()).nth(index) {
        Some(b"*") => Ok(()),
        _ => Err("invalid subject"),
    }
}

/// Merges an export with an earlier one of the same subject.
fn merge(export: &mut Export, duplicate: Export) {
    if duplicate.accounts.is_some() || duplicate.account_token_position > 0 {
        export.account_token_position = duplicate.account_token_position;
    }
    if let Some(mut extra_accounts) = duplicate.accounts {
        let accounts = export.accounts.get_or_insert_default();
        extra_accounts.retain(|id| !accounts.contains(id));
        accounts.extend(extra_accounts);
    }

    export.allow_trace |= duplicate.allow_trace;
    if let (
        ExportKind::Service {
            responses,
            response_threshold,
            latency,
        },
        ExportKind::Service {
            responses: new_responses,
            response_threshold: new_threshold,
            latency: new_latency,
        },
    ) = (&mut export.kind, duplicate.kind)
    {
        if new_responses != ResponseKind::Singleton {
            *responses = new_responses;
        }
        *response_threshold = new_threshold;
        if new_latency.is_some() {
            *latency = new_latency;
        }
    }
}

/// Checks an export's latency tracking. The service must send a single response, and the results
/// subject must not itself be an exported service.
fn check_latency(
    export: &Export,
    exported: &ExportTrie,
    has_system_account: bool,
    budget: &mut SearchBudget,
) -> Result<(), &'static str> {
    let ExportKind::Service {
        responses,
        latency: Some(latency),
        ..
    } = &export.kind
    else {
        return Ok(());
    };

    if !has_system_account {
        return Err("system account not setup");
    }
    if !subjects::is_literal(&latency.subject) {
        return Err("invalid publish subject");
    }
    match exported.covering(&latency.subject, budget) {
        Ok([]) => {}
        Ok(_) => return Err("invalid publish subject"),
        Err(Exhausted) => return Err(TOO_MANY_EXPORTS),
    }
    if *responses != ResponseKind::Singleton {
        return Err("bad service response type");
    }
    Ok(())
}

/// Whether the export allows this account to import this subject.
fn allows(export: &Export, subject: &str, importer: AccountId, importer_name: &str) -> bool {
    let is_listed = export
        .accounts
        .as_ref()
        .is_none_or(|accounts| accounts.contains(&importer));
    let matches_token_position = export
        .account_token_position
        .checked_sub(1)
        .is_none_or(|index| {
            tokens(subject.as_bytes()).nth(index) == Some(importer_name.as_bytes())
        });
    is_listed && matches_token_position
}

/// Computes the subject in the importing account, both as the `to` stored in the options and as a
/// pattern.
fn local_subject(request: &ImportRequest<'_>) -> Result<(Option<String>, String), String> {
    let remote = request.subject;
    let local = match (request.prefix, request.kind) {
        (Some(prefix), _) if !subjects::is_literal(prefix.strip_suffix('.').unwrap_or(prefix)) => {
            return Err("stream import prefix can not contain wildcard tokens".to_owned());
        }
        (Some(prefix), _) if prefix.ends_with('.') => format!("{prefix}{remote}"),
        (Some(prefix), _) => format!("{prefix}.{remote}"),
        (None, ImportKind::Stream { to } | ImportKind::Service { to, .. }) => {
            to.clone().unwrap_or_else(|| remote.to_owned())
        }
    };
    if local == remote {
        return Ok((None, local));
    }
    if !subjects::is_pattern(&local) {
        return Err("invalid subject".to_owned());
    }

    if subjects::is_literal(remote) {
        // With a literal remote subject, a service import may keep a wildcard local subject: all
        // its requests go to that one subject.
        return match request.kind {
            ImportKind::Stream { .. } if !subjects::is_literal(&local) => {
                let local = substitute_wildcards(&local, remote).ok_or("invalid subject")?;
                Ok((Some(local.clone()), local))
            }
            _ => Ok((Some(local.clone()), local)),
        };
    }

    let transform_error = |reason: &dyn std::fmt::Display| {
        let kind = kind_name(request.kind);
        let remote = quote_value(remote);
        let local = quote_value(&local);
        format!(
            "failed to create mapping transform for {kind} import subject from {remote} to {local}: {reason}"
        )
    };
    let transform = Transform::compile_strict(remote, &number_wildcards(&local))
        .map_err(|error| transform_error(&error))?;
    if transform.reverse().is_none() {
        return Err(transform_error(&"it cannot be reversed"));
    }
    let pattern = unnumber_wildcards(&local);
    Ok((Some(local), pattern))
}

/// Replaces each wildcard in `pattern` with the corresponding tokens of `subject`.
fn substitute_wildcards(pattern: &str, subject: &str) -> Option<String> {
    let subject_tokens: Vec<&str> = subject.split('.').collect();
    let filled = pattern
        .split('.')
        .enumerate()
        .map(|(at, token)| match token {
            "*" => subject_tokens.get(at).map(|literal| (*literal).to_owned()),
            ">" => subject_tokens
                .get(at)
                .map(|_| subject_tokens[at..].join(".")),
            _ => Some(token.to_owned()),
        });
    Some(filled.collect::<Option<Vec<_>>>()?.join("."))
}

const TOO_MANY_EXPORTS: &str = "there are too many exports with wildcards to compare";
/// Limits the checks of all imports and latency settings to a few seconds. Real configurations stay
/// far below it.
const SEARCH_BUDGET: usize = 5_000_000;
/// The search budget for a single account JWT, which can be updated while the server runs.
const SEARCH_BUDGET_PER_ACCOUNT: usize = 500_000;
