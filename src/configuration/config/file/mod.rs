//! Converts a parsed configuration file into options, driven by the option table.
//!
//! *Control path.* It does no I/O itself: files and environment variables are accessed through
//! [`ConfigEnv`].
//!
//! - Flags override the file, and the file overrides the defaults.
//! - All errors in a file are reported together, in file order. Imports are matched with exports
//!   only if there are no other errors.
//! - No key is silently ignored. An unknown key is an error that suggests the closest known key. A
//!   key that Trunkline does not support yet is rejected by name. As in nats-server, the exception
//!   is keys that are referenced as variables.
//! - A setting that nats-server accepts, but that has no effect here, produces a *note*: a warning
//!   that leaves the file valid. An empty list that would allow everything is an error.
//! - Each type of block (users, accounts, …) is parsed in its own file. `Reader::fields` yields a
//!   block's known, correctly typed fields. The `gathered` module holds the results until all
//!   blocks have been read.

mod accounts;
mod addresses;
mod archive;
mod blocks;
mod callout;
mod cluster;
mod crossings;
mod default_domains;
mod exports;
mod feature_flags;
mod flow;
mod gateway;
mod gathered;
mod grants;
mod imports;
mod jetstream;
mod labels;
mod leaf_remotes;
mod leafnodes;
mod mappings;
mod mqtt;
mod oidc;
mod operators;
mod permissions;
mod proxies;
mod quoted_variables;
mod store_keys;
mod streaming;
mod tls;
mod unused;
mod users;
mod values;
mod websocket;

use super::finish::OptionConflict;
use super::flags::Flags;
use super::language::{
    ConfigEnv, ConfigError, Document, EmptyReason, List, Map, MapEntry, Position, Value, digest,
    parse, to_utf8,
};
use super::quote_value;
use super::source::ConfigFile;
use super::table::{
    OptionKind, Options, OptionsBuilder, Row, Shape, TEXTS, ValueType, find_key, is_section, rows,
};
use super::{subjects, system_names};
use crate::model::{self, Account};
use gathered::PendingBlocks;
use std::fmt;
use trunkline_base::go_text::go_quote;
use values::wrong_type;

pub use store_keys::{StoreCipher, StoreKeys};

/// A configuration file to load, and the flags that override it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileRequest {
    /// The path as given on the command line.
    pub path: String,
    /// Only check whether the file is valid.
    pub check_only: bool,
    /// With `check_only`: also check whether a reload can switch to this file.
    pub reload_path: Option<String>,
    /// Whether the server has disabled its own JetStream in favour of the hub's, regardless of the
    /// file.
    pub uses_hub_jetstream: bool,
    pub(super) flags: Flags,
    /// Whether a flag or the program name has enabled streaming.
    pub(super) has_streaming: bool,
    /// The file given with `-sc`, if it differs from `path`.
    pub(super) streaming_path: Option<String>,
}

/// The result of loading a configuration file.
#[derive(Debug)]
pub struct LoadedConfig {
    pub options: Options,
    /// Problems that nats-server logs at startup, but treats as errors when it only checks the
    /// file.
    pub warnings: Vec<ConfigError>,
}

impl FileRequest {
    /// A request to load `path` with no flags.
    pub fn from_path(path: &str) -> FileRequest {
        FileRequest {
            path: path.to_owned(),
            check_only: false,
            reload_path: None,
            uses_hub_jetstream: false,
            flags: Flags::default(),
            has_streaming: false,
            streaming_path: None,
        }
    }

    /// Loads the file at server startup.
    ///
    /// # Errors
    /// All problems in the file, warnings first. With `check_only`, warnings count as errors.
    pub fn configure(&self, environment: &dyn ConfigEnv) -> Result<LoadedConfig, Vec<ConfigError>> {
        self.reconfigure(environment, &model::builtin_accounts())
    }

    /// Loads the file for a server that already has the accounts `existing`. Existing accounts keep
    /// their IDs. An account that is no longer in the file remains as an empty entry.
    ///
    /// # Errors
    /// As for [`FileRequest::configure`].
    pub fn reconfigure(
        &self,
        environment: &dyn ConfigEnv,
        existing: &[Account],
    ) -> Result<LoadedConfig, Vec<ConfigError>> {
        let parse_file = |path| parse(path, environment).map_err(|error| vec![error]);
        let document = parse_file(&self.path)?;
        let streaming_document = self.streaming_path.as_deref().map(parse_file).transpose()?;

        let mut reader = Reader::new(&document, existing, environment);
        if document.root.is_empty() {
            let text = format!("{}: config has no values or is empty", self.path);
            reader.warnings.push(ConfigError::general(text));
        }
        reader.builder.streaming.is_enabled = self.has_streaming;
        match &streaming_document {
            Some(streaming) => reader.read_separate_files(streaming),
            None => reader.read_shared_file(),
        }
        reader.resolve_blocks();

        // Flags override the file.
        self.flags.apply(&mut reader.builder);
        reader.builder.streaming.read_key_variable(environment);
        reader.warn_missing_jetstream();
        reader.report_unused_directory();
        reader.report_quoted_variables(&document.root);

        reader.builder.jetstream_enabled &= !self.uses_hub_jetstream;
        let finished = std::mem::take(&mut reader.builder).finish(environment);
        if reader.errors.is_empty()
            && let Err(conflict) = &finished
        {
            reader.report_conflict(conflict);
        }

        let Reader {
            mut errors,
            mut warnings,
            notes,
            ..
        } = reader;
        match finished {
            Ok(mut options) if errors.is_empty() && (warnings.is_empty() || !self.check_only) => {
                options.config_file = Some(ConfigFile {
                    path: self.path.clone(),
                    digest: digest(&document.root),
                    notes: notes.iter().map(ConfigError::headline).collect(),
                });
                Ok(LoadedConfig { options, warnings })
            }
            _ => {
                warnings.append(&mut errors);
                Err(warnings)
            }
        }
    }
}

/// The state of converting one document into options.
#[derive(Debug)]
pub struct Reader<'a> {
    document: &'a Document,
    machine: Machine<'a>,
    builder: OptionsBuilder,
    pending: PendingBlocks,
    /// The table rows that have been set, each with the position of its key.
    seen: Vec<(&'static Row, Position)>,
    errors: Vec<ConfigError>,
    warnings: Vec<ConfigError>,
    /// Reports of settings that have no effect. They do not make the file invalid.
    notes: Vec<ConfigError>,
}

/// Access to the files of this machine.
struct Machine<'a>(&'a dyn ConfigEnv);

impl fmt::Debug for Machine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Machine")
    }
}

impl Machine<'_> {
    /// Resolves a user or group, given by name or number, using the database in `file`.
    fn resolve_id(&self, text: &str, file: &str) -> Option<u32> {
        let database = self.0.read(file).unwrap_or_default();
        system_names::resolve_id(text, &database)
    }

    fn read_text(&self, path: &str) -> Result<String, String> {
        let bytes = to_utf8(self.0.read(path)?).map_err(|reason| format!("{path}: {reason}"))?;
        String::from_utf8(bytes).map_err(|_| format!("{path} is not valid text"))
    }
}

/// A block, or a field of a block. Its value has already been checked against the type in its table
/// row.
pub struct Field<'a> {
    row: &'static Row,
    /// The key as spelled in the file.
    key: &'a str,
    entry: &'a MapEntry,
}

impl<'a> Field<'a> {
    /// The row's canonical key, without its section.
    fn name(&self) -> &'static str {
        let name = self.row.name();
        name.rsplit_once('.').map_or(name, |(_, name)| name)
    }

    fn position(&self) -> Position {
        self.entry.position
    }

    fn value(&self) -> &'a Value {
        &self.entry.value
    }

    /// The value of a string field.
    fn text(&self) -> &'a str {
        match self.value() {
            Value::Text(text) => text,
            _ => self.unreachable_type(),
        }
    }

    /// The value of a boolean field.
    fn boolean(&self) -> bool {
        match self.value() {
            Value::Boolean(on) => *on,
            _ => self.unreachable_type(),
        }
    }

    /// The value of a map field.
    fn map(&self) -> &'a Map {
        match self.value() {
            Value::Map(map) => map,
            _ => self.unreachable_type(),
        }
    }

    /// The value of a list field.
    fn list(&self) -> &'a List {
        match self.value() {
            Value::List(list) => list,
            _ => self.unreachable_type(),
        }
    }

    /// Panics, because the table and a parser disagree: the row has no parser, or allows a type
    /// that its parser does not expect. A parser also calls this for a key name that it does not
    /// handle. A test rules both out by giving every row a value of every type.
    fn unreachable_type(&self) -> ! {
        unreachable!("{} is not what its row says", self.row.name())
    }
}

impl fmt::Debug for Field<'_> {
    /// Omits the value, which may be a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.row.name())
    }
}

/// A value with its position in the file.
#[derive(Debug)]
struct Positioned<T> {
    position: Position,
    value: T,
}

impl<'a> Reader<'a> {
    fn new(
        document: &'a Document,
        existing: &[Account],
        environment: &'a dyn ConfigEnv,
    ) -> Reader<'a> {
        Reader {
            document,
            machine: Machine(environment),
            builder: OptionsBuilder::default(),
            pending: PendingBlocks::new(existing),
            seen: Vec::new(),
            errors: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Reads the entries of a map of options. `section` is empty at the top level.
    fn read_options(&mut self, section: &str, entries: Vec<(&'a str, &'a MapEntry)>) {
        for (key, entry) in entries {
            let path = path(section, key);
            if is_section(&path) {
                match &entry.value {
                    Value::Map(map) => self.read_options(&path, map.in_order()),
                    other => self.error(entry.position, wrong_type(key, "a map", other)),
                }
            } else if let Some(row) = find_key(&path) {
                if let OptionKind::Block(shape) = &row.kind {
                    if let Some(field) = self.check_type(row, shape, key, entry) {
                        self.seen.push((row, entry.position));
                        blocks::read(self, &field);
                    }
                    continue;
                }
                self.reject_unusable_secret(row, key, entry);
                if let OptionKind::Password(set) = row.kind {
                    if let Some(field) = self.check_type(row, &TEXTS, key, entry) {
                        let password = users::read_password(self, &field);
                        set(&mut self.builder, password);
                        self.seen.push((row, entry.position));
                    }
                    continue;
                }
                match self.read_value(row, key, entry) {
                    Ok(()) => self.seen.push((row, entry.position)),
                    Err(reason) => self.error(entry.position, reason),
                }
            } else {
                self.report_unknown(section, &path, key, entry);
            }
        }
    }

    /// The fields of a block, in file order. Unknown and mistyped fields are reported as errors and
    /// omitted.
    fn fields(&mut self, section: &str, map: &'a Map) -> Vec<Field<'a>> {
        self.fields_of(section, map.in_order())
    }

    fn fields_of(
        &mut self,
        section: &str,
        entries: Vec<(&'a str, &'a MapEntry)>,
    ) -> Vec<Field<'a>> {
        let mut fields = Vec::new();
        for (key, entry) in entries {
            let path = path(section, key);
            match find_key(&path) {
                None => self.report_unknown(section, &path, key, entry),
                Some(row) => match &row.kind {
                    OptionKind::Part(_) if self.reject_unusable_secret(row, key, entry) => {}
                    OptionKind::Part(shape) => {
                        fields.extend(self.check_type(row, shape, key, entry))
                    }
                    _ => {
                        if let Err(reason) = self.read_value(row, key, entry) {
                            self.error(entry.position, reason);
                        }
                    }
                },
            }
        }
        fields
    }

    /// Rejects a password or token that would admit every client, or none. Returns `true` if the
    /// value was rejected.
    fn reject_unusable_secret(&mut self, row: &Row, key: &str, entry: &MapEntry) -> bool {
        let name = row.name();
        if !SECRETS.contains(&name.rsplit_once('.').map_or(name, |(_, name)| name)) {
            return false;
        }

        let reason = match &entry.value {
            // An empty secret is intended only if it is written literally as `""`.
            Value::Text(text) if text.is_empty() => {
                match self.document.empty_reason(entry.position) {
                    None => return false,
                    Some(EmptyReason::Variable(name)) => {
                        format!("{key}: the variable {} is empty", quote_value(name))
                    }
                    Some(EmptyReason::MissingValue) => format!("{key}: the value is missing"),
                }
            }
            value if has_truncated_hash(value) => {
                format!("{key}: {TRUNCATED_HASH}")
            }
            _ => return false,
        };
        self.error(entry.position, reason);
        true
    }

    /// The maps in a list. Any other element is an error, in which `label` describes the expected
    /// element.
    fn maps(&mut self, list: &'a List, label: &str) -> Vec<Positioned<&'a Map>> {
        let mut maps = Vec::with_capacity(list.elements.len());
        for (position, element) in &list.elements {
            match element {
                Value::Map(map) => maps.push(Positioned {
                    position: *position,
                    value: &**map,
                }),
                other => {
                    let reason = format!("{label} must be a map, not {}", other.kind());
                    self.error(*position, reason);
                }
            }
        }
        maps
    }

    /// The strings of a field that takes a string or a list of strings. Any other element is an
    /// error.
    fn texts(&mut self, field: &Field<'a>) -> Vec<Positioned<&'a str>> {
        let list = match field.value() {
            Value::Text(text) => {
                return vec![Positioned {
                    position: field.position(),
                    value: text,
                }];
            }
            _ => field.list(),
        };
        let mut texts = Vec::with_capacity(list.elements.len());
        for (position, element) in &list.elements {
            match element {
                Value::Text(text) => texts.push(Positioned {
                    position: *position,
                    value: &**text,
                }),
                other => {
                    let label = format!("an entry of {}", field.key);
                    self.error(*position, wrong_type(&label, "a text", other));
                }
            }
        }
        texts
    }

    /// Returns the field if its value has the right type, and otherwise reports an error.
    fn check_type(
        &mut self,
        row: &'static Row,
        shape: &Shape,
        key: &'a str,
        entry: &'a MapEntry,
    ) -> Option<Field<'a>> {
        if value_type(&entry.value).is_some_and(|value_type| shape.types.contains(&value_type)) {
            return Some(Field { row, key, entry });
        }
        self.error(
            entry.position,
            wrong_type(key, shape.description, &entry.value),
        );
        None
    }

    fn report_unknown(&mut self, section: &str, path: &str, key: &str, entry: &MapEntry) {
        // Skip the search for a similar key if the error would not be reported anyway.
        if !entry.is_referenced() && self.errors.len() <= ERRORS_MAX {
            self.error(entry.position, unknown_field(key, path, section));
        }
    }

    fn report_conflict(&mut self, conflict: &OptionConflict) {
        let last_set = self
            .seen
            .iter()
            .rev()
            .find(|(row, _)| conflict.keys.contains(&row.name()));
        match last_set {
            Some((_, position)) => self.error(*position, conflict.text.clone()),
            None => self
                .errors
                .push(ConfigError::general(conflict.text.as_str())),
        }
    }

    fn error(&mut self, position: Position, reason: impl Into<String>) {
        push_error(&mut self.errors, self.document, position, reason.into());
    }

    fn warn(&mut self, position: Position, reason: impl Into<String>) {
        push_error(&mut self.warnings, self.document, position, reason.into());
    }

    fn note(&mut self, position: Position, text: impl Into<String>) {
        push_error(&mut self.notes, self.document, position, text.into());
    }

    fn warn_no_effect(&mut self, position: Position, key: &str, reason: &str) {
        self.note(position, format!("{key} has no effect: {reason}"));
    }
}

/// Records an error. After `ERRORS_MAX` errors, adds a single "and more" and drops the rest.
fn push_error(
    errors: &mut Vec<ConfigError>,
    document: &Document,
    position: Position,
    reason: String,
) {
    if errors.len() < ERRORS_MAX {
        errors.push(document.error_at(position, reason));
    } else if errors.len() == ERRORS_MAX {
        errors.push(ConfigError::general("and more"));
    }
}

/// Converts a key to its table form: lowercase and prefixed with its section. A dot in the key
/// itself is not a section separator, so such a key matches no row.
fn path(section: &str, key: &str) -> String {
    let key = key.to_lowercase().replace('.', " ");
    match section {
        "" => key,
        section => format!("{section}.{key}"),
    }
}

/// The type of a value, or `None` for a date, which no option accepts.
fn value_type(value: &Value) -> Option<ValueType> {
    Some(match value {
        Value::Text(_) => ValueType::Text,
        Value::Boolean(_) => ValueType::Boolean,
        Value::Integer(_) => ValueType::Integer,
        Value::Float(_) => ValueType::Float,
        Value::Date(_) => return None,
        Value::List(_) => ValueType::List,
        Value::Map(_) => ValueType::Map,
    })
}

fn unknown_field(key: &str, path: &str, section: &str) -> String {
    let mut text = format!("unknown field {}", quote_value(key));
    // Suggest unsupported keys too, so that the next attempt gets a precise error.
    let in_section = |candidate: &&'static str| match candidate.rsplit_once('.') {
        Some((parent, _)) => parent == section,
        None => section.is_empty(),
    };
    let sections = rows()
        .flat_map(|row| row.keys)
        .filter_map(|key| Some(key.rsplit_once('.')?.0))
        .filter(|section| is_section(section));
    let nearest = rows()
        .flat_map(|row| row.keys.iter().copied())
        .chain(sections)
        .filter(in_section)
        .filter(|candidate| candidate.len().abs_diff(path.len()) <= candidate.len() / 3)
        .map(|candidate| (strsim::damerau_levenshtein(path, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= candidate.len() / 3)
        .min();
    if let Some((_, candidate)) = nearest {
        let candidate = candidate.rsplit_once('.').map_or(candidate, |(_, key)| key);
        text.push_str(&format!("; did you mean {}?", go_quote(candidate)));
    }
    text
}

const ERRORS_MAX: usize = 20;
/// Keys whose values must not be empty by accident, or a truncated hash.
const SECRETS: &[&str] = &["password", "token"];
pub(super) const TRUNCATED_HASH: &str =
    "the bcrypt hash is cut short, so nobody could log in with it";

/// Whether a secret, or any in a list, begins like a bcrypt hash but is too short for one.
fn has_truncated_hash(value: &Value) -> bool {
    match value {
        Value::Text(text) => model::Secret::new(&**text).is_truncated_hash(),
        Value::List(list) => (list.elements.iter()).any(|(_, secret)| has_truncated_hash(secret)),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
