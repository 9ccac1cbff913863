//! Operator mode: makes accounts of what their tokens claim.
//!
//! *Control path.* Pure.
//!
//! - An account gets the same values as one of a configuration file, and passes the same checks.
//! - As in nats-server, what is invalid in an account is left out, and the rest of it holds. The
//!   log says what was left out ([`Trust::omissions`]).
//! - Tokens of accounts are judged here except for their times, which `auth` judges at each login.

use super::crossings::{Crossings, Resolved, Wanted, add_imports};
use super::file::shown;
use super::finish::map_domain;
use super::subjects;
use super::table::Options;
use crate::base::ids::AccountId;
use crate::claims::{self, Activation, Kind, ResponseType, Signed, Token};
use crate::model::{
    Account, AccountLimits, Auth, Destination, Export, ExportKind, ImportKind, JetstreamLimits,
    Mapping, MessageTrace, Permissions, RESPONSE_THRESHOLD, ResponseKind, Sampling, ServiceLatency,
    Trust, TrustedAccount,
};
use crate::subject::{self, Mappings};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Adds an account to those that the server trusts, if its token is valid and an operator has
/// signed it. `number` gives the account its number.
///
/// # Errors
/// If there are too many accounts.
pub(super) fn add_account(
    trust: &mut Trust,
    key: &str,
    token: &str,
    claims: Signed<claims::Account>,
    number: impl FnOnce() -> Result<AccountId, String>,
) -> Result<(), String> {
    let issues = claims.issues(0);
    let signer = trust.signer(&claims.base.issuer);
    let why = match signer {
        _ if claims.base.subject != key => Some("the token is that of another account".to_owned()),
        None => Some("the token is not signed by a trusted operator".to_owned()),
        Some(_) if issues.has_errors() => Some(issues.to_string()),
        Some(_) => None,
    };
    if let Some(why) = why {
        let line = format!("Account [{key}] has validation issues: {why}");
        trust.omissions.push(line);
        trust.refused_accounts.insert(key.to_owned());
        return Ok(());
    }
    let account = TrustedAccount {
        id: number()?,
        token: token.to_owned(),
        claims,
        is_strict: signer == Some(true),
    };
    trust.accounts.insert(key.to_owned(), Arc::new(account));
    Ok(())
}

impl Options {
    /// Trusts another token of an account from now on. The accounts change when they are made
    /// again. After an error the account is not trusted: the caller keeps the former options.
    ///
    /// # Errors
    /// If the token is invalid, or not signed by a trusted operator.
    pub fn replace_token(&mut self, key: &str, token: &str) -> Result<(), String> {
        let claims = Token::account(token).map_err(|error| error.to_string())?;
        let Auth::Operators(trust) = &mut self.auth else {
            return Err("the server has no operator".to_owned());
        };
        let trust = Arc::make_mut(trust);
        trust.omissions.clear();
        let accounts = &mut self.accounts;
        let number = || -> Result<AccountId, String> {
            let known = accounts.iter().position(|account| account.name == key);
            let index = known.unwrap_or(accounts.len());
            let id = AccountId::at(index).ok_or("there are too many accounts")?;
            if known.is_none() {
                accounts.push(Account {
                    name: key.to_owned(),
                    ..Account::default()
                });
            }
            Ok(id)
        };
        trust.accounts.remove(key);
        trust.refused_accounts.remove(key);
        add_account(trust, key, token, claims, number)?;
        match trust.accounts.contains_key(key) {
            true => Ok(()),
            false => Err("account validation failed".to_owned()),
        }
    }

    /// Forgets an account.
    pub fn remove_token(&mut self, key: &str) {
        let Auth::Operators(trust) = &mut self.auth else {
            return;
        };
        if let Some(account) = Arc::make_mut(trust).accounts.remove(key) {
            self.accounts[account.id.index()] = Account {
                name: key.to_owned(),
                is_former: true,
                ..Account::default()
            };
        }
    }

    /// Makes all accounts of their tokens again. Returns what was left out, as lines for the log.
    /// `now` is in seconds since the Unix epoch.
    pub fn make_accounts(&mut self, now: i64) -> Vec<String> {
        let Auth::Operators(trust) = &mut self.auth else {
            return Vec::new();
        };
        let trust = Arc::make_mut(trust);
        trust.omissions.clear();
        make_accounts(trust, &mut self.accounts, !self.no_system_account, now);
        let omissions = trust.omissions.clone();
        map_domain(self);
        omissions
    }
}

/// Makes the accounts of their tokens, each at its number. `now` is in seconds since the Unix
/// epoch.
pub(super) fn make_accounts(
    trust: &mut Trust,
    accounts: &mut [Account],
    has_system_account: bool,
    now: i64,
) {
    let mut maker = Maker {
        trusted: &trust.accounts,
        crossings: Crossings::new(has_system_account),
        omissions: Vec::new(),
        relink_at: None,
        now,
    };
    for account in trust.accounts.values() {
        accounts[account.id.index()] = maker.own(account);
    }
    for account in trust.accounts.values() {
        maker.add_exports(account, accounts);
    }
    let mut resolved = Vec::new();
    for account in trust.accounts.values() {
        for import in &account.claims.claims.imports {
            match maker.import(account, import, accounts) {
                Ok(one) => resolved.push(((account, import), one)),
                Err(why) => maker.omit_import(account, import, &why),
            }
        }
    }
    for ((account, import), why) in add_imports(accounts, resolved) {
        maker.omit_import(account, import, &why);
    }
    let Maker {
        omissions,
        relink_at,
        ..
    } = maker;
    trust.omissions.extend(omissions);
    trust.relink_at = relink_at;
}

struct Maker<'a> {
    trusted: &'a BTreeMap<String, Arc<TrustedAccount>>,
    crossings: Crossings,
    omissions: Vec<String>,
    relink_at: Option<i64>,
    now: i64,
}

impl Maker<'_> {
    /// An account without exports and imports.
    fn own(&mut self, account: &TrustedAccount) -> Account {
        let Signed { base, claims } = &account.claims;
        let limits = &claims.limits;
        let defaults = &claims.default_permissions;
        let trace = claims.trace.as_ref();
        let trace = trace.filter(|trace| subjects::is_literal(&trace.dest));
        Account {
            name: base.subject.clone(),
            name_tag: base.name.clone(),
            nkey: Some(base.subject.clone()),
            limits: AccountLimits {
                connections_max: limit(limits.conn),
                subscriptions_max: limit(limits.subs),
                payload_max: limit(limits.payload),
                leafnodes_max: limit(limits.leaf),
            },
            jetstream: jetstream(limits),
            mappings: self.mappings(account),
            default_permissions: Permissions::claimed(
                &defaults.publish,
                &defaults.subscribe,
                defaults.responses,
            ),
            message_trace: trace.map(|trace| MessageTrace {
                destination: trace.dest.clone(),
                sampling: match trace.sampling {
                    0 => 100,
                    sampling => u8::try_from(sampling).unwrap_or(100),
                },
            }),
            ..Account::default()
        }
    }

    fn mappings(&mut self, account: &TrustedAccount) -> Vec<Mapping> {
        let mut mappings = Vec::new();
        for (source, destinations) in &account.claims.claims.mappings {
            let destinations = destinations.iter().map(|to| Destination {
                subject: to.subject.clone(),
                weight: to.weight(),
                cluster: (!to.cluster.is_empty()).then(|| to.cluster.clone()),
            });
            let mapping = Mapping {
                source: source.clone(),
                destinations: destinations.collect(),
            };
            match check_mapping(&mapping) {
                Ok(()) => mappings.push(mapping),
                Err(why) => {
                    let (source, label) = (shown(source), account.label());
                    self.omissions.push(format!(
                        "Error adding subject mapping {source} for account [{label}]: {why}"
                    ));
                }
            }
        }
        mappings
    }

    fn add_exports(&mut self, account: &TrustedAccount, accounts: &mut [Account]) {
        for claimed in &account.claims.claims.exports {
            let Some(kind) = export_kind(claimed) else {
                continue;
            };
            let export = Export {
                subject: claimed.subject.clone(),
                // Importers with a valid token are added later.
                accounts: needs_token(claimed).then(Vec::new),
                account_token_position: claimed.account_token_position,
                kind,
                allow_trace: claimed.allow_trace,
            };
            let added = match subjects::is_pattern(&claimed.subject) {
                true => self.crossings.add_export(accounts, account.id, export),
                false => Err(format!("{} is no subject", shown(&claimed.subject))),
            };
            if let Err(why) = added {
                let label = account.label();
                let line = format!("Error adding export to account [{label}]: {why}");
                self.omissions.push(line);
            }
        }
    }

    fn import(
        &mut self,
        importer: &TrustedAccount,
        import: &claims::Import,
        accounts: &mut [Account],
    ) -> Result<Resolved, String> {
        let exporter = self.trusted.get(&import.account);
        let exporter = exporter.ok_or("the account is not known")?;
        let text = |text: &String| (!text.is_empty()).then(|| text.clone());
        let local = text(&import.local_subject);
        let (kind, prefix) = match import.kind {
            Some(Kind::Stream) => {
                let prefix = text(&import.to).filter(|_| local.is_none());
                (ImportKind::Stream { to: local }, prefix)
            }
            Some(Kind::Service) => {
                let kind = ImportKind::Service {
                    to: local.or_else(|| Some(import.subject.clone())),
                    share: import.share,
                };
                (kind, None)
            }
            None => return Err("it is neither a stream nor a service".to_owned()),
        };
        let wanted = Wanted {
            importer: importer.id,
            exporter: exporter.id,
            subject: import.exported_subject(),
            prefix: prefix.as_deref(),
            kind: &kind,
            allow_trace: import.allow_trace,
        };
        if let Some(place) = self.crossings.deciding(&wanted)? {
            let export = &mut accounts[exporter.id.index()].exports[place];
            let exports = &exporter.claims.claims.exports;
            let mut claimed = exports.iter().filter(|one| one.kind == import.kind);
            let claimed = claimed.find(|claimed| claimed.subject == export.subject);
            if let Some(claimed) = claimed.filter(|claimed| needs_token(claimed)) {
                self.check_activation(import, exporter, claimed)?;
                let approved = export.accounts.get_or_insert_default();
                if !approved.contains(&importer.id) {
                    approved.push(importer.id);
                }
            }
        }
        self.crossings.resolve(accounts, &wanted)
    }

    /// Checks the token that the exporting account has given to the importing one. That it fits the
    /// import was checked with the claims of the importing account.
    fn check_activation(
        &mut self,
        import: &claims::Import,
        exporter: &TrustedAccount,
        export: &claims::Export,
    ) -> Result<(), String> {
        if import.token.is_empty() {
            return Err("it needs an activation token".to_owned());
        }
        let token = Token::activation(&import.token).map_err(|error| error.to_string())?;
        let is_known = token.exporter() == exporter.claims.base.subject
            && (token.claims.issuer_account.is_empty() || exporter.knows(&token.base.issuer));
        if !is_known {
            return Err("the exporting account has not signed the activation token".to_owned());
        }
        let issues = token.issues(self.now);
        if issues.are_blocking() {
            return Err(format!("activation token: {issues}"));
        }
        if is_revoked(export, &token) {
            return Err("the activation token is revoked".to_owned());
        }
        if token.base.expires > 0 {
            let earliest = self.relink_at.unwrap_or(i64::MAX);
            self.relink_at = Some(earliest.min(token.base.expires));
        }
        Ok(())
    }

    fn omit_import(&mut self, account: &TrustedAccount, import: &claims::Import, why: &str) {
        let kind = import.kind.map(|kind| kind.to_string());
        let kind = kind.unwrap_or_default();
        let (subject, label) = (shown(&import.subject), account.label());
        let from = &import.account;
        self.omissions.push(format!(
            "Error adding {kind} import {subject} from [{from}] to account [{label}]: {why}"
        ));
    }
}

/// As in nats-server, an export that wants the name of the importing account in the subject wants
/// no token.
fn needs_token(export: &claims::Export) -> bool {
    export.token_req && export.account_token_position == 0
}

fn is_revoked(export: &claims::Export, token: &Signed<Activation>) -> bool {
    let mut revoked_at = ["*", token.base.subject.as_str()]
        .into_iter()
        .filter_map(|key| export.revocations.get(key));
    revoked_at.any(|revoked_at| *revoked_at >= token.base.issued_at)
}

fn export_kind(export: &claims::Export) -> Option<ExportKind> {
    if export.kind? == Kind::Stream {
        return Some(ExportKind::Stream);
    }
    let threshold = u64::try_from(export.response_threshold).unwrap_or(0);
    let latency = export.service_latency.as_ref();
    Some(ExportKind::Service {
        responses: match export.responses()? {
            ResponseType::Singleton => ResponseKind::Singleton,
            ResponseType::Stream => ResponseKind::Stream,
            ResponseType::Chunked => ResponseKind::Chunked,
        },
        response_threshold: match threshold {
            0 => RESPONSE_THRESHOLD,
            nanos => Duration::from_nanos(nanos),
        },
        latency: latency.map(|latency| ServiceLatency {
            sampling: match u8::try_from(latency.sampling) {
                Ok(percent @ 1..) => Sampling::Percent(percent),
                _ => Sampling::Headers,
            },
            subject: latency.results.clone(),
        }),
    })
}

/// `None` for unlimited.
fn limit(claimed: i64) -> Option<u32> {
    match claimed {
        -1 => None,
        limit => Some(u32::try_from(limit.clamp(0, i32::MAX.into())).unwrap_or(0)),
    }
}

/// `None` if the account may not use JetStream. Of tiered limits, those for one replica count,
/// because streams of a single server have one.
fn jetstream(limits: &claims::Limits) -> Option<JetstreamLimits> {
    if !limits.has_jetstream() {
        return None;
    }
    let limits = match limits.tiered_limits.is_empty() {
        true => &limits.jetstream,
        false => limits.tiered_limits.get("R1")?,
    };
    let unless_zero = |limit: i64| if limit > 0 { limit } else { -1 };
    Some(JetstreamLimits {
        max_memory: limits.mem_storage,
        max_storage: limits.disk_storage,
        max_streams: limits.streams,
        max_consumers: limits.consumer,
        max_ack_pending: unless_zero(limits.max_ack_pending),
        memory_max_stream_bytes: unless_zero(limits.mem_max_stream_bytes),
        storage_max_stream_bytes: unless_zero(limits.disk_max_stream_bytes),
        max_bytes_required: limits.max_bytes_required,
    })
}

/// The check that `account` makes again when it compiles the mapping.
fn check_mapping(mapping: &Mapping) -> Result<(), String> {
    let destinations = mapping.destinations.iter().map(|to| subject::Destination {
        subject: &to.subject,
        weight: to.weight,
        cluster: to.cluster.as_deref(),
    });
    let destinations: Vec<_> = destinations.collect();
    let added = Mappings::default().add(&mapping.source, &destinations, None);
    added.map_err(|error| error.to_string())
}
