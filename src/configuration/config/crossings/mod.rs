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

use super::shown;
use super::subjects;
use crate::model::{Account, Export, ExportKind, Import, ImportKind, ResponseKind};
use cycles::{Cycle, Cycles, ImportEdge};
use patterns::{Effort, Exhausted, PatternTrie};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Transform, numbered, tokens, unnumbered};

/// The exports of one account and kind, keyed by subject. Values are indices into the account's
/// export list.
type Exported = PatternTrie<usize>;

/// The exports of all accounts, by kind.
#[derive(Debug)]
pub struct ExportIndex {
    streams: BTreeMap<AccountId, Exported>,
    services: BTreeMap<AccountId, Exported>,
    /// Bounds the work of matching imports to exports.
    effort: Effort,
    has_system_account: bool,
}

/// An import that has not been validated yet.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    pub importer: AccountId,
    pub exporter: AccountId,
    /// The subject in the exporting account.
    pub subject: &'a str,
    /// The subject prefix of a stream import. If set, `to` in `kind` is `None`.
    pub prefix: Option<&'a str>,
    pub kind: &'a ImportKind,
    pub allow_trace: bool,
}

impl Wanted<'_> {
    /// The pattern that the import covers in the exporting account. For a service, a token such as
    /// `$1` counts as a wildcard.
    fn reach(&self) -> String {
        match self.kind {
            ImportKind::Stream { .. } => self.subject.to_owned(),
            ImportKind::Service { .. } => unnumbered(self.subject),
        }
    }
}

/// An import that is valid on its own. Duplicates and cycles are checked later.
#[derive(Debug)]
pub struct Resolved {
    import: Import,
    link: ImportEdge,
}

impl ExportIndex {
    pub fn new(has_system_account: bool) -> ExportIndex {
        ExportIndex {
            streams: BTreeMap::new(),
            services: BTreeMap::new(),
            effort: Effort::new(EFFORT),
            has_system_account,
        }
    }

    /// Removes the exports of an account.
    pub fn forget(&mut self, account: AccountId) {
        self.streams.remove(&account);
        self.services.remove(&account);
    }

    /// Resets the search budget, so that one account is not charged for the previous one.
    pub fn reset_effort(&mut self) {
        self.effort = Effort::new(EFFORT_PER_ACCOUNT);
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
        let subject = shown(&export.subject);
        if let Err(reason) = check_token(&export) {
            let what = if is_stream { "stream" } else { "service" };
            return Err(format!("Error adding {what} export {subject}: {reason}"));
        }
        let exports = &mut accounts[account.index()].exports;
        let (offered, effort) = if is_stream {
            (&mut self.streams, &mut self.effort)
        } else {
            (&mut self.services, &mut self.effort)
        };
        let exported = offered.entry(account).or_default();
        let place = match exported.get(&export.subject) {
            [place, ..] => {
                merge(&mut exports[*place], export);
                *place
            }
            [] => {
                exported.insert(&export.subject, exports.len());
                exports.push(export);
                exports.len() - 1
            }
        };
        let checked = check_latency(&exports[place], exported, self.has_system_account, effort);
        checked.map_err(|reason| {
            if let ExportKind::Service { latency, .. } = &mut exports[place].kind {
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
    pub fn deciding(&mut self, wanted: &Wanted<'_>) -> Result<Option<usize>, String> {
        let offered = match wanted.kind {
            ImportKind::Stream { .. } => &self.streams,
            ImportKind::Service { .. } => &self.services,
        };
        let Some(exported) = offered.get(&wanted.exporter) else {
            return Ok(None);
        };
        if !subjects::is_pattern(wanted.subject) {
            return Ok(None);
        }
        let reach = wanted.reach();
        let places = match exported.get(&reach) {
            [] => {
                let covering = exported.covering(&reach, &mut self.effort);
                covering.map_err(|Exhausted| TOO_MANY.to_owned())?
            }
            places => places,
        };
        Ok(places.first().copied())
    }

    /// Validates an import.
    ///
    /// # Errors
    /// If the import is not authorized, or its subjects are invalid.
    pub fn resolve(
        &mut self,
        accounts: &[Account],
        wanted: &Wanted<'_>,
    ) -> Result<Resolved, String> {
        let importer = &accounts[wanted.importer.index()].name;
        let is_allowed = |place: usize| {
            let export = &accounts[wanted.exporter.index()].exports[place];
            allows(export, &wanted.reach(), wanted.importer, importer)
        };
        if !self.deciding(wanted)?.is_some_and(is_allowed) {
            let what = what(wanted.kind);
            return Err(format!("{what} import not authorized"));
        }
        let (to, local) = fit(wanted)?;
        Ok(Resolved {
            import: Import {
                from: wanted.exporter,
                subject: wanted.subject.to_owned(),
                kind: match wanted.kind {
                    ImportKind::Stream { .. } => ImportKind::Stream { to },
                    ImportKind::Service { share, .. } => ImportKind::Service { to, share: *share },
                },
                allow_trace: wanted.allow_trace,
            },
            link: ImportEdge {
                importer: wanted.importer,
                exporter: wanted.exporter,
                local,
                remote: wanted.subject.to_owned(),
            },
        })
    }
}

/// Adds imports to their accounts. Each import comes with a `T` by which the caller identifies it.
/// Returns the `T` of each rejected import (a duplicate or a cycle), with the reason.
pub fn add_imports<T>(accounts: &mut [Account], resolved: Vec<(T, Resolved)>) -> Vec<(T, String)> {
    let links = |of_streams: bool| -> Vec<ImportEdge> {
        let all = resolved.iter().map(|(_, one)| one);
        let of_kind = all.filter(|one| is_stream(&one.import) == of_streams);
        of_kind.map(|one| one.link.clone()).collect()
    };
    let streams = Cycles::new(&links(true));
    let services = Cycles::new(&links(false));
    Imports { streams, services }.add(accounts, resolved)
}

fn is_stream(import: &Import) -> bool {
    matches!(import.kind, ImportKind::Stream { .. })
}

/// The imports of all accounts, by kind.
#[derive(Debug, Default)]
pub struct Imports {
    streams: Cycles,
    services: Cycles,
}

impl Imports {
    /// Like [`add_imports`], but replaces the existing imports of one account.
    pub fn replace<T>(
        &mut self,
        accounts: &mut [Account],
        importer: AccountId,
        resolved: Vec<(T, Resolved)>,
    ) -> Vec<(T, String)> {
        accounts[importer.index()].imports.clear();
        for cycles in [&mut self.streams, &mut self.services] {
            cycles.forget(importer, Effort::new(EFFORT_PER_ACCOUNT));
        }
        self.add(accounts, resolved)
    }

    fn add<T>(
        &mut self,
        accounts: &mut [Account],
        resolved: Vec<(T, Resolved)>,
    ) -> Vec<(T, String)> {
        let mut taken = BTreeSet::new();
        let mut refused = Vec::new();
        for (origin, Resolved { import, link }) in resolved {
            let importer = link.importer;
            let is_stream = is_stream(&import);
            // Streams are deduplicated by the exporter's subject, and services by the local
            // subject.
            let name = if is_stream { &link.remote } else { &link.local };
            if !taken.insert((is_stream, importer, import.from, name.clone())) {
                let reason = if is_stream {
                    "stream import already exists".to_owned()
                } else {
                    format!("duplicate service import subject {}", shown(name))
                };
                refused.push((origin, reason));
                continue;
            }
            let cycles = if is_stream {
                &mut self.streams
            } else {
                &mut self.services
            };
            let reason = match cycles.add(link) {
                Ok(()) => {
                    accounts[importer.index()].imports.push(import);
                    continue;
                }
                Err(Cycle::Found) => "import forms a cycle",
                Err(Cycle::TooDeep) => "search cycle depth exhausted",
            };
            refused.push((origin, reason.to_owned()));
        }
        refused
    }
}

pub fn what(kind: &ImportKind) -> &'static str {
    match kind {
        ImportKind::Stream { .. } => "stream",
        ImportKind::Service { .. } => "service",
    }
}

/// Checks that the token at `account_token_position` is a `*` in the export's subject.
fn check_token(export: &Export) -> Result<(), &'static str> {
    let Some(place) = export.account_token_position.checked_sub(1) else {
        return Ok(());
    };
    match tokens(export.subject.as_bytes()).nth(place) {
        Some(b"*") => Ok(()),
        _ => Err("invalid subject"),
    }
}

/// Merges an export with an earlier one of the same subject.
fn merge(export: &mut Export, again: Export) {
    if again.accounts.is_some() || again.account_token_position > 0 {
        export.account_token_position = again.account_token_position;
    }
    if let Some(more) = again.accounts {
        let accounts = export.accounts.get_or_insert_default();
        let new = more.into_iter().filter(|id| !accounts.contains(id));
        let new: Vec<AccountId> = new.collect();
        accounts.extend(new);
    }
    export.allow_trace |= again.allow_trace;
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
    ) = (&mut export.kind, again.kind)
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
    exported: &Exported,
    has_system_account: bool,
    effort: &mut Effort,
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
    match exported.covering(&latency.subject, effort) {
        Ok([]) => {}
        Ok(_) => return Err("invalid publish subject"),
        Err(Exhausted) => return Err(TOO_MANY),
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
    let is_named = export
        .account_token_position
        .checked_sub(1)
        .is_none_or(|place| {
            tokens(subject.as_bytes()).nth(place) == Some(importer_name.as_bytes())
        });
    is_listed && is_named
}

/// Computes the subject in the importing account, both as the `to` stored in the options and as a
/// pattern.
fn fit(wanted: &Wanted<'_>) -> Result<(Option<String>, String), String> {
    let remote = wanted.subject;
    let local = match (wanted.prefix, wanted.kind) {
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
        return match wanted.kind {
            ImportKind::Stream { .. } if !subjects::is_literal(&local) => {
                let local = filled_in(&local, remote).ok_or("invalid subject")?;
                Ok((Some(local.clone()), local))
            }
            _ => Ok((Some(local.clone()), local)),
        };
    }
    let failed = |reason: &dyn std::fmt::Display| {
        let what = what(wanted.kind);
        let remote = shown(remote);
        let local = shown(&local);
        format!(
            "failed to create mapping transform for {what} import subject from {remote} to {local}: {reason}"
        )
    };
    let transform = Transform::compile_strict(remote, &numbered(&local));
    let transform = transform.map_err(|error| failed(&error))?;
    if transform.reverse().is_none() {
        return Err(failed(&"it cannot be reversed"));
    }
    let pattern = unnumbered(&local);
    Ok((Some(local), pattern))
}

/// Replaces each wildcard in `pattern` with the corresponding tokens of `subject`.
fn filled_in(pattern: &str, subject: &str) -> Option<String> {
    let given: Vec<&str> = subject.split('.').collect();
    let filled = pattern
        .split('.')
        .enumerate()
        .map(|(at, token)| match token {
            "*" => given.get(at).map(|it| (*it).to_owned()),
            ">" => given.get(at).map(|_| given[at..].join(".")),
            _ => Some(token.to_owned()),
        });
    Some(filled.collect::<Option<Vec<_>>>()?.join("."))
}

const TOO_MANY: &str = "there are too many exports with wildcards to compare";
/// Limits the checks of all imports and latency settings to a few seconds. Real configurations stay
/// far below it.
const EFFORT: usize = 5_000_000;
/// The search budget for a single account JWT, which can be updated while the server runs.
const EFFORT_PER_ACCOUNT: usize = 500_000;
