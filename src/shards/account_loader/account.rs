//! Builds an account from the claims in its JWT.
//!
//! - The account gets the same values as one from a configuration file, and passes the same checks.
//! - As in nats-server, invalid parts of an account are omitted, and the rest still applies.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{self, Mappings};
use trunkline_configuration::claims::{self, Activation, Kind, ResponseType, Signed, Token};
use trunkline_configuration::config::crossings::{ExportIndex, Imports, Resolved, Wanted};
use trunkline_configuration::config::jetstream::map_default_domain;
use trunkline_configuration::config::{Jetstream, Options, shown, subjects};
use trunkline_configuration::model::{
    Account, AccountLimits, Destination, Export, ExportKind, ImportKind, JetstreamLimits, Mapping,
    MessageTrace, Permissions, RESPONSE_THRESHOLD, ResponseKind, Sampling, ServiceLatency,
    TrustedAccount,
};
use trunkline_routing::account::importable_system_services;

/// Builds one account, leaving the others unchanged.
pub(super) struct AccountBuilder<'a> {
    pub(super) id: AccountId,
    pub(super) token: &'a Arc<TrustedAccount>,
    /// All accounts by ID, and their IDs by public nkey.
    pub(super) accounts: &'a mut [Account],
    pub(super) ids: &'a HashMap<String, AccountId>,
    pub(super) crossings: &'a mut ExportIndex,
    pub(super) promised: &'a mut super::promised::ReservedStorage,
    /// In seconds since the Unix epoch.
    pub(super) now: i64,
}

/// Seconds before retrying an exporter that was not found.
const RETRY_SECONDS: i64 = 30;

impl AccountBuilder<'_> {
    /// Builds the account with its exports, but without imports.
    pub(super) fn without_imports(&mut self, options: &Options) {
        let had = self.account().jetstream;
        self.accounts[self.id.index()] = self.own();
        if self.id == options.system_account && self.account().jetstream.take().is_some() {
            self.omit(
                "JetStream",
                "Not allowed to enable JetStream on the system account",
            );
        }
        // A single server's streams have one replica, so the `R1` tier applies. In a cluster,
        // streams are spread over the servers, so this server's capacity is not the limit.
        let server = options
            .jetstream
            .as_ref()
            .filter(|_| !options.is_replicated());
        if !options.is_replicated() {
            let limits = &mut self.account().jetstream;
            *limits = limits.map(|limits| limits.of_replicas(1).unwrap_or(limits));
        }
        let wanted = self.account().jetstream;
        if let Err(why) = self.promised.change(had, wanted, server) {
            self.account().jetstream = had;
            self.omit("JetStream limits", &why);
        }
        self.add_mappings();
        if self.account().jetstream.is_some() {
            let of_domain = options
                .jetstream
                .iter()
                .flat_map(Jetstream::domain_mappings);
            self.account().mappings.extend(of_domain);
        } else if let Some(jetstream) = &options.jetstream
            && self.id == options.system_account
        {
            jetstream.map_domain_for_operators(self.account());
        }
        let joined = options.joined_domain.as_ref();
        let joined = joined.filter(|_| self.id != options.system_account);
        map_default_domain(self.account(), &options.default_js_domains, joined);
        self.crossings.reset_effort();
        self.add_exports();
        if self.id == options.system_account && !options.no_system_account {
            self.add_system_exports();
        }
    }

    /// Adds the imports. Returns the next time at which they may resolve differently.
    pub(super) fn add_imports(&mut self, imports: &mut Imports, options: &Options) -> Option<i64> {
        self.crossings.reset_effort();
        let mut resolved = Vec::new();
        let mut refused = Vec::new();
        let mut times = Vec::new();
        for import in &self.token.claims.claims.imports {
            match self.import(import, &mut times) {
                Ok(one) => resolved.push((import, one)),
                Err(why) => refused.push((import, why)),
            }
        }
        refused.extend(imports.replace(self.accounts, self.id, resolved));
        for (import, why) in refused {
            let kind = import.kind.map(|kind| kind.to_string()).unwrap_or_default();
            let subject = shown(&import.subject);
            let from = &import.account;
            self.omit(&format!("{kind} import {subject} from [{from}]"), &why);
        }
        let account = self.account();
        if let Some(jetstream) = options
            .jetstream
            .as_ref()
            .filter(|_| account.jetstream.is_none())
        {
            jetstream.map_domain_for_imports(account);
        }
        times.into_iter().filter(|time| *time > self.now).min()
    }

    fn account(&mut self) -> &mut Account {
        &mut self.accounts[self.id.index()]
    }

    /// Records that an invalid `part` of the account is ignored, for the log.
    fn omit(&mut self, what: &str, why: &str) {
        let line = format!(
            "Error adding {what} to account [{:.200}]: {why}",
            self.token.label()
        );
        self.account().omissions.push(line);
    }

    /// The account without mappings, exports and imports.
    fn own(&self) -> Account {
        let Signed { base, claims } = &self.token.claims;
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
            token: Some(Arc::clone(self.token)),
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
            stamps_sender: (self.token.claims.claims.tags.iter())
                .any(|tag| tag.eq_ignore_ascii_case("trunkline.stamp_sender")),
            ..Account::default()
        }
    }

    fn add_mappings(&mut self) {
        for mapping in mappings(&self.token.claims.claims) {
            match check_mapping(&mapping) {
                Ok(()) => self.account().mappings.push(mapping),
                Err(why) => self.omit(&format!("subject mapping {}", shown(&mapping.source)), &why),
            }
        }
    }

    fn add_exports(&mut self) {
        for claimed in &self.token.claims.claims.exports {
            let Some(kind) = export_kind(claimed) else {
                continue;
            };
            let export = Export {
                subject: claimed.subject.clone(),
                // No list of importers: activation tokens are checked per import, so a new importer
                // does not change the exporter.
                accounts: None,
                account_token_position: claimed.account_token_position,
                kind,
                allow_trace: claimed.allow_trace,
            };
            let added = if subjects::is_pattern(&claimed.subject) {
                self.crossings.add_export(self.accounts, self.id, export)
            } else {
                Err(format!("invalid subject {}", shown(&claimed.subject)))
            };
            if let Err(why) = added {
                self.omit("export", &why);
            }
        }
    }

    /// Exports the system account's implicit services, which its JWT does not list. If an export in
    /// the JWT covers one of them, that export takes precedence.
    fn add_system_exports(&mut self) {
        let kind = ImportKind::Service {
            to: None,
            share: false,
        };
        for export in importable_system_services() {
            let wanted = Wanted {
                importer: self.id,
                exporter: self.id,
                subject: &export.subject,
                prefix: None,
                kind: &kind,
                allow_trace: false,
            };
            if self.crossings.deciding(&wanted) == Ok(None)
                && let Err(why) = self.crossings.add_export(self.accounts, self.id, export)
            {
                self.omit("export", &why);
            }
        }
    }

    /// Resolves an import. Adds the times at which the result may change to `times`.
    fn import(
        &mut self,
        import: &claims::Import,
        times: &mut Vec<i64>,
    ) -> Result<Resolved, String> {
        let from = self.ids.get(&import.account);
        let found = from.and_then(|id| Some((*id, self.accounts[id.index()].token.clone()?)));
        let Some((from, exporter)) = found else {
            times.push(self.now.saturating_add(RETRY_SECONDS));
            return Err("the account is not known".to_owned());
        };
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
            importer: self.id,
            exporter: from,
            subject: import.exported_subject(),
            prefix: prefix.as_deref(),
            kind: &kind,
            allow_trace: import.allow_trace,
        };
        if let Some(place) = self.crossings.deciding(&wanted)? {
            let export = &self.accounts[from.index()].exports[place];
            let exports = &exporter.claims.claims.exports;
            let mut claimed = exports
                .iter()
                .filter(|one| one.kind == import.kind && needs_token(one));
            if let Some(claimed) = claimed.find(|claimed| claimed.subject == export.subject) {
                self.check_activation(import, &exporter, claimed, times)?;
            }
        }
        self.crossings.resolve(self.accounts, &wanted)
    }

    /// Checks the activation token that the exporter issued to the importer. The validation of the
    /// importer's claims has already checked that the token matches the import.
    fn check_activation(
        &self,
        import: &claims::Import,
        exporter: &TrustedAccount,
        export: &claims::Export,
        times: &mut Vec<i64>,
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
        times.extend([token.base.not_before, token.base.expires.saturating_add(1)]);
        let issues = token.issues(self.now);
        if issues.are_blocking() {
            return Err(format!("activation token: {issues}"));
        }
        if is_revoked(export, &token) {
            return Err("the activation token is revoked".to_owned());
        }
        Ok(())
    }
}

/// As in nats-server, an export with `account_token_position` needs no activation token.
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

/// `None` if the account may not use JetStream.
fn jetstream(limits: &claims::Limits) -> Option<JetstreamLimits> {
    if !limits.has_jetstream() {
        return None;
    }
    if limits.tiered_limits.is_empty() {
        return Some(plain_limits(&limits.jetstream));
    }
    JetstreamLimits::tiered(|replicas| {
        let tier = limits.tiered_limits.get(&format!("R{replicas}"));
        tier.map(plain_limits)
    })
}

fn plain_limits(limits: &claims::JetstreamLimits) -> JetstreamLimits {
    let unless_zero = |limit: i64| if limit > 0 { limit } else { -1 };
    JetstreamLimits {
        max_memory: limits.mem_storage,
        max_storage: limits.disk_storage,
        max_streams: limits.streams,
        max_consumers: limits.consumer,
        max_ack_pending: unless_zero(limits.max_ack_pending),
        memory_max_stream_bytes: unless_zero(limits.mem_max_stream_bytes),
        storage_max_stream_bytes: unless_zero(limits.disk_max_stream_bytes),
        max_bytes_required: limits.max_bytes_required,
        ..JetstreamLimits::default()
    }
}

fn mappings(account: &claims::Account) -> impl Iterator<Item = Mapping> {
    account.mappings.iter().map(|(source, destinations)| {
        let destinations = destinations.iter().map(|to| Destination {
            subject: to.subject.clone(),
            weight: to.weight(),
            cluster: (!to.cluster.is_empty()).then(|| to.cluster.clone()),
        });
        Mapping {
            source: source.clone(),
            destinations: destinations.collect(),
        }
    })
}

/// Checks that all mappings in an account's JWT are valid.
///
/// # Errors
/// The first mapping that would be omitted, with the reason.
pub fn check_mappings(account: &claims::Account) -> Result<(), String> {
    mappings(account).try_for_each(|mapping| {
        check_mapping(&mapping).map_err(|why| format!("mapping {}: {why}", shown(&mapping.source)))
    })
}

/// Validates a mapping. The same check runs again when the account's mappings are compiled.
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
