//! Reads one nats-streaming-server channel as a stream with consumers.
//!
//! Messages removed by limits stay in the files until their whole slice (a data file and its index)
//! is deleted. The limits are therefore reapplied if they are known, and the report counts the
//! dropped messages.
//!
//! Invariant: the new stream's limits are large enough for all imported messages.

use crate::nats_server::reader::open_file;
use crate::streaming_server::durables::Durables;
use crate::streaming_server::messages::{Slices, report_tail};
use crate::streaming_server::old_channels::SUBSCRIPTIONS_FILE;
use crate::streaming_server::sealing::{ChannelKey, looks_encrypted};
use crate::streaming_server::store::StreamingStore;
use crate::{
    Conversion, CopyError, Findings, MessageTotals, MessageVisitor, Reader, StreamEntry, path_error,
};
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
struct Usage {
    messages: u64,
    bytes: u64,
}

impl<'a> ChannelReader<'a> {
    pub(crate) fn open(
        conversion: &Conversion,
        store: &'a StreamingStore,
        entry: &'a StreamEntry,
        findings: &mut Findings,
    ) -> Result<ChannelReader<'a>, CopyError> {
        let channel = entry.path.file_name().and_then(|name| name.to_str());
        let channel = channel.filter(|name| mapping::is_channel(name));
        let channel = channel.ok_or_else(|| "its name is not a valid subject".to_owned())?;

        let config = mapping::channel_config(channel, &store.options);
        let config = config::check(config, &AccountLimits::default(), &ServerLimits::default());
        let config = config.map_err(|error| error.description.into_owned())?;

        let keys = conversion.keys.key.iter().chain(&conversion.keys.previous);
        let keys = keys.map(|key| ChannelKey::new(key, channel));
        let now = Time::from_nanos(unix_seconds().saturating_mul(NANOS_PER_SECOND));
        Ok(ChannelReader {
            store,
            directory: &entry.path,
            slices: Slices::find(&entry.path, &store.crc, findings)?,
            limits: (store.are_limits_known).then(|| store.options.limits_of(channel)),
            keys: (!conversion.is_unencrypted).then(|| keys.collect()),
            stream: PortableStream::new(config, now),
        })
    }

    fn read_durables(&self, findings: &mut Findings) -> Result<Durables, CopyError> {
        let path = self.directory.join(SUBSCRIPTIONS_FILE);
        let Some(file) = open_file(&path)? else {
            findings.record_loss(format_args!("{SUBSCRIPTIONS_FILE} is missing"))?;
            return Ok(Durables::default());
        };
        let is_empty = file.metadata().map_err(path_error(&path))?.len() == 0;
        let (durables, tail) = Durables::read(file, &self.store.crc).map_err(path_error(&path))?;
        if let Some(tail) = tail {
            report_tail(SUBSCRIPTIONS_FILE, tail, !is_empty, findings)?;
        }
        Ok(durables)
    }

    /// Counts the messages in the files, if a count or size limit requires it.
    fn count_stored(&self, findings: &mut Findings) -> Result<Usage, CopyError> {
        let limits = match self.limits {
            Some(limits) if limits.max_msgs > 0 || limits.max_bytes > 0 => limits,
            _ => return Ok(Usage::default()),
        };

        // `since_first_slice` covers the last message of the first slice, and all later messages.
        let mut total = Usage::default();
        let mut since_first_slice = Usage::default();
        let mut first_slice = None;
        // Discard findings here, because the second pass reports the damage.
        let discarded = &mut Findings::new(true);
        self.slices.read(discarded, &mut |_, _, bytes, slice| {
            if *first_slice.get_or_insert(slice) == slice {
                since_first_slice = Usage::default();
            }
            total.add(bytes);
            since_first_slice.add(bytes);
            Ok(())
        })?;

        if since_first_slice.exceeds(&limits) {
            // With these limits, the server would have deleted the first slice.
            findings.record_loss(format_args!(
                "its {} messages of {} bytes show that the old server had higher limits than \
                 max_msgs {} and max_bytes {}, which remove the oldest. Name its limits, as with \
                 -mm and -mb",
                total.messages, total.bytes, limits.max_msgs, limits.max_bytes
            ))?;
        }
        Ok(total)
    }

    /// Whether the limits remove the oldest of the `remaining` messages, whose timestamp is `time`.
    fn is_removed(&self, remaining: Usage, time: u64) -> bool {
        self.limits.is_some_and(|limits| {
            let age = (self.stream.created.nanos().unsigned_abs()).saturating_sub(time);
            let max_age = limits.max_age.as_nanos();
            remaining.exceeds(&limits) || max_age > 0 && u128::from(age) >= max_age
        })
    }

    fn decrypt(&self, message: &mut Delivery) -> Result<(), String> {
        let Some(keys) = &self.keys else {
            return Ok(());
        };

        let sequence = message.sequence;
        if let Some(plain) = keys.iter().find_map(|key| key.open(&message.data)) {
            message.data = plain;
        } else if looks_encrypted(&message.data, sequence) {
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
    fn raise_limits(&mut self, imported: MessageTotals, findings: &mut Findings) {
        let config = &mut self.stream.config;
        for (name, limit, needed) in [
            ("max_msgs", &mut config.max_msgs, imported.messages),
            ("max_bytes", &mut config.max_bytes, imported.bytes),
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

    fn read(
        &mut self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        let durables = self.read_durables(findings)?;
        let mut remaining = self.count_stored(findings)?;

        let subject = Subject::new(self.stream.config.subjects[0].as_bytes());
        let subject = subject.expect("`open` has validated the stream's subject");
        let mut imported = MessageTotals::default();
        let mut removed_count = 0_u64;
        let mut time_range = None;
        let last = self
            .slices
            .read(findings, &mut |findings, mut delivery, bytes, _| {
                let sequence = delivery.sequence;
                let time = u64::try_from(delivery.timestamp).unwrap_or(0);
                time_range.get_or_insert((time, time)).1 = time;
                if imported.first.is_none() && self.is_removed(remaining, time) {
                    remaining.remove(bytes);
                    removed_count += 1;
                    return Ok(());
                }

                self.decrypt(&mut delivery)?;
                let headers = headers_of(&delivery, findings)?;
                let message = NewMessage {
                    subject,
                    headers: headers.as_bytes(),
                    payload: &delivery.data,
                    time,
                };
                if Storage::File.message_bytes(&message) > MESSAGE_BYTES_MAX as u64 {
                    return Err(format!("message {sequence} has more than 64 MiB").into());
                }
                imported.add_without_digest(sequence, &message);
                on_message(sequence, &message)
            })?;

        if removed_count > 0
            && let Some(limits) = self.limits
        {
            findings.notes.push(format!(
                "old messages that its limits remove, and that do not move: {removed_count} (max_msgs \
                 {}, max_bytes {}, max_age {:?})",
                limits.max_msgs, limits.max_bytes, limits.max_age
            ));
        }

        self.raise_limits(imported, findings);
        let stream = &mut self.stream;
        stream.last = last;
        let first = imported.first.unwrap_or(last + 1);
        stream.consumers = durables.consumers(&stream.config, first, stream.created)?;
        if let Some((oldest, newest)) = time_range {
            stream.created = Time::since_epoch(oldest);
            stream.last_time = newest;
        }
        stream.clamp_consumers();
        Ok(())
    }
}

impl Usage {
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
        let exceeds_limit = |limit, amount| (1..amount).contains(&limit);
        self.messages > 1
            && (exceeds_limit(limits.max_msgs, self.messages)
                || exceeds_limit(limits.max_bytes, self.bytes))
    }
}

/// Returns a header block with the message's reply subject, or an empty string if it has none.
fn headers_of(message: &Delivery, findings: &mut Findings) -> Result<String, CopyError> {
    let reply = &message.reply;
    let sequence = message.sequence;
    if reply.contains(['\r', '\n']) {
        findings.record_loss(format_args!(
            "the reply subject of message {sequence} has a line break"
        ))?;
    } else if !reply.is_empty() {
        return Ok(format!("NATS/1.0\r\n{REPLY_HEADER}: {reply}\r\n\r\n"));
    }
    Ok(String::new())
}

const NANOS_PER_SECOND: i64 = 1_000_000_000;
