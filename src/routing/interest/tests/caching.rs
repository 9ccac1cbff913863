//! Tests of the answer cache: admission, memory use and eviction.

use super::*;
use trunkline_base::limits::{
    CACHED_BYTES_MAX, CACHED_SUBJECT_BYTES_MAX, CACHED_SUBJECTS_MAX, EAGER_CACHE_THRESHOLD,
    SCRATCH_CAPACITY,
};

/// Enough calls of [`Interest::reclaim_memory`] to evict all unused answers.
const AGES: usize = 300;

/// The number of plain subscriptions that match the subject.
fn ask(interest: &mut Interest, subject: &str) -> usize {
    let known = interest.answer(GLOBAL, subject.as_bytes(), &mut CacheHint::default());
    let answer = known.expect("a subject").answer;
    assert_eq!(answer.subject(), subject.as_bytes());
    answer.width()
}

fn age(interest: &mut Interest) {
    (0..AGES).for_each(|_| interest.reclaim_memory());
}

#[test]
fn expensive_the_cache_stays_within_its_limit() {
    let mut interest = Interest::new(Arc::default(), 3);
    subscribe(&mut interest, 0, "load.>");
    for number in 0..CACHED_SUBJECTS_MAX + 1000 {
        let subject = format!("load.{number}");
        for _ in 0..3 {
            assert_eq!(ask(&mut interest, &subject), 1);
        }
    }
    let count = interest.cached_count();
    assert!((CACHED_SUBJECTS_MAX - 1000..=CACHED_SUBJECTS_MAX).contains(&count));
    assert_eq!(
        ask(&mut interest, "load.0"),
        1,
        "a forgotten answer is made again"
    );
    age(&mut interest);
    assert_eq!((interest.cached_count(), interest.cache.bytes()), (0, 0));
    assert_eq!(interest.cache.capacity(), 0, "memory is given back");
    assert!(!interest.has_reclaimable_memory());
}

#[test]
fn remembered_answers_stay_within_their_bytes() {
    let mut interest = Interest::new(Arc::default(), 3);
    let wide = 1000;
    for number in 0..wide {
        subscribe(&mut interest, number, "wide.*");
    }
    let end = "x".repeat(200);
    let one = wide as usize * (end.len() + 30);
    for number in 0..CACHED_BYTES_MAX / one * 2 {
        let subject = format!("wide.{number}{end}");
        assert_eq!(ask(&mut interest, &subject), wide as usize);
        assert!(interest.cache.bytes() <= CACHED_BYTES_MAX);
        if number % 50 == 0 {
            // Invalidate all cached answers, so that they are rebuilt one by one.
            interest.invalidate_all_answers();
        }
        ask(&mut interest, &format!("wide.{}{end}", number / 2));
        assert!(interest.cache.bytes() <= CACHED_BYTES_MAX);
    }
    assert!(interest.cached_count() > CACHED_BYTES_MAX / one / 4);
}

#[test]
fn an_answer_larger_than_the_cache_is_not_remembered() {
    let mut interest = Interest::new(Arc::default(), 3);
    for number in 0..1000 {
        ask(&mut interest, &number.to_string());
    }
    let target = Target::new(Slot(1), 1, 0..0);
    let fanout = Fanout {
        targets: vec![target; CACHED_BYTES_MAX / size_of::<Target>() + 1],
        ..Fanout::default()
    };
    let answer = Answer::new(
        b"crowd",
        b"",
        Recipients::Many(Box::new(fanout)),
        &mut Vec::new(),
    );
    let Interest { cache, epochs, .. } = &mut interest;
    let rejected = cache.insert(GLOBAL, answer, 0, epochs);
    assert!(rejected.is_err_and(|answer| answer.subject() == b"crowd"));
    assert!(cache.bytes() <= CACHED_BYTES_MAX);
    assert_eq!(interest.cached_count(), 1000, "none gave way for nothing");
}

#[test]
fn what_a_wide_answer_was_made_in_is_given_back() {
    let mut interest = Interest::new(Arc::default(), 3);
    let count = SCRATCH_CAPACITY + 1;
    for number in 0..u32::try_from(count).expect("few") {
        subscribe(&mut interest, number, "crowd");
    }
    assert_eq!(ask(&mut interest, "crowd"), count);
    assert!(interest.scratch.plain.capacity() >= count);
    age(&mut interest);
    assert!(interest.scratch.plain.capacity() <= SCRATCH_CAPACITY);
    assert!(!interest.has_reclaimable_memory());
}

#[test]
fn subjects_used_once_do_not_fill_the_cache() {
    let mut interest = Interest::new(Arc::default(), 3);
    subscribe(&mut interest, 0, "_INBOX.abc.*");
    for number in 0..200_000 {
        assert_eq!(ask(&mut interest, &format!("_INBOX.abc.{number}")), 1);
    }
    let count = interest.cached_count();
    assert!(count < EAGER_CACHE_THRESHOLD * 2, "{count}");
}

#[test]
fn expensive_replies_leave_useful_answers_in_the_cache() {
    let mut interest = Interest::new(Arc::default(), 3);
    subscribe(&mut interest, 0, "_INBOX.abc.*");
    subscribe(&mut interest, 1, "orders.*");
    let orders: Vec<String> = (0..100).map(|number| format!("orders.{number}")).collect();
    let mut missed = 0;
    for number in 0..1_000_000 {
        assert_eq!(ask(&mut interest, &format!("_INBOX.abc.{number}")), 1);
        if number % 1000 == 0 {
            let before = interest.stats().misses;
            ask(&mut interest, &orders[number / 1000 % orders.len()]);
            missed += interest.stats().misses - before;
        }
    }
    assert!(missed <= 4 * orders.len() as u64, "{missed}");
    let count = interest.cached_count();
    assert!(count < EAGER_CACHE_THRESHOLD * 2, "{count}");
    // The answer for a further reply needs no pattern matching.
    let subject = Subject::new(b"_INBOX.abc.new").expect("valid");
    let hash = interest.hash(subject.as_bytes());
    interest.take_work();
    assert!(interest.try_shared_answer(GLOBAL, subject, hash));
    assert_eq!(interest.uncached.single_head(), b"HMSG _INBOX.abc.new 0 ");
    assert_eq!(interest.take_work(), 0);
}

/// This holds for any number of subjects, even if each is looked up only after all others.
#[test]
fn expensive_subjects_used_again_and_again_are_all_remembered() {
    let mut interest = Interest::new(Arc::default(), 3);
    subscribe(&mut interest, 0, "hot.*");
    let hot = 100_000;
    let mut rounds = 0;
    let missed = loop {
        rounds += 1;
        let before = interest.stats().misses;
        for number in 0..hot {
            ask(&mut interest, &format!("hot.{number}"));
        }
        let missed = interest.stats().misses - before;
        if missed <= hot as u64 / 1000 || rounds == 20 {
            break missed;
        }
    };
    assert!(
        missed <= hot as u64 / 1000,
        "{missed} after {rounds} rounds"
    );
    // Answers that are used stay, and others are dropped.
    for number in 0..hot {
        ask(&mut interest, &format!("hot.{number}"));
        if number % 4000 == 0 {
            interest.reclaim_memory();
        }
    }
    assert!(interest.cached_count() > hot - 5000);
}

#[test]
fn long_subjects_are_not_remembered() {
    let mut interest = Interest::new(Arc::default(), 3);
    subscribe(&mut interest, 0, ">");
    for len in [CACHED_SUBJECT_BYTES_MAX, CACHED_SUBJECT_BYTES_MAX + 1] {
        for _ in 0..3 {
            assert_eq!(ask(&mut interest, &"x".repeat(len)), 1);
        }
    }
    assert_eq!(interest.cached_count(), 1);
    let subject = "x".repeat(CACHED_SUBJECT_BYTES_MAX + 1);
    subscribe(&mut interest, 1, &subject);
    assert_eq!(
        ask(&mut interest, &subject),
        2,
        "a change is heard of at once"
    );
}
