//! Services that every account may use without configuration. The system account exports them, and
//! all accounts import them. nats-server does the same in `addSystemAccountExports` and
//! `registerSystemImports`.
//!
//! In operator mode, an account needs no export to import its own `CONNZ` and `STATZ`, `USER.INFO`,
//! and `$SYS.DEBUG.SUBSCRIBERS`.
//!
//! Invariants
//! - An import or export configured by the operator overrides the built-in one.
//! - An account can only query itself, because the server inserts the account's name into the
//!   subject.
//! - All accounts share one list of imports, which is only searched for subjects that start with
//!   `$`.

use super::export::{ExportId, Exports};
use super::service::ServiceImport;
use super::{Account, Accounts};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::{self, RESPONSE_THRESHOLD, ResponseKind};

/// The imports shared by all accounts. They are numbered from [`FIRST_IMPORT_NUMBER`], above any of
/// an account's own imports.
#[derive(Debug)]
pub(super) struct SystemServices(Vec<SharedImport>);

/// The import of one of a service's `local_subjects`.
#[derive(Debug)]
struct SharedImport {
    service: &'static Service,
    local_subject: &'static str,
    import: ServiceImport,
}

/// A service of the system account.
#[derive(Debug)]
struct Service {
    /// The subject in the system account, with a wildcard for the requesting account's name.
    export_subject: &'static str,
    responses: ResponseKind,
    /// The 1-based token position of the wildcard. 0 if the export does not check the name.
    account_token_position: usize,
    /// The subjects in the importing accounts. Empty if the operator must configure the import.
    local_subjects: &'static [&'static str],
    /// Whether the requesting client's identity is shared with the service.
    share: bool,
}

impl Service {
    /// Whether `/accountz` lists the service.
    fn is_listed(&self) -> bool {
        !matches!(self.local_subjects, [SILENCE | HISTORY | LIST])
    }
}

static SERVICES: [Service; 8] = [
    Service {
        export_subject: "$SYS.REQ.ACCOUNT.*.CONNZ",
        responses: ResponseKind::Stream,
        account_token_position: 4,
        local_subjects: &["$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.SERVER.PING.CONNZ"],
        share: false,
    },
    Service {
        export_subject: "$SYS.REQ.ACCOUNT.*.STATZ",
        responses: ResponseKind::Stream,
        account_token_position: 4,
        local_subjects: &["$SYS.REQ.ACCOUNT.PING.STATZ"],
        share: false,
    },
    Service {
        export_subject: "$SYS.DEBUG.SUBSCRIBERS",
        responses: ResponseKind::Singleton,
        account_token_position: 0,
        local_subjects: &[],
        share: false,
    },
    Service {
        export_subject: "$SYS.REQ.USER.*.INFO",
        responses: ResponseKind::Singleton,
        account_token_position: 0,
        local_subjects: &[USER_INFO],
        share: true,
    },
    // A Trunkline extension, only available in a cluster.
    Service {
        export_subject: "$SYS.REQ.FLUSH.*",
        responses: ResponseKind::Singleton,
        account_token_position: 0,
        local_subjects: &[FLUSH],
        share: true,
    },
    // The rest are Trunkline extensions. `/accountz` omits them, to match nats-server's output.
    Service {
        export_subject: "$SYS.REQ.SILENCE.*",
        responses: ResponseKind::Singleton,
        account_token_position: 4,
        local_subjects: &[SILENCE],
        share: true,
    },
    Service {
        export_subject: "$SYS.REQ.HISTORY.*",
        responses: ResponseKind::Singleton,
        account_token_position: 4,
        local_subjects: &[HISTORY],
        share: true,
    },
    Service {
        export_subject: "$SYS.REQ.LIST.*",
        responses: ResponseKind::Singleton,
        account_token_position: 4,
        local_subjects: &[LIST],
        share: true,
    },
];
/// This subject and the next four are the only ones that the system account itself imports.
const FLUSH: &str = "$TRUNKLINE.FLUSH";
pub const SILENCE: &str = "$TRUNKLINE.SILENCE";
pub const HISTORY: &str = "$TRUNKLINE.HISTORY";
pub const LIST: &str = "$TRUNKLINE.LIST";
const USER_INFO: &str = "$SYS.REQ.USER.INFO";
/// The common prefix of all subjects in the importing accounts.
const LOCAL_SUBJECT_PREFIX: &[u8] = b"$";
/// The number of the first import.
const FIRST_IMPORT_NUMBER: usize = 1 << 32;

impl SystemServices {
    /// Adds the services to the exports of the system account.
    pub(super) fn new(
        system: AccountId,
        exports: &mut Exports,
        is_clustered: bool,
    ) -> SystemServices {
        let mut imports = Vec::new();
        for service in &SERVICES {
            if !is_clustered && service.local_subjects == [FLUSH] {
                continue;
            }

            let subject = service.export_subject;
            let index =
                exports.add_service(subject, service.account_token_position, service.responses);
            let export = ExportId::new(system, index, exports);
            for &local_subject in service.local_subjects {
                imports.push(SharedImport {
                    service,
                    local_subject,
                    import: ServiceImport::shared(local_subject, subject, service.share, export),
                });
            }
        }
        SystemServices(imports)
    }
}

impl Accounts {
    /// Enables the services, for a server that has a system account.
    #[must_use]
    pub fn with_system_services(mut self) -> Accounts {
        let system = self.system;
        let is_clustered = self.has_routes();
        if self.system_services.is_none()
            && let Some(exporter) = self.accounts.get_mut(system.index())
        {
            let exports = Arc::make_mut(&mut exporter.exports);
            let services = SystemServices::new(system, exports, is_clustered);
            self.system_services = Some(Arc::new(services));
        }
        self
    }

    /// The imports shared by all accounts.
    fn system_imports(&self) -> &[SharedImport] {
        let services = self.system_services.as_ref();
        services.map_or(&[], |services| &services.0)
    }

    /// Calls `on_match` for each service import of `account` that matches `subject`, with the
    /// number of the import and the subject in the exporting account.
    pub fn services_for(
        &self,
        account: AccountId,
        subject: &[u8],
        on_match: &mut impl FnMut(usize, &[u8]),
    ) {
        let Some(requester) = self.get(account) else {
            return;
        };
        requester.services.for_each_match(subject, on_match);

        if !subject.starts_with(LOCAL_SUBJECT_PREFIX) {
            return;
        }
        for (index, shared) in self.system_imports().iter().enumerate() {
            if shared.local_subject.as_bytes() == subject
                && let Some(target) = self.system_subject(account, requester, shared)
            {
                on_match(FIRST_IMPORT_NUMBER + index, target.as_bytes());
            }
        }
    }

    /// The service import of an account with this number.
    pub fn service(&self, account: AccountId, number: usize) -> Option<&ServiceImport> {
        match number.checked_sub(FIRST_IMPORT_NUMBER) {
            None => self.get(account)?.services.get(number),
            Some(index) => Some(&self.system_imports().get(index)?.import),
        }
    }

    /// Lists the services that an account may use without configuration, for `/accountz`. Each
    /// entry has the subject in the system account, the subject in the account, and whether the
    /// client's identity is shared.
    pub fn system_services_of(&self, account: AccountId) -> Vec<(String, &'static str, bool)> {
        let Some(requester) = self.get(account) else {
            return Vec::new();
        };

        let mut entries = Vec::new();
        for shared in self.system_imports() {
            if shared.service.is_listed()
                && let Some(target) = self.system_subject(account, requester, shared)
            {
                entries.push((target, shared.local_subject, shared.service.share));
            }
        }
        entries
    }

    /// Lists the services that the server added to the system account's exports, with their
    /// response kinds.
    pub fn system_exports(&self) -> impl Iterator<Item = (&'static str, ResponseKind)> {
        let system = self.get(self.system);
        SERVICES.iter().filter_map(move |service| {
            let is_exported =
                system?.exports.has_builtin(service.export_subject) && service.is_listed();
            is_exported.then_some((service.export_subject, service.responses))
        })
    }

    /// The subject in the system account for a request from `requester`. Returns `None` if the
    /// account may not use the service, has its own import with that subject, or has a name that is
    /// not a valid token.
    fn system_subject(
        &self,
        account: AccountId,
        requester: &Account,
        shared: &SharedImport,
    ) -> Option<String> {
        let is_imported = account != self.system
            || matches!(
                shared.local_subject,
                USER_INFO | FLUSH | SILENCE | HISTORY | LIST
            );
        if !is_imported
            || requester
                .services
                .has_literal(shared.local_subject.as_bytes())
            || !is_literal_token(&requester.name)
        {
            return None;
        }

        // An export configured by the operator may cover the subject and restrict it to certain
        // accounts.
        let subject = shared
            .service
            .export_subject
            .replacen('*', &requester.name, 1);
        let exports = &self.get(self.system)?.exports;
        let index = exports.any_service_for(&subject, account, &requester.name)?;
        (ExportId::new(self.system, index, exports) == shared.import.export).then_some(subject)
    }
}

/// The services that an account may also import under a subject of its own choice.
pub fn importable_system_services() -> impl Iterator<Item = model::Export> {
    let importable = SERVICES
        .iter()
        .filter(|service| !matches!(service.local_subjects, [FLUSH | SILENCE | HISTORY | LIST]));
    importable.map(|service| model::Export {
        subject: service.export_subject.to_owned(),
        accounts: None,
        account_token_position: service.account_token_position,
        kind: model::ExportKind::Service {
            responses: service.responses,
            response_threshold: RESPONSE_THRESHOLD,
            latency: None,
        },
        allow_trace: false,
    })
}

fn is_literal_token(name: &str) -> bool {
    let is_plain = !name.contains(|c: char| c == '.' || c.is_whitespace());
    is_plain && Pattern::new(name.as_bytes()).is_some_and(Pattern::is_literal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::model::{Export, ExportKind, Import, ImportKind};

    fn compiled(names: &[&str], change: impl FnOnce(&mut Vec<model::Account>)) -> Accounts {
        let mut list = model::builtin_accounts();
        list.extend(names.iter().map(|name| model::Account {
            name: (*name).to_owned(),
            ..model::Account::default()
        }));
        change(&mut list);
        let accounts = Accounts::compile(&list, AccountId::SYSTEM).expect("valid");
        accounts.with_system_services()
    }

    fn target(accounts: &Accounts, account: u32, subject: &str) -> Vec<String> {
        let mut imports = Vec::new();
        accounts.services_for(
            AccountId(account),
            subject.as_bytes(),
            &mut |number, target| {
                let import = accounts.service(AccountId(account), number);
                assert_eq!(import.expect("the import exists").from, AccountId::SYSTEM);
                imports.push(String::from_utf8_lossy(target).into_owned());
            },
        );
        imports
    }

    fn export(subject: &str, accounts: Option<Vec<AccountId>>) -> Export {
        Export {
            subject: subject.to_owned(),
            accounts,
            account_token_position: 0,
            kind: ExportKind::Service {
                responses: ResponseKind::Singleton,
                response_threshold: RESPONSE_THRESHOLD,
                latency: None,
            },
            allow_trace: false,
        }
    }

    #[test]
    fn accounts_can_ask_only_about_themselves() {
        let accounts = compiled(&["A"], |_| {});
        for (account, subject, expected) in [
            (2, "$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.ACCOUNT.A.CONNZ"),
            (2, "$SYS.REQ.SERVER.PING.CONNZ", "$SYS.REQ.ACCOUNT.A.CONNZ"),
            (2, "$SYS.REQ.ACCOUNT.PING.STATZ", "$SYS.REQ.ACCOUNT.A.STATZ"),
            (2, "$SYS.REQ.USER.INFO", "$SYS.REQ.USER.A.INFO"),
            (0, "$SYS.REQ.USER.INFO", "$SYS.REQ.USER.$G.INFO"),
            (1, "$SYS.REQ.USER.INFO", "$SYS.REQ.USER.$SYS.INFO"),
        ] {
            assert_eq!(target(&accounts, account, subject), [expected], "{subject}");
        }
        for (account, subject) in [
            (1, "$SYS.REQ.ACCOUNT.PING.CONNZ"),
            (1, "$SYS.REQ.SERVER.PING.CONNZ"),
            (2, "$SYS.REQ.ACCOUNT.$G.CONNZ"),
            (2, "$SYS.REQ.SERVER.PING.VARZ"),
            (2, "$SYS.DEBUG.SUBSCRIBERS"),
            (9, "$SYS.REQ.USER.INFO"),
        ] {
            assert_eq!(target(&accounts, account, subject), [""; 0], "{subject}");
        }
        assert_eq!(accounts.system_services_of(AccountId(2)).len(), 4);
        assert_eq!(accounts.system_exports().count(), 4);
    }

    #[test]
    fn configured_imports_and_exports_replace_those_of_the_server() {
        let few = Some(vec![AccountId(2)]);
        let accounts = compiled(&["A", "B"], |list| {
            list[1].exports = vec![export("$SYS.REQ.ACCOUNT.*.*", few), export("mine", None)];
            list[2].imports.push(Import {
                from: AccountId::SYSTEM,
                subject: "mine".to_owned(),
                kind: ImportKind::Service {
                    to: Some(USER_INFO.to_owned()),
                    share: false,
                },
                allow_trace: false,
            });
        });
        assert_eq!(target(&accounts, 2, USER_INFO), ["mine"]);
        assert_eq!(
            target(&accounts, 2, "$SYS.REQ.ACCOUNT.PING.STATZ"),
            ["$SYS.REQ.ACCOUNT.A.STATZ"]
        );
        assert_eq!(target(&accounts, 3, "$SYS.REQ.ACCOUNT.PING.STATZ"), [""; 0]);
        assert_eq!(target(&accounts, 3, USER_INFO), ["$SYS.REQ.USER.B.INFO"]);
    }

    #[test]
    fn accounts_need_a_name_that_is_a_token_and_a_server_with_the_services() {
        let accounts = compiled(&["a.b", "a b", "*", ">"], |_| {});
        for account in 2..6 {
            assert_eq!(target(&accounts, account, USER_INFO), [""; 0]);
        }
        let list = model::builtin_accounts();
        let accounts = Accounts::compile(&list, AccountId::SYSTEM).expect("valid");
        assert_eq!(target(&accounts, 0, USER_INFO), [""; 0]);
        assert_eq!(accounts.system_exports().count(), 0);
    }
}
