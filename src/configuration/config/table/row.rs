//! A row of the option table: how the value is parsed, where it is stored, and how a reload handles
//! a change.
//!
//! *Control path.* No I/O.
//!
//! - Zero selects the default wherever it does in nats-server ([`ZeroMeaning::Default`]), and is
//!   taken literally elsewhere.
//! - A rejected value leaves the builder unchanged.

use super::Options;
use super::draft::Draft;
use crate::config::duration::{GoDuration, parse_duration};
use crate::config::size::parse_size;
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
    pub seconds: Seconds,
    pub reload: Reload,
    /// Formats the value as nats-server's log does.
    pub shown: Option<fn(&Options) -> String>,
}

/// The type of an option's value, with the setter that stores it.
pub enum OptionKind {
    /// Any string. An empty one usually means unset.
    Text(fn(&mut Draft, &str) -> Stored),
    /// A boolean in Go's syntax. A flag without a value means true.
    Switch(fn(&mut Draft, bool) -> Stored),
    /// An integer.
    Integer(RangeInclusive<i64>, Zero, fn(&mut Draft, i64) -> Stored),
    /// A byte count, see [`parse_size`].
    Size(RangeInclusive<i64>, Zero, fn(&mut Draft, i64) -> Stored),
    /// A duration, see [`parse_duration`]. Zero selects the default, unless the range includes it.
    Span(RangeInclusive<Duration>, fn(&mut Draft, Duration) -> Stored),
    /// A listen address: `host:port` or a bare port. Only in files.
    Address(RangeInclusive<i64>, fn(&mut Draft, &str, i64) -> Stored),
    /// A flag that requests an action instead of setting an option.
    Request(Request),
    /// A nats-server option that Trunkline does not support yet.
    Unsupported { takes_value: bool },
    /// A nats-streaming-server option that is rejected unless it is false or empty. The help text
    /// names its replacement.
    Replaced { takes_value: bool },
    /// An option that has no effect in Trunkline. The help text explains why.
    Ignored(Expected),
    /// A structured value. Only in files. `config::file` has its parser, and [`super::blocks`] has
    /// the rows of its fields.
    Block(Shape),
    /// A field of a block.
    Part(Shape),
}

/// The result of a setter. `Err` holds the reason for rejecting the value.
pub(super) type Stored = Result<(), &'static str>;

/// The value types that a block or field accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub sorts: &'static [ValueType],
    /// A description for error messages, which follows "must be".
    pub shown: &'static str,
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
pub enum Expected {
    Boolean,
    Integer,
    /// A number, or a string such as `"1M"`.
    Size,
    Text,
    Map,
}

/// How a duration option treats a bare number in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seconds {
    /// As seconds, with a warning, because this is nats-server's deprecated form.
    Warned,
    /// As seconds, which may be fractional. A value above `unwarned_max` may be a mistake and gets
    /// a warning. nats-server warns above a minute.
    Plain { unwarned_max: Duration },
    /// As an error. `min` is the minimum in a file, and does not apply to flags.
    Refused { min: Duration },
}

/// What a configured 0 means for a numeric option: the option's default, or the number 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zero {
    Default,
    Itself,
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
    Refused(&'static str),
    /// A custom function compares the old and new options.
    Compared(&'static str, Effect, Compare),
    /// Another row's comparison covers this option.
    Elsewhere(Effect),
}

/// Compares the old and new options. Returns log lines, or the reason for rejecting the reload.
pub(super) type Compare = fn(&Options, &Options) -> Result<Vec<String>, String>;

/// The reload behaviour shown in the documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Applied,
    Refused,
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
    /// Parses `text` and stores the value in `draft`.
    ///
    /// # Errors
    /// If `text` is not a valid value of this option, or is out of range.
    pub fn set(&self, draft: &mut Draft, text: &str) -> Result<(), ValueError> {
        let invalid = |reason: String| Err(ValueError::Invalid(reason));
        match &self.kind {
            OptionKind::Text(set) => Ok(set(draft, text)?),
            OptionKind::Switch(set) => {
                let on = parse_go_bool(text).ok_or(ValueError::NotABoolean)?;
                Ok(set(draft, on)?)
            }
            OptionKind::Integer(range, zero, set) => match text.parse() {
                Ok(value) => self.set_number(draft, range, *zero, *set, value),
                Err(_) => invalid(format!("expected a whole number, {}", format_range(range))),
            },
            OptionKind::Size(range, zero, set) => match parse_size(text) {
                Some(value) => self.set_number(draft, range, *zero, *set, value),
                None => invalid(format!(
                    "expected a size such as 512k or 8MB, {}",
                    format_range(range)
                )),
            },
            OptionKind::Span(range, set) => match parse_duration(text) {
                Some(value) => self.set_span(draft, range, *set, value),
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
        draft: &mut Draft,
        range: &RangeInclusive<i64>,
        zero: Zero,
        set: fn(&mut Draft, i64) -> Stored,
        value: i64,
    ) -> Result<(), ValueError> {
        if value == 0 && zero == Zero::Default {
            return self.set(draft, self.default);
        }
        if !range.contains(&value) {
            let reason = format!("must be {}", format_range(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(draft, value)?)
    }

    /// Checks a duration against `range` and stores it. Zero selects the default, unless the range
    /// includes it.
    ///
    /// # Errors
    /// If the duration is out of range.
    pub(in crate::config) fn set_span(
        &self,
        draft: &mut Draft,
        range: &RangeInclusive<Duration>,
        set: fn(&mut Draft, Duration) -> Stored,
        value: Duration,
    ) -> Result<(), ValueError> {
        if value.is_zero() {
            return if range.contains(&value) {
                Ok(set(draft, value)?)
            } else {
                self.set(draft, self.default)
            };
        }
        // Raise a shorter duration to one millisecond, because a shard's clock has millisecond
        // resolution.
        let value = value.max(MILLISECOND);
        if !range.contains(&value) {
            let reason = format!("must be {}", format_duration_range(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(draft, value)?)
    }

    /// Stores the row's default in `draft`.
    ///
    /// # Panics
    /// If the row rejects its own default, which is a bug in the table.
    pub fn apply_default(&self, draft: &mut Draft) {
        if self.default.is_empty() {
            return;
        }
        let stored = self.set(draft, self.default);
        assert!(stored.is_ok(), "default of {}: {stored:?}", self.name());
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
            | OptionKind::Ignored(Expected::Boolean) => true,
            OptionKind::Request(request) => !matches!(
                request,
                Request::Signal | Request::Config | Request::StreamingConfig
            ),
            _ => false,
        }
    }

    /// The option's field name in nats-server's `Options`, or `None` if this row does no comparison
    /// on reload.
    pub fn field(&self) -> Option<&'static str> {
        match self.reload {
            Reload::Applied(field) | Reload::Refused(field) | Reload::Compared(field, ..) => {
                Some(field)
            }
            Reload::Never | Reload::Elsewhere(_) => None,
        }
    }

    /// Returns the log lines for a change to this option.
    ///
    /// # Errors
    /// nats-server's message, if the option has changed and cannot be reloaded.
    pub fn compare(&self, old: &Options, new: &Options) -> Result<Vec<String>, String> {
        if let Reload::Compared(.., compare) = self.reload {
            return compare(old, new);
        }
        let shown = |options| self.shown.map(|shown| shown(options)).unwrap_or_default();
        let old = shown(old);
        let new = shown(new);
        match self.reload {
            _ if old == new => Ok(Vec::new()),
            Reload::Refused(field) => Err(not_supported(field, &old, &new)),
            _ => Ok(vec![format!("Reloaded: {} = {new}", self.name())]),
        }
    }
}

impl Reload {
    /// `None` for rows that no file can change.
    pub fn effect(self) -> Option<Effect> {
        match self {
            Reload::Never => None,
            Reload::Applied(_) => Some(Effect::Applied),
            Reload::Refused(_) => Some(Effect::Refused),
            Reload::Compared(_, effect, _) | Reload::Elsewhere(effect) => Some(effect),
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
pub(super) const fn of_kind(kind: OptionKind) -> Row {
    Row {
        group: Group::Unsupported,
        flags: &[],
        operand: "",
        kind,
        default: "",
        help: "",
        keys: &[],
        seconds: Seconds::Warned,
        reload: Reload::Never,
        shown: None,
    }
}

pub(super) const fn text(set: fn(&mut Draft, &str) -> Stored) -> Row {
    of_kind(OptionKind::Text(set))
}

pub(super) const fn switch(set: fn(&mut Draft, bool) -> Stored) -> Row {
    of_kind(OptionKind::Switch(set))
}

pub(super) const fn integer(
    set: fn(&mut Draft, i64) -> Stored,
    range: RangeInclusive<i64>,
    zero: Zero,
) -> Row {
    of_kind(OptionKind::Integer(range, zero, set))
}

pub(super) const fn size(
    set: fn(&mut Draft, i64) -> Stored,
    range: RangeInclusive<i64>,
    zero: Zero,
) -> Row {
    of_kind(OptionKind::Size(range, zero, set))
}

pub(super) const fn span(
    set: fn(&mut Draft, Duration) -> Stored,
    range: RangeInclusive<Duration>,
) -> Row {
    of_kind(OptionKind::Span(range, set))
}

pub(super) const fn address(
    set: fn(&mut Draft, &str, i64) -> Stored,
    ports: RangeInclusive<i64>,
) -> Row {
    of_kind(OptionKind::Address(ports, set))
}

pub(super) const fn request(request: Request) -> Row {
    of_kind(OptionKind::Request(request))
}

pub(super) const fn block(shape: Shape) -> Row {
    of_kind(OptionKind::Block(shape))
}

impl std::fmt::Debug for OptionKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            OptionKind::Text(_) => "Text",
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
