//! Reads and deletes the streams of a Redis server after a load. The load itself creates them.

use super::reader::StoredMessage;
use crate::load::{Address, LoadError, SingleClient, Target};
use crate::scenario::jetstream::StreamName;
use crate::wire::Message;
use crate::wire::resp::write_command;
use crate::wire::resp_streams::{RespStreams, id_as_number};
use std::time::{Duration, Instant};

pub(super) struct Redis {
    address: Address,
    client: SingleClient<RespStreams>,
}

impl Redis {
    pub(super) fn open(target: &Target) -> Result<Redis, LoadError> {
        Ok(Redis {
            address: target.address.clone(),
            client: SingleClient::connect(target, "audit", Vec::new())?,
        })
    }

    /// Calls `on_entry` for all entries of the stream.
    pub(super) fn read(
        &mut self,
        stream: &StreamName,
        on_entry: &mut dyn FnMut(&StoredMessage<'_>),
    ) -> Result<(), LoadError> {
        let mut start = b"-".to_vec();
        loop {
            let mut last_id = Vec::new();
            let command: [&[u8]; 6] = [
                b"XRANGE",
                &stream.subject_prefix,
                &start,
                b"+",
                b"COUNT",
                b"10000",
            ];
            self.request(&command, &mut |id, entry| {
                id.clone_into(&mut last_id);
                on_entry(&StoredMessage {
                    sequence: id_as_number(id).unwrap_or(0),
                    subject: &[&stream.subject_prefix, entry.subject].concat(),
                    header: &[],
                    payload: entry.payload,
                });
            })?;
            if last_id.is_empty() {
                return Ok(());
            }
            // The `(` makes the start of the range exclusive.
            start = [b"(", &last_id[..]].concat();
        }
    }

    pub(super) fn delete(&mut self, stream: &StreamName) -> Result<(), LoadError> {
        self.request(&[b"UNLINK", &stream.subject_prefix], &mut |_, _| {})
    }

    /// Sends a command, and calls `on_entry` for each entry in the response, with its id. An `ECHO`
    /// marks the end of the response.
    fn request(
        &mut self,
        command: &[&[u8]],
        on_entry: &mut dyn FnMut(&[u8], &Message<'_>),
    ) -> Result<(), LoadError> {
        write_command(self.client.outbox(), command);
        write_command(self.client.outbox(), &[b"ECHO", b"end"]);
        let start = Instant::now();
        let mut is_done = false;
        while !is_done {
            if start.elapsed() > RESPONSE_TIMEOUT {
                return Err(LoadError::JetStream {
                    address: self.address.clone(),
                    request: String::from_utf8_lossy(command[0]).into_owned(),
                    message: "no response".to_owned(),
                });
            }
            self.client
                .poll_messages(POLL_TIMEOUT, &mut |message| match message.reply {
                    Some(id) => on_entry(id, message),
                    None => is_done = true,
                })?;
        }
        Ok(())
    }
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
