//! Tests that a cursor yields the same messages as individual lookups, and that the log reads ahead
//! of it.

use crate::testing::model::{self, Message, Model};
use crate::testing::operations::apply_random_change;
use crate::testing::run::Harness;
use crate::{Filter, Log, Lookup, Pinned, RemovalMode, SearchResult, Sequence};
use trunkline_base::rng::Rng;
use trunkline_base::subject;

const PATTERNS: [&str; 8] = [">", "a.*", "a.1", "*.*.x", "b.>", "a.2.*", "*.2", "none"];

fn expected(model: &Model, from: Sequence, pattern: &str) -> Vec<Message> {
    let later = model.messages.iter().filter(|it| it.sequence >= from);
    let matching = later.filter(|it| subject::matches(pattern.as_bytes(), &it.subject));
    matching.map(|it| Message::clone(it)).collect()
}

/// Reads to the end like a consumer, `count` messages per turn. Returns how often it had to wait.
fn replay(
    run: &mut Harness,
    mut from: Sequence,
    count: usize,
    filter: &Filter,
    mut each: impl FnMut(Message),
) -> usize {
    let mut waits = 0;
    for _ in 0..100_000 {
        let mut cursor = run.log.read_matching(from, filter);
        let mut given = 0;
        for stored in cursor.by_ref().take(count) {
            each(Message::from_stored(stored));
            given += 1;
        }
        from = cursor.next_sequence();
        if given == 0 {
            match run.log.next(from, filter) {
                SearchResult::End => return waits,
                SearchResult::More(next) => from = next,
                SearchResult::Message(sequence) => {
                    from = sequence;
                    waits += usize::from(run.log.get_uncounted(sequence) == Lookup::Reading);
                }
            }
        }
        if run.log.needs_retry() {
            run.log.retry();
        }
        run.run_until_idle();
    }
    panic!("the reader makes no progress");
}

#[test]
fn a_cursor_in_memory_gives_all_that_match() {
    for seed in 0..20 {
        let mut rng = Rng::from_seed(seed);
        let mut log = Log::in_memory(1, seed);
        let mut model = Model::default();
        log.set_segment_bytes_max(5000);
        for _ in 0..300 {
            apply_random_change(&mut log, &mut model, &mut rng, 4, RemovalMode::Plain, 500);
            let pattern = PATTERNS[rng.below(8) as usize];
            let from = rng.next_u64() % (model.last + 2);
            let filter = model::filter(pattern);
            let given: Vec<_> = log
                .read_matching(from, &filter)
                .map(Message::from_stored)
                .collect();
            assert_eq!(given, expected(&model, from, pattern), "seed {seed}");
            let mut again = log.reread_from(1);
            for message in given.iter().chain(given.first()) {
                again.seek(message.sequence);
                assert_eq!(
                    again.next().map(Message::from_stored).as_ref(),
                    Some(message)
                );
            }
        }
    }
}

#[test]
fn a_cursor_in_files_gives_all_that_match_in_runs_of_any_length() {
    for seed in 0..20 {
        let mut run = Harness::new(seed);
        for _ in 0..200 {
            run.apply_random_op(4);
            run.log.flush();
            run.run_until_idle();
        }
        run.log.cache().pin_index(Pinned::Nothing);
        run.run_until_idle();
        for pattern in PATTERNS {
            run.cache_bytes_max = [10_000, u64::MAX][run.rng.below(2) as usize];
            let from = run.rng.next_u64() % (run.model.last + 2);
            let count = 1 + run.rng.below(20) as usize;
            let mut given = Vec::new();
            replay(&mut run, from, count, &model::filter(pattern), |it| {
                given.push(it)
            });
            assert_eq!(given, expected(&run.model, from, pattern), "seed {seed}");
        }
    }
}

#[test]
fn a_long_replay_seldom_waits_and_keeps_little() {
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(4 << 20);
    run.log.cache().pin_index(Pinned::Nothing);
    run.cache_bytes_max = 0;
    let message = Message::random(&mut run.rng, 1, 8000);
    for _ in 0..30 {
        for _ in 0..100 {
            run.log.append(&message.as_new_message());
        }
        run.log.flush();
        run.run_until_idle();
    }
    run.cache_bytes_max = u64::MAX;
    run.log.cache().set_free_space(u64::MAX);
    let mut last = 0;
    let waits = replay(&mut run, 1, 20, &Filter::all(), |it| {
        assert_eq!((it.sequence, &it.payload), (last + 1, &message.payload));
        last += 1;
    });
    let bytes = run.log.files().cache_bytes();
    assert_eq!(last, 3000);
    assert!(
        waits <= 10 && bytes < 14 << 20,
        "{waits} waits, {bytes} bytes"
    );
}

#[test]
fn subjects_that_share_a_beginning_stay_apart() {
    const TOKENS: [&str; 5] = ["a", "ab", "abcdefgh", "abcdefghi", "b"];
    let mut rng = Rng::from_seed(1);
    let mut log = Log::in_memory(1, 1);
    let mut message = Message::random(&mut rng, 1, 0);
    for _ in 0..20_000 {
        let tokens: Vec<_> = (0..=rng.below(4))
            .map(|_| TOKENS[rng.below(5) as usize])
            .collect();
        message.subject = tokens.join(".").into_bytes();
        let sequence = log.append(&message.as_new_message());
        let (id, state) = log.subject(&message.subject).expect("it has a message");
        assert_eq!((log.subject_of(sequence), state.last), (Some(id), sequence));
        log.remove(
            sequence - u64::from(rng.below(3)).min(sequence),
            RemovalMode::Plain,
        );
    }
}

#[test]
fn a_cursor_leaves_a_rare_match_among_many_subjects_to_a_search() {
    let mut rng = Rng::from_seed(1);
    let mut log = Log::in_memory(1, 1);
    let mut message = Message::random(&mut rng, 1, 0);
    for number in 0..10_000 {
        message.subject = format!("a.{number}").into_bytes();
        log.append(&message.as_new_message());
    }
    message.subject = b"b.1".to_vec();
    let wanted = log.append(&message.as_new_message());
    let filter = model::filter("b.>");
    let mut cursor = log.read_matching(1, &filter);
    assert!(cursor.next().is_none());
    let from = cursor.next_sequence();
    assert!((2..1000).contains(&from), "it has stopped at {from}");
    assert!(matches!(log.next(from, &filter), SearchResult::Message(found) if found == wanted));
}
