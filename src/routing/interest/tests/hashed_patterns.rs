//! Tests of other shards' patterns that are stored only as hashes.

use super::*;

const PATTERNS: [&str; 6] = [
    "a.b",
    "a.*",
    "_INBOX.x.*",
    "_INBOX.x.1",
    "_INBOX.*.*",
    "_INBOX.*",
];
const SUBJECTS: [&str; 6] = [
    "a.b",
    "_INBOX.x",
    "_INBOX.x.1",
    "_INBOX.x.2",
    "_INBOX.y.1",
    "_INBOX.x.1.2",
];

proptest! {
    /// Coalesced announcements may go from any weight to any other, including the same one.
    #[test]
    fn hashes_lead_to_the_shards_to_which_names_lead(
        changes in prop::collection::vec((
            1..4usize,
            any::<bool>(),
            prop::sample::select(&PATTERNS[..]),
            prop::sample::select(&[0, 0, 1, 1, 32][..]),
        ), 0..80),
    ) {
        let mut interest = Interest::new(accounts(), 11);
        interest.use_hashed_patterns();
        let mut wanted = BTreeSet::new();
        let ends = changes.iter().map(|&(shard, is_link, text, _)| (shard, is_link, text, 0));
        for (shard, is_link, text, weight) in changes.iter().copied().chain(ends) {
            let layer = [Layer::clients, Layer::links][usize::from(is_link)](AccountId::GLOBAL);
            let wants = InterestUpdate {
                is_first: !wanted.remove(&(shard, is_link, text)),
                ..InterestUpdate::new(layer, text.as_bytes(), b"", weight)
            };
            interest.apply_peer_update(shard_id(shard), &wants);
            wanted.extend((weight > 0).then_some((shard, is_link, text)));
            for subject in SUBJECTS {
                let matching = wanted.iter().filter(|(.., text)| Model::matches(text, subject));
                let expected: BTreeSet<usize> = matching.map(|(shard, ..)| *shard).collect();
                let found = actual(&mut interest, GLOBAL, subject, &mut CacheHint::default());
                prop_assert_eq!(found.peers, expected, "{}", subject);
                check_once(&mut interest, GLOBAL, subject);
                prop_assert_eq!(
                    interest.has_subscription(AccountId::GLOBAL, subject.as_bytes(), true),
                    wanted.iter().any(|(.., text)| *text == subject)
                );
            }
        }
        prop_assert_eq!(interest.pattern_count(), 0);
    }
}

#[test]
fn subjects_and_inboxes_need_no_name_and_stay_in_their_account() {
    let mut interest = Interest::new(accounts(), 11);
    interest.use_hashed_patterns();
    let layer = Layer::clients(AccountId::GLOBAL);
    let other = Scope::published(AccountId(2));
    for (text, subject) in [("a.b", "a.b"), ("_INBOX.x.*", "_INBOX.x.1")] {
        interest.apply_peer_update(
            shard_id(1),
            &InterestUpdate::new(layer, text.as_bytes(), b"", 1),
        );
        let mut peers =
            |scope| actual(&mut interest, scope, subject, &mut CacheHint::default()).peers;
        assert_eq!((peers(GLOBAL).len(), peers(other).len()), (1, 0));
    }
    assert!(interest.patterns.is_empty());
}
