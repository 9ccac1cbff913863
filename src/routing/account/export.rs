//! The exports of an account, and the accounts that may import them.

use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{covers, tokens};
use trunkline_configuration::model::{self, Export, ExportKind, ResponseKind, ServiceLatency};

/// The exports of one account.
#[derive(Clone, Debug, Default)]
pub(super) struct Exports {
    streams: Vec<Offer>,
    services: Vec<(Offer, ServiceExport)>,
    /// Index of the first service added by the server. Earlier ones are configured by the operator.
    added_from: usize,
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

/// A pattern, and the accounts that may import it.
#[derive(Clone, Debug)]
struct Offer {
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
            let offer = Offer::new(export);
            match &export.kind {
                ExportKind::Stream => exports.streams.push(offer),
                ExportKind::Service {
                    responses,
                    response_threshold,
                    latency,
                } => {
                    let service = ServiceExport {
                        responses: *responses,
                        response_threshold: *response_threshold,
                        latency: latency.clone(),
                        allow_trace: export.allow_trace,
                    };
                    exports.services.push((offer, service));
                }
            }
        }
        exports.added_from = exports.services.len();
        exports
    }

    /// Whether an account may import this subject as a stream.
    pub(super) fn stream_is_for(&self, subject: &str, importer: AccountId, name: &str) -> bool {
        let offer = nearest(self.streams.iter(), subject);
        offer.is_some_and(|(_, offer)| offer.is_for(subject, importer, name))
    }

    /// Finds the export that allows `importer` to import this service. Considers only exports
    /// configured by the operator.
    pub(super) fn service_for(
        &self,
        subject: &str,
        importer: AccountId,
        name: &str,
    ) -> Option<usize> {
        let configured = &self.services[..self.added_from];
        offered(configured, subject, importer, name)
    }

    /// Like [`Exports::service_for`], but also considers exports added by the server.
    pub(super) fn any_service_for(
        &self,
        subject: &str,
        importer: AccountId,
        name: &str,
    ) -> Option<usize> {
        offered(&self.services, subject, importer, name)
    }

    /// Exports a service to all accounts, unless an export covers it already. Returns the index of
    /// the export.
    pub(super) fn add_service(
        &mut self,
        subject: &str,
        account_token_position: usize,
        service: ServiceExport,
    ) -> usize {
        if let Some((index, _)) = nearest(self.services.iter().map(|(offer, _)| offer), subject) {
            return index;
        }
        let offer = Offer {
            subject: subject.to_owned(),
            accounts: None,
            account_token_position,
        };
        self.services.push((offer, service));
        self.services.len() - 1
    }

    /// Whether the server has added a service with exactly this subject.
    pub(super) fn has_added(&self, subject: &str) -> bool {
        let mut added = self.services[self.added_from..].iter();
        added.any(|(offer, _)| offer.subject == subject)
    }

    /// Looks up a service export. Returns `None` if the exports have changed since `id` was
    /// created.
    pub(super) fn service(&self, id: ExportId) -> Option<&ServiceExport> {
        let service = self.services.get(id.index);
        service
            .filter(|_| id.version == self.version)
            .map(|(_, service)| service)
    }
}

impl ExportId {
    /// A pseudo export for an account's JetStream, which a leaf node can use without a real export.
    pub fn of_jetstream(account: AccountId) -> ExportId {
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

impl Offer {
    fn new(export: &Export) -> Offer {
        Offer {
            subject: export.subject.clone(),
            accounts: export.accounts.clone().filter(|list| !list.is_empty()),
            account_token_position: export.account_token_position,
        }
    }

    fn is_for(&self, subject: &str, importer: AccountId, name: &str) -> bool {
        if let Some(before) = self.account_token_position.checked_sub(1) {
            // Reject an import that just repeats the export's subject, because it has a wildcard in
            // place of the account name.
            let token = tokens(subject.as_bytes()).nth(before);
            return subject != self.subject && token == Some(name.as_bytes());
        }
        let accounts = self.accounts.as_ref();
        accounts.is_none_or(|accounts| accounts.contains(&importer))
    }
}

fn offered(
    services: &[(Offer, ServiceExport)],
    subject: &str,
    importer: AccountId,
    name: &str,
) -> Option<usize> {
    let (index, offer) = nearest(services.iter().map(|(offer, _)| offer), subject)?;
    offer.is_for(subject, importer, name).then_some(index)
}

/// Finds the rule with exactly this subject, or else the first rule that covers it.
fn nearest<'a>(
    offers: impl Iterator<Item = &'a Offer> + Clone,
    subject: &str,
) -> Option<(usize, &'a Offer)> {
    let exact = offers
        .clone()
        .enumerate()
        .find(|(_, offer)| offer.subject == subject);
    exact.or_else(|| {
        let covers = |offer: &Offer| covers(offer.subject.as_bytes(), subject.as_bytes());
        offers.enumerate().find(|(_, offer)| covers(offer))
    })
}
