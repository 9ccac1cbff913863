//! All details of one account, for `/accountz?acc=`. Exports, imports and mappings come from the
//! configuration.

use super::mapped::{Destination, destinations};
use crate::context::MonitorContext;
use crate::go_json::Time;
use crate::surveyor::AccountTotals;
use crate::totals::SublistStats;
use serde::Serialize;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Not;
use std::time::{Duration, SystemTime};
use trunkline_base::ids::AccountId;
use trunkline_configuration::claims::unverified_claims;
use trunkline_configuration::model::{
    Account, Export, ExportKind, Import, ImportKind, ResponseKind,
};
use trunkline_os::clock::unix_seconds;

/// The year 9000 in Unix seconds. Times are clamped to it, because later ones cannot be formatted
/// as JSON dates.
const SECONDS_MAX: i64 = 221_845_392_000;

#[derive(Debug, Serialize)]
pub(crate) struct AccountDetail<'a> {
    account_name: &'a str,
    update_time: Time,
    #[serde(skip_serializing_if = "Not::not")]
    is_system: bool,
    expired: bool,
    complete: bool,
    jetstream_enabled: bool,
    leafnode_connections: u64,
    client_connections: u64,
    subscriptions: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mappings: BTreeMap<&'a str, Vec<Destination<'a>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    exports: Vec<ExportInfo<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    imports: Vec<ImportInfo<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    issuer_key: Option<&'a str>,
    name_tag: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tags: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_jwt: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    revoked_user: BTreeMap<&'a str, Time>,
    sublist_stats: SublistStats,
}

#[derive(Debug, Serialize)]
struct ExportInfo<'a> {
    subject: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    approved_accounts: Vec<&'a str>,
}

#[derive(Debug, Serialize)]
struct ImportInfo<'a> {
    subject: Cow<'a, str>,
    account: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<&'a str>,
    local_subject: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    invalid: bool,
    share: bool,
    tracking: bool,
}

/// The state of an account that both `/accountz` and `/metrics` report.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::pages) struct AccountFlags {
    /// Whether all of the account's settings are in effect, including its imports.
    pub is_complete: bool,
    /// Whether the account's JWT has expired.
    pub is_expired: bool,
    pub has_jetstream: bool,
}

impl AccountFlags {
    pub(in crate::pages) fn new(context: &MonitorContext, account: &Account) -> AccountFlags {
        let token = account.token.as_deref();
        AccountFlags {
            is_complete: account.ignored_settings.is_empty(),
            is_expired: token.is_some_and(|token| token.claims.base.has_expired(unix_seconds())),
            has_jetstream: context.has_jetstream(account),
        }
    }
}

impl<'a> AccountDetail<'a> {
    pub(super) fn new(
        context: &'a MonitorContext,
        id: AccountId,
        account: &'a Account,
        totals: &AccountTotals,
    ) -> AccountDetail<'a> {
        let mappings = account
            .mappings
            .iter()
            .map(|mapping| (mapping.source.as_str(), destinations(mapping)));
        let flags = AccountFlags::new(context, account);
        let token = account.token.as_deref();
        let revocations = token
            .into_iter()
            .flat_map(|token| &token.claims.claims.revocations);
        let revoked = revocations.map(|(key, seconds)| {
            let since = Duration::from_secs((*seconds).clamp(0, SECONDS_MAX).unsigned_abs());
            (key.as_str(), Time(SystemTime::UNIX_EPOCH + since))
        });

        AccountDetail {
            account_name: &account.name,
            update_time: Time(context.time_of_day(context.server_state.accounts_updated_at)),
            is_system: id == context.server_state.options.system_account,
            expired: flags.is_expired,
            complete: flags.is_complete,
            jetstream_enabled: flags.has_jetstream,
            leafnode_connections: super::leaf_count(context, id),
            client_connections: totals.open.connections,
            subscriptions: totals.subscriptions as u64,
            mappings: mappings.collect(),
            exports: exports(context, id, account),
            imports: imports(context, id, account),
            jwt: token.map(|token| &*token.token),
            issuer_key: token.map(|token| &*token.claims.base.issuer),
            name_tag: account.display_name(),
            tags: token.map_or(&[], |token| &token.claims.claims.tags),
            decoded_jwt: token.and_then(|token| unverified_claims(&token.token)),
            revoked_user: revoked.collect(),
            sublist_stats: SublistStats::for_account(totals.subscriptions),
        }
    }
}

/// The configured exports, plus the system account's built-in ones.
fn exports<'a>(
    context: &'a MonitorContext,
    id: AccountId,
    account: &'a Account,
) -> Vec<ExportInfo<'a>> {
    let configured = account
        .exports
        .iter()
        .map(|export| ExportInfo::new(context, export));
    let mut exports: Vec<ExportInfo<'a>> = configured.collect();
    if id == context.server_state.options.system_account {
        let services = context.server_state.accounts.system_exports();
        exports.extend(services.map(|(subject, responses)| ExportInfo {
            subject,
            kind: "service",
            response_type: Some(response_type(responses)),
            approved_accounts: Vec::new(),
        }));
    }
    exports
}

/// The configured imports, plus the built-in ones that every account has.
fn imports<'a>(
    context: &'a MonitorContext,
    id: AccountId,
    account: &'a Account,
) -> Vec<ImportInfo<'a>> {
    let server_state = &context.server_state;
    let configured = account
        .imports
        .iter()
        .map(|import| ImportInfo::new(context, import));

    let services = server_state.accounts.system_services_of(id).into_iter();
    let services = services.map(|(subject, local_subject, share)| ImportInfo {
        subject: Cow::Owned(subject),
        account: context.account_name(server_state.options.system_account),
        to: Some(local_subject),
        local_subject,
        kind: "service",
        invalid: false,
        share,
        tracking: false,
    });
    configured.chain(services).collect()
}

fn response_type(responses: ResponseKind) -> &'static str {
    match responses {
        ResponseKind::Singleton => "Singleton",
        ResponseKind::Stream => "Streamed",
        ResponseKind::Chunked => "Chunked",
    }
}

impl<'a> ExportInfo<'a> {
    fn new(context: &'a MonitorContext, export: &'a Export) -> ExportInfo<'a> {
        let (kind, response_type) = match &export.kind {
            ExportKind::Stream => ("stream", None),
            ExportKind::Service { responses, .. } => ("service", Some(response_type(*responses))),
        };
        let approved = export.accounts.iter().flatten();
        ExportInfo {
            subject: &export.subject,
            kind,
            response_type,
            approved_accounts: approved
                .map(|account| context.account_name(*account))
                .collect(),
        }
    }
}

impl<'a> ImportInfo<'a> {
    fn new(context: &'a MonitorContext, import: &'a Import) -> ImportInfo<'a> {
        let (kind, to, share) = match &import.kind {
            ImportKind::Stream { to } => ("stream", to, false),
            ImportKind::Service { to, share } => ("service", to, *share),
        };
        let local = to.as_deref().unwrap_or(&import.subject);
        ImportInfo {
            subject: Cow::Borrowed(&import.subject),
            account: context.account_name(import.from),
            // nats-server shows `to` for services only.
            to: (kind == "service").then_some(local),
            local_subject: local,
            kind,
            invalid: false,
            share,
            tracking: false,
        }
    }
}
