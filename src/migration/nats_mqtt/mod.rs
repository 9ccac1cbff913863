//! The MQTT clients of an account have five streams in nats-server, and one here. A transfer reads
//! the one kind as if it were the other.
//!
//! | file | what is in it |
//! |---|---|
//! | [`format`](mod@format) | the five streams of nats-server, and their messages |
//! | `import` | makes the log of a session store from them |
//! | `export` | makes them from that log |

mod export;
pub mod format;
mod import;

use crate::nats_server::reader::NatsReader;
use crate::own::OwnReader;
use crate::{EachMessage, Entry, Failure, Findings, Reader, Transfer};
use export::Export;
use format::Part;
use import::Import;
use std::collections::BTreeMap;
use trunkline_jetstream::portable::PortableStream;
use trunkline_mqtt::STREAM;
use trunkline_os::clock::unix_seconds;

/// The streams of nats-server as that of the session store.
#[derive(Debug)]
pub(crate) struct Joined<'a> {
    parts: BTreeMap<Part, NatsReader<'a>>,
    stream: PortableStream,
}

/// The stream of the session store as one of nats-server's.
#[derive(Debug)]
pub(crate) struct Split<'a> {
    session_store: OwnReader<'a>,
    export: Export,
}

/// Puts one entry in the place of the MQTT streams of each account.
pub(crate) fn join(entries: Vec<Entry>) -> Vec<Entry> {
    let (mut others, mut parts) = (Vec::new(), BTreeMap::<String, Vec<Entry>>::new());
    for entry in entries {
        match Part::named(&entry.name).is_some() || entry.name == STREAM {
            true => parts.entry(entry.account.clone()).or_default().push(entry),
            false => others.push(entry),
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

/// Replaces the entry of each session store with five entries.
pub(crate) fn split(entries: Vec<Entry>) -> Vec<Entry> {
    let (session_stores, mut others): (Vec<_>, _) =
        entries.into_iter().partition(|it| it.name == STREAM);
    for session_store in session_stores {
        others.extend(Part::ALL.map(|part| Entry {
            name: part.name().to_owned(),
            origins: vec![session_store.clone()],
            ..session_store.clone()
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
                    import.take((part, &stream), (sequence, message), each)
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
    pub(crate) fn new(
        transfer: &Transfer,
        entry: &Entry,
        session_store: OwnReader<'a>,
    ) -> Split<'a> {
        let part = Part::named(&entry.name).expect("`split` has named it");
        let own = (session_store.log(), session_store.stream());
        let export = Export::new(part, own, &transfer.domain, now());
        Split {
            session_store,
            export,
        }
    }
}

impl Reader for Split<'_> {
    fn stream(&self) -> &PortableStream {
        &self.export.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        let Split {
            session_store,
            export,
        } = self;
        if export.needs_messages() {
            session_store.read_all(findings, &mut |sequence, message| {
                export.take(session_store.log(), (sequence, message), each)
            })?;
        }
        export.finish(each)?;
        findings.notes.append(&mut export.notes);
        Ok(())
    }
}

/// Lets what `work` finds name its stream.
fn of_part<T>(
    part: Part,
    findings: &mut Findings,
    work: impl FnOnce(&mut Findings) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let (before, name) = (findings.notes.len(), part.name());
    let result = work(findings);
    for note in &mut findings.notes[before..] {
        *note = format!("{name}: {note}");
    }
    result.map_err(|failure| match failure {
        Failure::Stream(why) => Failure::Stream(format!("{name}: {why}")),
        other => other,
    })
}

fn now() -> u64 {
    unix_seconds().unsigned_abs() * 1_000_000_000
}
