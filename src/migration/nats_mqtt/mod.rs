//! Converts MQTT state. nats-server keeps it in five streams per account, and Trunkline in one
//! stream per session store (a service that keeps MQTT sessions). The readers in this module
//! present one layout as the other.
//!
//! | file | contents |
//! |---|---|
//! | [`format`](mod@format) | nats-server's five streams, and their messages |
//! | `import` | builds a session store's log from those streams |
//! | `export` | builds those streams from the logs of all session stores |

mod export;
pub mod format;
mod import;

use crate::nats_server::reader::NatsReader;
use crate::trunkline_store::{TrunklineReader, TrunklineStore};
use crate::{Conversion, CopyError, Findings, MessageVisitor, Reader, StreamEntry};
use export::Export;
use format::MqttStream;
use import::Import;
use std::collections::BTreeMap;
use trunkline_jetstream::portable::PortableStream;
use trunkline_mqtt::STREAM;
use trunkline_mqtt::layout::{store_index, store_indexes, stream_name};
use trunkline_mqtt::stored::read_layout;
use trunkline_os::clock::unix_seconds;

/// Reads nats-server's MQTT streams as the single stream of a session store.
#[derive(Debug)]
pub(crate) struct JoinedReader<'a> {
    parts: BTreeMap<MqttStream, NatsReader<'a>>,
    stream: PortableStream,
}

/// Reads the session stores' streams as one of nats-server's MQTT streams.
#[derive(Debug)]
pub(crate) struct SplitReader<'a> {
    /// Each store with its index, starting with the first store.
    session_stores: Vec<(u8, TrunklineReader<'a>)>,
    export: Export,
}

/// Replaces the entries of each account's MQTT streams with a single entry.
pub(crate) fn join_entries(entries: Vec<StreamEntry>) -> Vec<StreamEntry> {
    let mut others = Vec::new();
    let mut parts = BTreeMap::<String, Vec<StreamEntry>>::new();
    for entry in entries {
        if MqttStream::from_name(&entry.name).is_some() || entry.name == STREAM {
            parts.entry(entry.account.clone()).or_default().push(entry)
        } else {
            others.push(entry)
        }
    }

    for (account, origins) in parts {
        if origins.iter().all(|origin| origin.name == STREAM) {
            others.extend(origins);
            continue;
        }
        others.push(StreamEntry {
            account,
            name: STREAM.to_owned(),
            path: origins[0].path.clone(),
            origins,
        });
    }
    others
}

/// Replaces the entries of the session stores of each account with one entry for each of
/// nats-server's five MQTT streams.
pub(crate) fn split_entries(entries: Vec<StreamEntry>) -> Vec<StreamEntry> {
    let (session_stores, mut others): (Vec<_>, _) = entries
        .into_iter()
        .partition(|entry| store_index(&entry.name).is_some());
    for first in session_stores.iter().filter(|entry| entry.name == STREAM) {
        let origins = session_stores
            .iter()
            .filter(|entry| entry.account == first.account);
        others.extend(MqttStream::ALL.map(|part| StreamEntry {
            name: part.name().to_owned(),
            origins: origins.clone().cloned().collect(),
            ..first.clone()
        }));
    }
    others
}

impl<'a> JoinedReader<'a> {
    pub(crate) fn open(
        conversion: &'a Conversion,
        entry: &'a StreamEntry,
        findings: &mut Findings,
    ) -> Result<Option<JoinedReader<'a>>, CopyError> {
        let mut parts = BTreeMap::new();
        for origin in &entry.origins {
            let part = MqttStream::from_name(&origin.name).ok_or_else(|| {
                format!("the store has it beside the MQTT streams of nats-server: --skip {STREAM}")
            })?;
            let reader = with_stream_prefix(part, findings, |findings| {
                NatsReader::open(origin, &conversion.keys, findings)
            });
            parts.extend(reader?.map(|reader| (part, reader)));
        }

        for part in MqttStream::ALL {
            let missing = StreamEntry {
                name: part.name().to_owned(),
                ..entry.clone()
            };
            if !parts.contains_key(&part) && !conversion.is_skipped(&missing) {
                findings.record_loss(format_args!(
                    "{} is not in this store. In a cluster, another server may have it",
                    part.name()
                ))?;
            }
        }

        let created = parts.values().next().map(|first| first.stream().created);
        let stream = created.map(import::new_stream);
        Ok(stream.map(|stream| JoinedReader { parts, stream }))
    }
}

impl Reader for JoinedReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(
        &mut self,
        findings: &mut Findings,
        emit: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        let mut import = Import::default();
        for part in MqttStream::ALL {
            let Some(reader) = self.parts.get_mut(&part) else {
                import.start_stream(part, &part.stream(self.stream.created));
                continue;
            };
            let stream = reader.stream().clone();
            import.start_stream(part, &stream);
            with_stream_prefix(part, findings, |findings| {
                reader.read(findings, &mut |sequence, message| {
                    import.handle_message(part, &stream, sequence, message, emit)
                })
            })?;
            import.end_stream(reader.stream().last);
        }

        import.finish(&mut self.stream, now());
        findings.notes.splice(..0, import.notes);
        let mut losses = import.losses.into_iter();
        losses.try_for_each(|loss| findings.record_loss(loss))
    }
}

impl<'a> SplitReader<'a> {
    pub(crate) fn open(
        conversion: &Conversion,
        store: &'a TrunklineStore,
        entry: &'a StreamEntry,
        findings: &mut Findings,
    ) -> Result<Option<SplitReader<'a>>, CopyError> {
        let Some(first) = store.open(entry, findings)? else {
            return Ok(None);
        };
        let layout = read_layout(first.log());
        let mut session_stores = vec![(0, first)];

        // `all_stores` is a bit set. Clear bit 0, because the first store is already open.
        for index in store_indexes(layout.all_stores() & !1) {
            let name = stream_name(index);
            let origin = entry.origins.iter().find(|origin| origin.name == name);
            let opened = origin.map(|origin| store.open(origin, findings));
            match opened.transpose()?.flatten() {
                Some(reader) => session_stores.push((index, reader)),
                None => findings.record_loss(format_args!(
                    "{name} has some of the topics, and is left out or not in this store"
                ))?,
            }
        }

        let part = MqttStream::from_name(&entry.name)
            .expect("`split_entries` names each entry after an MQTT stream");
        let logs = session_stores
            .iter()
            .map(|(_, reader)| (reader.log(), reader.stream()));
        let logs: Vec<_> = logs.collect();
        let export = Export::new(part, layout, &logs, &conversion.domain, now());
        Ok(Some(SplitReader {
            session_stores,
            export,
        }))
    }
}

impl Reader for SplitReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.export.stream
    }

    fn read(
        &mut self,
        findings: &mut Findings,
        emit: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        let export = &mut self.export;
        if export.needs_messages() {
            for (log_index, (index, store)) in self.session_stores.iter().enumerate() {
                store.read_all(findings, &mut |sequence, message| {
                    export.handle_message(log_index, *index, store.log(), sequence, message, emit)
                })?;
            }
        }
        export.finish(emit)?;
        findings.notes.append(&mut export.notes);
        Ok(())
    }
}

/// Runs `work`, and prefixes its findings and errors with the stream's name.
fn with_stream_prefix<T>(
    part: MqttStream,
    findings: &mut Findings,
    work: impl FnOnce(&mut Findings) -> Result<T, CopyError>,
) -> Result<T, CopyError> {
    let first_new_note = findings.notes.len();
    let name = part.name();
    let result = work(findings);
    for note in &mut findings.notes[first_new_note..] {
        *note = format!("{name}: {note}");
    }
    result.map_err(|failure| match failure {
        CopyError::Stream(reason) => CopyError::Stream(format!("{name}: {reason}")),
        other => other,
    })
}

/// The wall-clock time in nanoseconds, rounded down to a second.
fn now() -> u64 {
    unix_seconds().unsigned_abs() * 1_000_000_000
}
