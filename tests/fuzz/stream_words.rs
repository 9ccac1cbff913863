//! Requests, headers and acks for JetStream. Most are well-formed and have extreme values, because
//! random bytes would not get past the parser of JSON.

use arbitrary::Arbitrary;

/// One of the values that a field can have, or any text.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Usual(u8),
    Other(u8),
    Another(u8),
    Raw(&'a str),
}

/// A field by its place in a list, and its value.
pub(crate) type Field<'a> = (u8, Value<'a>);

/// Names, each with its values.
type Fields = [(&'static str, Kind)];

#[derive(Clone, Copy)]
enum Kind {
    Number,
    Numbers,
    Flag,
    Text(&'static [&'static str]),
    Texts(&'static [&'static str]),
    /// An object with two fields.
    Pair(&'static str, &'static str, &'static Kind),
}

use Kind::{Flag, Number, Numbers, Pair, Text, Texts};

/// Counts, and durations in nanoseconds.
#[rustfmt::skip]
const NUMBERS: &[&str] = &[
    "1", "2", "3", "5", "10", "100", "1000", "0", "-1", "-2", "65536", "1000000", "100000000",
    "1000000000", "2000000000", "120000000000", "2147483647", "4294967296", "9223372036854775807",
    "-9223372036854775808", "18446744073709551614", "18446744073709551615",
];
#[rustfmt::skip]
const SUBJECT: &[&str] = &[
    "s.a", "s.b", "s.a.b", "t.a", "s.*", "s.>", "t.*", "*.a", ">", "in.push", "t.{{wildcard(1)}}", "",
];
#[rustfmt::skip]
const TIME: &[&str] = &[
    "2023-11-14T22:13:20Z", "2023-11-14T22:13:25Z", "2023-11-14T23:00:00Z", "0001-01-01T00:00:00Z",
    "1969-12-31T23:59:59Z", "2262-04-12T00:00:00Z", "9999-12-31T23:59:59.999999999-23:59",
];
const DURATION: &[&str] = &[
    "1s",
    "2s",
    "1",
    "1ms",
    "never",
    "0",
    "-1s",
    "2562047h",
    "9223372036",
];
const NAME: &[&str] = &["a", "b", "S", ""];

const STREAM: &Fields = &[
    ("storage", Text(&["file", "memory"])),
    ("subjects", Texts(SUBJECT)),
    ("retention", Text(&["limits", "interest", "workqueue"])),
    ("discard", Text(&["old", "new"])),
    ("persist_mode", Text(&["default", "async"])),
    ("compression", Text(&["none", "s2"])),
    ("max_consumers", Number),
    ("max_msgs", Number),
    ("max_bytes", Number),
    ("max_age", Number),
    ("max_msgs_per_subject", Number),
    ("max_msg_size", Number),
    ("duplicate_window", Number),
    ("first_seq", Number),
    ("subject_delete_marker_ttl", Number),
    ("no_ack", Flag),
    ("allow_direct", Flag),
    ("discard_new_per_subject", Flag),
    ("sealed", Flag),
    ("allow_rollup_hdrs", Flag),
    ("allow_msg_ttl", Flag),
    ("allow_msg_counter", Flag),
    ("allow_atomic", Flag),
    ("allow_msg_schedules", Flag),
    ("allow_batched", Flag),
    ("subject_transform", Pair("src", "dest", &Text(SUBJECT))),
    ("republish", Pair("src", "dest", &Text(SUBJECT))),
    (
        "consumer_limits",
        Pair("inactive_threshold", "max_ack_pending", &Number),
    ),
];

#[rustfmt::skip]
const DELIVER_POLICY: &[&str] =
    &["all", "last", "new", "by_start_sequence", "by_start_time", "last_per_subject"];

const CONSUMER: &Fields = &[
    (
        "ack_policy",
        Text(&["explicit", "all", "none", "flow_control"]),
    ),
    ("deliver_policy", Text(DELIVER_POLICY)),
    ("replay_policy", Text(&["instant", "original"])),
    (
        "priority_policy",
        Text(&["overflow", "pinned_client", "prioritized"]),
    ),
    ("priority_groups", Texts(NAME)),
    ("durable_name", Text(NAME)),
    (
        "deliver_subject",
        Text(&["in.push", "nobody", "s.a", "t.a"]),
    ),
    ("deliver_group", Text(NAME)),
    ("filter_subject", Text(SUBJECT)),
    ("filter_subjects", Texts(SUBJECT)),
    ("sample_freq", Text(NUMBERS)),
    ("opt_start_time", Text(TIME)),
    ("pause_until", Text(TIME)),
    ("opt_start_seq", Number),
    ("ack_wait", Number),
    ("backoff", Numbers),
    ("max_deliver", Number),
    ("rate_limit_bps", Number),
    ("max_waiting", Number),
    ("max_ack_pending", Number),
    ("max_batch", Number),
    ("max_expires", Number),
    ("max_bytes", Number),
    ("idle_heartbeat", Number),
    ("inactive_threshold", Number),
    ("priority_timeout", Number),
    ("flow_control", Flag),
    ("headers_only", Flag),
    ("mem_storage", Flag),
];

const PULL: &Fields = &[
    ("batch", Number),
    ("expires", Number),
    ("max_bytes", Number),
    ("no_wait", Flag),
    ("idle_heartbeat", Number),
    ("group", Text(NAME)),
    ("id", Text(NAME)),
    ("min_pending", Number),
    ("min_ack_pending", Number),
    ("priority", Number),
];

const GET: &Fields = &[
    ("seq", Number),
    ("last_by_subj", Text(SUBJECT)),
    ("next_by_subj", Text(SUBJECT)),
    ("batch", Number),
    ("max_bytes", Number),
    ("start_time", Text(TIME)),
    ("multi_last", Texts(SUBJECT)),
    ("up_to_seq", Number),
    ("up_to_time", Text(TIME)),
    ("no_hdr", Flag),
];

const INFO: &Fields = &[
    ("deleted_details", Flag),
    ("subjects_filter", Text(SUBJECT)),
    ("offset", Number),
];
const PURGE: &Fields = &[("seq", Number), ("filter", Text(SUBJECT)), ("keep", Number)];
const PAGE: &Fields = &[("offset", Number), ("subject", Text(SUBJECT))];

/// The subject, the body, and the fields that take the place of `…` in it. `%` is the name of the
/// stream, `@` the same in lower case, and `#` the name of the consumer.
#[rustfmt::skip]
const CALLS: &[(&str, &str, &Fields)] = &[
    ("STREAM.CREATE.%", r#"{"name":"%","subjects":["@.>"],…}"#, STREAM),
    ("CONSUMER.CREATE.%.#", r##"{"stream_name":"%","config":{"name":"#",…}}"##, CONSUMER),
    ("CONSUMER.MSG.NEXT.%.#", "{…}", PULL),
    ("STREAM.UPDATE.%", r#"{"name":"%","subjects":["@.>"],…}"#, STREAM),
    ("STREAM.INFO.%", "{…}", INFO),
    ("STREAM.PURGE.%", "{…}", PURGE),
    ("STREAM.MSG.GET.%", "{…}", GET),
    ("STREAM.MSG.DELETE.%", "{…}", &[("seq", Number), ("no_erase", Flag)]),
    ("STREAM.DELETE.%", "", &[]),
    ("STREAM.LIST", "{…}", PAGE),
    ("DIRECT.GET.%", "{…}", GET),
    ("DIRECT.GET.%.s.a", "", &[]),
    ("CONSUMER.INFO.%.#", "", &[]),
    ("CONSUMER.LIST.%", "{…}", PAGE),
    ("CONSUMER.DELETE.%.#", "", &[]),
    ("CONSUMER.PAUSE.%.#", "{…}", &[("pause_until", Text(TIME))]),
    ("CONSUMER.UNPIN.%.#", "{…}", &[("group", Text(NAME))]),
    ("CONSUMER.RESET.%.#", "{…}", &[("seq", Number)]),
    ("INFO", "", &[]),
];

#[rustfmt::skip]
const SCHEDULE: &[&str] = &[
    "@every 1s", "@at 2023-11-14T22:13:25Z", "* * * * * *", "0 0 0 30 2 *", "@yearly",
    "@every 2562047h", "@at 9999-12-30T00:00:00Z",
];

const HEADERS: &[(&str, &[&str])] = &[
    ("Nats-Msg-Id", NAME),
    ("Nats-Expected-Stream", NAME),
    ("Nats-Expected-Last-Msg-Id", NAME),
    ("Nats-Expected-Last-Sequence", NUMBERS),
    ("Nats-Expected-Last-Subject-Sequence", NUMBERS),
    ("Nats-Expected-Last-Subject-Sequence-Subject", SUBJECT),
    ("Nats-Rollup", &["sub", "all"]),
    ("Nats-TTL", DURATION),
    ("Nats-Incr", NUMBERS),
    ("Nats-Batch-Id", NAME),
    ("Nats-Batch-Sequence", NUMBERS),
    ("Nats-Batch-Commit", &["1", "eob"]),
    ("Nats-Schedule", SCHEDULE),
    ("Nats-Schedule-Target", SUBJECT),
    ("Nats-Schedule-Source", SUBJECT),
    ("Nats-Schedule-TTL", DURATION),
    ("Nats-Schedule-Rollup", &["sub"]),
    ("Nats-Schedule-Time-Zone", &["UTC", "Pacific/Apia"]),
    ("Nats-Schedule-Next", &["purge"]),
    ("Nats-Scheduler", SUBJECT),
];

#[rustfmt::skip]
const ACKS: &[&str] = &[
    "+ACK", "-NAK", "+WPI", "+TERM why", "+NXT", "+NXT 9223372036854775807", "-NAK 1s",
    "-NAK 2562047h", r#"-NAK {"delay":9223372036854775807}"#, r#"-NAK {"delay":-1}"#,
];

impl<'a> Value<'a> {
    fn among(self, words: &[&'a str]) -> &'a str {
        match self {
            Value::Usual(place) | Value::Other(place) | Value::Another(place) => {
                *pick(words, place)
            }
            Value::Raw(text) => text,
        }
    }

    /// The value for the second place of a list or an object.
    fn second(self) -> Value<'a> {
        match self {
            Value::Other(place) => Value::Usual(place / 2),
            Value::Another(place) => Value::Usual(place.wrapping_add(1)),
            same => same,
        }
    }

    fn json(self, kind: Kind) -> String {
        let list = |kind| match self {
            Value::Usual(_) => format!("[{}]", self.json(kind)),
            _ => format!("[{},{}]", self.json(kind), self.second().json(kind)),
        };
        match kind {
            Number => self.among(NUMBERS).to_owned(),
            Numbers => list(Number),
            Flag => self.among(&["true", "false"]).to_owned(),
            Text(words) => format!("\"{}\"", self.among(words)),
            Texts(words) => list(Text(words)),
            Pair(first, second, kind) => {
                let one = self.json(*kind);
                let other = self.second().json(*kind);
                format!(r#"{{"{first}":{one},"{second}":{other}}}"#)
            }
        }
    }
}

fn pick<T>(all: &[T], place: u8) -> &T {
    &all[usize::from(place) % all.len()]
}

/// The subject and the body of a request. `names` chooses the stream and the consumer.
pub(crate) fn request(call: u8, names: u8, fields: &[Field<'_>]) -> (String, String) {
    let (subject, body, known) = pick(CALLS, call);
    let stream = *pick(&["S", "T"], names);
    let consumer = *pick(&["a", "b"], names / 2);
    let [subject, body] = [subject, body].map(|text| {
        let text = text.replace('%', stream).replace('#', consumer);
        text.replace('@', &stream.to_lowercase())
    });
    let fields = fields.iter().filter(|_| !known.is_empty());
    let fields = fields.map(|(place, value)| {
        let (name, kind) = pick(known, *place);
        format!("\"{name}\":{}", value.json(*kind))
    });
    let body = body.replace('…', &fields.collect::<Vec<_>>().join(","));
    (format!("$JS.API.{subject}"), body.replace(",}", "}"))
}

/// A subject without wildcards.
pub(crate) fn subject(place: u8) -> &'static str {
    SUBJECT[usize::from(place) % 4]
}

/// A block of headers. Empty without fields.
pub(crate) fn headers(fields: &[Field<'_>]) -> String {
    let lines = fields.iter().map(|(place, value)| {
        let (name, words) = pick(HEADERS, *place);
        format!("{name}: {}\r\n", value.among(words))
    });
    match lines.collect::<String>() {
        lines if lines.is_empty() => lines,
        lines => format!("NATS/1.0\r\n{lines}\r\n"),
    }
}

/// The reply subject of a message of a fast batch.
pub(crate) fn fast_reply(bytes: [u8; 5]) -> String {
    let [batch, flow, gap, number, operation] = bytes;
    let batch = pick(&["a", "b"], batch);
    let gap = pick(&["ok", "fail"], gap);
    let [flow, number] = [flow, number].map(|place| pick(NUMBERS, place));
    format!("in.{batch}.{flow}.{gap}.{number}.{}.$FI", operation % 6)
}

pub(crate) fn ack(value: Value<'_>) -> &str {
    value.among(ACKS)
}

/// The subject of an ack, with another number in the place of one token.
pub(crate) fn lie(subject: &str, token: u8, number: u8) -> String {
    let mut tokens: Vec<&str> = subject.split('.').collect();
    let token = usize::from(token) % tokens.len();
    tokens[token] = *pick(NUMBERS, number);
    tokens.join(".")
}
