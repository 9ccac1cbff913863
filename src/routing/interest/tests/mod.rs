//! Tests the index against a naive model, which is a list of subscriptions and the definition of a
//! match. Random operations are applied to both, in several accounts that import streams from each
//! other.

use super::subscription_counts::announced_weight;
use super::*;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::ShardId;
use trunkline_base::subject::{Pattern, Subject};
use trunkline_configuration::model;
use trunkline_configuration::model::{Export, ExportKind, Import, ImportKind};

mod caching;
mod crowds;
mod hashed_patterns;

const HERE: usize = 0;
const SHARDS: usize = 3;
const ACCOUNTS: u32 = 3;
const GLOBAL: Scope = Scope::published(AccountId::GLOBAL);

/// All subscriptions in one list. A subject is compared with each of them, token by token.
#[derive(Default)]
struct Model {
    wishes: Vec<Asked>,
}

#[derive(Clone, Debug, PartialEq)]
struct Asked {
    shard: usize,
    account: u32,
    /// For an import subscription: the importing account, and the index of the import.
    imported: Option<(u32, usize)>,
    pattern: String,
    queue: String,
    /// The subscription's ID. An import subscription has its parent's.
    id: SubscriptionId,
    sid: String,
}

/// Every second subscription belongs to this connection, which is denied the `HIDDEN` subjects.
/// Some are denied only to its members of one queue group.
const SHY: Slot = Slot(8);
const HIDDEN: [(&str, &str); 5] = [
    ("a.b", ""),
    ("x.>", ""),
    ("c.*", ""),
    ("b", "q"),
    ("a.*.c", "r"),
];

fn slot_of(sid: &str) -> Slot {
    Slot(7 + u32::from(sid.ends_with(['1', '3', '5', '7', '9'])))
}

fn hidden_from_the_shy() -> Arc<PatternSet> {
    let mut hidden = PatternSet::default();
    for (text, queue) in HIDDEN {
        hidden.insert(pattern(text), queue.as_bytes());
    }
    Arc::new(hidden)
}

/// The importing account, the exporting account, the pattern there, and the pattern here.
const IMPORTS: [(u32, u32, &str, &str); 5] = [
    (0, 1, "a.>", "a.>"),
    (0, 1, "b.*.*", "x.$2.$1"),
    (0, 2, "c", "b"),
    (1, 2, "a.*", "z.a.*"),
    (2, 0, "*", "c.*"),
];

/// The accounts used by all tests in this directory.
fn accounts() -> Arc<Accounts> {
    let mut list = model::builtin_accounts();
    list.push(model::Account {
        name: "C".to_owned(),
        ..model::Account::default()
    });
    for account in &mut list {
        account.exports.push(Export {
            subject: ">".to_owned(),
            accounts: None,
            account_token_position: 0,
            kind: ExportKind::Stream,
            allow_trace: false,
        });
    }
    for (to, from, there, here) in IMPORTS {
        list[to as usize].imports.push(Import {
            from: AccountId(from),
            subject: there.to_owned(),
            kind: ImportKind::Stream {
                to: Some(here.to_owned()),
            },
            allow_trace: false,
        });
    }
    Arc::new(Accounts::compile(&list, AccountId::SYSTEM).expect("valid"))
}

impl Model {
    fn matches(pattern: &str, subject: &str) -> bool {
        let mut wanted = pattern.split('.');
        for token in subject.split('.') {
            match wanted.next() {
                Some(">") => return true,
                Some("*") => {}
                Some(literal) if literal == token => {}
                _ => return false,
            }
        }
        wanted.next().is_none()
    }

    /// Adds a subscription, and the import subscriptions that the imports of its account make. The
    /// imports are applied by hand here.
    fn ask(&mut self, asked: &Asked) {
        self.wishes.push(asked.clone());
        for (index, (to, from, there, here)) in IMPORTS.into_iter().enumerate() {
            if to != asked.account {
                continue;
            }
            let here_pattern = here.replace("$1", "*").replace("$2", "*");
            let Some(common) = common(&asked.pattern, &here_pattern) else {
                continue;
            };
            let words: Vec<&str> = common.split('.').collect();
            let pattern = match there {
                "b.*.*" => format!("b.{}.{}", words[2], words[1]),
                "a.*" => format!("a.{}", words[2]),
                "*" => words[1].to_owned(),
                same if same == here => common,
                literal => literal.to_owned(),
            };
            let import = IMPORTS[..index].iter().filter(|(other, ..)| *other == to);
            self.wishes.push(Asked {
                account: from,
                imported: Some((to, import.count())),
                pattern,
                ..asked.clone()
            });
        }
    }

    /// The subject of a message as the client of this subscription sees it.
    fn called(asked: &Asked, subject: &str) -> String {
        let Some((to, index)) = asked.imported else {
            return subject.to_owned();
        };
        let mut imports = IMPORTS.iter().filter(|(other, ..)| *other == to);
        let (_, _, there, here) = imports.nth(index).expect("one of these");
        let words: Vec<&str> = subject.split('.').collect();
        match *there {
            "b.*.*" => format!("x.{}.{}", words[2], words[1]),
            "a.*" => format!("z.a.{}", words[1]),
            "*" => format!("c.{}", words[0]),
            same if same == *here => subject.to_owned(),
            _ => (*here).to_owned(),
        }
    }

    fn expected(&self, scope: Scope, subject: &str) -> Expected {
        let mut expected = Expected::default();
        for wish in self.wishes.iter().filter(|wish| {
            wish.account == scope.account().0
                && !(scope.audience() == Audience::SERVED && wish.imported.is_some())
                && Model::matches(&wish.pattern, subject)
        }) {
            let called = Model::called(wish, subject);
            let is_hidden = |(pattern, queue): &(&str, &str)| {
                Model::matches(pattern, &called) && (queue.is_empty() || *queue == wish.queue)
            };
            let is_shy = wish.shard == HERE && slot_of(&wish.sid) == SHY;
            if is_shy && HIDDEN.iter().any(is_hidden) {
                continue;
            }
            let head = format!("HMSG {called} {} ", wish.sid);
            match (wish.queue.as_str(), wish.shard) {
                ("", HERE) => expected.plain.push(head),
                ("", peer) => _ = expected.peers.insert(peer),
                (queue, HERE) => expected
                    .groups
                    .entry(queue.into())
                    .or_default()
                    .0
                    .push(head),
                (queue, peer) => {
                    let group = expected.groups.entry(queue.into()).or_default();
                    *group.1.entry(peer).or_default() += 1;
                }
            }
        }
        expected.sorted()
    }

    /// The number of subscriptions of the same kind on the shard.
    fn weight(&self, like: &Asked) -> u32 {
        let same = |other: &&Asked| {
            other.shard == like.shard
                && other.account == like.account
                && other.imported.is_some() == like.imported.is_some()
                && other.pattern == like.pattern
                && other.queue == like.queue
        };
        u32::try_from(self.wishes.iter().filter(same).count()).expect("few")
    }

    /// Every kind of subscription of a shard with its weight, as the shard announces it.
    fn kinds(&self, shard: usize) -> BTreeMap<Kind, u32> {
        let of_shard = self.wishes.iter().filter(|wish| wish.shard == shard);
        let kinds = of_shard.map(|wish| {
            let weight = if wish.queue.is_empty() {
                announced_weight(self.weight(wish))
            } else {
                self.weight(wish)
            };
            (wish.kind(), weight)
        });
        kinds.collect()
    }
}

/// The layer, the pattern and the queue group of an announcement.
type Kind = (u32, String, String);

impl Asked {
    fn kind(&self) -> Kind {
        let account = AccountId(self.account);
        let layer = match self.imported {
            None => Layer::clients(account),
            Some(_) => Layer::importers(account),
        };
        (layer.number(), self.pattern.clone(), self.queue.clone())
    }
}

/// The pattern of the subjects that both patterns match.
fn common(left: &str, right: &str) -> Option<String> {
    let left: Vec<_> = left.split('.').collect();
    let right: Vec<_> = right.split('.').collect();
    let mut words = Vec::new();
    for index in 0.. {
        match (left.get(index), right.get(index)) {
            (None, None) => break,
            (Some(&">"), Some(_)) => {
                words.extend(&right[index..]);
                break;
            }
            (Some(_), Some(&">")) => {
                words.extend(&left[index..]);
                break;
            }
            (Some(&"*"), Some(word)) | (Some(word), Some(&"*")) => words.push(*word),
            (Some(one), Some(other)) if one == other => words.push(*one),
            _ => return None,
        }
    }
    Some(words.join("."))
}

/// Deliveries, identified by their heads. A subscription may appear twice, through two imports.
#[derive(Debug, Default, PartialEq)]
struct Expected {
    plain: Vec<String>,
    peers: BTreeSet<usize>,
    groups: BTreeMap<String, (Vec<String>, BTreeMap<usize, u32>)>,
}

impl Expected {
    fn sorted(mut self) -> Expected {
        self.plain.sort();
        self.groups
            .values_mut()
            .for_each(|(members, _)| members.sort());
        self
    }
}

fn actual(interest: &mut Interest, scope: Scope, subject: &str, memo: &mut CacheHint) -> Expected {
    let mut found = Expected::default();
    let Some(known) = interest.answer(scope, subject.as_bytes(), memo) else {
        return found;
    };
    let answer = known.answer;
    let subscribers = known.subscribers;
    assert_eq!(answer.subject(), subject.as_bytes());
    let text = |head: &[u8]| String::from_utf8(head.to_vec()).expect("text");
    let mut claimed = Vec::new();
    match answer.recipients() {
        Recipients::None => {}
        Recipients::One { slot, subscription } => {
            claimed.push((*slot, *subscription));
            found.plain.push(text(answer.single_head()));
        }
        Recipients::Shards(peers) => found.peers = peers.iter().map(ShardId::index).collect(),
        Recipients::Many(fanout) => {
            assert_eq!(fanout.hops, None, "there are no services here");
            let mut claim = |slot: Slot, id: SubscriptionId| {
                claimed.push((slot, id));
                let mut head = Vec::new();
                subscribers.write_head(id, subject.as_bytes(), &mut head);
                text(&head)
            };
            let claim_listed = |claim: &mut dyn FnMut(Slot, SubscriptionId) -> String,
                                target: &Target| {
                let head = claim(target.slot, target.subscription);
                let listed = text(fanout.head(target));
                assert!(listed == head || listed.is_empty() && !fanout.has_all_heads());
                head
            };
            found.plain = fanout
                .targets
                .iter()
                .map(|target| claim_listed(&mut claim, target))
                .collect();
            found.peers = fanout.shards.iter().map(ShardId::index).collect();
            for group in &fanout.groups {
                let name = text(&group.name);
                let mut members = Vec::new();
                for number in 0..group.local_count {
                    members.push(match group.members.get(number as usize) {
                        Some(member) => claim_listed(&mut claim, member),
                        None => {
                            let id = subscribers.member(group, number, subject.as_bytes());
                            let (slot, id) = id.expect("nothing is hidden here");
                            claim(slot, id)
                        }
                    });
                }
                let named = subscribers.find_group(fanout, &group.name);
                assert!(named.is_some_and(|named| std::ptr::eq(named, group)));
                let peers: BTreeMap<_, _> = group
                    .peer_weights
                    .iter()
                    .map(|(shard, weight)| (shard.index(), *weight))
                    .collect();
                let weight = members.len() + peers.values().sum::<u32>() as usize;
                assert_eq!(group.weight as usize, weight);
                let twice = found.groups.insert(name, (members, peers));
                assert!(twice.is_none(), "a group twice");
            }
        }
    }
    let count = claimed.len();
    claimed.sort_unstable();
    claimed.dedup();
    assert_eq!(claimed.len(), count, "a subscription is named twice");
    for (slot, id) in claimed {
        assert_eq!(interest.subscription(id).slot, slot);
    }
    found.sorted()
}

#[derive(Clone, Debug)]
enum Operation {
    Subscribe {
        shard: usize,
        account: u32,
        pattern: String,
        queue: String,
    },
    Unsubscribe(prop::sample::Index),
    Publish(Scope, String),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let token = prop::sample::select(vec!["a", "b", "c", "x", "z", "*", "*"]);
    let pattern = (prop::collection::vec(token, 1..4), any::<bool>()).prop_map(|(tokens, open)| {
        let mut pattern = tokens.join(".");
        if open {
            pattern.push_str(".>");
        }
        pattern
    });
    let pattern = prop_oneof![9 => pattern, 1 => Just(">".to_owned())];
    let subject = prop::collection::vec(prop_oneof![Just("a"), Just("b"), Just("c")], 1..5);
    let queue = prop_oneof![3 => Just(""), 1 => Just("q"), 1 => Just("r")];
    let operation = prop_oneof![
        3 => (0..SHARDS, 0..ACCOUNTS, pattern, queue).prop_map(|(shard, account, pattern, queue)| {
            Operation::Subscribe { shard, account, pattern, queue: queue.to_owned() }
        }),
        2 => any::<prop::sample::Index>().prop_map(Operation::Unsubscribe),
        4 => (0..ACCOUNTS, any::<bool>(), subject).prop_map(|(account, served, tokens)| {
            let account = AccountId(account);
            let scope = if served { Scope::served(account) } else { Scope::published(account) };
            Operation::Publish(scope, tokens.join("."))
        }),
    ];
    prop::collection::vec(operation, 1..120)
}

fn pattern(text: &str) -> Pattern<'_> {
    Pattern::new(text.as_bytes()).expect("valid")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Every answer equals the model's, whatever is cached, and the announcements give other shards
    /// everything that they need.
    #[test]
    fn answers_are_the_naive_models(operations in operations(), has_names in any::<bool>()) {
        let mut interest = Interest::new(accounts(), 11);
        if !has_names {
            interest.use_hashed_patterns();
        }
        interest.set_denied_subjects(SHY, Some(hidden_from_the_shy()));
        let mut model = Model::default();
        let mut told = BTreeMap::new();
        let mut memo = CacheHint::default();
        let mut number = 0;
        for operation in operations {
            match operation {
                Operation::Subscribe { shard, account, pattern: text, queue } => {
                    number += 1;
                    let sid = number.to_string();
                    let mut asked = Asked { shard, account, imported: None, pattern: text, queue, id: 0, sid };
                    if shard == HERE {
                        asked.id = interest
                            .subscribe(&wish(&asked), &mut |wants| tell(&mut told, wants))
                            .expect("not too much");
                    }
                    let before = model.kinds(shard);
                    model.ask(&asked);
                    if shard != HERE {
                        hear(&mut interest, shard, &before, &model.kinds(shard));
                    }
                }
                Operation::Unsubscribe(index) if !model.wishes.is_empty() => {
                    let gone = model.wishes[index.index(model.wishes.len())].clone();
                    let before = model.kinds(gone.shard);
                    model.wishes.retain(|wish| (wish.shard, &wish.sid) != (gone.shard, &gone.sid));
                    if gone.shard == HERE {
                        interest.unsubscribe(gone.id, &mut |wants| tell(&mut told, wants));
                    } else {
                        hear(&mut interest, gone.shard, &before, &model.kinds(gone.shard));
                    }
                }
                Operation::Unsubscribe(_) => {}
                Operation::Publish(scope, subject) => {
                    let found = actual(&mut interest, scope, &subject, &mut memo);
                    prop_assert_eq!(found, model.expected(scope, &subject));
                }
            }
            prop_assert_eq!(&told, &model.kinds(HERE));
            if number % 5 == 4 {
                // The cache drops some answers, and moves others.
                (0..20).for_each(|_| interest.reclaim_memory());
            }
        }
        for shard in 1..SHARDS {
            hear(&mut interest, shard, &model.kinds(shard), &BTreeMap::new());
        }
        model.wishes.retain(|wish| wish.shard == HERE && wish.imported.is_none());
        prop_assert_eq!(interest.subscription_count(), model.wishes.len());
        for wish in model.wishes.drain(..) {
            interest.unsubscribe(wish.id, &mut |wants| tell(&mut told, wants));
        }
        prop_assert!(told.is_empty());
        prop_assert_eq!((interest.pattern_count(), interest.subscription_count()), (0, 0));
        prop_assert!(interest.patterns.is_empty(), "a trie node has leaked");
        prop_assert!(interest.local.imported.is_empty(), "an import subscription has leaked");
        prop_assert!(interest.subscription_counts.is_empty(), "a count has leaked");
    }
}

proptest! {
    /// A shared answer for a one-off subject has the same recipients as a full lookup.
    #[test]
    fn answers_for_subjects_used_once_are_complete(operations in operations(), has_names in any::<bool>()) {
        let mut interest = Interest::new(accounts(), 11);
        if !has_names {
            interest.use_hashed_patterns();
        }
        let mut ids = Vec::new();
        for operation in operations {
            match operation {
                Operation::Subscribe { shard: HERE, account, pattern: text, queue } => {
                    let id = 0;
                    let sid = ids.len().to_string();
                    let asked = Asked { shard: HERE, account, imported: None, pattern: text, queue, id, sid };
                    ids.push(interest.subscribe(&wish(&asked), &mut |_| {}).expect("not too much"));
                }
                Operation::Subscribe { shard, account, pattern: text, queue } => {
                    let layer = Layer::clients(AccountId(account));
                    interest.apply_peer_update(shard_id(shard), &InterestUpdate::new(layer, text.as_bytes(), queue.as_bytes(), 1));
                }
                Operation::Unsubscribe(index) if !ids.is_empty() => {
                    let id = ids.swap_remove(index.index(ids.len()));
                    interest.unsubscribe(id, &mut |_| {});
                }
                Operation::Unsubscribe(_) => {}
                Operation::Publish(scope, text) => {
                    check_once(&mut interest, scope, &text);
                }
            }
        }
    }
}

/// Compares a subject's shared answer with its full lookup. Returns whether it has a shared answer.
fn check_once(interest: &mut Interest, scope: Scope, text: &str) -> bool {
    let subject = Subject::new(text.as_bytes()).expect("valid");
    let hash = interest.hash(text.as_bytes());
    let is_answered = interest.try_shared_answer(scope, subject, hash);
    if is_answered {
        let own = interest.resolve(scope, subject, hash);
        let [once, own] = [&interest.uncached, &own].map(|answer| {
            let recipients = format!("{:?}", answer.recipients());
            (recipients, answer.single_head(), answer.subject())
        });
        assert_eq!(once, own, "{text}");
    }
    is_answered
}

#[test]
fn one_answer_serves_the_acks_of_a_stream_until_a_pattern_distinguishes_them() {
    let layer = Layer::clients(AccountId(0));
    let scope = Scope::published(AccountId(0));
    let acks = ["$JS.ACK.S.c.1.2", "$JS.ACK.S.d.1.20.3", "$JS.ACK.S.c"];
    let others = [
        "$JS.ACK.S.c.>",
        "$JS.ACK.S.*",
        "$JS.ACK.*.*.1.2",
        "*.*.*.*.*.*",
        "$JS.ACK.S.c.1.2",
        "$JS.ACK.S.c",
        "$JS.*.S.>",
        "$JS.ACK.T.c.>",
    ];
    for other in others {
        let mut interest = Interest::new(accounts(), 11);
        interest.apply_peer_update(
            shard_id(1),
            &InterestUpdate::new(layer, b"$JS.ACK.S.>", b"", 1),
        );
        assert!(acks.iter().all(|ack| check_once(&mut interest, scope, ack)));
        interest.apply_peer_update(
            shard_id(2),
            &InterestUpdate::new(layer, other.as_bytes(), b"", 1),
        );
        for ack in acks {
            check_once(&mut interest, scope, ack);
        }
    }
}

#[test]
fn one_answer_serves_the_keys_of_a_bucket_until_a_pattern_distinguishes_them() {
    let layer = Layer::clients(AccountId(0));
    let scope = Scope::published(AccountId(0));
    for bucket in ["$KV.B", "$JS.API.DIRECT.GET.KV_B"] {
        let mut interest = Interest::new(accounts(), 11);
        let all = format!("{bucket}.>");
        interest.apply_peer_update(
            shard_id(1),
            &InterestUpdate::new(layer, all.as_bytes(), b"", 1),
        );
        let check = |interest: &mut Interest, key: &str| {
            let text = format!("{bucket}.{key}");
            let known = interest.answer(scope, text.as_bytes(), &mut CacheHint::default());
            let answer = known.expect("valid").answer;
            assert_eq!(answer.subject(), text.as_bytes());
            let found = format!("{:?}", answer.recipients());
            let subject = Subject::new(text.as_bytes()).expect("valid");
            let own = interest.resolve(scope, subject, interest.hash(text.as_bytes()));
            assert_eq!(found, format!("{:?}", own.recipients()), "{text}");
        };
        for number in (0..8000).flat_map(|number| [number; 3]) {
            check(&mut interest, &format!("user.{number}.name"));
        }
        assert!(interest.cache.len() < 5000);
        for (number, rest) in ["a.b", "c.*", "*", "*.e.>"].into_iter().enumerate() {
            let pattern = format!("{bucket}.{rest}");
            let wants = InterestUpdate::new(layer, pattern.as_bytes(), b"", 1);
            interest.apply_peer_update(shard_id(2), &wants);
            for key in ["a.b", "c.#", "#", "d.e.#", "f.#.g"] {
                check(&mut interest, &key.replace('#', &number.to_string()));
            }
        }
    }
}

#[test]
fn an_inbox_that_gets_many_messages_is_remembered() {
    let mut interest = Interest::new(accounts(), 11);
    let scope = Scope::published(AccountId(0));
    let mut look_up = |subject: &str| {
        let known = interest.answer(scope, subject.as_bytes(), &mut CacheHint::default());
        assert_eq!(known.expect("valid").answer.subject(), subject.as_bytes());
        interest.stats().misses
    };
    for number in 0..10_000 {
        look_up(&format!("_INBOX.a.{number}"));
    }
    let misses: Vec<_> = (0..1000).map(|_| look_up("_INBOX.a.pull")).collect();
    assert_eq!(misses[500], misses[999]);
}

fn wish(asked: &Asked) -> NewSubscription<'_> {
    NewSubscription {
        account: AccountId(asked.account),
        slot: slot_of(&asked.sid),
        pattern: pattern(&asked.pattern),
        queue: asked.queue.as_bytes(),
        sid: asked.sid.as_bytes(),
    }
}

/// Applies an announcement, as another shard would.
fn tell(told: &mut BTreeMap<Kind, u32>, wants: &InterestUpdate<'_>) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    let kind = (wants.layer.number(), text(wants.pattern), text(wants.queue));
    assert!(!wants.queue.is_empty() || wants.is_first != told.contains_key(&kind));
    if wants.weight == 0 {
        told.remove(&kind)
            .expect("only what was told is taken back");
    } else {
        told.insert(kind, wants.weight);
    }
}

/// Announces the changes of another shard.
fn hear(
    interest: &mut Interest,
    shard: usize,
    before: &BTreeMap<Kind, u32>,
    after: &BTreeMap<Kind, u32>,
) {
    let kinds: BTreeSet<&Kind> = before.keys().chain(after.keys()).collect();
    for kind in kinds {
        if before.get(kind) != after.get(kind) {
            let (layer, text, queue) = kind;
            let weight = after.get(kind).copied().unwrap_or(0);
            let layer = Layer::from_number(*layer);
            let wants = InterestUpdate {
                is_first: !before.contains_key(kind),
                ..InterestUpdate::new(layer, text.as_bytes(), queue.as_bytes(), weight)
            };
            interest.apply_peer_update(shard_id(shard), &wants);
        }
    }
}

fn shard_id(index: usize) -> ShardId {
    ShardId(u8::try_from(index).expect("few"))
}

fn subscribe(interest: &mut Interest, slot: u32, text: &str) -> SubscriptionId {
    let wish = NewSubscription {
        account: AccountId::GLOBAL,
        slot: Slot(slot),
        pattern: pattern(text),
        queue: b"",
        sid: &slot.to_string().into_bytes(),
    };
    let subscribed = interest.subscribe(&wish, &mut |_| {});
    subscribed.expect("not too much")
}

#[test]
fn nothing_is_hidden_any_more_from_the_next_tenant_of_a_slot() {
    let mut interest = Interest::new(accounts(), 3);
    interest.set_denied_subjects(SHY, Some(hidden_from_the_shy()));
    let id = subscribe(&mut interest, SHY.0, ">");
    let hears = |interest: &mut Interest| {
        !actual(interest, GLOBAL, "a.b", &mut CacheHint::default())
            .plain
            .is_empty()
    };
    assert!(!hears(&mut interest));
    interest.unsubscribe(id, &mut |_| {});
    interest.set_denied_subjects(SHY, None);
    subscribe(&mut interest, SHY.0, ">");
    assert!(hears(&mut interest));
}

#[test]
fn a_memo_of_another_account_gives_no_answer_of_its() {
    let mut interest = Interest::new(accounts(), 3);
    subscribe(&mut interest, 1, "a");
    let mut memo = CacheHint::default();
    for _ in 0..2 {
        // The memo leads to the answer of the other account each time.
        let there = actual(
            &mut interest,
            Scope::published(AccountId(1)),
            "a",
            &mut memo,
        );
        assert_eq!(there, Expected::default());
        let here = actual(&mut interest, GLOBAL, "a", &mut memo);
        assert_eq!(here.plain, ["HMSG a 1 "]);
    }
    assert_eq!(interest.cached_count(), 2);
}
