//! A row of the option table: how the value is parsed, where it is stored, and how a reload handles
//! a change.
//!
//! *Control path.* No I/O.
//!
//! - Zero selects the default wherever it does in nats-server ([`ZeroMeaning::Default`]), and is
//!   taken literally elsewhere.
//! - A rejected value leaves the builder unchanged.

use super::Options;
use super::builder::OptionsBuilder;
use crate::config::duration::{GoDuration, parse_duration};
use crate::config::size::parse_size;
use crate::model::Secret;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The description of one option.
#[derive(Debug)]
pub struct Row {
    pub group: Group,
    /// Flags without their dashes, in the order of the help text.
    pub flags: &'static [&'static str],
    /// The placeholder for the flag's value in the help text. Empty for a boolean flag.
    pub operand: &'static str,
    pub kind: OptionKind,
    /// The default, written as in a configuration. Empty if the option is unset by default.
    pub default: &'static str,
    pub help: &'static str,
    /// The keys in the configuration file, as `section.key` inside a section. The first is the
    /// canonical one. Empty for options that exist only as flags.
    pub keys: &'static [&'static str],
    pub seconds: BareNumber,
    pub reload: Reload,
    /// Formats the value as nats-server's log does.
    pub shown: Option<fn(&Options) -> String>,
}

/// The type of an option's value, with the setter that stores it.
pub enum OptionKind {
    /// Any string. An empty one usually means unset.
    Text(fn(&mut OptionsBuilder, &str) -> StoreResult),
    /// A password. A file may list two, for a rotation.
    Password(fn(&mut OptionsBuilder, Secret)),
    /// A boolean in Go's syntax. A flag without a value means true.
    Switch(fn(&mut OptionsBuilder, bool) -> StoreResult),
    /// An integer.
    Integer(
        RangeInclusive<i64>,
        ZeroMeaning,
        fn(&mut OptionsBuilder, i64) -> StoreResult,
    ),
    /// A byte count, see [`parse_size`].
    Size(
        RangeInclusive<i64>,
        ZeroMeaning,
        fn(&mut OptionsBuilder, i64) -> StoreResult,
    ),
    /// A duration, see [`parse_duration`]. Zero selects the default, unless the range includes it.
    Span(
        RangeInclusive<Duration>,
        fn(&mut OptionsBuilder, Duration) -> StoreResult,
    ),
    /// A listen address: `host:port` or a bare port. Only in files.
    Address(
        RangeInclusive<i64>,
        fn(&mut OptionsBuilder, &str, i64) -> StoreResult,
    ),
    /// A flag that requests an action instead of setting an option.
    Request(Request),
    /// A nats-server option that Trunkline does not support yet.
    Unsupported { takes_value: bool },
    /// A nats-streaming-server option that is rejected unless it is false or empty. The help text
    /// names its replacement.
    Replaced { takes_value: bool },
    /// An option that has no effect in Trunkline. The help text explains why.
    Ignored(IgnoredType),
    /// A structured value. Only in files. `config::file` has its parser, and [`super::blocks`] has
    /// the rows of its fields.
    Block(Shape),
    /// A field of a block.
    Part(Shape),
}

/// The result of a setter. `Err` holds the reason for rejecting the value.
pub(super) type StoreResult = Result<(), &'static str>;

/// The value types that a block or field accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub types: &'static [ValueType],
    /// A description for error messages, which follows "must be".
    pub description: &'static str,
}

/// A value type of the configuration language.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    Text,
    Boolean,
    Integer,
    Float,
    List,
    Map,
}

/// The type of an ignored option's value. Other types are still rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredType {
    Boolean,
    Integer,
    /// A number, or a string such as `"1M"`.
    Size,
    Text,
    Map,
}

/// How a duration option treats a bare number in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BareNumber {
    /// As seconds, with a warning, because this is nats-server's deprecated form.
    Warned,
    /// As seconds, which may be fractional. A value above `warn_above` may be a mistake and gets
    /// a warning. nats-server warns above a minute.
    Plain { warn_above: Duration },
    /// As an error. `min` is the minimum in a file, and does not apply to flags.
    Rejected { min: Duration },
}

/// The meaning of a configured 0 for a numeric option: the option's default, or the number 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroMeaning {
    Default,
    Literal,
}

/// The action that a flag requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    Help,
    TlsHelp,
    Version,
    Signal,
    Config,
    StreamingConfig,
    Check,
    CheckReload,
}

/// The headings of the help text, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Server,
    Logging,
    Jetstream,
    Streaming,
    Authorization,
    Tls,
    Cluster,
    Limits,
    Monitor,
    Shards,
    Common,
    Unsupported,
    Replaced,
    Ignored,
    /// The fields of a block, with their heading in the documentation.
    Part(&'static str),
}

/// How a reload handles a change to an option. The string is the option's field name in
/// nats-server's `Options`, or a name in the same style if nats-server lacks the option.
#[derive(Clone, Copy)]
pub enum Reload {
    /// The row has no key, so no file can change it.
    Never,
    /// The change takes effect, immediately or for new connections, and is logged as `Reloaded: key
    /// = value`.
    Applied(&'static str),
    /// The reload is rejected.
    Rejected(&'static str),
    /// A custom function compares the old and new options.
    Custom(&'static str, ReloadEffect, Compare),
    /// Another row's comparison covers this option.
    Delegated(ReloadEffect),
}

/// Compares the old and new options. Returns log lines, or the reason for rejecting the reload.
pub(super) type Compare = fn(&Options, &Options) -> Result<Vec<String>, String>;

/// The reload behaviour shown in the documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadEffect {
    Applied,
    Rejected,
}

/// The reason a value was rejected. The caller adds the flag or key, as the user spelled it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    NotABoolean,
    /// The reason, to be shown after the value.
    Invalid(String),
    Unsupported,
    /// The option is not supported. The string names its replacement.
    Replaced(&'static str),
}

impl Row {
    /// Parses `text` and stores the value in `builder`.
    ///
    /// # Errors
    /// If `text` is not a valid value of this option, or is out of range.
    pub fn set(&self, builder: &mut OptionsBuilder, text: &str) -> Result<(), ValueError> {
        let invalid = |reason: String| Err(ValueError::Invalid(reason));
        match &self.kind {
            OptionKind::Text(set) => Ok(set(builder, text)?),
            OptionKind::Password(set) => {
                set(builder, Secret::new(text));
                Ok(())
            }
            OptionKind::Switch(set) => {
                let enabled = parse_go_bool(text).ok_or(ValueError::NotABoolean)?;
                Ok(set(builder, enabled)?)
            }
            OptionKind::Integer(range, zero, set) => match text.parse() {
                Ok(value) => self.set_number(builder, range, *zero, *set, value),
                Err(_) => invalid(format!("expected a whole number, {}", format_range(range))),
            },
            OptionKind::Size(range, zero, set) => match parse_size(text) {
                Some(value) => self.set_number(builder, range, *zero, *set, value),
                None => invalid(format!(
                    "expected a size such as 512k or 8MB, {}",
                    format_range(range)
                )),
            },
            OptionKind::Span(range, set) => match parse_duration(text) {
                Some(value) => self.set_duration(builder, range, *set, value),
                None => invalid(format!(
                    "expected a duration such as 2m, 1h30m or 500ms, {}",
                    format_duration_range(range)
                )),
            },
            OptionKind::Request(_) => Ok(()),
            OptionKind::Unsupported { .. } => Err(ValueError::Unsupported),
            OptionKind::Replaced { takes_value: true } if text.is_empty() => Ok(()),
            OptionKind::Replaced { takes_value: false } if parse_go_bool(text) == Some(false) => {
                Ok(())
            }
            OptionKind::Replaced { .. } => Err(ValueError::Replaced(self.help)),
            OptionKind::Ignored(_) => Ok(()),
            // These rows have no flag.
            OptionKind::Address(..) | OptionKind::Block(_) | OptionKind::Part(_) => Ok(()),
        }
    }

    /// Checks a number against `range` and stores it. Zero may select the default.
    ///
    /// # Errors
    /// If the number is out of range.
    pub(in crate::config) fn set_number(
        &self,
        builder: &mut OptionsBuilder,
        range: &RangeInclusive<i64>,
        zero: ZeroMeaning,
        set: fn(&mut OptionsBuilder, i64) -> StoreResult,
        value: i64,
    ) -> Result<(), ValueError> {
        if value == 0 && zero == ZeroMeaning::Default {
            return self.set(builder, self.default);
        }
        if !range.contains(&value) {
            let reason = format!("must be {}", format_range(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(builder, value)?)
    }

    /// Checks a duration against `range` and stores it. Zero selects the default, unless the range
    /// includes it.
    ///
    /// # Errors
    /// If the duration is out of range.
    pub(in crate::config) fn set_duration(
        &self,
        builder: &mut OptionsBuilder,
        range: &RangeInclusive<Duration>,
        set: fn(&mut OptionsBuilder, Duration) -> StoreResult,
        value: Duration,
    ) -> Result<(), ValueError> {
        if value.is_zero() {
            return if range.contains(&value) {
                Ok(set(builder, value)?)
            } else {
                self.set(builder, self.default)
            };
        }
        // Raise a shorter duration to one millisecond, because a shard's clock has millisecond
        // resolution.
        let value = value.max(MILLISECOND);
        if !range.contains(&value) {
            let reason = format!("must be {}", format_duration_range(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(builder, value)?)
    }

    /// Stores the row's default in `builder`.
    ///
    /// # Panics
    /// If the row rejects its own default, which is a bug in the table.
    pub fn apply_default(&self, builder: &mut OptionsBuilder) {
        if self.default.is_empty() {
            return;
        }
        let result = self.set(builder, self.default);
        assert!(result.is_ok(), "default of {}: {result:?}", self.name());
    }

    /// The option's canonical name: its first key, or else its first flag.
    pub fn name(&self) -> &'static str {
        match (self.keys, self.flags) {
            ([key, ..], _) | ([], [key, ..]) => key,
            ([], []) => "",
        }
    }

    /// Whether the flag can be given without a value.
    pub fn is_switch(&self) -> bool {
        match &self.kind {
            OptionKind::Switch(_)
            | OptionKind::Unsupported { takes_value: false }
            | OptionKind::Replaced { takes_value: false }
            | OptionKind::Ignored(IgnoredType::Boolean) => true,
            OptionKind::Request(request) => !matches!(
                request,
                Request::Signal | Request::Config | Request::StreamingConfig | Request::CheckReload
            ),
            _ => false,
        }
    }

    /// The option's field name in nats-server's `Options`, or `None` if this row does no comparison
    /// on reload.
    pub fn nats_field_name(&self) -> Option<&'static str> {
        match self.reload {
            Reload::Applied(field) | Reload::Rejected(field) | Reload::Custom(field, ..) => {
                Some(field)
            }
            Reload::Never | Reload::Delegated(_) => None,
        }
    }

    /// Returns the log lines for a change to this option.
    ///
    /// # Errors
    /// nats-server's message, if the option has changed and cannot be reloaded.
    pub fn compare(&self, old: &Options, new: &Options) -> Result<Vec<String>, String> {
        if let Reload::Custom(.., compare) = self.reload {
            return compare(old, new);
        }
        let format_value = |options| {
            self.shown
                .map(|format_value| format_value(options))
                .unwrap_or_default()
        };
        let old = format_value(old);
        let new = format_value(new);
        if old == new {
            return Ok(Vec::new());
        }
        match self.reload {
            Reload::Rejected(field) => Err(not_supported(field, &old, &new)),
            _ => Ok(vec![format!("Reloaded: {} = {new}", self.name())]),
        }
    }
}

impl Reload {
    /// `None` for rows that no file can change.
    pub fn effect(self) -> Option<ReloadEffect> {
        match self {
            Reload::Never => None,
            Reload::Applied(_) => Some(ReloadEffect::Applied),
            Reload::Rejected(_) => Some(ReloadEffect::Rejected),
            Reload::Custom(_, effect, _) | Reload::Delegated(effect) => Some(effect),
        }
    }
}

impl From<&'static str> for ValueError {
    fn from(reason: &'static str) -> ValueError {
        ValueError::Invalid(reason.to_owned())
    }
}

/// nats-server's message for an option that cannot be reloaded.
pub(super) fn not_supported(field: &str, old: &str, new: &str) -> String {
    format!("config reload not supported for {field}: old={old}, new={new}")
}

/// Go's `strconv.ParseBool`.
pub fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub(in crate::config) fn format_range(range: &RangeInclusive<i64>) -> String {
    match *range.end() {
        i64::MAX => format!("at least {}", range.start()),
        end => format!("{} to {end}", range.start()),
    }
}

pub(in crate::config) fn format_duration_range(range: &RangeInclusive<Duration>) -> String {
    let start = GoDuration(*range.start());
    let end = GoDuration(*range.end());
    format!("{start} to {end}")
}

/// A blank row of the given kind, to be completed with struct update syntax.
pub(super) const fn blank_row(kind: OptionKind) -> Row {
    Row {
        group: Group::Unsupported,
        flags: &[],
        operand: "",
        kind,
        default: "",
        help: "",
        keys: &[],
        seconds: BareNumber::Warned,
        reload: Reload::Never,
        shown: None,
    }
}

pub(super) const fn text(set: fn(&mut OptionsBuilder, &str) -> StoreResult) -> Row {
    blank_row(OptionKind::Text(set))
}

pub(super) const fn password(set: fn(&mut OptionsBuilder, Secret)) -> Row {
    blank_row(OptionKind::Password(set))
}

pub(super) const fn switch(set: fn(&mut OptionsBuilder, bool) -> StoreResult) -> Row {
    blank_row(OptionKind::Switch(set))
}

pub(super) const fn integer(
    set: fn(&mut OptionsBuilder, i64) -> StoreResult,
    range: RangeInclusive<i64>,
    zero: ZeroMeaning,
) -> Row {
    blank_row(OptionKind::Integer(range, zero, set))
}

pub(super) const fn size(
    set: fn(&mut OptionsBuilder, i64) -> StoreResult,
    range: RangeInclusive<i64>,
    zero: ZeroMeaning,
) -> Row {
    blank_row(OptionKind::Size(range, zero, set))
}

pub(super) const fn span(
    set: fn(&mut OptionsBuilder, Duration) -> StoreResult,
    range: RangeInclusive<Duration>,
) -> Row {
    blank_row(OptionKind::Span(range, set))
}

pub(super) const fn address(
    set: fn(&mut OptionsBuilder, &str, i64) -> StoreResult,
    ports: RangeInclusive<i64>,
) -> Row {
    blank_row(OptionKind::Address(ports, set))
}

pub(super) const fn request(request: Request) -> Row {
    blank_row(OptionKind::Request(request))
}

pub(super) const fn block(shape: Shape) -> Row {
    blank_row(OptionKind::Block(shape))
}

impl std::fmt::Debug for OptionKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            OptionKind::Text(_) => "Text",
            OptionKind::Password(_) => "Password",
            OptionKind::Switch(_) => "Switch",
            OptionKind::Integer(..) => "Integer",
            OptionKind::Size(..) => "Size",
            OptionKind::Span(..) => "Span",
            OptionKind::Request(_) => "Request",
            OptionKind::Unsupported { .. } => "Unsupported",
            OptionKind::Replaced { .. } => "Replaced",
            OptionKind::Address(..) => "Address",
            OptionKind::Ignored(_) => "Ignored",
            OptionKind::Block(_) => "Block",
            OptionKind::Part(_) => "Part",
        })
    }
}

impl std::fmt::Debug for Reload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.effect() {
            Some(effect) => write!(f, "{effect:?}"),
            None => f.write_str("Never"),
        }
    }
}

pub(super) const MILLISECOND: Duration = Duration::from_millis(1);
