//! Undoes recent deletions in a key-value bucket during a restore. Streams are archived up to
//! different times, and this concerns keys that were deleted after the latest time that all streams
//! have reached.
//!
//! A key can be a job, which a worker deletes after publishing the result. If that result is not in
//! the archive, the job must run again. So the key gets its last value back, and its later delete
//! markers are omitted. A key that was only overwritten keeps its newest value.

use std::collections::HashMap;
use trunkline_archive::Error;
use trunkline_archive::format::names::ManifestName;
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_log::{NewMessage, Sequence};
use trunkline_protocols::protocol::headers;

#[derive(Default)]
pub(super) struct DeletedKeys {
    /// For each deleted key's subject, the sequence of the message to restore as its last, if the
    /// archive has one.
    last_values: HashMap<Box<[u8]>, Option<Sequence>>,
}

impl DeletedKeys {
    /// Finds the keys that were deleted after the time `since`, and are still deleted in the last
    /// restore point up to `at`. `last_seq_at_since` is the stream's last sequence at `since`.
    pub(super) fn find(
        reader: &mut Reader<'_>,
        manifests: &[ManifestName],
        since: u64,
        at: u64,
        last_seq_at_since: Sequence,
    ) -> Result<DeletedKeys, Error> {
        let is_late_marker =
            |message: &NewMessage<'_>| message.time > since && is_delete_marker(message);
        let mut last_values = HashMap::new();

        // First pass, over the messages after `since`: collect the keys whose last message is a
        // late delete marker.
        let mut recent = last_point(reader, manifests, at)?;
        recent.inventory.alive.remove_range(..=last_seq_at_since);
        reader.messages(manifests[0].stream, &recent, &mut |_, message| {
            if is_late_marker(message) {
                last_values.insert(message.subject.as_bytes().into(), None);
            } else {
                last_values.remove(message.subject.as_bytes());
            }
            Ok(())
        })?;

        // Second pass: find the last message of each such key that is not a late delete marker.
        if !last_values.is_empty() {
            let mut point = last_point(reader, manifests, at)?;
            reader.messages_since(
                manifests,
                since,
                at,
                &mut point,
                &mut |sequence, message| {
                    if let Some(last_value_seq) = last_values.get_mut(message.subject.as_bytes())
                        && !is_late_marker(message)
                    {
                        *last_value_seq = Some(sequence);
                    }
                    Ok(())
                },
            )?;
        }

        Ok(DeletedKeys { last_values })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last_values.is_empty()
    }

    /// Returns the number of keys that are restored.
    pub(super) fn restored_count(&self) -> usize {
        self.last_values.values().flatten().count()
    }

    /// Whether a message belongs in the restored stream.
    pub(super) fn should_keep(
        &self,
        sequence: Sequence,
        subject: &[u8],
        is_in_last_point: bool,
    ) -> bool {
        match self.last_values.get(subject) {
            Some(Some(last)) => sequence == *last || sequence < *last && is_in_last_point,
            _ => is_in_last_point,
        }
    }
}

fn last_point(
    reader: &mut Reader<'_>,
    manifests: &[ManifestName],
    at: u64,
) -> Result<Point, Error> {
    let point = reader.point_to_restore(manifests, at)?;
    point.ok_or_else(|| Error::Unavailable("a manifest was deleted during the restore".to_owned()))
}

fn is_delete_marker(message: &NewMessage<'_>) -> bool {
    headers::iter(message.headers)
        .any(|(name, value)| name == b"KV-Operation" && matches!(value, b"DEL" | b"PURGE"))
}
