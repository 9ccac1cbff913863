//! Resolves the file's exports and imports once all accounts are known, and stores them in the
//! accounts. The checks are in `config::crossings`.
//!
//! *Control path.* No I/O.

use super::{Reader, exports, imports};
use crate::config::crossings::{ExportIndex, Resolved, Wanted, add_imports, what};
use crate::config::shown;
use crate::model::{Export, ExportKind};
use trunkline_base::ids::AccountId;

impl Reader<'_> {
    /// Checks the exports and imports of the file, and stores them.
    pub(super) fn resolve_exports_and_imports(&mut self) {
        let mut defined = std::mem::take(&mut self.gathered.defined);
        let mut crossings = ExportIndex::new(!self.draft.options.no_system_account);
        for account in &mut defined {
            for written in std::mem::take(&mut account.exports) {
                self.resolve_export(account.id, &written, &mut crossings);
            }
        }
        let mut resolved = Vec::new();
        for account in &mut defined {
            for written in std::mem::take(&mut account.imports) {
                let import = self.resolve_import(account.id, &written, &mut crossings);
                resolved.extend(import.map(|import| (written, import)));
            }
        }
        self.gathered.defined = defined;
        for (written, reason) in add_imports(&mut self.gathered.accounts, resolved) {
            self.import_error(&written, &reason);
        }
    }

    fn resolve_export(
        &mut self,
        account: AccountId,
        written: &exports::Written,
        crossings: &mut ExportIndex,
    ) {
        let Some(accounts) = self.allowed_accounts(written) else {
            return;
        };
        let export = Export {
            subject: written.subject.clone(),
            accounts,
            account_token_position: written.account_token_position,
            kind: written.kind.clone(),
            allow_trace: written.allow_trace,
        };
        if let Err(reason) = crossings.add_export(&mut self.gathered.accounts, account, export) {
            self.fault(written.position, reason);
        }
    }

    /// Resolves the accounts that may use an export. The outer `None` means that one of them does
    /// not exist, and the inner `None` that the export is public.
    fn allowed_accounts(&mut self, written: &exports::Written) -> Option<Option<Vec<AccountId>>> {
        let Some(names) = &written.accounts else {
            return Some(None);
        };
        let is_stream = written.kind == ExportKind::Stream;
        let what = if is_stream { "stream" } else { "service" };
        let mut accounts = Vec::with_capacity(names.len());
        for name in names {
            match self.gathered.find(&name.value) {
                Some(id) => accounts.push(id),
                None => {
                    let name_shown = shown(&name.value);
                    let reason = format!("{name_shown} account not defined for {what} export");
                    self.fault(name.position, reason);
                }
            }
        }
        (accounts.len() == names.len()).then_some(Some(accounts))
    }

    fn resolve_import(
        &mut self,
        importer: AccountId,
        written: &imports::Written,
        crossings: &mut ExportIndex,
    ) -> Option<Resolved> {
        let Some(exporter) = self.gathered.find(&written.from) else {
            let name = shown(&written.from);
            let what = what(&written.kind);
            let reason = format!("{name} account not defined for {what} import");
            self.fault(written.position, reason);
            return None;
        };
        let wanted = Wanted {
            importer,
            exporter,
            subject: &written.subject,
            prefix: written.prefix.as_deref(),
            kind: &written.kind,
            allow_trace: written.allow_trace,
        };
        match crossings.resolve(&self.gathered.accounts, &wanted) {
            Ok(resolved) => Some(resolved),
            Err(reason) => {
                self.import_error(written, &reason);
                None
            }
        }
    }

    fn import_error(&mut self, written: &imports::Written, reason: &str) {
        let what = what(&written.kind);
        let subject = shown(&written.subject);
        let reason = format!("Error adding {what} import {subject}: {reason}");
        self.fault(written.position, reason);
    }
}
