//! Converts between a [`PortableStream`] and the named states stored in a log (see the module
//! `saved`). *Used by commands that move a store.*

use crate::config::StreamConfig;
use crate::consumer::PortableProgress;
use crate::consumer::config::ConsumerConfig;
use crate::json::{self, Time};
use crate::portable::{PortableConsumer, PortableStream};
use crate::stream::saved::{Created, STREAM, config_of, read, safe_progress};
use crate::stream::service::Services;
use crate::stream::sourcing::{MARK_KEY, POSITIONS};
use trunkline_log::{Change, Log};

/// Reads a stream's configuration, consumers and other states from its log. Unreadable states are
/// omitted, and `store check` reports them. Returns `None` if the stream's configuration is
/// unreadable.
pub fn read_portable(log: &Log, services: Services) -> Option<PortableStream> {
    let states = log.states();
    let own: Created<StreamConfig> = read(states.get(STREAM)?)?;
    let mut stream = PortableStream::new(own.config, own.created);
    stream.last = log.state().last;
    stream.last_time = log.last_time();
    let consumers = states.iter().filter_map(|(state, saved)| {
        // `NAME.` holds a consumer's configuration. A bare `.` is the stream's, and is skipped.
        let name = std::str::from_utf8(state.strip_suffix(b".")?).ok()?;
        let own: Created<ConsumerConfig> = read(Some(saved).filter(|_| !name.is_empty())?)?;
        // A mirror or source recreates its direct consumer, and an older nats-server would reject a
        // stream that has one.
        if own.config.direct {
            return None;
        }
        let progress = match states.get(name.as_bytes()) {
            Some(saved) => {
                let doubt = log.damage().and_then(|it| it.doubts.get(name.as_bytes()));
                Some(PortableProgress::of(
                    &safe_progress(saved, doubt.copied())?.0,
                    &own.config,
                ))
            }
            None => None,
        };
        let consumer = PortableConsumer {
            config: own.config,
            created: own.created,
            progress,
        };
        Some((name.to_owned(), consumer))
    });
    stream.consumers = consumers.collect();
    if let Some(saved) = states.get(POSITIONS) {
        for run in std::iter::once(&saved.value).chain(&saved.changes) {
            stream.sources.add_run(run);
        }
        stream.sources.0.remove(MARK_KEY.as_bytes());
    }
    for (name, saved) in states
        .iter()
        .filter(|(name, _)| services.of_state(name).is_some())
    {
        let notes = [saved.value.clone(), saved.changes.concat()].concat();
        stream.sessions.insert(name.clone(), notes);
    }
    stream.fit_consumers();
    Some(stream)
}

/// Writes a stream's states into a log that already has its messages. `now_seconds` is the
/// wall-clock time.
pub fn save_portable(stream: &PortableStream, log: &mut Log, now_seconds: u64) {
    log.apply(&Change::SkipTo(stream.last + 1, stream.last_time));
    log.put_state(STREAM, &with_time(&stream.config, stream.created));
    for (name, consumer) in &stream.consumers {
        let config = &consumer.config;
        log.put_state(&config_of(name), &with_time(config, consumer.created));
        if let Some(progress) = &consumer.progress {
            log.put_state(name.as_bytes(), &progress.to_state(config, now_seconds));
        }
    }
    for (name, notes) in &stream.sessions {
        log.put_state(name, notes);
    }
    if !stream.sources.0.is_empty() {
        log.put_state(POSITIONS, &stream.sources.to_run());
    }
}

pub(super) fn with_time<T: Clone + Default + serde::Serialize>(
    config: &T,
    created: Time,
) -> Vec<u8> {
    json::write(&Created {
        config: config.clone(),
        created,
        ..Created::default()
    })
}
