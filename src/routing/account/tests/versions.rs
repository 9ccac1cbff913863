//! Tests of incremental compilation: the result equals a full compilation, and a change does not
//! visit unrelated accounts.

use super::super::pages::tests::take_visits;
use super::*;
use proptest::prelude::*;
use trunkline_configuration::model::{AccountLimits, ResponseKind};

/// A new version of one account.
#[derive(Clone, Debug)]
struct Change {
    account: usize,
    limit: Option<u32>,
    is_exporting: bool,
    /// The exporting accounts, and whether the import is a service.
    imports: Vec<(usize, bool)>,
}

const COUNT: usize = 6;

fn change() -> impl Strategy<Value = Change> {
    let imports = prop::collection::vec((2..COUNT, any::<bool>()), 0..3);
    (
        2..COUNT,
        prop::option::of(1..3u32),
        prop::bool::weighted(0.8),
        imports,
    )
        .prop_map(|(account, limit, is_exporting, imports)| Change {
            account,
            limit,
            is_exporting,
            imports,
        })
}

impl Change {
    fn model(&self) -> model::Account {
        let exports = [stream("s.>"), service("q.>")];
        let import = |(from, is_service): &(usize, bool)| {
            if *is_service {
                import(
                    *from,
                    "q.a",
                    ImportKind::Service {
                        to: None,
                        share: false,
                    },
                )
            } else {
                import(*from, "s.a", ImportKind::Stream { to: None })
            }
        };
        model::Account {
            name: format!("A{}", self.account),
            limits: AccountLimits {
                connections_max: self.limit,
                ..AccountLimits::default()
            },
            exports: exports.into_iter().filter(|_| self.is_exporting).collect(),
            imports: self.imports.iter().map(import).collect(),
            ..model::Account::default()
        }
    }
}

/// Describes an account as shards see it.
fn picture(accounts: &Accounts, id: AccountId) -> String {
    let account = accounts.get(id).expect("the account exists");
    let services = account.services.iter().map(|import| {
        let export = accounts.export(import.export).expect("the export exists");
        (
            import.from,
            import.local_pattern(),
            export.responses == ResponseKind::Singleton,
        )
    });
    let importers = accounts.streams_from(id);
    format!(
        "{} {:?} {:?} {:?} {:?}",
        account.name,
        account.limits,
        account.stream_imports,
        services.collect::<Vec<_>>(),
        importers.map(|(importer, _)| importer).collect::<Vec<_>>(),
    )
}

proptest! {
    #[test]
    fn changes_one_at_a_time_equal_a_full_compilation(
        changes in prop::collection::vec(change(), 0..20)
    ) {
        let mut list = model::builtin_accounts();
        list.extend((2..COUNT).map(|account| model::Account {
            name: format!("A{account}"),
            ..model::Account::default()
        }));
        let mut accounts = Accounts::compile(&list, AccountId::SYSTEM)
            .expect("valid")
            .with_system_services();
        for change in changes {
            let id = AccountId::from_index(change.account).expect("few");
            let mut changed = list.clone();
            changed[change.account] = change.model();
            let next = accounts.with_changes(&[(id, &changed[change.account])]);
            let whole = Accounts::compile(&changed, AccountId::SYSTEM);
            prop_assert_eq!(next.is_ok(), whole.is_ok());
            let (Ok(next), Ok(whole)) = (next, whole) else {
                continue;
            };
            let whole = whole.with_system_services();
            for (id, _) in whole.iter() {
                prop_assert_eq!(picture(&next, id), picture(&whole, id));
                let services = next.system_services_of(id);
                prop_assert_eq!(services, whole.system_services_of(id));
            }
            accounts = next;
list = changed;
        }
    }
}

/// All accounts import from the same exporter.
#[test]
fn expensive_a_change_does_not_visit_the_other_accounts() {
    const MANY: usize = 100_000;
    let mut list = model::builtin_accounts();
    list.extend((2..MANY).map(|index| model::Account {
        name: format!("A{index}"),
        imports: match index {
            A => Vec::new(),
            _ => vec![stream_import("a", None)],
        },
        ..model::Account::default()
    }));
    list[A].exports.push(stream("a"));
    let accounts = Accounts::compile(&list, AccountId::SYSTEM).expect("valid");
    let last = list.len() - 1;
    let id = AccountId::from_index(last).expect("it has a number");
    list[last].limits.connections_max = Some(1);
    take_visits();
    let next = accounts.with_changes(&[(id, &list[last])]).expect("valid");
    let visits = take_visits();
    assert!(visits < 20, "{visits} accounts were visited");
    assert_eq!(
        next.get(id)
            .expect("the account exists")
            .limits
            .connections_max,
        Some(1)
    );
    assert_eq!(
        accounts
            .get(id)
            .expect("the account exists")
            .limits
            .connections_max,
        None
    );
    let is_shared = |(id, account): (AccountId, &Account)| {
        std::ptr::eq(account, accounts.get(id).expect("the account exists"))
    };
    assert_eq!(next.iter().filter(|one| !is_shared(*one)).count(), 1);
}

#[test]
fn an_earlier_version_names_the_accounts_that_another_shard_has_already() {
    let before = Accounts::compile(&model::builtin_accounts(), AccountId::SYSTEM).expect("valid");
    let id = AccountId::from_index(model::builtin_accounts().len()).expect("it has a number");
    let with = |name: &str| {
        let account = model::Account {
            name: name.to_owned(),
            ..model::Account::default()
        };
        before.with_changes(&[(id, &account)]).expect("valid")
    };
    let _rejected = with("REFUSED");
    let next = with("NEW");
    before.prepare_successor(&next);
    assert_eq!(before.name(id), "NEW");
    assert!(before.get(id).is_none());
}
