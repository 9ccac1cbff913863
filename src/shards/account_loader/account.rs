//! Builds an account from the claims in its JWT.
//!
//! - The account gets the same values as one from a configuration file, and passes the same checks.
//! - As in nats-server, invalid parts of an account are omitted, and the rest still applies.
//!
//! A JWT with a malformed subject or a value of the wrong type is rejected whole, as is a push with
//! an invalid mapping. A conflicting or unauthorized export or import is only skipped and logged.
//!
//! The JetStream tiers `R1` to `R5` apply by replica count. Streams without a tier stay readable.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{self, Mappings};
use trunkline_configuration::claims::{self, Activation, Kind, ResponseType, Signed, Token};
use trunkline_configuration::config::crossings::{
    ExportIndex, ImportRequest, Imports, ResolvedImport,
};
use trunkline_configuration::config::jetstream::map_default_domain;
use trunkline_configuration::config::{Options, quote_value, subjects};
use trunkline_configuration::model::{
    Account, AccountFunctions, AccountLimits, Destination, Export, ExportKind, ImportKind,
    JetstreamLimits, Mapping, MessageTrace, Permissions, RESPONSE_THRESHOLD, ResponseKind,
    Sampling, ServiceLatency, TrustedAccount,
};
use trunkline_routing::account::importable_system_services;

/// Builds one account, leaving the others unchanged.
pub(super) struct AccountBuilder<'a> {
    pub(super) id: AccountId,
    pub(super) token: &'a Arc<TrustedAccount>,
    /// All accounts by ID, and their IDs by public nkey.
    pub(super) accounts: &'a mut [Account],
    pub(super) ids: &'a HashMap<String, AccountId>,
    pub(super) export_index: &'a mut ExportIndex,
    pub(super) imports: &'a mut Imports,
    pub(super) reserved: &'a mut super::reserved_storage::ReservedStorage,
    /// In seconds since the Unix epoch.
    pub(super) now: i64,
}

/// Seconds before retrying an exporter that was not found.
const RETRY_SECONDS: i64 = 30;

impl AccountBuilder<'_> {
    /// Builds the account with its exports, but without imports.
    pub(super) fn build_without_imports(&mut self, options: &Options) {
        let old_limits = self.account().jetstream;
        self.accounts[self.id.index()] = self.base_account();
        if self.id == options.system_account && self.account().jetstream.take().is_some() {
            let reason = "Not allowed to enable JetStream on the system account";
            self.omit("JetStream", reason);
        }
        self.reserve_storage(old_limits, options);

        self.add_mappings();
        self.add_domain_mappings(options);

        self.export_index.reset_budget();
        self.add_exports();
        if self.id == options.system_account && !options.no_system_account {
            self.add_system_exports();
        }
    }

    /// Reserves the storage of the account's JetStream limits, or restores `old_limits` if the
    /// server lacks the capacity.
    fn reserve_storage(&mut self, old_limits: Option<JetstreamLimits>, options: &Options) {
        // A single server's streams have one replica, so the `R1` tier applies. In a cluster,
        // streams are spread over the servers, so this server's capacity is not the limit.
        let mut capacity = None;
        if !options.is_replicated() {
            capacity = options.jetstream.as_ref();
            let limits = &mut self.account().jetstream;
            *limits = limits.map(|limits| limits.for_replicas(1).unwrap_or(limits));
        }

        let new_limits = self.account().jetstream;
        if let Err(reason) = self.reserved.update(old_limits, new_limits, capacity) {
            self.account().jetstream = old_limits;
            self.omit("JetStream limits", &reason);
        }
    }

    /// Adds the mappings that the server's JetStream domain and its default domains imply.
    fn add_domain_mappings(&mut self, options: &Options) {
        let is_system_account = self.id == options.system_account;
        let account = self.account();
        if let Some(jetstream) = &options.jetstream {
            if account.jetstream.is_some() {
                account.mappings.extend(jetstream.domain_mappings());
            } else if is_system_account {
                jetstream.map_domain_for_operators(account);
            }
        }

        let joined = if is_system_account {
            None
        } else {
            options.joined_domain.as_ref()
        };
        map_default_domain(account, &options.default_js_domains, joined);
    }

    /// Adds the imports. Returns the next time at which they may resolve differently.
    pub(super) fn add_imports(&mut self, options: &Options) -> Option<i64> {
        self.export_index.reset_budget();
        let mut resolved = Vec::new();
        let mut rejected = Vec::new();
        let mut retry_times = Vec::new();
        for import in &self.token.claims.claims.imports {
            match self.resolve_import(import, &mut retry_times) {
                Ok(entry) => resolved.push((import, entry)),
                Err(reason) => rejected.push((import, reason)),
            }
        }

        rejected.extend(self.imports.replace(self.accounts, self.id, resolved));
        for (import, reason) in rejected {
            let kind = import.kind.map(|kind| kind.to_string()).unwrap_or_default();
            let subject = quote_value(&import.subject);
            let from = &import.account;
            self.omit(&format!("{kind} import {subject} from [{from}]"), &reason);
        }

        let account = self.account();
        if account.jetstream.is_none()
            && let Some(jetstream) = &options.jetstream
        {
            jetstream.map_domain_for_imports(account);
        }

        retry_times
            .into_iter()
            .filter(|time| *time > self.now)
            .min()
    }

    fn account(&mut self) -> &mut Account {
        &mut self.accounts[self.id.index()]
    }

    /// Records that an invalid `part` of the account is ignored, for the log.
    fn omit(&mut self, part: &str, reason: &str) {
        let line = format!(
            "Error adding {part} to account [{:.200}]: {reason}",
            self.token.label()
        );
        self.account().ignored_settings.push(line);
    }

    /// The account without mappings, exports and imports.
    fn base_account(&self) -> Account {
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
            default_permissions: Permissions::from_claims(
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
            stamps_sender: claims
                .tags
                .iter()
                .any(|tag| tag.eq_ignore_ascii_case("trunkline.stamp_sender")),
            ..Account::default()
        }
    }

    fn add_mappings(&mut self) {
        for mapping in mappings(&self.token.claims.claims) {
            let source = quote_value(&mapping.source);
            match resolve_mapping(mapping, &self.token.claims.base.subject) {
                Ok(mapping) => self.account().mappings.push(mapping),
                Err(reason) => self.omit(&format!("subject mapping {source}"), &reason),
            }
        }
    }

    fn add_exports(&mut self) {
        for claimed in &self.token.claims.claims.exports {
            let Some(kind) = export_kind(claimed) else {
                continue;
            };
            let functions = AccountFunctions::of_account(&self.token.claims.base.subject);
            let subject = match functions.resolve(&claimed.subject) {
                Ok(subject) => subject,
                Err(reason) => {
                    self.omit("export", &reason);
                    continue;
                }
            };

            let export = Export {
                subject,
                // No list of importers: activation tokens are checked per import, so a new importer
                // does not change the exporter.
                accounts: None,
                account_token_position: claimed.account_token_position,
                kind,
                allow_trace: claimed.allow_trace,
            };

            let added = if subjects::is_pattern(&export.subject) {
                self.export_index.add_export(self.accounts, self.id, export)
            } else {
                Err(format!("invalid subject {}", quote_value(&claimed.subject)))
            };
            if let Err(reason) = added {
                self.omit("export", &reason);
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
            let request = ImportRequest {
                importer: self.id,
                exporter: self.id,
                subject: &export.subject,
                prefix: None,
                kind: &kind,
                allow_trace: false,
            };
            if self.export_index.find_export(&request) == Ok(None)
                && let Err(reason) = self.export_index.add_export(self.accounts, self.id, export)
            {
                self.omit("export", &reason);
            }
        }
    }

    /// Resolves an import. Adds the times at which the result may change to `retry_times`.
    fn resolve_import(
        &mut self,
        import: &claims::Import,
        retry_times: &mut Vec<i64>,
    ) -> Result<ResolvedImport, String> {
        let from = self.ids.get(&import.account);
        let found = from.and_then(|id| Some((*id, self.accounts[id.index()].token.clone()?)));
        let Some((from, exporter)) = found else {
            retry_times.push(self.now.saturating_add(RETRY_SECONDS));
            return Err("the account is not known".to_owned());
        };

        let text = |text: &String| (!text.is_empty()).then(|| text.clone());
        let local_subject = text(&import.local_subject);
        let (mut kind, mut prefix) = match import.kind {
            Some(Kind::Stream) => {
                let prefix = if local_subject.is_none() {
                    text(&import.to)
                } else {
                    None
                };
                (ImportKind::Stream { to: local_subject }, prefix)
            }
            Some(Kind::Service) => {
                let kind = ImportKind::Service {
                    to: local_subject.or_else(|| Some(import.subject.clone())),
                    share: import.share,
                };
                (kind, None)
            }
            None => return Err("it is neither a stream nor a service".to_owned()),
        };

        let functions = AccountFunctions {
            exporter: Some(&import.account),
            ..AccountFunctions::of_account(&self.token.claims.base.subject)
        };
        let mut subject = import.exported_subject().to_owned();
        functions.resolve_import(&mut subject, &mut prefix, &mut kind)?;

        let request = ImportRequest {
            importer: self.id,
            exporter: from,
            subject: &subject,
            prefix: prefix.as_deref(),
            kind: &kind,
            allow_trace: import.allow_trace,
        };
        if let Some(index) = self.export_index.find_export(&request)? {
            let export = &self.accounts[from.index()].exports[index];
            let functions = AccountFunctions::of_account(&import.account);
            // Find the export in the exporter's JWT, which says whether it needs a token.
            let claimed = exporter.claims.claims.exports.iter().find(|claimed| {
                claimed.kind == import.kind
                    && needs_token(claimed)
                    && functions.resolve(&claimed.subject).as_ref() == Ok(&export.subject)
            });
            if let Some(claimed) = claimed {
                self.check_activation(import, &exporter, claimed, retry_times)?;
            }
        }

        self.export_index.resolve(self.accounts, &request)
    }

    /// Checks the activation token that the exporter issued to the importer. The validation of the
    /// importer's claims has already checked that the token matches the import.
    fn check_activation(
        &self,
        import: &claims::Import,
        exporter: &TrustedAccount,
        export: &claims::Export,
        retry_times: &mut Vec<i64>,
    ) -> Result<(), String> {
        if import.token.is_empty() {
            return Err("it needs an activation token".to_owned());
        }

        let token = Token::activation(&import.token).map_err(|error| error.to_string())?;
        let is_signed = token.exporter() == exporter.claims.base.subject
            && (token.claims.issuer_account.is_empty() || exporter.is_signer(&token.base.issuer));
        if !is_signed {
            return Err("the exporting account has not signed the activation token".to_owned());
        }

        retry_times.extend([token.base.not_before, token.base.expires.saturating_add(1)]);
        let issues = token.issues(self.now);
        if issues.has_blocking() {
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
    ["*", token.base.subject.as_str()]
        .into_iter()
        .filter_map(|key| export.revocations.get(key))
        .any(|revoked_at| *revoked_at >= token.base.issued_at)
}

fn export_kind(export: &claims::Export) -> Option<ExportKind> {
    if export.kind? == Kind::Stream {
        return Some(ExportKind::Stream);
    }
    let threshold = u64::try_from(export.response_threshold).unwrap_or(0);
    let latency = export.service_latency.as_ref();
    Some(ExportKind::Service {
        responses: match export.parsed_response_type()? {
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
        return Some(untiered_limits(&limits.jetstream));
    }
    JetstreamLimits::tiered(|replicas| {
        let tier = limits.tiered_limits.get(&format!("R{replicas}"));
        tier.map(untiered_limits)
    })
}

fn untiered_limits(limits: &claims::JetstreamLimits) -> JetstreamLimits {
    let or_unlimited = |limit: i64| if limit > 0 { limit } else { -1 };
    JetstreamLimits {
        max_memory: limits.mem_storage,
        max_storage: limits.disk_storage,
        max_streams: limits.streams,
        max_consumers: limits.consumer,
        max_ack_pending: or_unlimited(limits.max_ack_pending),
        memory_max_stream_bytes: or_unlimited(limits.mem_max_stream_bytes),
        storage_max_stream_bytes: or_unlimited(limits.disk_max_stream_bytes),
        max_bytes_required: limits.max_bytes_required,
        ..JetstreamLimits::default()
    }
}

fn mappings(account: &claims::Account) -> impl Iterator<Item = Mapping> {
    account.mappings.iter().map(|(source, destinations)| {
        let destinations = destinations.iter().map(|destination| Destination {
            subject: destination.subject.clone(),
            weight: destination.weight(),
            cluster: (!destination.cluster.is_empty()).then(|| destination.cluster.clone()),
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
        let source = quote_value(&mapping.source);
        // Each name resolves to one token, so any will do.
        let resolved = resolve_mapping(mapping, "account");
        resolved
            .map(drop)
            .map_err(|reason| format!("mapping {source}: {reason}"))
    })
}

/// Resolves a mapping's account functions, and validates it. The same check runs again when the
/// account's mappings are compiled.
fn resolve_mapping(mapping: Mapping, account: &str) -> Result<Mapping, String> {
    let mapping = AccountFunctions::of_account(account).resolve_mapping(mapping)?;
    let destinations: Vec<_> = mapping
        .destinations
        .iter()
        .map(|destination| subject::Destination {
            subject: &destination.subject,
            weight: destination.weight,
            cluster: destination.cluster.as_deref(),
        })
        .collect();

    let added = Mappings::default().add(&mapping.source, &destinations, None);
    added.map_err(|error| error.to_string())?;
    Ok(mapping)
}
