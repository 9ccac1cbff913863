//! Decides which streams start unloaded, and when their hosts (which run the streams on a shard)
//! load them. *At startup.*

use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::json::Time;
use crate::stream::saved::{
    Created, STREAM, config_of, has_open_damage, listed_consumers, progress, read,
};
use crate::stream::service::Services;
use std::collections::BTreeMap;
use trunkline_log::{Checkpoint, Fit, LogState, SavedState};

/// A stream of which only the checkpoint has been read.
#[derive(Debug)]
pub struct UnloadedStream {
    pub config: StreamConfig,
    pub created: Time,
    pub consumers: usize,
    /// `None` if the stream stays unloaded until a client uses it. Otherwise it is loaded during
    /// startup, and its statistics must not be reported until then. The value says how well the
    /// checkpoint matches the files.
    pub loads_at_once: Option<Fit>,
}

impl UnloadedStream {
    /// Returns `None` if the stream must be loaded before clients connect, because the checkpoint
    /// may lack its subjects. `is_large` means that its segments exceed
    /// [`trunkline_log::SMALL_LOG_BYTES`].
    pub fn at_start(
        checkpoint: &Checkpoint,
        fit: Fit,
        is_large: bool,
        services: Services,
    ) -> Option<UnloadedStream> {
        let has_subjects = match fit {
            Fit::Exact => true,
            Fit::Touched => is_large,
            Fit::Behind => is_large && checkpoint.is_large,
        };
        let states = has_subjects.then(|| checkpoint.states())?;
        if !is_large
            && let Some(unloaded) = UnloadedStream::read(&checkpoint.state, &states, services)
        {
            return Some(unloaded);
        }
        let (config, created) = UnloadedStream::config_in(&states)?;
        Some(UnloadedStream {
            config,
            created,
            consumers: listed_consumers(&states),
            loads_at_once: Some(fit),
        })
    }

    /// Returns the stream if it can stay unloaded until it is used. Returns `None` if messages may
    /// expire or become due, or if a consumer has work to do: it awaits acks, pushes, or has an
    /// inactive threshold. Also returns `None` if a consumer's backlog can only be counted from the
    /// messages.
    pub fn read(
        state: &LogState,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        services: Services,
    ) -> Option<UnloadedStream> {
        let (config, created) = UnloadedStream::config_in(states)?;
        let is_empty = state.messages == 0;
        let have_times = config.max_age.0 > 0 || config.allow_msg_ttl || config.allow_msg_schedules;
        let is_restoring = read::<Created<StreamConfig>>(states.get(STREAM)?)?.is_restoring;
        if !is_empty && have_times
            || is_restoring
            || config.has_origins()
            || services.of_stream(&config.name).is_some()
            || has_open_damage(states)
        {
            return None;
        }
        let mut consumers = 0;
        for (name, saved) in states {
            let rests = match name.strip_suffix(b".") {
                // The state `.` is the stream's configuration, and `NAME.` is a consumer's.
                Some(b"") => true,
                Some(consumer) => {
                    consumers += 1;
                    let own = read::<Created<ConsumerConfig>>(saved)?.config;
                    let has_timer = own.inactive_threshold.0 > 0 || own.pause_until.is_some();
                    let is_counted = left(state, &own, states.get(consumer)).is_some();
                    !own.is_push() && !has_timer && is_counted
                }
                // Any other state must be the progress of a consumer.
                None => states.contains_key(&[&name[..], b"."].concat()[..]),
            };
            if !rests {
                return None;
            }
        }
        Some(UnloadedStream {
            config,
            created,
            consumers,
            loads_at_once: None,
        })
    }

    /// Extracts any stream's configuration and creation time from the states of its log.
    pub fn config_in(states: &BTreeMap<Box<[u8]>, SavedState>) -> Option<(StreamConfig, Time)> {
        let own = read::<Created<StreamConfig>>(states.get(STREAM)?)?;
        Some((own.config, own.created))
    }

    /// Returns how many messages a consumer of an unloaded stream has left.
    pub fn left_for(
        consumer: &str,
        state: &LogState,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> Option<u64> {
        let own = read::<Created<ConsumerConfig>>(states.get(&config_of(consumer)[..])?)?;
        left(state, &own.config, states.get(consumer.as_bytes()))
    }
}

/// Returns how many messages a consumer has yet to deliver, if that is known without reading them.
/// `saved` is the consumer's progress.
fn left(state: &LogState, config: &ConsumerConfig, saved: Option<&SavedState>) -> Option<u64> {
    match saved {
        Some(saved) => progress(saved)?.left_in(state, config.filters().next().is_some()),
        None => (state.messages == 0).then_some(0),
    }
}
