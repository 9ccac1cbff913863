//! Detects whether a subject leads to another account's JetStream, through a service import or a
//! chain of imports and mappings. *Control path.*
//!
//! Invariant: if there are too many imports to follow, the subject is assumed to lead to another
//! account's JetStream.

use super::Authorizer;
use std::cell::OnceCell;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Mapped, Pattern, intersection};
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::grants::{is_application_pattern, is_jetstream_subject};
use trunkline_routing::services::api_call;

/// Maximum number of imports that are followed for one subject or pattern.
const MAX_HOPS: usize = 256;

/// An exporting account, and the subject or pattern that a message has there.
#[derive(PartialEq, Eq)]
struct ImportHop {
    exporter: AccountId,
    subject: Box<[u8]>,
}

impl Authorizer<'_> {
    pub(super) fn is_imported_jetstream(&self, subject: &[u8]) -> bool {
        // An account without JetStream may import one as its own, under the same subjects.
        let is_own = is_jetstream_subject(subject) && self.may_import_jetstream();
        let is_forbidden = |remote_subject: &[u8]| {
            is_jetstream_subject(remote_subject) && !(is_own && remote_subject == subject)
        };
        reaches(
            self.accounts,
            self.account,
            subject,
            hops_for_subject,
            is_forbidden,
        )
    }

    /// Whether an import routes some JetStream subject to a JetStream other than the account's own.
    pub(super) fn imports_jetstream(&self) -> bool {
        self.account.services.iter().any(|import| {
            let local = import.local_pattern();
            let may_match_jetstream =
                is_jetstream_subject(local) || matches!(local[0], b'*' | b'>');
            may_match_jetstream
                && (local != import.exporter_pattern() || !self.may_import_jetstream())
        })
    }

    /// Whether some subject of a pattern may lead to the JetStream of another account.
    pub(super) fn may_be_imported(&self, pattern: &[u8]) -> bool {
        reaches(
            self.accounts,
            self.account,
            pattern,
            hops_for_pattern,
            |remote_subject| !is_application_pattern(remote_subject),
        )
    }
}

/// Follows the imports from `account`, visiting each hop once. Returns whether it
/// reaches a subject for which `is_forbidden` holds.
fn reaches(
    accounts: &Accounts,
    account: &Account,
    start: &[u8],
    hops_for: fn(&Account, &[u8]) -> Vec<ImportHop>,
    is_forbidden: impl Fn(&[u8]) -> bool,
) -> bool {
    let mut hops = hops_for(account, start);
    let mut cursor = 0;
    while let Some(&ImportHop {
        exporter,
        ref subject,
    }) = hops.get(cursor)
    {
        if is_forbidden(subject) || hops.len() > MAX_HOPS {
            return true;
        }

        // In the exporting account, the subject may be imported again, or mapped.
        let mut next_hops = Vec::new();
        if let Some(account) = accounts.get(exporter) {
            next_hops = hops_for(account, subject);
            for subject in mapped_subjects(account, subject) {
                next_hops.push(ImportHop { exporter, subject });
            }
        }
        next_hops.retain(|hop| !hops.contains(hop));
        hops.append(&mut next_hops);
        cursor += 1;
    }
    false
}

/// Whether some subject of a pattern leads, through imports, to one for which `is_forbidden` holds.
pub(super) fn is_imported_as(
    accounts: &Accounts,
    account: &Account,
    pattern: &[u8],
    is_forbidden: impl Fn(&[u8]) -> bool,
) -> bool {
    if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
        reaches(accounts, account, pattern, hops_for_subject, is_forbidden)
    } else {
        reaches(accounts, account, pattern, hops_for_pattern, is_forbidden)
    }
}

/// The JetStream request that a subject becomes through the account's imports, if any.
pub(super) fn imported_request(
    accounts: &Accounts,
    account: &Account,
    subject: &[u8],
) -> Option<Vec<u8>> {
    let request = OnceCell::new();
    let record_request = |remote_subject: &[u8]| {
        api_call(remote_subject).is_some() && request.set(remote_subject.to_vec()).is_ok()
    };
    reaches(accounts, account, subject, hops_for_subject, record_request);
    request.into_inner()
}

/// The literal starts of the subjects outside `$JS.` that an account's imports lead to JetStream.
pub fn jetstream_aliases(accounts: &Accounts, account: AccountId) -> Vec<Box<[u8]>> {
    let Some(account) = accounts.get(account) else {
        return Vec::new();
    };

    let mut aliases = Vec::new();
    for import in account.services.iter() {
        let pattern = import.local_pattern();
        let may_be_request =
            |remote_subject: &[u8]| intersection(b"$JS.>", remote_subject).is_some();
        if !pattern.starts_with(b"$JS.")
            && is_imported_as(accounts, account, pattern, may_be_request)
        {
            let end = memchr::memchr2(b'*', b'>', pattern).unwrap_or(pattern.len());
            aliases.push(pattern[..end].into());
        }
    }
    aliases
}

/// Every subject or pattern that an account's mappings can produce from `subject`.
pub(super) fn mapped_subjects(account: &Account, subject: &[u8]) -> Vec<Box<[u8]>> {
    if Pattern::new(subject).is_some_and(|pattern| !pattern.is_literal()) {
        return account
            .model()
            .mappings
            .iter()
            .filter(|mapping| intersection(mapping.source.as_bytes(), subject).is_some())
            .flat_map(|mapping| &mapping.destinations)
            .map(|target| destination_pattern(&target.subject).into_bytes().into())
            .collect();
    }

    let Some(mapping) = account.mappings.find(subject) else {
        return Vec::new();
    };
    // Weights are in percent, so 100 draws reach every destination of a weighted mapping.
    let draws = 0..if mapping.is_random() { 100 } else { 1 };
    let mapped = |draw| match mapping.map(subject, &mut |bound| draw % bound.max(1)) {
        Mapped::To(subject) => Some(subject.into()),
        Mapped::Dropped => None,
    };
    let mut candidates: Vec<_> = draws.filter_map(mapped).collect();
    candidates.dedup();
    candidates
}

/// A pattern that covers every subject that a transform's destination can produce.
pub(super) fn destination_pattern(destination: &str) -> String {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_fixed = |token: &&str| {
        !token.contains('{')
            && !matches!(*token, "*" | ">")
            && !token.strip_prefix('$').is_some_and(is_number)
    };
    let mut tokens: Vec<&str> = destination.split('.').take_while(is_fixed).collect();
    if tokens.len() < destination.split('.').count() {
        tokens.push(">");
    }
    tokens.join(".")
}

fn hops_for_subject(account: &Account, subject: &[u8]) -> Vec<ImportHop> {
    let mut hops = Vec::new();
    let imports = &account.services;
    imports.for_each_match(subject, &mut |index, remote_subject| {
        let import = imports.get(index).expect("a matched import exists");
        hops.push(ImportHop {
            exporter: import.from,
            subject: remote_subject.into(),
        });
    });
    hops
}

/// The imports that `pattern` overlaps. Each hop has its import's whole pattern, which may be
/// broader than what `pattern` leads to.
fn hops_for_pattern(account: &Account, pattern: &[u8]) -> Vec<ImportHop> {
    let imports = account.services.iter();
    imports
        .filter(|import| intersection(import.local_pattern(), pattern).is_some())
        .map(|import| ImportHop {
            exporter: import.from,
            subject: import.exporter_pattern().into(),
        })
        .collect()
}
