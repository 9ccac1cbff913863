//! Decides which streams start unloaded, and when their hosts (which run the streams on a shard)
//! load them. *At startup.*

use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::json::Time;
use crate::stream::saved::{
    Created, States, consumer_definition, listed_consumers, parse_progress, parse_state,
    stream_definition,
};
use crate::stream::service::Services;
use trunkline_log::{Checkpoint, CheckpointMatch, LogState, SavedState};

/// A stream of which only the checkpoint has been read.
#[derive(Debug)]
pub struct UnloadedStream {
    pub config: StreamConfig,
    pub created: Time,
    pub consumers: usize,
    /// `None` if the stream stays unloaded until a client uses it. Otherwise it is loaded during
    /// startup, and its statistics must not be reported until then. The value says how well the
    /// checkpoint matches the files.
    pub loads_at_startup: Option<CheckpointMatch>,
}

impl UnloadedStream {
    /// Returns `None` if the stream must be loaded before clients connect, because the checkpoint
    /// may lack its subjects. `is_large` means that its segments exceed
    /// [`trunkline_log::SMALL_LOG_BYTES`].
    pub fn at_startup(
        checkpoint: &Checkpoint,
        checkpoint_match: CheckpointMatch,
        is_large: bool,
        services: Services,
    ) -> Option<UnloadedStream> {
        let has_subjects = match checkpoint_match {
            CheckpointMatch::Exact => true,
            CheckpointMatch::ModifiedExternally => is_large,
            CheckpointMatch::Behind => is_large && checkpoint.is_large,
        };
        if !has_subjects {
            return None;
        }

        let states = checkpoint.states();
        if !is_large
            && let Some(unloaded) = UnloadedStream::if_idle(&checkpoint.state, &states, services)
        {
            return Some(unloaded);
        }
        let (config, created) = UnloadedStream::config_in(&states)?;
        Some(UnloadedStream {
            config,
            created,
            consumers: listed_consumers(&states),
            loads_at_startup: Some(checkpoint_match),
        })
    }

    /// Returns the stream if it can stay unloaded until it is used. Returns `None` if messages may
    /// expire or become due, or if a consumer has work to do: it awaits acks, pushes, or has an
    /// inactive threshold. Also returns `None` if a consumer's backlog can only be counted from the
    /// messages.
    pub fn if_idle(
        state: &LogState,
        states: &States,
        services: Services,
    ) -> Option<UnloadedStream> {
        let definition = stream_definition(states)?;
        let config = definition.config;
        let has_timers = config.max_age.0 > 0 || config.allow_msg_ttl || config.allow_msg_schedules;
        if state.messages > 0 && has_timers
            || definition.is_restoring
            || config.has_origins()
            || services.for_stream(&config.name).is_some()
            || definition.damage.needs_operator()
        {
            return None;
        }

        let mut consumers = 0;
        for (name, saved) in states {
            let is_idle = match name.strip_suffix(b".") {
                // The state `.` is the stream's configuration, and `NAME.` is a consumer's.
                Some(b"") => true,
                Some(consumer) => {
                    consumers += 1;
                    let definition = parse_state::<Created<ConsumerConfig>>(saved)?.config;
                    let has_timer =
                        definition.inactive_threshold.0 > 0 || definition.pause_until.is_some();
                    let is_backlog_known =
                        remaining(state, &definition, states.get(consumer)).is_some();
                    !definition.is_push() && !has_timer && is_backlog_known
                }
                // Any other state must be the progress of a consumer.
                None => states.contains_key(&[&name[..], b"."].concat()[..]),
            };
            if !is_idle {
                return None;
            }
        }

        Some(UnloadedStream {
            config,
            created: definition.created,
            consumers,
            loads_at_startup: None,
        })
    }

    /// Extracts any stream's configuration and creation time from the states of its log.
    pub fn config_in(states: &States) -> Option<(StreamConfig, Time)> {
        let definition = stream_definition(states)?;
        Some((definition.config, definition.created))
    }

    /// Returns how many messages a consumer of an unloaded stream has left.
    pub fn remaining_for(consumer: &str, state: &LogState, states: &States) -> Option<u64> {
        let definition = consumer_definition(states, consumer)?;
        remaining(state, &definition.config, states.get(consumer.as_bytes()))
    }
}

/// Returns how many messages a consumer has yet to deliver, if that is known without reading them.
/// `saved` is the consumer's progress.
fn remaining(state: &LogState, config: &ConsumerConfig, saved: Option<&SavedState>) -> Option<u64> {
    match saved {
        Some(saved) => {
            parse_progress(saved)?.remaining_in(state, config.filters().next().is_some())
        }
        None => (state.messages == 0).then_some(0),
    }
}
