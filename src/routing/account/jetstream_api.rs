//! The implicit import of the JetStream API of other servers. *Control path.*
//!
//! nats-server serves the JetStream requests of all accounts in the system account. In a cluster,
//! each account with JetStream therefore imports the API from there, and its requests identify the
//! requesting client. Trunkline adds this import only on a server that stores no streams itself,
//! including a leaf node that uses its hub's JetStream. A server that stores streams handles
//! requests in their own accounts.

use super::export::{ExportId, Exports};
use super::service::{ServiceImport, ServiceImports};
use super::{Account, Accounts, ClusterRole};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::matches;
use trunkline_configuration::model::{self, ResponseKind};

const API_SUBJECT: &str = "$JS.API.>";
const ACCOUNT_INFO: &[u8] = b"$JS.API.INFO";

/// Adds the API to the exports of the system account.
pub(super) fn add_api_export(exports: &mut Exports) {
    exports.add_service(API_SUBJECT, 0, ResponseKind::Singleton);
}

impl Account {
    /// Whether this account uses another account's JetStream. As in nats-server, that is the case
    /// if it imports `$JS.API.INFO`. API requests that the account does not import then
    /// have no responder.
    pub fn imports_jetstream(&self) -> bool {
        let mut imports = self.services.iter();
        imports.any(|import| matches(import.local_pattern(), ACCOUNT_INFO))
    }
}

impl Accounts {
    /// Whether the system account exports the API.
    pub(super) fn exports_jetstream(&self) -> bool {
        self.has_routes() || self.uses_hub_jetstream
    }

    /// The import that forwards an account's JetStream requests to other servers, if it needs one
    /// in addition to its `explicit` imports.
    pub(super) fn jetstream_import(
        &self,
        id: AccountId,
        account: &model::Account,
        explicit: &ServiceImports,
    ) -> Option<ServiceImport> {
        let uses_remote_jetstream =
            self.cluster_role == ClusterRole::Plain || self.uses_hub_jetstream;
        if !uses_remote_jetstream || id == self.system || !self.has_jetstream(id, account) {
            return None;
        }
        let is_explicit = explicit.iter().any(|import| {
            import.from == self.system && import.local_pattern() == API_SUBJECT.as_bytes()
        });
        if is_explicit {
            return None;
        }

        let exports = &self.get(self.system)?.exports;
        let export = exports.any_service_for(API_SUBJECT, id, &account.name)?;
        let export = ExportId::new(self.system, export, exports);
        Some(ServiceImport::from_pattern(API_SUBJECT, export))
    }

    /// Whether an account has JetStream on the servers that store streams.
    fn has_jetstream(&self, id: AccountId, account: &model::Account) -> bool {
        if let Some(token) = &account.token {
            // Also true if the account only has limits for replicated streams.
            return token.claims.claims.limits.has_jetstream();
        }
        account.jetstream.is_some() || id == AccountId::GLOBAL && !self.has_configured_accounts()
    }

    /// Whether there is an account other than the global and system accounts.
    fn has_configured_accounts(&self) -> bool {
        self.iter().any(|(id, account)| {
            id > AccountId::SYSTEM && id != self.system && !account.model.is_removed
        })
    }
}
