//! Tests the account loader with real settings, and a resolver that responds in any order.

use super::minted::{ISSUED_AT, free, token, unlimited};
use super::*;
use crate::session::settings::Settings;
use nkeys::KeyPair;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline_configuration::model::{Auth, ConnectionType, Trust};
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::auth::NonceKey;

/// An account loader whose waiters are the numbers of the accounts that they want.
struct World {
    operator: KeyPair,
    loader: AccountLoader<usize>,
    settings: Settings,
    /// The JWTs that the resolver holds.
    stored: BTreeMap<String, Arc<TrustedAccount>>,
    /// Fetches in flight, each with the JWT that the resolver held when it started.
    under_way: Vec<(Fetch, Option<Arc<TrustedAccount>>)>,
}

fn pair(number: usize) -> KeyPair {
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&number.to_le_bytes());
    KeyPair::new_from_raw(KeyPairType::Account, seed).expect("a key")
}

fn key(number: usize) -> String {
    pair(number).public_key()
}

/// An account that may export `s<number>`, and imports the same of others.
fn claims(number: usize, exports: bool, from: &[usize]) -> Value {
    let stream =
        |of: &usize| json!({"subject": format!("s{of}"), "account": key(*of), "type": "stream"});
    let exports: Vec<Value> = exports.then(|| stream(&number)).into_iter().collect();
    json!({"exports": exports, "imports": from.iter().map(stream).collect::<Value>()})
}

impl World {
    fn new() -> World {
        let operator = KeyPair::new_operator();
        let trust = Trust {
            trusted_keys: vec![operator.public_key()],
            ..Trust::default()
        };
        let options = Options {
            auth: Auth::Operators(Arc::new(trust)),
            ..Options::default()
        };
        let settings = Settings::new(
            &options,
            ServerInfo::new(&options, "N"),
            NonceKey::new([0; 32]),
        );
        let mut loader = AccountLoader::new(&options);
        loader.set_now(ISSUED_AT);
        World {
            operator,
            loader,
            settings: settings.expect("valid"),
            stored: BTreeMap::new(),
            under_way: Vec::new(),
        }
    }

    /// As `nsc push` does.
    fn push(&mut self, number: usize, mut claims: Value) {
        claims["limits"] = unlimited();
        let text = token(&self.operator, &pair(number), "account", claims, json!({}));
        let trust = self.settings.options.trust().expect("operators");
        let key = key(number);
        let token = trust.verify(&key, &text).expect("valid");
        self.stored.insert(key.clone(), Arc::clone(&token));
        if self.loader.is_in_use(&key) {
            self.loader.update(token)
        } else {
            self.loader.clear_miss(&key)
        }
    }

    fn step(&mut self) -> Changes<usize> {
        let changes = self.loader.take_changes(&self.settings.options);
        self.settings = self
            .settings
            .with_accounts(&changes.accounts, &changes.logins)
            .expect("valid");
        for fetch in self.loader.take_fetches() {
            let found = self.stored.get(&fetch.key).cloned();
            self.under_way.push((fetch, found));
        }
        changes
    }

    fn end_fetch(&mut self, place: usize) {
        if let Some(place) = place.checked_rem(self.under_way.len()) {
            let (fetch, found) = self.under_way.remove(place);
            self.loader
                .handle_fetch_result(&fetch, found.ok_or_else(|| "not found".to_owned()));
        }
    }

    /// Runs until idle. Returns the waiters that were resumed.
    fn settle(&mut self) -> Vec<(usize, LoadResult)> {
        let mut waiters = Vec::new();
        loop {
            let mut changes = self.step();
            waiters.append(&mut changes.waiters);
            if changes.is_empty() && self.under_way.is_empty() {
                return waiters;
            }
            self.end_fetch(0);
        }
    }

    fn account(&self, number: usize) -> Option<&Account> {
        let key = key(number);
        let accounts = self.settings.accounts.iter();
        accounts
            .map(|(_, account)| account.model())
            .find(|account| account.name == key && !account.is_removed)
    }

    fn lets_in(&self, number: usize) -> bool {
        let user = token(
            &pair(number),
            &KeyPair::new_user(),
            "user",
            free(),
            json!({}),
        );
        self.settings
            .directory(ConnectionType::Standard)
            .identity_of(&user, Duration::ZERO)
            .is_ok()
    }
}

#[test]
fn clients_get_in_when_all_shards_have_the_account_and_its_exporters() {
    let mut world = World::new();
    for (number, from) in [(0, 1), (1, 2), (2, 0), (3, 0)] {
        world.push(number, claims(number, true, &[from]));
    }
    world.loader.request_load(&key(0), 0);
    for _ in 0..3 {
        assert!(world.step().is_empty());
        world.end_fetch(0);
    }
    let first = world.step();
    assert_eq!(
        (first.accounts.len(), first.waiters.len(), world.lets_in(0)),
        (3, 0, false)
    );
    assert_eq!(world.step().waiters, [(0, Ok(()))]);
    assert!(world.lets_in(0) && world.account(3).is_none());
}

#[test]
fn an_update_changes_importers_only_with_other_exports() {
    let mut world = World::new();
    world.push(0, claims(0, true, &[]));
    for number in 1..10 {
        world.push(number, claims(number, false, &[0]));
        world.loader.load(&key(number), None);
    }
    world.settle();
    let mut tagged = claims(0, true, &[]);
    tagged["tags"] = json!(["new"]);
    for (number, claims, changed) in [
        (0, tagged, 1),
        (1, claims(1, false, &[]), 1),
        (0, claims(0, false, &[]), 9),
    ] {
        world.push(number, claims);
        assert_eq!(world.step().accounts.len(), changed);
    }
}

/// CVE-2020-28466.
#[test]
fn the_import_that_closes_a_cycle_is_left_out() {
    let mut world = World::new();
    for number in 0..3 {
        let service =
            json!([{"subject": "x", "type": "service", "account": key((number + 1) % 3)}]);
        world.push(number, json!({"exports": service, "imports": service}));
        world.loader.load(&key(number), None);
        world.settle();
    }
    let accounts = (0..3).filter_map(|number| world.account(number));
    let omissions: Vec<&String> = accounts
        .flat_map(|account| &account.ignored_settings)
        .collect();
    assert!(
        matches!(omissions[..], [one] if one.ends_with("import forms a cycle")),
        "{omissions:?}"
    );
}

#[test]
fn the_account_of_a_replica_is_fetched_until_it_is_there() {
    let mut world = World::new();
    world.push(0, claims(0, false, &[]));
    let mut hidden = std::mem::take(&mut world.stored);
    world.loader.require(&key(0));
    for _ in 0..3 {
        world.settle();
        assert!(world.account(0).is_none());
        let at = world.loader.deadline().expect("a further attempt");
        world.loader.set_now(at);
    }
    world.stored.append(&mut hidden);
    world.settle();
    assert!(world.account(0).is_some());
}

#[test]
fn a_missing_exporter_is_fetched_again_later() {
    let mut world = World::new();
    world.push(1, claims(1, true, &[]));
    let mut hidden = std::mem::take(&mut world.stored);
    world.push(0, claims(0, false, &[1]));
    world.loader.load(&key(0), None);
    world.settle();
    world.stored.append(&mut hidden);
    world.loader.request_load(&key(1), 1);
    assert_eq!(
        world.settle(),
        [(1, Err("not found".to_owned()))],
        "not in the same second"
    );
    world
        .loader
        .set_now(world.loader.deadline().expect("a timer"));
    world.settle();
    assert_eq!(
        world.account(0).map(|account| account.imports.len()),
        Some(1)
    );
    assert_eq!(world.loader.deadline(), None);
}

#[test]
fn a_resolver_that_has_failed_is_asked_again_at_once() {
    for (status, fetches) in [("503 Service Unavailable", 1), ("404 Not Found", 0)] {
        let mut world = World::new();
        world.loader.request_load(&key(0), 0);
        let fetch = world.loader.take_fetches().remove(0);
        let why = format!("{} <url>: {status}", account_errors::NOT_FETCHED);
        world.loader.handle_fetch_result(&fetch, Err(why));
        world.loader.request_load(&key(0), 1);
        assert_eq!(world.loader.take_fetches().len(), fetches, "{status}");
    }
}

#[test]
fn expensive_logins_beyond_the_limits_are_rejected_at_once() {
    let keys: Vec<String> = (0..=LOADS_MAX).map(key).collect();
    for (accounts, limit) in [(1, WAITERS_MAX), (keys.len(), LOADS_MAX)] {
        let mut world = World::new();
        (0..=limit).for_each(|number| world.loader.request_load(&keys[number % accounts], number));
        assert!(matches!(world.step().waiters[..], [(last, Err(_))] if last == limit));
    }
}

const ACCOUNTS: usize = 5;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Accounts are added, changed and removed, while fetches return stale JWTs in any order.
    #[test]
    fn loaded_accounts_end_as_their_newest_tokens_say(
        steps in prop::collection::vec((0..8u8, 0..ACCOUNTS, any::<u8>()), 0..50)
    ) {
        let mut world = World::new();
        let mut waiting = 0;
        for (what, number, bits) in steps {
            match what {
                0 | 1 => {
                    let is_wanted = |from: &usize| *from != number && bits >> from & 1 == 1;
                    let from: Vec<usize> = (0..ACCOUNTS).filter(is_wanted).collect();
                    world.push(number, claims(number, bits < 192, &from));
                }
                2 => {
                    world.stored.remove(&key(number));
                    world.loader.remove(&key(number));
                }
                3 => {
                    waiting += 1;
                    world.loader.request_load(&key(number), number);
                }
                4 | 5 => world.end_fetch(number),
                _ => waiting -= world.step().waiters.len(),
            }
        }
        prop_assert_eq!(world.settle().len(), waiting);
        prop_assert!(world.loader.loads.is_empty() && world.loader.fetched_tokens.is_empty());
        for number in 0..ACCOUNTS {
            prop_assert_eq!(world.lets_in(number), world.account(number).is_some());
            let Some(account) = world.account(number) else { continue };
            prop_assert_eq!(account.token.as_ref(), world.stored.get(&account.name));
            let mut expected = world.stored[&account.name].exporters();
            let exports = |token: &Arc<TrustedAccount>| !token.claims.claims.exports.is_empty();
            expected.retain(|key| world.stored.get(*key).is_some_and(exports));
            let found = account.imports.iter().map(|one| world.settings.accounts.name(one.from));
            prop_assert_eq!(found.collect::<BTreeSet<_>>(), expected);
        }
    }
}
