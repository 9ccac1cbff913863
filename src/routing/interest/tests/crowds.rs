//! Many groups, members and wildcard patterns: the limits hold, and each operation stays cheap.

use super::*;
use std::collections::HashMap;
use trunkline_base::limits::{
    GROUP_MEMBERS_LISTED, IDENTICAL_SUBSCRIPTIONS_MAX, QUEUE_GROUPS_MAX, RENDERED_HEADS_BYTES_MAX,
    WALK_NODES_MAX,
};
use trunkline_base::rng::Rng;

fn ask(interest: &mut Interest, text: &str, queue: &str) -> Result<SubscriptionId, LimitExceeded> {
    let wish = NewSubscription {
        account: AccountId::GLOBAL,
        slot: Slot(7),
        pattern: pattern(text),
        queue: queue.as_bytes(),
        sid: b"1",
    };
    interest.subscribe(&wish, &mut |_| {})
}

fn answered(interest: &mut Interest, subject: &str) -> Expected {
    actual(interest, GLOBAL, subject, &mut CacheHint::default())
}

/// Thousands of members in hundreds of groups of two patterns, compared with lists of names.
#[test]
fn thousands_of_members_come_and_go_at_random() {
    let mut rng = Rng::from_seed(9);
    let mut interest = Interest::new(Arc::default(), 3);
    let mut members: Vec<(SubscriptionId, &str, String)> = Vec::new();
    let mut peers: BTreeMap<String, u32> = BTreeMap::new();
    for round in 0..20_000u32 {
        let grows = round < 10_000;
        let queue = format!("q{}", rng.below(300) * rng.below(2));
        let text = ["a.b", "a.*"][rng.below(2) as usize];
        match rng.below(10) {
            0 => {
                let weight = rng.below(3);
                interest.apply_peer_update(
                    shard_id(1),
                    &InterestUpdate::new(
                        Layer::clients(AccountId::GLOBAL),
                        b"a.b",
                        queue.as_bytes(),
                        weight,
                    ),
                );
                peers.insert(queue, weight);
            }
            chance if (chance < 7) == grows || members.is_empty() => {
                let id = ask(&mut interest, text, &queue).expect("below the limit");
                members.push((id, text, queue));
            }
            _ => {
                let index = rng.below(u32::try_from(members.len()).expect("few")) as usize;
                let (id, _, queue) = members.swap_remove(index);
                assert_eq!(interest.queue_of(id), queue.as_bytes());
                interest.unsubscribe(id, &mut |_| {});
            }
        }
        if round % 1000 == 999 {
            let found = answered(&mut interest, "a.b").groups;
            let mut expected: BTreeMap<String, (usize, u32)> = BTreeMap::new();
            for (_, _, queue) in &members {
                expected.entry(queue.clone()).or_default().0 += 1;
            }
            for (queue, weight) in peers.iter().filter(|(_, weight)| **weight > 0) {
                expected.entry(queue.clone()).or_default().1 = *weight;
            }
            let found: BTreeMap<String, (usize, u32)> = found
                .into_iter()
                .map(|(name, (members, peers))| (name, (members.len(), peers.values().sum())))
                .collect();
            assert_eq!(found, expected);
        }
    }
    for (id, _, _) in members {
        interest.unsubscribe(id, &mut |_| {});
    }
    for queue in peers.keys() {
        let layer = Layer::clients(AccountId::GLOBAL);
        interest.apply_peer_update(
            shard_id(1),
            &InterestUpdate::new(layer, b"a.b", queue.as_bytes(), 0),
        );
    }
    assert_eq!(interest.pattern_count(), 0);
    assert!(interest.local.groups.is_empty(), "a group has leaked");
}

#[test]
fn a_pattern_takes_no_more_groups_than_its_limit() {
    let mut interest = Interest::new(Arc::default(), 3);
    let mut ids: Vec<SubscriptionId> = (0..QUEUE_GROUPS_MAX)
        .map(|number| ask(&mut interest, "a", &format!("q{number}")).expect("below the limit"))
        .collect();
    let before = interest.subscription_count();
    assert_eq!(
        ask(&mut interest, "a", "one more"),
        Err(LimitExceeded::Groups)
    );
    assert_eq!(interest.subscription_count(), before);
    // The limit does not apply to new members of existing groups, to other patterns, or to plain
    // subscriptions.
    ids.push(ask(&mut interest, "a", "q5").expect("an old group"));
    ids.push(ask(&mut interest, "*", "one more").expect("another pattern"));
    ids.push(ask(&mut interest, "a", "").expect("no group"));
    let found = answered(&mut interest, "a");
    assert_eq!(found.groups.len(), QUEUE_GROUPS_MAX + 1);
    // Three connections with as many groups each leave. If each step searched all groups, this
    // would take minutes.
    for number in 0..2 * QUEUE_GROUPS_MAX {
        let queue = format!("q{}", number % QUEUE_GROUPS_MAX);
        ids.push(ask(&mut interest, "a", &queue).expect("an old group"));
    }
    for id in ids {
        interest.unsubscribe(id, &mut |_| {});
    }
    assert_eq!(interest.pattern_count(), 0);
    ask(&mut interest, "a", "one more").expect("there is room again");
}

#[test]
fn wildcards_that_make_walks_too_long_are_rejected() {
    let mut interest = Interest::new(Arc::default(), 3);
    let mut ids = Vec::new();
    let mut rejected = 0;
    for bits in 0..1u32 << 15 {
        let tokens = (0..15).map(|at| if bits >> at & 1 == 0 { "a" } else { "*" });
        let text = tokens.collect::<Vec<_>>().join(".") + ".x.*";
        match ask(&mut interest, &text, "") {
            Ok(id) => ids.push(id),
            Err(LimitExceeded::Wildcards) => rejected += 1,
            Err(other) => panic!("{other:?}"),
        }
    }
    assert!(rejected > 1000, "{rejected}");
    let before = interest.subscription_count();
    interest.take_work();
    answered(&mut interest, &["a"; 17].join("."));
    let work = interest.take_work();
    assert!((1000..=WALK_NODES_MAX as u64).contains(&work), "{work}");
    // Patterns that make no lookup longer are still accepted: an existing pattern, literals, and
    // patterns with other first tokens.
    ids.push(ask(&mut interest, &(["a"; 15].join(".") + ".x.*"), "").expect("it is there"));
    ids.push(ask(&mut interest, &["a"; 17].join("."), "").expect("a literal"));
    ids.push(ask(&mut interest, "b.*", "").expect("another beginning"));
    assert_eq!(interest.subscription_count(), before + 3);
    for id in ids {
        interest.unsubscribe(id, &mut |_| {});
    }
    assert!(interest.patterns.is_empty());
    assert_eq!(interest.pattern_count(), 0);
}

#[test]
fn a_large_group_is_not_listed_and_all_its_members_are_found() {
    let mut interest = Interest::new(accounts(), 3);
    let count = GROUP_MEMBERS_LISTED + 1;
    for _ in 0..count {
        ask(&mut interest, "c", "q").expect("one group");
        ask(&mut interest, "*", "q").expect("one group");
    }
    let found = answered(&mut interest, "c");
    assert_eq!(found.groups["q"].0.len(), 2 * count);
    let known = interest.answer(GLOBAL, b"c", &mut CacheHint::default());
    let Recipients::Many(fanout) = known.expect("a subject").answer.recipients() else {
        panic!("a group is many");
    };
    assert!(fanout.groups[0].members.is_empty() && fanout.heads.is_empty());
}

#[test]
fn an_answer_renders_heads_within_its_limit() {
    let mut interest = Interest::new(Arc::default(), 3);
    let subject = "s".repeat(4000);
    let count = RENDERED_HEADS_BYTES_MAX / subject.len() + 100;
    for slot in 0..u32::try_from(count).expect("few") {
        subscribe(&mut interest, slot, &subject);
    }
    let found = answered(&mut interest, &subject);
    assert_eq!(found.plain.len(), count);
    let known = interest.answer(GLOBAL, subject.as_bytes(), &mut CacheHint::default());
    let Recipients::Many(fanout) = known.expect("a subject").answer.recipients() else {
        panic!("there are many");
    };
    assert!(!fanout.has_all_heads());
    assert!(fanout.heads.len() <= RENDERED_HEADS_BYTES_MAX + subject.len() + 20);
}

/// Checks twin counts and announcements against a simple model.
#[test]
fn twins_are_counted_exactly_whoever_comes_and_goes() {
    let mut rng = Rng::from_seed(4);
    let mut interest = Interest::new(Arc::default(), 3);
    let mut asked: Vec<(SubscriptionId, Slot, &str)> = Vec::new();
    let mut told: HashMap<String, u32> = HashMap::new();
    for round in 0..20_000u32 {
        let text = ["a", "b.*", "c"][rng.below(6) as usize % 3];
        let slot = Slot(rng.below(5));
        let grows = (round / 4_000) % 2 == 0;
        let mut announce = |wants: &InterestUpdate<'_>| {
            let text = String::from_utf8_lossy(wants.pattern).into_owned();
            assert_ne!(told.insert(text, wants.weight), Some(wants.weight));
        };
        if (rng.below(10) < 6) == grows || asked.is_empty() {
            let wish = NewSubscription {
                account: AccountId::GLOBAL,
                slot,
                pattern: pattern(text),
                queue: b"",
                sid: b"1",
            };
            let id = interest.subscribe(&wish, &mut announce).expect("few");
            asked.push((id, slot, text));
        } else {
            let index = rng.below(u32::try_from(asked.len()).expect("few")) as usize;
            interest.unsubscribe(asked.swap_remove(index).0, &mut announce);
        }
        if round % 64 == 0 {
            for slot in (0..5).map(Slot) {
                let of: Vec<&str> = (asked.iter())
                    .filter(|(_, other, _)| *other == slot)
                    .map(|(_, _, text)| *text)
                    .collect();
                let different: BTreeSet<&str> = of.iter().copied().collect();
                let twins = interest.subscription_counts.duplicate_count(slot);
                assert_eq!(twins, of.len() - different.len());
            }
            for (text, weight) in &told {
                let count = asked.iter().filter(|(_, _, other)| other == text).count();
                let is_right = match count {
                    0 => *weight == 0,
                    1..=16 => *weight == 1,
                    many => (many..2 * many).contains(&(*weight as usize)),
                };
                assert!(is_right, "{count} of {text} were told as {weight}");
            }
        }
    }
    for (id, _, _) in asked {
        interest.unsubscribe(id, &mut |_| {});
    }
    assert!(interest.subscription_counts.is_empty());
}

#[test]
fn a_connection_has_only_so_many_subscriptions_that_ask_for_the_same() {
    let mut interest = Interest::new(Arc::default(), 3);
    let mut ids: Vec<SubscriptionId> = (0..=IDENTICAL_SUBSCRIPTIONS_MAX)
        .map(|number| ask(&mut interest, ["a", "*"][number % 2], "").expect("below the limit"))
        .collect();
    ids.push(ask(&mut interest, "a", "").expect("two of them are the first of their kind"));
    assert_eq!(ask(&mut interest, "a", ""), Err(LimitExceeded::Duplicates));
    assert_eq!(ask(&mut interest, "*", ""), Err(LimitExceeded::Duplicates));
    // The limit does not apply to other patterns, queue groups, or other connections.
    ids.push(ask(&mut interest, "b", "").expect("another subject"));
    ids.push(ask(&mut interest, "a", "q").expect("a group"));
    let other = NewSubscription {
        account: AccountId::GLOBAL,
        slot: Slot(8),
        pattern: pattern("a"),
        queue: b"",
        sid: b"1",
    };
    let other = interest.subscribe(&other, &mut |_| {});
    ids.push(other.expect("another connection"));
    interest.unsubscribe(ids.swap_remove(0), &mut |_| {});
    ask(&mut interest, "a", "").expect("there is room again");
}

/// Otherwise one message could go to [`QUEUE_GROUPS_MAX`] groups for each of many patterns.
#[test]
fn a_connection_has_only_so_many_queue_groups_on_wildcards() {
    let mut interest = Interest::new(Arc::default(), 3);
    let asked = ["*.b", "a.*", "*.*", "a.>", "*.>", ">"].into_iter();
    let mut asked = asked.flat_map(|text| (0..QUEUE_GROUPS_MAX).map(move |group| (text, group)));
    let mut ids = Vec::new();
    let rejected = asked.find_map(|(text, group)| {
        let asked = ask(&mut interest, text, &format!("{text} {group}"));
        asked.map(|id| ids.push(id)).err()
    });
    assert_eq!(rejected, Some(LimitExceeded::Duplicates));
    let patterns = IDENTICAL_SUBSCRIPTIONS_MAX / QUEUE_GROUPS_MAX + 1;
    assert_eq!(
        ids.len(),
        IDENTICAL_SUBSCRIPTIONS_MAX + patterns,
        "the first of each is none"
    );
    ask(&mut interest, "c.*", "q").expect("another pattern");
    let literal = ["q", "r"].map(|queue| ask(&mut interest, "a.b", queue));
    assert!(literal.iter().all(Result::is_ok), "it has its own limit");
    interest.unsubscribe(ids[0], &mut |_| {});
    ask(&mut interest, "*.b", "q").expect("there is room again");
}

#[test]
fn what_many_subscriptions_elsewhere_cost_is_known_here() {
    let mut interest = Interest::new(Arc::default(), 3);
    let layer = Layer::clients(AccountId::GLOBAL);
    let price = |interest: &mut Interest, tail_len: usize| {
        let known = interest.answer(GLOBAL, b"a.b", &mut CacheHint::default());
        match known.expect("a subject").answer.recipients() {
            Recipients::Many(fanout) => fanout.remote_shard_cost(tail_len),
            _ => 0,
        }
    };
    interest.apply_peer_update(shard_id(1), &InterestUpdate::new(layer, b"a.b", b"", 1));
    assert_eq!(price(&mut interest, 10), 0, "one is not many");
    interest.apply_peer_update(shard_id(1), &InterestUpdate::new(layer, b"a.b", b"", 64));
    interest.apply_peer_update(shard_id(2), &InterestUpdate::new(layer, b"a.b", b"", 1024));
    interest.apply_peer_update(shard_id(2), &InterestUpdate::new(layer, b"a.*", b"", 32));
    assert!(
        (1056..1070).contains(&price(&mut interest, 10)),
        "the shards work side by side"
    );
    assert!(price(&mut interest, 1000) > 3 * 1056, "bytes count");
    interest.apply_peer_update(shard_id(2), &InterestUpdate::new(layer, b"a.b", b"", 0));
    assert!((64..100).contains(&price(&mut interest, 10)));
    interest.apply_peer_update(shard_id(1), &InterestUpdate::new(layer, b"a.b", b"", 0));
    interest.apply_peer_update(shard_id(2), &InterestUpdate::new(layer, b"a.*", b"", 0));
    assert!(interest.subscription_counts.is_empty());
}

#[test]
fn the_groups_of_a_pattern_are_listed_in_parts_while_others_go() {
    const GROUPS: usize = 2000;
    let mut interest = Interest::new(Arc::default(), 3);
    let mut ids: Vec<SubscriptionId> = (0..GROUPS)
        .map(|number| ask(&mut interest, "a", &number.to_string()).expect("few"))
        .collect();
    ids.reverse();
    let mut cursor = AnnouncedCursor::default();
    let mut listed = BTreeSet::new();
    let mut steps = 0;
    let mut note = |entry: AnnouncedPattern<'_>, _| _ = listed.insert(entry.queue.to_vec());
    while interest.walk_announced(&mut cursor, &mut note) {
        steps += 1;
        interest.unsubscribe(ids.pop().expect("more"), &mut |_| {});
    }
    assert!(steps > 4, "{steps}");
    assert!((steps..GROUPS).all(|number| listed.contains(number.to_string().as_bytes())));
}
