//! Parses the NATS Streaming settings, from the `streaming` block or the top level of a file.
//!
//! *Control path.* No I/O. The top level is used only if streaming is enabled and the file has no
//! such block.

use super::values::wrong_type;
use super::{Field, Reader, path};
use crate::config::language::{Document, Map, MapEntry, Value};
use crate::config::quote_value;
use crate::config::streaming::builder::ConfiguredLimits;
use crate::config::subjects::is_pattern;
use crate::config::table::{find_key, is_section};

const BLOCK: &str = "streaming";

/// Reads the `streaming` block, which also enables streaming.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.builder.streaming.is_enabled = true;
    read_keys(reader, field.map().in_order());
}

fn read_keys<'a>(reader: &mut Reader<'a>, entries: Vec<(&'a str, &'a MapEntry)>) {
    // Only `store_limits` has nested fields. The other keys are stored directly by their table
    // rows.
    for limits in reader.fields_of(BLOCK, entries) {
        for patterns in reader.fields("store_limits", limits.map()) {
            for (pattern, entry) in patterns.map().in_order() {
                read_channel(reader, pattern, entry);
            }
        }
    }
}

fn read_channel<'a>(reader: &mut Reader<'a>, pattern: &str, entry: &'a MapEntry) {
    if entry.is_referenced() && !matches!(entry.value, Value::Map(_)) {
        return;
    }
    let is_valid_token =
        |token: &str| matches!(token, "*" | ">") || !token.contains(['*', '>', '/']);
    if !is_pattern(pattern) || !pattern.split('.').all(is_valid_token) {
        let reason = format!("invalid channel name {}", quote_value(pattern));
        return reader.error(entry.position, reason);
    }
    let Value::Map(map) = &entry.value else {
        let reason = wrong_type(&quote_value(pattern), "a map", &entry.value);
        return reader.error(entry.position, reason);
    };

    let limits = read_channel_limits(reader, map);
    let channels = &mut reader.builder.streaming.channels;
    channels.push((pattern.to_owned(), limits));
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
    let global = std::mem::take(&mut reader.builder.streaming.limits);
    reader.fields_of("store_limits", entries);
    std::mem::replace(&mut reader.builder.streaming.limits, global)
}

impl<'a> Reader<'a> {
    /// Reads a single file that configures both the server and streaming.
    pub(super) fn read_shared_file(&mut self) {
        let entries = self.document.root.in_order();
        let uses_top_level =
            self.builder.streaming.is_enabled && !entries.iter().any(is_streaming_block);
        let (streaming_entries, server_entries) = entries
            .into_iter()
            .partition(|(key, entry)| uses_top_level && is_streaming_only_key(key, entry));
        self.read_options("", server_entries);
        read_keys(self, streaming_entries);
    }

    /// Reads the server's file, and then the separate streaming file.
    pub(super) fn read_separate_files(&mut self, streaming_document: &'a Document) {
        let entries = self.document.root.in_order();
        let (blocks, entries): (Vec<_>, _) = entries.into_iter().partition(is_streaming_block);
        for (key, entry) in blocks {
            self.warn_no_effect(entry.position, key, "the file of -sc replaces it");
        }
        self.read_options("", entries);

        let server_document = std::mem::replace(&mut self.document, streaming_document);
        let entries = streaming_document.root.in_order();
        let has_block = entries.iter().any(is_streaming_block);
        for (key, entry) in entries {
            let is_streaming_key = !has_block && find_key(&path(BLOCK, key)).is_some();
            if is_streaming_block(&(key, entry)) {
                match &entry.value {
                    Value::Map(map) => read_keys(self, map.in_order()),
                    other => self.error(entry.position, wrong_type(key, "a map", other)),
                }
            } else if !is_streaming_key && is_server_key(key) {
                self.warn_no_effect(entry.position, key, "the server reads the file of -c");
            } else if has_block {
                self.report_unknown("", &path("", key), key, entry);
            } else {
                read_keys(self, vec![(key, entry)]);
            }
        }
        self.document = server_document;
    }

    /// Reports a streaming `dir` that is overridden by `store_dir`. Must run after the flags are
    /// applied.
    pub(super) fn report_unused_directory(&mut self) {
        let builder = &self.builder;
        let store_dir = (builder.store_dir.as_ref()).or(builder.jetstream.store_dir.as_ref());
        if let (Some(streaming_dir), Some(store_dir)) = (&builder.streaming.directory, store_dir)
            && streaming_dir != store_dir
        {
            let streaming_dir = streaming_dir.display();
            let store_dir = store_dir.display();
            let text = format!(
                "dir {streaming_dir} has no effect: channels are in the store_dir, {store_dir}"
            );
            self.notes.push(super::ConfigError::general(text));
        }
    }
}

fn is_streaming_block((key, _): &(&str, &MapEntry)) -> bool {
    key.eq_ignore_ascii_case(BLOCK)
}

fn is_server_key(key: &str) -> bool {
    let path = path("", key);
    is_section(&path) || find_key(&path).is_some()
}

/// Whether a top-level key belongs to streaming. The server also has `tls` and `cluster` blocks, so
/// those are distinguished by the keys inside them.
fn is_streaming_only_key(key: &str, entry: &MapEntry) -> bool {
    let is_streaming_field = |(key, _): (&str, &MapEntry)| {
        let key = key.to_lowercase();
        key.starts_with("client_") || matches!(&*key, "node_id" | "bootstrap" | "peers")
    };
    let has_streaming_field = matches!(&entry.value, Value::Map(map) if map.in_order().into_iter().any(is_streaming_field));
    find_key(&path(BLOCK, key)).is_some() && (has_streaming_field || !is_server_key(key))
}
