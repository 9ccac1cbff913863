//! Reads one nats-streaming-server channel as a stream with consumers.
//!
//! Messages removed by limits stay in the files until their whole slice (a data file and its index)
//! is deleted. The limits are therefore reapplied if they are known, and the report counts the
//! dropped messages.
//!
//! Invariant: the new stream's limits are large enough for all imported messages.

use crate::nats_server::reader::open_file;
use crate::streaming_server::durables::Durables;
use crate::streaming_server::messages::{Slices, report_rest};
use crate::streaming_server::old_channels::SUBSCRIPTIONS_FILE;
use crate::streaming_server::sealing::{ChannelKey, seems_sealed};
use crate::streaming_server::store::StreamingStore;
use crate::{EachMessage, Entry, Failure, Findings, Reader, Tally, Transfer, failure};
use std::path::Path;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::streaming::ChannelLimits;
use trunkline_jetstream::config::{self, AccountLimits, ServerLimits};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::portable::PortableStream;
use trunkline_log::{MESSAGE_BYTES_MAX, NewMessage, Storage};
use trunkline_os::clock::unix_seconds;
use trunkline_stan::mapping::{self, REPLY_HEADER};
use trunkline_stan::protocol::Delivery;

#[derive(Debug)]
pub(crate) struct ChannelReader<'a> {
    store: &'a StreamingStore,
    directory: &'a Path,
    slices: Slices<'a>,
    /// `None` if the channel's limits are unknown.
    limits: Option<ChannelLimits>,
    /// `None` if the operator says that no payload is encrypted.
    keys: Option<Vec<ChannelKey>>,
    stream: PortableStream,
}

/// A message count and byte size, as nats-streaming-server counts them.
#[derive(Clone, Copy, Debug, Default)]
struct Amount {
    messages: u64,
    bytes: u64,
}

impl<'a> ChannelReader<'a> {
    pub(crate) fn open(
        transfer: &Transfer,
        store: &'a StreamingStore,
        entry: &'a Entry,
        findings: &mut Findings,
    ) -> Result<ChannelReader<'a>, Failure> {
        let channel = entry.path.file_name().and_then(|name| name.to_str());
        let channel = channel.filter(|name| mapping::is_channel(name));
        let channel = channel.ok_or_else(|| "its name is not a valid subject".to_owned())?;
        let config = mapping::channel_config(channel, &store.options);
        let config = config::check(config, &AccountLimits::default(), &ServerLimits::default());
        let config = config.map_err(|error| error.description.into_owned())?;
        let keys = transfer.keys.key.iter().chain(&transfer.keys.previous);
        let keys = keys.map(|key| ChannelKey::new(key, channel));
        let now = Time::from_nanos(unix_seconds().saturating_mul(NANOS));
        Ok(ChannelReader {
            store,
            directory: &entry.path,
            slices: Slices::find(&entry.path, &store.crc, findings)?,
            limits: (store.are_limits_known).then(|| store.options.limits_of(channel)),
            keys: (!transfer.is_plain).then(|| keys.collect()),
            stream: PortableStream::new(config, now),
        })
    }

    fn read_durables(&self, findings: &mut Findings) -> Result<Durables, Failure> {
        let path = self.directory.join(SUBSCRIPTIONS_FILE);
        let Some(file) = open_file(&path)? else {
            findings.lose(format_args!("{SUBSCRIPTIONS_FILE} is missing"))?;
            return Ok(Durables::default());
        };
        let is_empty = file.metadata().map_err(failure(&path))?.len() == 0;
        let (durables, rest) = Durables::read(file, &self.store.crc).map_err(failure(&path))?;
        if let Some(rest) = rest {
            report_rest(SUBSCRIPTIONS_FILE, rest, !is_empty, findings)?;
        }
        Ok(durables)
    }

    /// Counts the messages in the files, if a count or size limit requires it.
    fn count(&self, findings: &mut Findings) -> Result<Amount, Failure> {
        let Some(limits) = self.limits.filter(|it| it.max_msgs > 0 || it.max_bytes > 0) else {
            return Ok(Amount::default());
        };
        // `since_first_slice` covers the last message of the first slice, and all later messages.
        let mut all = Amount::default();
        let mut newer = Amount::default();
        let mut first_slice = None;
        // Discard findings here, because the second pass reports the damage.
        let unheard = &mut Findings::new(true);
        self.slices.read(unheard, &mut |_, _, bytes, slice| {
            if *first_slice.get_or_insert(slice) == slice {
                newer = Amount::default();
            }
            all.add(bytes);
            newer.add(bytes);
            Ok(())
        })?;
        if newer.exceeds(&limits) {
            // With these limits, the server would have deleted the first slice.
            findings.lose(format_args!(
                "its {} messages of {} bytes show that the old server had higher limits than \
                 max_msgs {} and max_bytes {}, which remove the oldest. Name its limits, as with \
                 -mm and -mb",
                all.messages, all.bytes, limits.max_msgs, limits.max_bytes
            ))?;
        }
        Ok(all)
    }

    /// Whether the limits remove the oldest of the `left` messages, whose timestamp is `time`.
    fn is_removed(&self, left: Amount, time: u64) -> bool {
        self.limits.is_some_and(|limits| {
            let age = (self.stream.created.nanos().unsigned_abs()).saturating_sub(time);
            let max_age = limits.max_age.as_nanos();
            left.exceeds(&limits) || max_age > 0 && u128::from(age) >= max_age
        })
    }

    fn decrypt(&self, message: &mut Delivery) -> Result<(), String> {
        let (Some(keys), sequence) = (&self.keys, message.sequence) else {
            return Ok(());
        };
        if let Some(plain) = keys.iter().find_map(|key| key.open(&message.data)) {
            message.data = plain;
        } else if seems_sealed(&message.data, sequence) {
            let cause = if keys.is_empty() {
                "name the old server's encryption_key, as a flag or in its file"
            } else {
                "the key does not decrypt it"
            };
            return Err(format!(
                "message {sequence} is encrypted: {cause}. If the old server has never had a key, \
                 add --not-encrypted"
            ));
        }
        Ok(())
    }

    /// Raises the limits to fit all imported messages. When the server starts, it keeps a raised
    /// limit, just as it keeps a limit that a user has edited.
    fn raise_limits(&mut self, moved: Tally, findings: &mut Findings) {
        let config = &mut self.stream.config;
        for (name, limit, needed) in [
            ("max_msgs", &mut config.max_msgs, moved.messages),
            ("max_bytes", &mut config.max_bytes, moved.bytes),
        ] {
            let needed = i64::try_from(needed).unwrap_or(i64::MAX);
            // A limit of 0 or less means unlimited.
            if (1..needed).contains(limit) {
                findings.notes.push(format!(
                    "its {name} is {needed} and not {limit}, so that all messages stay. New ones \
                     remove the oldest. A start with other limits applies the configured {name}"
                ));
                *limit = needed;
            }
        }
    }
}

impl Reader for ChannelReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        let durables = self.read_durables(findings)?;
        let mut left = self.count(findings)?;
        let subject = Subject::new(self.stream.config.subjects[0].as_bytes());
        let subject = subject.expect("`open` has validated the stream's subject");
        let mut moved = Tally::default();
        let mut removed = 0_u64;
        let mut times = None;
        let last = self
            .slices
            .read(findings, &mut |findings, mut own, bytes, _| {
                let sequence = own.sequence;
                let time = u64::try_from(own.timestamp).unwrap_or(0);
                times.get_or_insert((time, time)).1 = time;
                if moved.first.is_none() && self.is_removed(left, time) {
                    left.remove(bytes);
                    removed += 1;
                    return Ok(());
                }
                self.decrypt(&mut own)?;
                let headers = headers_of(&own, findings)?;
                let message = NewMessage {
                    subject,
                    headers: headers.as_bytes(),
                    payload: &own.data,
                    time,
                };
                if Storage::File.message_bytes(&message) > MESSAGE_BYTES_MAX as u64 {
                    return Err(format!("message {sequence} has more than 64 MiB").into());
                }
                moved.count(sequence, &message);
                each(sequence, &message)
            })?;

        if let Some(limits) = self.limits.filter(|_| removed > 0) {
            findings.notes.push(format!(
                "old messages that its limits remove, and that do not move: {removed} (max_msgs \
                 {}, max_bytes {}, max_age {:?})",
                limits.max_msgs, limits.max_bytes, limits.max_age
            ));
        }
        self.raise_limits(moved, findings);
        let stream = &mut self.stream;
        stream.last = last;
        let first = moved.first.unwrap_or(last + 1);
        stream.consumers = durables.consumers(&stream.config, first, stream.created)?;
        if let Some((oldest, newest)) = times {
            stream.created = Time::since_epoch(oldest);
            stream.last_time = newest;
        }
        stream.fit_consumers();
        Ok(())
    }
}

impl Amount {
    fn add(&mut self, bytes: u64) {
        self.messages += 1;
        self.bytes += bytes;
    }

    /// Saturates, because in a dry run the files may have changed since they were counted.
    fn remove(&mut self, bytes: u64) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Whether this amount exceeds the limits. The last message is kept regardless of its size.
    fn exceeds(self, limits: &ChannelLimits) -> bool {
        // A limit of 0 means unlimited.
        let is_over = |limit, amount| (1..amount).contains(&limit);
        self.messages > 1
            && (is_over(limits.max_msgs, self.messages) || is_over(limits.max_bytes, self.bytes))
    }
}

/// Returns a header block with the message's reply subject, or an empty string if it has none.
fn headers_of(message: &Delivery, findings: &mut Findings) -> Result<String, Failure> {
    let reply = &message.reply;
    let sequence = message.sequence;
    if reply.contains(['\r', '\n']) {
        findings.lose(format_args!(
            "the reply subject of message {sequence} has a line break"
        ))?;
    } else if !reply.is_empty() {
        return Ok(format!("NATS/1.0\r\n{REPLY_HEADER}: {reply}\r\n\r\n"));
    }
    Ok(String::new())
}

const NANOS: i64 = 1_000_000_000;
