//! One row of the table of options: how its text is read, where the value goes, and what a reload
//! does with a change.
//!
//! *Control path.* Pure.
//!
//! - A zero means the default where nats-server says so ([`Zero::Default`]), and itself elsewhere.
//! - A value that a row refuses changes nothing.

use super::Options;
use super::draft::Draft;
use crate::config::duration::{GoDuration, parse_duration};
use crate::config::size::parse_size;
use std::ops::RangeInclusive;
use std::time::Duration;

/// One option.
#[derive(Debug)]
pub struct Row {
    pub group: Group,
    /// Flags without their dashes, in the order of the help text.
    pub flags: &'static [&'static str],
    /// The flag's value in the help text. Empty for a switch.
    pub operand: &'static str,
    pub kind: OptionKind,
    /// The default, in the form that an operator writes. Empty if the option is unset.
    pub default: &'static str,
    pub help: &'static str,
    /// Keys in the configuration file, `section.key` inside a section. The documentation shows the
    /// first one. Empty for flags that no file can replace.
    pub keys: &'static [&'static str],
    pub seconds: Seconds,
    pub reload: Reload,
    /// The value as nats-server's log shows it.
    pub shown: Option<fn(&Options) -> String>,
}

/// How an option's text is read, and the function that stores the value.
pub enum OptionKind {
    /// Any text. An empty one usually means unset.
    Text(fn(&mut Draft, &str) -> Stored),
    /// Go's booleans. A flag without a value means true.
    Switch(fn(&mut Draft, bool) -> Stored),
    /// A whole number.
    Integer(RangeInclusive<i64>, Zero, fn(&mut Draft, i64) -> Stored),
    /// A byte count, see [`parse_size`].
    Size(RangeInclusive<i64>, Zero, fn(&mut Draft, i64) -> Stored),
    /// A time span, see [`parse_duration`]. Zero means the default, unless it is in the range.
    Span(RangeInclusive<Duration>, fn(&mut Draft, Duration) -> Stored),
    /// An address to listen on, `host:port` or a port alone. Only in files.
    Address(RangeInclusive<i64>, fn(&mut Draft, &str, i64) -> Stored),
    /// A flag that asks the program for something else than running a server.
    Request(Request),
    /// An option of nats-server that Trunkline does not have yet.
    Unsupported { takes_value: bool },
    /// An option of nats-streaming-server that is refused unless it is false or empty. The help
    /// text says what to use instead.
    Replaced { takes_value: bool },
    /// An option that would change nothing here. The help text says why.
    Ignored(Expected),
    /// A value that has parts. Only in files. `config::file` has a reader for it, and
    /// [`super::blocks`] has the rows of the parts.
    Block(Shape),
    /// A part of a block.
    Part(Shape),
}

/// `Err` says why the value is refused.
pub(super) type Stored = Result<(), &'static str>;

/// The types of values that a block or a part takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub sorts: &'static [Sort],
    /// With an article: it follows "must be".
    pub shown: &'static str,
}

/// One type of values of the configuration language.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sort {
    Text,
    Boolean,
    Integer,
    Float,
    List,
    Map,
}

/// The type of an ignored option's value. The reader refuses other types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    Boolean,
    Integer,
    /// A number, or a text such as `"1M"`.
    Size,
    Text,
    Map,
}

/// What a number without a unit means for a time span in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seconds {
    /// Seconds, with a warning: it is nats-server's older form.
    Warned,
    /// Seconds, perhaps with a fraction. nats-server warns above a minute, which may be a mistake.
    Plain { unwarned_max: Duration },
    /// A fault. Files also have a minimum for such an option; flags have none.
    Refused { min: Duration },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zero {
    Default,
    Itself,
}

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

/// Headings of the help text, in its order.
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
    /// The parts of a block, with the heading that the documentation has for them.
    Part(&'static str),
}

/// What a reload does if an option has changed. The text is the name of the option's field in
/// nats-server's `Options`; an option that nats-server does not have has a name of the same style.
#[derive(Clone, Copy)]
pub enum Reload {
    /// The row has no key, so no file can change it.
    Never,
    /// The change takes effect, at once or for new connections. The log says `Reloaded: key =
    /// value`.
    Applied(&'static str),
    /// The reload is refused.
    Refused(&'static str),
    /// A function compares the options.
    Compared(&'static str, Effect, Compare),
    /// The row of another option compares this one too.
    Elsewhere(Effect),
}

/// Compares old and new options. It returns lines for the log, or the reason to refuse the reload.
pub(super) type Compare = fn(&Options, &Options) -> Result<Vec<String>, String>;

/// What the documentation says about a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Applied,
    Refused,
}

/// Why a value is refused. The caller adds the name of the flag or key, as the operator wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    NotABoolean,
    /// The reason, to be shown after the value.
    Invalid(String),
    Unsupported,
    /// The option is refused. The text names its replacement.
    Replaced(&'static str),
}

impl Row {
    /// Reads `text` and stores the value in `draft`.
    ///
    /// # Errors
    /// If the text is not a value of this option, or out of its range.
    pub fn set(&self, draft: &mut Draft, text: &str) -> Result<(), ValueError> {
        let invalid = |reason: String| Err(ValueError::Invalid(reason));
        match &self.kind {
            OptionKind::Text(set) => Ok(set(draft, text)?),
            OptionKind::Switch(set) => {
                let on = parse_switch(text).ok_or(ValueError::NotABoolean)?;
                Ok(set(draft, on)?)
            }
            OptionKind::Integer(range, zero, set) => match text.parse() {
                Ok(value) => self.set_number(draft, range, *zero, *set, value),
                Err(_) => invalid(format!("expected a whole number, {}", shown_range(range))),
            },
            OptionKind::Size(range, zero, set) => match parse_size(text) {
                Some(value) => self.set_number(draft, range, *zero, *set, value),
                None => invalid(format!(
                    "expected a size such as 512k or 8MB, {}",
                    shown_range(range)
                )),
            },
            OptionKind::Span(range, set) => match parse_duration(text) {
                Some(value) => self.set_span(draft, range, *set, value),
                None => invalid(format!(
                    "expected a duration such as 2m, 1h30m or 500ms, {}",
                    shown_span(range)
                )),
            },
            OptionKind::Request(_) => Ok(()),
            OptionKind::Unsupported { .. } => Err(ValueError::Unsupported),
            OptionKind::Replaced { takes_value: true } if text.is_empty() => Ok(()),
            OptionKind::Replaced { takes_value: false } if parse_switch(text) == Some(false) => {
                Ok(())
            }
            OptionKind::Replaced { .. } => Err(ValueError::Replaced(self.help)),
            OptionKind::Ignored(_) => Ok(()),
            // These rows have no flag.
            OptionKind::Address(..) | OptionKind::Block(_) | OptionKind::Part(_) => Ok(()),
        }
    }

    /// Stores a number that is in the range. Zero may mean the default.
    ///
    /// # Errors
    /// If the number is out of the range.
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
            let reason = format!("must be {}", shown_range(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(draft, value)?)
    }

    /// Stores a time span that is in the range. A zero outside of it means the default.
    ///
    /// # Errors
    /// If the time span is out of the range.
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
        // A shard's clock counts milliseconds.
        let value = value.max(MILLISECOND);
        if !range.contains(&value) {
            let reason = format!("must be {}", shown_span(range));
            return Err(ValueError::Invalid(reason));
        }
        Ok(set(draft, value)?)
    }

    /// Stores the row's default in `draft`.
    ///
    /// # Panics
    /// If the row refuses its own default: then the table is wrong.
    pub fn apply_default(&self, draft: &mut Draft) {
        if self.default.is_empty() {
            return;
        }
        let stored = self.set(draft, self.default);
        assert!(stored.is_ok(), "default of {}: {stored:?}", self.name());
    }

    /// The name that texts have for the option.
    pub fn name(&self) -> &'static str {
        match (self.keys, self.flags) {
            ([key, ..], _) | ([], [key, ..]) => key,
            ([], []) => "",
        }
    }

    /// Whether the flag may stand without a value.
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

    /// The name of the option's field in nats-server's `Options`. `None` if a reload compares
    /// nothing by this row.
    pub fn field(&self) -> Option<&'static str> {
        match self.reload {
            Reload::Applied(field) | Reload::Refused(field) | Reload::Compared(field, ..) => {
                Some(field)
            }
            Reload::Never | Reload::Elsewhere(_) => None,
        }
    }

    /// What the log says about a change of this option.
    ///
    /// # Errors
    /// nats-server's text, if the option cannot change while the server runs.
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

/// nats-server's text about an option that cannot change while the server runs.
pub(super) fn not_supported(field: &str, old: &str, new: &str) -> String {
    format!("config reload not supported for {field}: old={old}, new={new}")
}

/// Go's `strconv.ParseBool`.
pub fn parse_switch(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub(in crate::config) fn shown_range(range: &RangeInclusive<i64>) -> String {
    match *range.end() {
        i64::MAX => format!("at least {}", range.start()),
        end => format!("{} to {end}", range.start()),
    }
}

pub(in crate::config) fn shown_span(range: &RangeInclusive<Duration>) -> String {
    let start = GoDuration(*range.start());
    let end = GoDuration(*range.end());
    format!("{start} to {end}")
}

/// A row of this kind, on which a row of the table is based.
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
