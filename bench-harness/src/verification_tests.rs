//! Compares the tracks with a simple check of the whole list of arrivals.

use super::*;
use proptest::prelude::*;

/// The verdict on these arrivals, if the sequences `0..sent` were sent.
fn naive(arrivals: &[u32], sent: u32) -> Verdict {
    let mut seen = std::collections::BTreeSet::new();
    let mut verdict = Verdict::default();
    for &sequence in arrivals {
        if !seen.insert(sequence) {
            verdict.duplicated += 1;
        } else if seen.range(sequence + 1..).next().is_some() {
            verdict.disordered += 1;
        }
    }
    verdict.lost = (0..sent)
        .filter(|sequence| !seen.contains(sequence))
        .count() as u64;
    verdict
}

#[derive(Debug, Clone)]
enum Mishap {
    Drop(prop::sample::Index),
    Double(prop::sample::Index),
    Swap(prop::sample::Index),
}

fn mishaps() -> impl Strategy<Value = Vec<Mishap>> {
    let one = prop_oneof![
        any::<prop::sample::Index>().prop_map(Mishap::Drop),
        any::<prop::sample::Index>().prop_map(Mishap::Double),
        any::<prop::sample::Index>().prop_map(Mishap::Swap),
    ];
    prop::collection::vec(one, 0..12)
}

fn arrivals(sent: u32, mishaps: &[Mishap]) -> Vec<u32> {
    let mut arrivals: Vec<u32> = (0..sent).collect();
    for mishap in mishaps {
        if arrivals.len() < 2 {
            break;
        }
        match mishap {
            Mishap::Drop(place) => drop(arrivals.remove(place.index(arrivals.len()))),
            Mishap::Double(place) => {
                let place = place.index(arrivals.len());
                arrivals.push(arrivals[place]);
            }
            Mishap::Swap(place) => {
                let place = place.index(arrivals.len() - 1);
                arrivals.swap(place, place + 1);
            }
        }
    }
    arrivals
}

proptest! {
    #[test]
    fn a_track_agrees_with_the_list(sent in 2_u32..60, mishaps in mishaps()) {
        let arrivals = arrivals(sent, &mishaps);
        let mut track = Track::default();
        for &sequence in &arrivals {
            track.record(sequence);
        }
        prop_assert_eq!(track.verdict(u64::from(sent), true), naive(&arrivals, sent), "{:?}", arrivals);
    }

    #[test]
    fn members_of_a_group_add_up(sent in 2_u32..60, mishaps in mishaps(), members in 1_usize..5, seed: u64) {
        let arrivals = arrivals(sent, &mishaps);
        let mut rng = crate::rng::Rng::new(seed);
        let mut shares = vec![GroupTrack::default(); members];
        for &sequence in &arrivals {
            shares[usize::try_from(rng.next_u64() % members as u64).expect("few")].record(sequence);
        }
        let mut whole = GroupTrack::default();
        shares.iter().for_each(|share| whole.add(share));
        let found = whole.verdict(u64::from(sent), true);
        let true_one = naive(&arrivals, sent);
        prop_assert_eq!(found.lost > 0 || found.duplicated > 0, true_one.lost > 0 || true_one.duplicated > 0);
        if true_one.lost == 0 || true_one.duplicated == 0 {
            prop_assert_eq!((found.lost, found.duplicated), (true_one.lost, true_one.duplicated));
        }
        prop_assert!(found.lost <= true_one.lost && found.duplicated <= true_one.duplicated);
    }

    #[test]
    fn open_requests_agree_with_a_set(answers in prop::collection::vec(0_u32..40, 0..80), asked in 1_u32..30) {
        let mut open = PendingRequests::default();
        let mut waiting: std::collections::BTreeSet<u32> = (0..asked).collect();
        (0..asked).for_each(|_| open.record_request());
        let mut again = 0;
        let mut never = 0;
        for sequence in answers {
            let is_first = waiting.remove(&sequence);
            prop_assert_eq!(open.record_response(sequence), is_first);
            if sequence < asked {
again += u64::from(!is_first);
} else {
never += 1;
}
        }
        prop_assert_eq!(open.count(), waiting.len() as u64);
        let verdict = open.verdict(true);
        prop_assert_eq!(verdict.unanswered, waiting.len() as u64);
        prop_assert_eq!((verdict.duplicated, verdict.unexpected), (again, never));
    }
}

#[test]
fn one_lost_and_another_doubled_do_not_cancel_out_in_a_group() {
    let mut share = GroupTrack::default();
    for sequence in [0, 1, 1, 3] {
        share.record(sequence);
    }
    let verdict = share.verdict(4, true);
    assert_eq!(
        (verdict.lost, verdict.duplicated, verdict.disordered),
        (1, 1, 0)
    );
}

#[test]
fn sequences_wrap() {
    let mut track = Track {
        next: u64::from(u32::MAX) - 1,
        trouble: None,
    };
    let mut share = GroupTrack {
        above: u64::from(u32::MAX) - 1,
        ..GroupTrack::default()
    };
    for sequence in [u32::MAX - 1, u32::MAX, 0, 1] {
        track.record(sequence);
        share.record(sequence);
    }
    let sent = u64::from(u32::MAX) + 3;
    assert_eq!(track.verdict(sent, true), Verdict::default());
    assert_eq!((share.above, share.late), (sent, 0));
}

#[test]
fn messages_that_were_never_sent_are_unexpected_and_not_lost() {
    let mut track = Track::default();
    for sequence in [0, 1, 7] {
        track.record(sequence);
    }
    let verdict = track.verdict(2, true);
    assert_eq!((verdict.lost, verdict.unexpected), (0, 1));
}

#[test]
fn an_incomplete_run_has_no_losses_at_its_end() {
    let mut track = Track::default();
    for sequence in [0, 2] {
        track.record(sequence);
    }
    assert_eq!(
        track.verdict(10, false).lost,
        1,
        "the gap is a loss all the same"
    );
    assert_eq!(track.verdict(10, true).lost, 8);
}

#[test]
fn more_gaps_than_are_kept_are_still_lost() {
    let mut track = Track::default();
    let gaps = u32::try_from(GAPS_MAX).unwrap() + 10;
    for gap in 1..=gaps {
        track.record(2 * gap);
    }
    let verdict = track.verdict(u64::from(gaps) * 2 + 1, true);
    // The first message is in the first gap, which was removed.
    assert_eq!(verdict.lost, u64::from(gaps) + 1);
}

#[test]
fn a_gap_is_dated_by_its_appearance() {
    let before = SystemTime::now() - std::time::Duration::from_secs(1);
    let mut track = Track::default();
    for sequence in [0, 4, 2, 9] {
        track.record(sequence);
    }
    let after = before + std::time::Duration::from_secs(3600);
    assert_eq!([before, after].map(|time| track.lost_before(time)), [0, 2]);
}
