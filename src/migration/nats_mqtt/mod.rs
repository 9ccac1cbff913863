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
use crate::own::{OwnReader, OwnStore};
use crate::{EachMessage, Entry, Failure, Findings, Reader, Transfer};
use export::Export;
use format::Part;
use import::Import;
use std::collections::BTreeMap;
use trunkline_jetstream::portable::PortableStream;
use trunkline_mqtt::STREAM;
use trunkline_mqtt::layout::{each, index_of, stream_of};
use trunkline_mqtt::stored::layout_of;
use trunkline_os::clock::unix_seconds;

/// Reads nats-server's MQTT streams as the single stream of a session store.
#[derive(Debug)]
pub(crate) struct Joined<'a> {
    parts: BTreeMap<Part, NatsReader<'a>>,
    stream: PortableStream,
}

/// Reads the session stores' streams as one of nats-server's MQTT streams.
#[derive(Debug)]
pub(crate) struct Split<'a> {
    /// Each store with its index, starting with the first store.
    session_stores: Vec<(u8, OwnReader<'a>)>,
    export: Export,
}

/// Replaces the entries of each account's MQTT streams with a single entry.
pub(crate) fn join(entries: Vec<Entry>) -> Vec<Entry> {
    let mut others = Vec::new();
    let mut parts = BTreeMap::<String, Vec<Entry>>::new();
    for entry in entries {
        if Part::named(&entry.name).is_some() || entry.name == STREAM {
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
        others.push(Entry {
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
pub(crate) fn split(entries: Vec<Entry>) -> Vec<Entry> {
    let (session_stores, mut others): (Vec<_>, _) = entries
        .into_iter()
        .partition(|it| index_of(&it.name).is_some());
    for first in session_stores.iter().filter(|it| it.name == STREAM) {
        let origins = session_stores
            .iter()
            .filter(|it| it.account == first.account);
        others.extend(Part::ALL.map(|part| Entry {
            name: part.name().to_owned(),
            origins: origins.clone().cloned().collect(),
            ..first.clone()
        }));
    }
    others
}

impl<'a> Joined<'a> {
    pub(crate) fn open(
        transfer: &'a Transfer,
        entry: &'a Entry,
        findings: &mut Findings,
    ) -> Result<Option<Joined<'a>>, Failure> {
        let mut parts = BTreeMap::new();
        for origin in &entry.origins {
            let part = Part::named(&origin.name).ok_or_else(|| {
                format!("the store has it beside the MQTT streams of nats-server: --skip {STREAM}")
            })?;
            let reader = of_part(part, findings, |findings| {
                NatsReader::open(origin, &transfer.keys, findings)
            });
            parts.extend(reader?.map(|reader| (part, reader)));
        }
        for part in Part::ALL.iter().filter(|part| !parts.contains_key(part)) {
            let missing = Entry {
                name: part.name().to_owned(),
                ..entry.clone()
            };
            if !transfer.is_skipped(&missing) {
                findings.lose(format_args!(
                    "{} is not in this store. In a cluster, another server may have it",
                    part.name()
                ))?;
            }
        }
        let created = parts.values().next().map(|first| first.stream().created);
        let stream = created.map(import::new_stream);
        Ok(stream.map(|stream| Joined { parts, stream }))
    }
}

impl Reader for Joined<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        let mut import = Import::default();
        for part in Part::ALL {
            let Some(reader) = self.parts.get_mut(&part) else {
                import.begin(part, &part.stream(self.stream.created));
                continue;
            };
            let stream = reader.stream().clone();
            import.begin(part, &stream);
            of_part(part, findings, |findings| {
                reader.read(findings, &mut |sequence, message| {
                    import.take(part, &stream, sequence, message, each)
                })
            })?;
            import.end(reader.stream().last);
        }
        import.finish(&mut self.stream, now());
        findings.notes.splice(..0, import.notes);
        let mut losses = import.losses.into_iter();
        losses.try_for_each(|loss| findings.lose(loss))
    }
}

impl<'a> Split<'a> {
    pub(crate) fn open(
        transfer: &Transfer,
        store: &'a OwnStore,
        entry: &'a Entry,
        findings: &mut Findings,
    ) -> Result<Option<Split<'a>>, Failure> {
        let Some(first) = store.open(entry, findings)? else {
            return Ok(None);
        };
        let layout = layout_of(first.log());
        let mut session_stores = vec![(0, first)];
        // `all_stores` is a bit set. Clear bit 0, because the first store is already open.
        for (index, name) in each(layout.all() & !1).map(|index| (index, stream_of(index))) {
            let origin = entry.origins.iter().find(|it| it.name == name);
            match origin
                .map(|it| store.open(it, findings))
                .transpose()?
                .flatten()
            {
                Some(reader) => session_stores.push((index, reader)),
                None => findings.lose(format_args!(
                    "{name} has some of the topics, and is left out or not in this store"
                ))?,
            }
        }
        let part = Part::named(&entry.name).expect("`split_entries` names each entry after an MQTT stream");
        let logs = session_stores.iter().map(|(_, it)| (it.log(), it.stream()));
        let export = Export::new(
            part,
            layout,
            &logs.collect::<Vec<_>>(),
            &transfer.domain,
            now(),
        );
        Ok(Some(Split {
            session_stores,
            export,
        }))
    }
}

impl Reader for Split<'_> {
    fn stream(&self) -> &PortableStream {
        &self.export.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        let export = &mut self.export;
        if export.needs_messages() {
            for (place, (index, store)) in self.session_stores.iter().enumerate() {
                store.read_all(findings, &mut |sequence, message| {
                    export.take(place, *index, store.log(), sequence, message, each)
                })?;
            }
        }
        export.finish(each)?;
        findings.notes.append(&mut export.notes);
        Ok(())
    }
}

/// Runs `work`, and prefixes its findings and errors with the stream's name.
fn of_part<T>(
    part: Part,
    findings: &mut Findings,
    work: impl FnOnce(&mut Findings) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let before = findings.notes.len();
    let name = part.name();
    let result = work(findings);
    for note in &mut findings.notes[before..] {
        *note = format!("{name}: {note}");
    }
    result.map_err(|failure| match failure {
        Failure::Stream(why) => Failure::Stream(format!("{name}: {why}")),
        other => other,
    })
}

/// The wall-clock time in nanoseconds, rounded down to a second.
fn now() -> u64 {
    unix_seconds().unsigned_abs() * 1_000_000_000
}
