//! Parses the NATS Streaming settings, from the `streaming` block or the top level of a file.
//!
//! *Control path.* No I/O. The top level is used only if streaming is enabled and the file has no
//! such block.

use super::values::wrong_type;
use super::{Field, Reader, path};
use crate::config::language::{Document, Map, MapEntry, Value};
use crate::config::shown;
use crate::config::streaming::draft::ConfiguredLimits;
use crate::config::subjects::is_pattern;
use crate::config::table::{find_key, is_section};

const BLOCK: &str = "streaming";

/// Reads the `streaming` block, which also enables streaming.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.draft.streaming.is_on = true;
    read_keys(reader, field.map().in_order());
}

fn read_keys<'a>(reader: &mut Reader<'a>, entries: Vec<(&'a str, &'a MapEntry)>) {
    // Only `store_limits` has nested fields. The other keys are stored directly by their table
    // rows.
    for limits in reader.parts_of(BLOCK, entries) {
        for patterns in reader.parts("store_limits", limits.map()) {
            for (pattern, entry) in patterns.map().in_order() {
                read_channel(reader, pattern, entry);
            }
        }
    }
}

fn read_channel<'a>(reader: &mut Reader<'a>, pattern: &str, entry: &'a MapEntry) {
    let is_token = |token: &str| matches!(token, "*" | ">") || !token.contains(['*', '>', '/']);
    let map = match &entry.value {
        _ if entry.is_referenced() && !matches!(entry.value, Value::Map(_)) => return,
        _ if !is_pattern(pattern) || !pattern.split('.').all(is_token) => {
            let reason = format!("invalid channel name {}", shown(pattern));
            return reader.fault(entry.position, reason);
        }
        Value::Map(map) => map,
        other => return reader.fault(entry.position, wrong_type(&shown(pattern), "a map", other)),
    };
    let own = read_channel_limits(reader, map);
    let channels = &mut reader.draft.streaming.channels;
    channels.push((pattern.to_owned(), own));
}

/// Reads the limits of one channel. A channel's limits use the same option table rows as the global
/// limits, and those rows always write to `builder.streaming.limits`. The global values are
/// therefore swapped out while the channel is read.
fn read_channel_limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> ConfiguredLimits {
    let (misplaced, entries): (Vec<_>, _) = map.in_order().into_iter().partition(|(key, _)| {
        let name = find_key(&path("store_limits", key)).map(|row| row.name());
        matches!(
            name,
            Some("store_limits.max_channels" | "store_limits.channels")
        )
    });
    for (key, entry) in misplaced {
        reader.warn_no_effect(entry.position, key, "it is not a per-channel limit");
    }
    let global = std::mem::take(&mut reader.draft.streaming.limits);
    reader.parts_of("store_limits", entries);
    std::mem::replace(&mut reader.draft.streaming.limits, global)
}

impl<'a> Reader<'a> {
    /// Reads a single file that configures both the server and streaming.
    pub(super) fn read_shared_file(&mut self) {
        let entries = self.document.root.in_order();
        let is_flat = self.draft.streaming.is_on && !entries.iter().any(is_block);
        let (own, others) = entries
            .into_iter()
            .partition(|(key, entry)| is_flat && is_streaming_only_key(key, entry));
        self.options_of("", others);
        read_keys(self, own);
    }

    /// Reads the server's file, and then the separate streaming file.
    pub(super) fn read_separate_files(&mut self, of_streaming: &'a Document) {
        let entries = self.document.root.in_order();
        let (blocks, entries): (Vec<_>, _) = entries.into_iter().partition(is_block);
        for (key, entry) in blocks {
            self.warn_no_effect(entry.position, key, "the file of -sc replaces it");
        }
        self.options_of("", entries);

        let of_server = std::mem::replace(&mut self.document, of_streaming);
        let entries = of_streaming.root.in_order();
        let has_block = entries.iter().any(is_block);
        for (key, entry) in entries {
            let is_own = !has_block && find_key(&path(BLOCK, key)).is_some();
            match &entry.value {
                Value::Map(map) if is_block(&(key, entry)) => read_keys(self, map.in_order()),
                other if is_block(&(key, entry)) => {
                    self.fault(entry.position, wrong_type(key, "a map", other));
                }
                _ if !is_own && is_of_server(key) => {
                    self.warn_no_effect(entry.position, key, "the server reads the file of -c");
                }
                _ if has_block => self.unknown("", &path("", key), key, entry),
                _ => read_keys(self, vec![(key, entry)]),
            }
        }
        self.document = of_server;
    }

    /// Reports a streaming `dir` that is overridden by `store_dir`. Must run after the flags are
    /// applied.
    pub(super) fn note_unused_directory(&mut self) {
        let draft = &self.draft;
        let used = (draft.store_dir.as_ref()).or(draft.jetstream.store_dir.as_ref());
        if let (Some(own), Some(used)) = (&draft.streaming.directory, used)
            && own != used
        {
            let own = own.display();
            let used = used.display();
            let text = format!("dir {own} has no effect: channels are in the store_dir, {used}");
            self.notes.push(super::ConfigError::general(text));
        }
    }
}

fn is_block((key, _): &(&str, &MapEntry)) -> bool {
    key.eq_ignore_ascii_case(BLOCK)
}

fn is_of_server(key: &str) -> bool {
    let path = path("", key);
    is_section(&path) || find_key(&path).is_some()
}

/// Whether a top-level key belongs to streaming. The server also has `tls` and `cluster` blocks, so
/// those are distinguished by the keys inside them.
fn is_streaming_only_key(key: &str, entry: &MapEntry) -> bool {
    let is_telling = |(key, _): (&str, &MapEntry)| {
        let key = key.to_lowercase();
        key.starts_with("client_") || matches!(&*key, "node_id" | "bootstrap" | "peers")
    };
    let has_telling_key =
        matches!(&entry.value, Value::Map(map) if map.in_order().into_iter().any(is_telling));
    find_key(&path(BLOCK, key)).is_some() && (has_telling_key || !is_of_server(key))
}
