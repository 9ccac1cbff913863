//! Converts between a [`PortableStream`] and the named states stored in a log (see the module
//! `saved`). *Used by commands that move a store.*

use crate::consumer::PortableProgress;
use crate::consumer::config::ConsumerConfig;
use crate::portable::{PortableConsumer, PortableStream};
use crate::stream::saved::{
    Created, STREAM, config_state_name, parse_state, safe_progress, serialize_with_time,
    stream_definition,
};
use crate::stream::service::Services;
use crate::stream::sourcing::{MARK_KEY, POSITIONS};
use trunkline_log::{Change, Log, SavedState};

/// Reads a stream's configuration, consumers and other states from its log. Unreadable states are
/// omitted, and `store check` reports them. Returns `None` if the stream's configuration is
/// unreadable.
pub fn read_portable(log: &Log, services: Services) -> Option<PortableStream> {
    let states = log.states();
    let definition = stream_definition(states)?;
    let mut stream = PortableStream::new(definition.config, definition.created);
    stream.last = log.state().last;
    stream.last_time = log.last_time();

    for (state_name, saved) in states {
        // `NAME.` holds a consumer's configuration. A bare `.` is the stream's, and is skipped.
        if let Some(name) = state_name.strip_suffix(b".")
            && !name.is_empty()
            && let Ok(name) = str::from_utf8(name)
            && let Some(consumer) = read_consumer(log, name, saved)
        {
            stream.consumers.insert(name.to_owned(), consumer);
        }
        if services.for_state(state_name).is_some() {
            let records = [saved.value.clone(), saved.changes.concat()].concat();
            stream.service_states.insert(state_name.clone(), records);
        }
    }

    if let Some(saved) = states.get(POSITIONS) {
        for record in std::iter::once(&saved.value).chain(&saved.changes) {
            stream.sources.add_encoded(record);
        }
        stream.sources.0.remove(MARK_KEY.as_bytes());
    }

    stream.clamp_consumers();
    Some(stream)
}

/// Returns `None` if the consumer is omitted. `saved` is its configuration.
fn read_consumer(log: &Log, name: &str, saved: &SavedState) -> Option<PortableConsumer> {
    let definition: Created<ConsumerConfig> = parse_state(saved)?;
    // A mirror or source recreates its direct consumer, and an older nats-server would reject a
    // stream that has one.
    if definition.config.direct {
        return None;
    }

    let mut progress = None;
    if let Some(saved) = log.states().get(name.as_bytes()) {
        let report = log.damage();
        let suspicion = report.and_then(|report| report.suspect_states.get(name.as_bytes()));
        let (state, _) = safe_progress(saved, suspicion.copied())?;
        progress = Some(PortableProgress::from_state(&state, &definition.config));
    }
    Some(PortableConsumer {
        config: definition.config,
        created: definition.created,
        progress,
    })
}

/// Writes a stream's states into a log that already has its messages. `now_seconds` is the
/// wall-clock time.
pub fn save_portable(stream: &PortableStream, log: &mut Log, now_seconds: u64) {
    log.apply(&Change::SkipTo(stream.last + 1, stream.last_time));
    log.put_state(STREAM, &serialize_with_time(&stream.config, stream.created));

    for (name, consumer) in &stream.consumers {
        let config = &consumer.config;
        let definition = serialize_with_time(config, consumer.created);
        log.put_state(&config_state_name(name), &definition);
        if let Some(progress) = &consumer.progress {
            log.put_state(name.as_bytes(), &progress.to_state(config, now_seconds));
        }
    }

    for (name, records) in &stream.service_states {
        log.put_state(name, records);
    }
    if !stream.sources.0.is_empty() {
        log.put_state(POSITIONS, &stream.sources.encode());
    }
}
