//! The exports of an account, and the accounts that may import them.

use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{covers, tokens};
use trunkline_configuration::model::{
    self, Export, ExportKind, RESPONSE_THRESHOLD, ResponseKind, ServiceLatency,
};

/// The exports of one account.
#[derive(Clone, Debug, Default)]
pub(super) struct Exports {
    streams: Vec<ExportRule>,
    services: Vec<ServiceEntry>,
    /// Index of the first service added by the server. Earlier ones are configured by the operator.
    first_builtin: usize,
    /// The version of [`Accounts`](super::Accounts) in which these exports were compiled.
    version: u32,
}

/// Identifies a service export of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportId {
    pub account: AccountId,
    index: usize,
    /// The version of the exports. In another version, `index` may refer to a different export.
    version: u32,
}

/// The options of an exported service.
#[derive(Clone, Debug)]
pub struct ServiceExport {
    pub responses: ResponseKind,
    pub response_threshold: Duration,
    pub latency: Option<ServiceLatency>,
    pub allow_trace: bool,
}

#[derive(Clone, Debug)]
struct ServiceEntry {
    rule: ExportRule,
    options: ServiceExport,
}

/// A pattern, and the accounts that may import it.
#[derive(Clone, Debug)]
struct ExportRule {
    subject: String,
    /// `None` means all accounts.
    accounts: Option<Vec<AccountId>>,
    /// The 1-based position of the token that must equal the importing account's name, or 0 for
    /// none.
    account_token_position: usize,
}

impl Exports {
    pub(super) fn new(account: &model::Account, version: u32) -> Exports {
        let mut exports = Exports {
            version,
            ..Exports::default()
        };

        for export in &account.exports {
            let rule = ExportRule::new(export);
            match &export.kind {
                ExportKind::Stream => exports.streams.push(rule),
                ExportKind::Service {
                    responses,
                    response_threshold,
                    latency,
                } => {
                    let options = ServiceExport {
                        responses: *responses,
                        response_threshold: *response_threshold,
                        latency: latency.clone(),
                        allow_trace: export.allow_trace,
                    };
                    exports.services.push(ServiceEntry { rule, options });
                }
            }
        }

        exports.first_builtin = exports.services.len();
        exports
    }

    /// Whether an account may import this subject as a stream.
    pub(super) fn allows_stream_import(
        &self,
        subject: &str,
        importer: AccountId,
        importer_name: &str,
    ) -> bool {
        let rule = find_rule(self.streams.iter(), subject);
        rule.is_some_and(|(_, rule)| rule.allows(subject, importer, importer_name))
    }

    /// Finds the export that allows `importer` to import this service. Considers only exports
    /// configured by the operator.
    pub(super) fn service_for(
        &self,
        subject: &str,
        importer: AccountId,
        importer_name: &str,
    ) -> Option<usize> {
        let configured = &self.services[..self.first_builtin];
        find_allowed_service(configured, subject, importer, importer_name)
    }

    /// Like [`Exports::service_for`], but also considers exports added by the server.
    pub(super) fn any_service_for(
        &self,
        subject: &str,
        importer: AccountId,
        importer_name: &str,
    ) -> Option<usize> {
        find_allowed_service(&self.services, subject, importer, importer_name)
    }

    /// Exports a service to all accounts, unless an export covers it already. Returns the index of
    /// the export.
    pub(super) fn add_service(
        &mut self,
        subject: &str,
        account_token_position: usize,
        responses: ResponseKind,
    ) -> usize {
        if let Some((index, _)) = find_rule(self.services.iter().map(|entry| &entry.rule), subject)
        {
            return index;
        }

        let rule = ExportRule {
            subject: subject.to_owned(),
            accounts: None,
            account_token_position,
        };
        let options = ServiceExport {
            responses,
            response_threshold: RESPONSE_THRESHOLD,
            latency: None,
            allow_trace: false,
        };
        self.services.push(ServiceEntry { rule, options });
        self.services.len() - 1
    }

    /// Whether the server has added a service with exactly this subject.
    pub(super) fn has_builtin(&self, subject: &str) -> bool {
        let added = &self.services[self.first_builtin..];
        added.iter().any(|entry| entry.rule.subject == subject)
    }

    /// Looks up a service export. Returns `None` if the exports have changed since `id` was
    /// created.
    pub(super) fn service(&self, id: ExportId) -> Option<&ServiceExport> {
        if id.version != self.version {
            return None;
        }
        self.services.get(id.index).map(|entry| &entry.options)
    }
}

impl ExportId {
    /// A pseudo export for an account's JetStream, which a leaf node can use without a real export.
    pub fn for_jetstream(account: AccountId) -> ExportId {
        ExportId {
            account,
            index: usize::MAX,
            version: 0,
        }
    }

    pub(super) fn new(account: AccountId, index: usize, exports: &Exports) -> ExportId {
        ExportId {
            account,
            index,
            version: exports.version,
        }
    }

    #[cfg(test)]
    pub(crate) fn first_of(account: AccountId) -> ExportId {
        ExportId::new(account, 0, &Exports::default())
    }
}

impl ExportRule {
    fn new(export: &Export) -> ExportRule {
        ExportRule {
            subject: export.subject.clone(),
            accounts: export.accounts.clone().filter(|list| !list.is_empty()),
            account_token_position: export.account_token_position,
        }
    }

    fn allows(&self, subject: &str, importer: AccountId, importer_name: &str) -> bool {
        if let Some(token_index) = self.account_token_position.checked_sub(1) {
            // Reject an import that just repeats the export's subject, because it has a wildcard in
            // place of the account name.
            let token = tokens(subject.as_bytes()).nth(token_index);
            return subject != self.subject && token == Some(importer_name.as_bytes());
        }

        let accounts = self.accounts.as_ref();
        accounts.is_none_or(|accounts| accounts.contains(&importer))
    }
}

fn find_allowed_service(
    services: &[ServiceEntry],
    subject: &str,
    importer: AccountId,
    importer_name: &str,
) -> Option<usize> {
    let (index, rule) = find_rule(services.iter().map(|entry| &entry.rule), subject)?;
    rule.allows(subject, importer, importer_name)
        .then_some(index)
}

/// Finds the rule with exactly this subject, or else the first rule that covers it.
fn find_rule<'a>(
    rules: impl Iterator<Item = &'a ExportRule> + Clone,
    subject: &str,
) -> Option<(usize, &'a ExportRule)> {
    let mut rules = rules.enumerate();
    let exact = rules.clone().find(|(_, rule)| rule.subject == subject);
    exact.or_else(|| rules.find(|(_, rule)| covers(rule.subject.as_bytes(), subject.as_bytes())))
}
