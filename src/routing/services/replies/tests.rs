//! Tests the pending response table against a naive list.

use super::*;
use proptest::prelude::*;
use trunkline_base::secrets::Secrets;

fn awaited(importer: u32, reply: &str, threshold: u64) -> PendingResponse {
    PendingResponse {
        exporter: AccountId(9),
        importer: AccountId(importer),
        reply: reply.as_bytes().into(),
        export: ExportId::first_of(AccountId(9)),
        kind: ResponseKind::Stream,
        threshold: Duration::from_secs(threshold),
        measurement: None,
        is_pull: false,
        remote_pull: None,
        origin: None,
    }
}

fn at(second: u64) -> MonoTime {
    MonoTime::ZERO.after(Duration::from_secs(second))
}

#[derive(Clone, Debug)]
enum Operation {
    Wait {
        importer: u32,
        reply: usize,
        threshold: u64,
    },
    Answer {
        which: prop::sample::Index,
        is_last: bool,
    },
    Pass(u64),
    Search {
        importer: u32,
        pattern: usize,
    },
}

const REPLIES: [&str; 4] = ["i.a", "i.b", "j", "i.a.b"];
const PATTERNS: [&str; 5] = ["i.a", "i.*", "i.>", "j", "none"];

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        4 => (0u32..2, 0..REPLIES.len(), prop::sample::select(vec![1u64, 5, 120]))
            .prop_map(|(importer, reply, threshold)| Operation::Wait { importer, reply, threshold }),
        3 => (any::<prop::sample::Index>(), any::<bool>())
            .prop_map(|(which, is_last)| Operation::Answer { which, is_last }),
        1 => (0u64..4).prop_map(Operation::Pass),
        1 => (0u32..2, 0..PATTERNS.len())
            .prop_map(|(importer, pattern)| Operation::Search { importer, pattern }),
    ]
}

/// What the model knows of an entry.
#[derive(Clone, Debug)]
struct Known {
    key: u32,
    subject: Vec<u8>,
    importer: u32,
    reply: &'static str,
    expires: u64,
    threshold: u64,
}

proptest! {
    #[test]
    fn they_are_what_a_list_would_be(operations in prop::collection::vec(operation(), 0..120)) {
        let mut replies = Replies::new(Secrets::from_seed(3));
        replies.entries_max = 8;
        let mut known: Vec<Known> = Vec::new();
        let mut now = 0;
        for operation in operations {
            match operation {
                Operation::Wait { importer, reply, threshold } => {
                    let reply = REPLIES[reply];
                    let begun = replies.insert(awaited(importer, reply, threshold), at(now));
                    prop_assert_eq!(begun.is_err(), known.len() == 8);
                    let Ok(key) = begun else { continue };
                    let subject = replies.subject(key);
                    prop_assert!(known.iter().all(|entry| entry.subject != subject && entry.key != key));
                    known.push(Known { key, subject, importer, reply, expires: now + threshold, threshold });
                }
                Operation::Answer { which, is_last } if !known.is_empty() => {
                    let index = which.index(known.len());
                    let entry = &mut known[index];
                    prop_assert_eq!(replies.find(AccountId(9), &entry.subject), Some(entry.key));
                    prop_assert_eq!(replies.find(AccountId(8), &entry.subject), None);
                    let requester = replies.get(entry.key).map(PendingResponse::requester);
                    prop_assert_eq!(requester, Some((AccountId(entry.importer), entry.reply.as_bytes())));
                    if is_last {
                        prop_assert!(replies.remove(entry.key).is_some());
                        prop_assert!(replies.remove(entry.key).is_none());
                        known.remove(index);
                    } else {
                        replies.refresh(entry.key, at(now));
                        entry.expires = now + entry.threshold;
                    }
                }
                Operation::Answer { .. } => {}
                Operation::Pass(seconds) => {
                    now += seconds;
                    let mut expired = 0;
                    while let Some(gone) = replies.pop_expired(at(now)) {
                        prop_assert_eq!(gone.exporter, AccountId(9));
                        expired += 1;
                    }
                    let before = known.len();
                    known.retain(|entry| entry.expires > now);
                    prop_assert_eq!(expired, before - known.len());
                }
                Operation::Search { importer, pattern } => {
                    let pattern = PATTERNS[pattern];
                    let of = |entry: &&Known| {
                        entry.importer == importer && matches(pattern.as_bytes(), entry.reply.as_bytes())
                    };
                    let mut wanted: Vec<u32> = known.iter().filter(of).map(|entry| entry.key).collect();
                    let pattern = Pattern::new(pattern.as_bytes()).expect("valid");
                    let mut found = replies.find_matching(AccountId(importer), pattern);
                    wanted.sort_unstable();
                    found.sort_unstable();
                    prop_assert_eq!(found, wanted);
                }
            }
            prop_assert_eq!(replies.len(), known.len());
            prop_assert_eq!(replies.deadline(), known.iter().map(|entry| at(entry.expires)).min());
        }
    }
}

#[test]
fn a_subject_that_was_not_handed_out_finds_nothing() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let key = replies
        .insert(awaited(1, "i", 120), MonoTime::ZERO)
        .expect("there is room");
    let subject = replies.subject(key);
    assert_eq!(subject.len(), "_R_.123456.".len() + NUMBER_LEN);
    assert_eq!(replies.find(AccountId(9), &subject), Some(key));
    for index in 0..subject.len() {
        for digit in [b'0', b'z', b'.', b' ', 0xff] {
            let mut other = subject.clone();
            if std::mem::replace(&mut other[index], digit) != digit {
                assert_eq!(replies.find(AccountId(9), &other), None);
            }
        }
        assert_eq!(replies.find(AccountId(9), &subject[..index]), None);
    }
    let longer = [&subject[..], b"0"].concat();
    assert_eq!(replies.find(AccountId(9), &longer), None);
}

#[test]
fn among_too_many_none_is_searched_for_by_a_wildcard() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let pattern = Pattern::new(b"i.*").expect("valid");
    for number in 0..=RESPONSES_SEARCHED_MAX {
        assert_eq!(replies.find_matching(AccountId(1), pattern).len(), number);
        let begun = replies.insert(awaited(1, &format!("i.{number}"), 120), MonoTime::ZERO);
        begun.expect("there is room");
    }
    assert_eq!(replies.find_matching(AccountId(1), pattern).len(), 0);
    let literal = Pattern::new(b"i.7").expect("valid");
    assert_eq!(replies.find_matching(AccountId(1), literal).len(), 1);
}

#[test]
fn the_next_number_does_not_follow_from_those_before() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let mut tags = std::collections::HashSet::new();
    for _ in 0..2000 {
        let begun = replies.insert(awaited(1, "i", 120), MonoTime::ZERO);
        let key = begun.expect("there is room");
        let subject = replies.subject(key);
        // The slot is always the same, so only the random part differs.
        let (_, tag) = subject.split_at(subject.len() - TAG_LEN);
        assert!(tags.insert(read_number(tag).expect("digits")));
        replies.remove(key).expect("it waits");
    }
    // Each bit is set in about half of them, also the upper ones.
    for bit in 0..64 {
        let set = tags.iter().filter(|tag| **tag >> bit & 1 == 1).count();
        assert!((800..1200).contains(&set), "bit {bit} of {set}");
    }
    // Visible event IDs come from a different generator.
    let shown = replies.event_id();
    assert!(!tags.contains(&read_number(&shown.as_bytes()[..TAG_LEN]).expect("digits")));
}

#[test]
fn an_account_at_its_limit_takes_nothing_from_others() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let long = "r".repeat(4_000);
    let mut keys = Vec::new();
    while let Ok(key) = replies.insert(awaited(1, &long, 5), MonoTime::ZERO) {
        keys.push(key);
    }
    let each = RESPONSE_BYTES + long.len();
    assert_eq!(keys.len(), ACCOUNT_RESPONSES_BYTES_MAX / each);
    let others = replies.insert(awaited(2, &long, 1), MonoTime::ZERO);
    others.expect("another account has its own room");
    assert_eq!(replies.len(), keys.len() + 1, "nothing made room");
    replies.remove(keys[0]).expect("it is waited for");
    let again = replies.insert(awaited(1, &long, 5), MonoTime::ZERO);
    again.expect("there is room again");
}

#[test]
fn expensive_all_accounts_together_are_bounded_and_memory_comes_back() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let long = "r".repeat(60_000);
    let each = RESPONSE_BYTES + long.len();
    for importer in 0..12 {
        let mut begun = 0;
        while replies
            .insert(awaited(importer, &long, 5), MonoTime::ZERO)
            .is_ok()
        {
            begun += 1;
        }
        assert!(begun > 0, "account {importer} finds room");
    }
    let half = ACCOUNT_RESPONSES_BYTES_MAX / 2;
    assert!(replies.bytes > RESPONSES_BYTES_MAX - half);
    assert!(replies.bytes + each <= RESPONSES_BYTES_MAX);
    while replies.pop_expired(at(6)).is_some() {}
    assert_eq!((replies.len(), replies.bytes), (0, 0));
    assert_eq!(replies.by_reply.capacity(), 0);
}

/// With a linear search for each entry, this test would not finish.
#[test]
fn a_hundred_thousand_requests_with_one_reply_cost_what_others_do() {
    let mut replies = Replies::new(Secrets::from_seed(3));
    let begun = (0..100_000).map(|_| replies.insert(awaited(0, "i.a", 5), at(0)).ok());
    let keys: Vec<u32> = begun.map(|key| key.expect("below the limit")).collect();
    let pattern = Pattern::new(b"i.a").expect("valid");
    let found = replies.find_matching(AccountId(0), pattern);
    assert_eq!(
        found.len(),
        RESPONSES_SEARCHED_MAX,
        "the others wait for their threshold"
    );
    let (even, odd): (Vec<u32>, Vec<u32>) = keys.iter().partition(|key| **key % 2 == 0);
    for key in even.into_iter().chain(odd.into_iter().rev()) {
        assert!(replies.remove(key).is_some());
    }
    assert_eq!(
        (replies.find_matching(AccountId(0), pattern), replies.len()),
        (Vec::new(), 0)
    );
}
