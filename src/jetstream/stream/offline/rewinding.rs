//! Rewinds the consumers and sources of a saved stream, so that streams saved at different times
//! repeat work rather than skip it. *Used when restoring an archive.*

use super::repair::full_state;
use crate::config::StreamConfig;
use crate::consumer::PortableProgress;
use crate::consumer::config::{ConsumerConfig, DeliverPolicy};
use crate::json::Time;
use crate::portable::SourcePositions;
use crate::stream::saved::{
    Created, STREAM, States, consumer_configs, consumer_definition, parse_progress, parse_state,
    serialize_with_time, stream_definition,
};
use crate::stream::sourcing::{POSITIONS, identity_of};
use trunkline_log::{SavedState, Sequence};

/// Resets the consumers in `states` to their progress in `earlier`. `last` is the stream's last
/// sequence at that earlier point. Consumers that are missing from `earlier`, or were created after
/// `moment`, start from scratch. Returns how many were rewound.
pub fn rewind_consumers(
    states: &mut States,
    earlier: &States,
    last: Sequence,
    moment: Time,
) -> usize {
    let consumers: Vec<(String, Created<ConsumerConfig>)> = consumer_configs(states)
        .filter_map(|(name, saved)| Some((name.to_owned(), parse_state(saved)?)))
        .collect();

    let mut rewound_count = 0;
    for (name, definition) in consumers {
        // A consumer with another creation time was recreated, and only shares the name.
        let earlier_definition = consumer_definition(earlier, &name)
            .filter(|old| old.created == definition.created && definition.created <= moment);
        let earlier_progress = earlier.get(name.as_bytes());
        let rewound = match earlier_definition {
            Some(old) if old.config == definition.config => earlier_progress.cloned(),
            Some(old) => earlier_progress.and_then(parse_progress).map(|state| {
                let portable = PortableProgress::from_state(&state, &old.config).without_keys();
                encode_progress(&portable, &definition.config)
            }),
            None => initial_progress(&definition.config, last, states.get(name.as_bytes())),
        };

        rewound_count += usize::from(states.get(name.as_bytes()) != rewound.as_ref());
        match rewound {
            Some(state) => states.insert(name.as_bytes().into(), state),
            None => states.remove(name.as_bytes()),
        };
    }
    rewound_count
}

/// Returns the progress of a consumer that has delivered nothing, or `None` if the consumer can
/// resolve its start by itself.
fn initial_progress(
    config: &ConsumerConfig,
    last: Sequence,
    saved: Option<&SavedState>,
) -> Option<SavedState> {
    let start_floor = match config.deliver_policy {
        DeliverPolicy::New => last,
        DeliverPolicy::Last => last.saturating_sub(1),
        _ => return None,
    };

    let floor = saved
        .and_then(parse_progress)
        .map(|state| state.positions.floor.stream_sequence);
    let mut start = PortableProgress::default();
    start.floor.stream_sequence = floor.map_or(start_floor, |floor| floor.min(start_floor));
    start.delivered = start.floor;
    Some(encode_progress(&start, config))
}

fn encode_progress(progress: &PortableProgress, config: &ConsumerConfig) -> SavedState {
    full_state(progress.to_state(config, u64::MAX))
}

/// Raises the stream's limits in `states`, so that restored messages displace no others.
/// `messages`, `bytes` and `max_per_subject` are the amounts that the stream holds. A limit that is
/// below its amount is increased by that amount. Returns the changed keys and their new values.
pub fn raise_limits(
    states: &mut States,
    messages: u64,
    bytes: u64,
    max_per_subject: u64,
) -> Vec<(&'static str, i64)> {
    let Some(mut definition) = stream_definition(states) else {
        return Vec::new();
    };
    let config = &mut definition.config;
    let limits = [
        ("max_msgs", &mut config.max_msgs, messages),
        ("max_bytes", &mut config.max_bytes, bytes),
        (
            "max_msgs_per_subject",
            &mut config.max_msgs_per_subject,
            max_per_subject,
        ),
    ];

    let mut raised = Vec::new();
    for (key, limit, amount) in limits {
        if StreamConfig::limit(*limit).is_some_and(|max| max < amount) {
            *limit = limit.saturating_add_unsigned(amount);
            raised.push((key, *limit));
        }
    }

    if !raised.is_empty() {
        let value = serialize_with_time(&definition.config, definition.created);
        states.insert(STREAM.into(), full_state(value));
    }
    raised
}

/// Makes the given sources resume after the given positions.
pub fn rewind_sources(states: &mut States, positions: &SourcePositions) {
    if !positions.0.is_empty()
        && let Some(saved) = states.get_mut(POSITIONS)
    {
        saved.changes.push(positions.encode());
    }
}

/// Whether the identity in a source's position refers to the stream created at `created`.
pub fn is_identity_of(identity: &[u8], created: Time) -> bool {
    identity == identity_of(created).as_bytes()
}
