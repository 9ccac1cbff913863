//! Operator mode: accounts come, change and go, while clients log in and publish. The account
//! loader, the resolver and three shards act in random order. One seed is one run.
//!
//! Account `n` publishes on `s<n>`. It may export that, and import the same of the others.
//!
//! Promises
//! - No client gets a message of another account, unless tokens since the last rest allowed that.
//! - At rest, a client is connected only if its account exists. It is connected if its account has
//!   existed without a break.
//! - At rest, a message reaches each client that the newest tokens name, once.

use super::chance::chance;
use super::room::Room;
use super::settings::settings_of;
use super::tokens::{ISSUED_AT, free, token, unlimited};
use nkeys::{KeyPair, KeyPairType};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline::account_loader::{AccountLoader, Fetch, LoadResult};
use trunkline::auth::{Check, CheckResult};
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::config::Options;
use trunkline::model::{Auth, Resolver, Trust, TrustedAccount};
use trunkline::session::settings::Settings;
use trunkline::shard::Effect;

const SHARDS: u8 = 3;
const ACCOUNTS: usize = 4;
const SEEDS: u64 = 100;

/// A shard and a connection on it.
type Place = (usize, ConnectionId);

struct Client {
    place: Place,
    account: usize,
    is_open: bool,
    /// Its account was missing at some time since the rest before its login.
    may_be_closed: bool,
}

/// What the resolver has for an account.
struct Stored {
    token: Arc<TrustedAccount>,
    exports: bool,
    imports: BTreeSet<usize>,
}

/// What has been true of an account at some time since the last rest.
#[derive(Default)]
struct Past {
    was_missing: bool,
    exported: bool,
    imported: BTreeSet<usize>,
}

struct Run {
    rng: Rng,
    room: Room,
    loader: AccountLoader<Place>,
    settings: Arc<Settings>,
    stored: [Option<Stored>; ACCOUNTS],
    past: [Past; ACCOUNTS],
    /// With what the resolver had when they began.
    fetches: Vec<(Fetch, Option<Arc<TrustedAccount>>)>,
    /// The shards that do not have the newest settings yet, and the logins that wait for them.
    behind: BTreeSet<usize>,
    waiters: Vec<(Place, LoadResult)>,
    clients: Vec<Client>,
    /// Messages that have crossed from one account to another.
    crossings: usize,
    /// The mutant: the account loader does not hear of new tokens.
    loses_updates: bool,
}

#[test]
fn expensive_accounts_come_change_and_go() {
    let crossings: usize = (0..SEEDS).map(|seed| Run::new(seed, false).run()).sum();
    assert!(crossings > 1000, "only {crossings} messages were imported");
}

#[test]
#[should_panic(expected = "promise")]
fn lost_updates_are_noticed() {
    for seed in 0..SEEDS {
        Run::new(seed, true).run();
    }
}

fn pair(kind: KeyPairType, number: usize) -> KeyPair {
    KeyPair::new_from_raw(kind, [u8::try_from(number).expect("few"); 32]).expect("a key")
}

fn operator() -> KeyPair {
    pair(KeyPairType::Operator, 100)
}

fn key(account: usize) -> String {
    pair(KeyPairType::Account, account).public_key()
}

impl Run {
    fn new(seed: u64, loses_updates: bool) -> Run {
        println!("seed {seed}");
        let trust = Trust {
            trusted_keys: vec![operator().public_key()],
            resolver: Resolver::Url {
                base: Default::default(),
                tls: Default::default(),
            },
            ..Trust::default()
        };
        let options = Options {
            auth: Auth::Operators(Arc::new(trust)),
            ..Options::default()
        };
        let settings = settings_of(&options);
        let mut loader = AccountLoader::new(&options);
        loader.set_now(ISSUED_AT);
        Run {
            rng: Rng::from_seed(seed),
            room: Room::of(SHARDS, &settings),
            loader,
            settings: Arc::new(settings),
            stored: Default::default(),
            past: Default::default(),
            fetches: Vec::new(),
            behind: BTreeSet::new(),
            waiters: Vec::new(),
            clients: Vec::new(),
            crossings: 0,
            loses_updates,
        }
    }

    fn run(mut self) -> usize {
        self.rest();
        for _ in 0..4 {
            (0..100).for_each(|_| self.act());
            self.rest();
            self.probe();
        }
        self.crossings
    }

    fn below(&mut self, count: usize) -> usize {
        self.rng.below(u32::try_from(count).expect("few")) as usize
    }

    fn act(&mut self) {
        let account = self.below(ACCOUNTS);
        let shard = self.below(SHARDS.into());
        match self.below(100) {
            0..8 => self.push(account),
            8..10 => self.remove(account),
            10..18 => self.log_in(account, shard),
            18..35 if !self.clients.is_empty() => {
                let client = self.below(self.clients.len());
                self.publish(client);
            }
            35..45 => self.end_a_fetch(),
            45..60 => self.supervise(),
            _ => self.turn(shard),
        }
    }

    fn push(&mut self, account: usize) {
        let exports = chance(&mut self.rng, 70);
        let others = (0..ACCOUNTS).filter(|other| *other != account);
        let imports: BTreeSet<_> = others.filter(|_| chance(&mut self.rng, 50)).collect();
        let stream = |of: &usize| json!({"subject": format!("s{of}"), "account": key(*of), "type": "stream"});
        let claims = json!({
            "limits": unlimited(),
            "exports": exports.then(|| stream(&account)).into_iter().collect::<Value>(),
            "imports": imports.iter().map(stream).collect::<Value>(),
        });
        let subject = pair(KeyPairType::Account, account);
        let text = token(&operator(), &subject, "account", claims, json!({}));
        let trust = self.settings.options.trust().expect("operators");
        let token = trust.verify(&key(account), &text).expect("a valid token");
        if self.loader.is_in_use(token.key()) && !self.loses_updates {
            self.loader.update(Arc::clone(&token))
        } else {
            self.loader.clear_miss(token.key())
        }
        self.stored[account] = Some(Stored {
            token,
            exports,
            imports,
        });
        self.remember(account);
    }

    fn remove(&mut self, account: usize) {
        self.stored[account] = None;
        self.loader.remove(&key(account));
        self.remember(account);
        for client in &mut self.clients {
            client.may_be_closed |= client.account == account;
        }
    }

    fn remember(&mut self, account: usize) {
        let past = &mut self.past[account];
        match &self.stored[account] {
            None => past.was_missing = true,
            Some(stored) => {
                past.exported |= stored.exports;
                past.imported.extend(&stored.imports);
            }
        }
    }

    fn log_in(&mut self, account: usize, shard: usize) {
        let mut claims = free();
        claims["bearer_token"] = json!(true);
        let issuer = pair(KeyPairType::Account, account);
        let user = pair(KeyPairType::User, 101);
        let text = token(&issuer, &user, "user", claims, json!({}));
        let id = self
            .room
            .join_as(shard, &format!("\"jwt\":\"{text}\","), true);
        self.room.say(shard, id, "SUB * 1\r\n");
        self.clients.push(Client {
            place: (shard, id),
            account,
            is_open: true,
            may_be_closed: self.past[account].was_missing,
        });
    }

    fn publish(&mut self, client: usize) {
        let Client {
            place: (shard, id),
            account,
            ..
        } = self.clients[client];
        self.room
            .say(shard, id, &format!("PUB s{account} 0\r\n\r\n"));
    }

    fn end_a_fetch(&mut self) {
        if !self.fetches.is_empty() {
            let index = self.below(self.fetches.len());
            let (fetch, token) = self.fetches.swap_remove(index);
            self.loader
                .handle_fetch_result(&fetch, token.ok_or_else(|| "missing".to_owned()));
        }
    }

    /// What the supervisor does: one change at a time, and logins go on when all shards have it.
    fn supervise(&mut self) {
        for fetch in self.loader.take_fetches() {
            let mut tokens = self.stored.iter().flatten().map(|stored| &stored.token);
            let token = tokens.find(|token| token.key() == fetch.key).cloned();
            self.fetches.push((fetch, token));
        }
        let mut shards = self.room.shards.iter();
        if !self.behind.is_empty() || shards.any(|shard| shard.is_reloading()) {
            return;
        }
        for ((shard, id), outcome) in self.waiters.drain(..) {
            self.room.shards[shard].handle_check_result(id, CheckResult::Account(outcome));
        }
        let changes = self.loader.take_changes(&self.settings.options);
        if !changes.is_empty() {
            let next = self
                .settings
                .with_accounts(&changes.accounts, &changes.logins);
            self.settings = Arc::new(next.expect("valid accounts"));
            self.behind = (0..SHARDS.into()).collect();
        }
        self.waiters = changes.waiters;
    }

    fn turn(&mut self, shard: usize) {
        self.room.drain(shard);
        let is_next = shard == 0 || !self.behind.contains(&0);
        if is_next && self.behind.remove(&shard) {
            self.room.shards[shard].reload(Arc::clone(&self.settings));
        }
        self.room.work(shard);
        let mut effects = Vec::new();
        self.room.shards[shard].take_effects(&mut effects);
        for effect in effects {
            match effect {
                Effect::Check(id, Check::Account(key)) => {
                    self.loader.request_load(&key, (shard, id))
                }
                Effect::Close(id, _) => {
                    for client in &mut self.clients {
                        client.is_open &= client.place != (shard, id);
                    }
                }
                _ => {}
            }
        }
    }

    fn settle(&mut self) {
        for _ in 0..8 * ACCOUNTS {
            self.end_a_fetch();
            self.supervise();
            (0..SHARDS.into()).for_each(|shard| self.turn(shard));
        }
    }

    /// The accounts whose messages a client got since the last call.
    fn senders(&mut self, client: usize) -> Vec<usize> {
        let (shard, id) = self.clients[client].place;
        let heard = self.room.heard(shard, id);
        let numbers = heard.lines().filter_map(|line| line.strip_prefix("MSG s"));
        let mut senders: Vec<usize> = numbers
            .map(|rest| rest[..1].parse().expect("a digit"))
            .collect();
        senders.sort_unstable();
        senders
    }

    fn rest(&mut self) {
        self.settle();
        for index in 0..self.clients.len() {
            let Client {
                account,
                is_open,
                may_be_closed,
                ..
            } = self.clients[index];
            for from in self
                .senders(index)
                .into_iter()
                .filter(|from| *from != account)
            {
                let may = self.past[from].exported && self.past[account].imported.contains(&from);
                assert!(may, "promise: {account} may not hear {from}");
                self.crossings += 1;
            }
            let is_right = if is_open {
                self.stored[account].is_some()
            } else {
                may_be_closed
            };
            assert!(
                is_right,
                "promise: client {index} of {account}, open: {is_open}"
            );
        }
        self.past = Default::default();
        (0..ACCOUNTS).for_each(|account| self.remember(account));
    }

    /// Each client publishes one message.
    fn probe(&mut self) {
        self.clients.retain(|client| client.is_open);
        self.clients.sort_by_key(|client| client.account);
        (0..self.clients.len()).for_each(|client| self.publish(client));
        self.settle();
        for index in 0..self.clients.len() {
            let to = self.clients[index].account;
            let reaches = |from: &usize| {
                *from == to || (self.past[*from].exported && self.past[to].imported.contains(from))
            };
            let all = self.clients.iter().map(|client| client.account);
            let expected: Vec<usize> = all.filter(reaches).collect();
            assert_eq!(self.senders(index), expected, "promise: what {to} hears");
        }
    }
}
