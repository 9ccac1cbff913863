//! Rewinds the consumers and sources of a saved stream, so that streams saved at different times
//! repeat work rather than skip it. *Used when restoring an archive.*

use super::portable::with_time;
use crate::config::StreamConfig;
use crate::consumer::PortableProgress;
use crate::consumer::config::{ConsumerConfig, DeliverPolicy};
use crate::json::Time;
use crate::portable::SourcePositions;
use crate::stream::saved::{Created, STREAM, config_of, consumer_of, progress, read};
use crate::stream::sourcing::{POSITIONS, identity_of};
use std::collections::BTreeMap;
use trunkline_log::{SavedState, Sequence};

type States = BTreeMap<Box<[u8]>, SavedState>;

/// Resets the consumers in `states` to their progress in `earlier`. `last` is the stream's last
/// sequence at that earlier point. Consumers that are missing from `earlier`, or were created after
/// `moment`, start from scratch. Returns how many were rewound.
pub fn rewind_consumers(
    states: &mut States,
    earlier: &States,
    last: Sequence,
    moment: Time,
) -> usize {
    let configs = states.iter().filter(|(name, _)| name.ends_with(b"."));
    let consumers: Vec<(String, Created<ConsumerConfig>)> = configs
        .filter_map(|(name, saved)| Some((consumer_of(name)?.to_owned(), read(saved)?)))
        .collect();
    let mut count = 0;
    for (name, own) in consumers {
        let then = earlier
            .get(&config_of(&name)[..])
            .and_then(read::<Created<ConsumerConfig>>);
        let then = then.filter(|it| it.created == own.created);
        let saved = earlier.get(name.as_bytes());
        let wanted = match then {
            _ if own.created > moment => start_of(&own.config, last, states.get(name.as_bytes())),
            Some(then) if then.config == own.config => saved.cloned(),
            Some(then) => saved.and_then(progress).map(|state| {
                let plain = PortableProgress::of(&state, &then.config).without_keys();
                state_of(&plain, &own.config)
            }),
            None => start_of(&own.config, last, states.get(name.as_bytes())),
        };
        count += usize::from(states.get(name.as_bytes()) != wanted.as_ref());
        match wanted {
            Some(state) => states.insert(name.as_bytes().into(), state),
            None => states.remove(name.as_bytes()),
        };
    }
    count
}

/// Returns the progress of a consumer that has delivered nothing, or `None` if its deliver policy
/// does not depend on where the stream ends, so that it needs no saved progress.
fn start_of(
    config: &ConsumerConfig,
    last: Sequence,
    own: Option<&SavedState>,
) -> Option<SavedState> {
    let before = match config.deliver_policy {
        DeliverPolicy::New => last,
        DeliverPolicy::Last => last.saturating_sub(1),
        _ => return None,
    };
    let floor = own
        .and_then(progress)
        .map(|it| it.marks.floor.stream_sequence);
    let mut start = PortableProgress::default();
    start.floor.stream_sequence = floor.map_or(before, |it| it.min(before));
    start.delivered = start.floor;
    Some(state_of(&start, config))
}

fn state_of(progress: &PortableProgress, config: &ConsumerConfig) -> SavedState {
    SavedState {
        value: progress.to_state(config, u64::MAX),
        changes: Vec::new(),
    }
}

/// Raises the stream's limits in `states`, so that restored messages displace no others. The array
/// gives the amounts that the stream holds. A limit that is below its amount is increased by that
/// amount. Returns the changed keys and their new values.
pub fn make_room(
    states: &mut States,
    [messages, bytes, of_a_subject]: [u64; 3],
) -> Vec<(&'static str, i64)> {
    let Some(mut own) = states.get(STREAM).and_then(read::<Created<StreamConfig>>) else {
        return Vec::new();
    };
    let config = &mut own.config;
    let limits = [
        ("max_msgs", &mut config.max_msgs, messages),
        ("max_bytes", &mut config.max_bytes, bytes),
        (
            "max_msgs_per_subject",
            &mut config.max_msgs_per_subject,
            of_a_subject,
        ),
    ];
    let mut raised = Vec::new();
    for (key, limit, held) in limits {
        if StreamConfig::limit(*limit).is_some_and(|it| it < held) {
            *limit = limit.saturating_add_unsigned(held);
            raised.push((key, *limit));
        }
    }
    if !raised.is_empty() {
        let value = with_time(&own.config, own.created);
        let changes = Vec::new();
        states.insert(STREAM.into(), SavedState { value, changes });
    }
    raised
}

/// Makes the given sources resume after the given positions.
pub fn rewind_sources(states: &mut States, positions: &SourcePositions) {
    if let Some(saved) = states
        .get_mut(POSITIONS)
        .filter(|_| !positions.0.is_empty())
    {
        saved.changes.push(positions.to_run());
    }
}

/// Whether the identity in a source's position refers to the stream created at `created`.
pub fn is_identity_of(identity: &[u8], created: Time) -> bool {
    identity == identity_of(created).as_bytes()
}
