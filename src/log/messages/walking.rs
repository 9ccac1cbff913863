//! Reads all of a log's messages from segment bytes that the caller supplies. This bypasses the
//! cache and the log's file operations, because the log may be in a store that must not change. *In
//! commands that move a store.*

use super::Messages;
use crate::format::file_op::FileNumber;
use crate::format::head::HEAD_BYTES;
use crate::format::record;
use crate::{NewMessage, Sequence};

impl Messages {
    /// The files that have messages, in order, each with the length of its records.
    pub fn files_with_messages(&self) -> Vec<(FileNumber, u32)> {
        let segments = self.segments.iter().filter(|segment| segment.alive() > 0);
        segments
            .map(|segment| (segment.number(), segment.content.end()))
            .collect()
    }

    /// The intact, live messages in `bytes`, which is the content of the segment `file`.
    pub fn messages_in_file<'a>(
        &'a self,
        file: FileNumber,
        bytes: &'a [u8],
    ) -> impl Iterator<Item = (Sequence, NewMessage<'a>)> {
        let segment = self.segments.by_file(file);
        let mut offset = HEAD_BYTES;
        std::iter::from_fn(move || {
            let segment = segment?;
            let salt = segment.file.as_ref()?.salt;
            loop {
                let rest = bytes.get(offset as usize..)?;
                if record::has_known_kind(rest)
                    && let Some(intact) = record::verified(rest, salt, offset)
                {
                    offset += record::length(intact.len());
                    if let Some(stored) = record::parse_message(intact)
                        && segment.contains(stored.sequence)
                        && let Some(message) = stored.to_message()
                    {
                        return Some((stored.sequence, message));
                    }
                } else {
                    // After damage, a record may start at any byte.
                    offset += 1;
                }
            }
        })
    }
}
