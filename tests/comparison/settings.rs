//! The settings of a server, a stream and its first consumer, in rows that cover all pairs.
//!
//! Each round of [`ROWS`] seeds has rows of its own. A row is built greedily: of some random
//! candidates, it is the one with the most pairs that the round still lacks.

use crate::random::Random;
use crate::script::Fields;
use std::collections::BTreeSet;
use std::sync::Mutex;

pub(crate) const ROWS: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Server,
    Stream,
    Consumer,
}

/// The name of a choice, and the JSON fields that it sets. Two of them turn Trunkline's own
/// settings off by name, which must change nothing.
type Choice = (&'static str, &'static str);

#[rustfmt::skip]
const SETTINGS: &[(Part, &[Choice])] = &[
    // Only one kind of timer is short in a script: two kinds that end together would race.
    (Part::Server, &[
        ("no timer", ""), ("short ack wait", ""), ("short backoff", ""), ("short age", ""),
        ("short ttl", ""), ("short pulls", ""), ("short pause", ""), ("short window", ""),
        ("short inactivity", ""), ("short schedule", ""),
    ]),
    (Part::Server, &[("1 shard", ""), ("2 shards", r#""shards":2"#)]),
    (Part::Server, &[
        ("own account", ""),
        ("imported", r#""path":"imported""#),
        ("prefixed", r#""path":"prefixed""#),
    ]),
    (Part::Stream, &[
        ("limits", ""),
        ("interest", r#""retention":"interest""#),
        ("work queue", r#""retention":"workqueue""#),
    ]),
    (Part::Stream, &[("file", ""), ("memory", r#""storage":"memory""#)]),
    (Part::Stream, &[
        ("discard old", ""),
        ("discard new", r#""discard":"new""#),
        ("discard new per subject", r#""discard":"new","discard_new_per_subject":true"#),
    ]),
    (Part::Stream, &[
        ("no limit", ""),
        ("max_msgs", r#""max_msgs":5"#),
        ("max_bytes", r#""max_bytes":500"#),
        ("max_msg_size", r#""max_msg_size":100"#),
    ]),
    (Part::Stream, &[
        ("any history", ""),
        ("history 1", r#""max_msgs_per_subject":1"#),
        ("history 3", r#""max_msgs_per_subject":3"#),
    ]),
    (Part::Stream, &[
        ("no headers", ""),
        ("rollup", r#""allow_rollup_hdrs":true"#),
        ("ttl", r#""allow_msg_ttl":true"#),
        ("markers", r#""allow_msg_ttl":true,"subject_delete_marker_ttl":"$long""#),
        ("counter", r#""allow_msg_counter":true"#),
    ]),
    (Part::Stream, &[
        ("plain stream", ""),
        ("atomic", r#""allow_atomic":true"#),
        ("transform", r#""subject_transform":{"src":"s.c.*","dest":"s.{{wildcard(1)}}"}"#),
        ("republish", r#""republish":{"src":"s.>","dest":"again.>"}"#),
        ("first_seq", r#""first_seq":100,
            "metadata":{"trunkline.keep_last":"false","trunkline.renew_ttl":"false"}"#),
        ("consumer limits", r#""max_consumers":2,"consumer_limits":{"max_ack_pending":4}"#),
    ]),
    (Part::Consumer, &[
        ("ack explicit", r#""ack_policy":"explicit""#),
        ("ack all", r#""ack_policy":"all""#),
        ("ack none", r#""ack_policy":"none""#),
    ]),
    (Part::Consumer, &[
        ("deliver all", ""),
        ("deliver new", r#""deliver_policy":"new""#),
        ("deliver last", r#""deliver_policy":"last""#),
        ("last per subject", r#""deliver_policy":"last_per_subject""#),
        ("from sequence", r#""deliver_policy":"by_start_sequence","opt_start_seq":"$first+2""#),
        ("from time", r#""deliver_policy":"by_start_time","opt_start_time":"$earlier""#),
    ]),
    (Part::Consumer, &[
        ("no filter", ""),
        ("one subject", r#""filter_subject":"s.a""#),
        ("wildcard", r#""filter_subject":"s.c.*""#),
        ("two filters", r#""filter_subjects":["s.b","s.c.x"]"#),
        ("all subjects", r#""filter_subject":"s.>""#),
    ]),
    (Part::Consumer, &[
        ("pull", ""),
        ("pull limits", r#""max_batch":3,"max_waiting":2"#),
        ("push", r#""deliver_subject":"deliver""#),
        ("push group", r#""deliver_subject":"deliver","deliver_group":"q""#),
        ("flow control", r#""deliver_subject":"deliver","flow_control":true,"idle_heartbeat":"$long""#),
        ("overflow", r#""priority_groups":["g"],"priority_policy":"overflow""#),
        ("pinned", r#""priority_groups":["g"],"priority_policy":"pinned_client""#),
        ("prioritized", r#""priority_groups":["g"],"priority_policy":"prioritized""#),
    ]),
    (Part::Consumer, &[
        ("any deliveries", ""),
        ("1 delivery", r#""max_deliver":1"#),
        ("2 deliveries", r#""max_deliver":2"#),
    ]),
    (Part::Consumer, &[("any pending", ""), ("2 pending", r#""max_ack_pending":2"#)]),
    (Part::Consumer, &[
        ("durable", ""),
        ("headers only", r#""headers_only":true,
            "metadata":{"trunkline.nak_backoff":"false","trunkline.redeliver_on_disconnect":"false"}"#),
        ("state in memory", r#""mem_storage":true"#),
        ("ephemeral", r#""durable_name":null,"inactive_threshold":"$long""#),
    ]),
];

/// Choices that servers refuse together, or that mean nothing together.
#[rustfmt::skip]
const CONFLICTS: &[(&str, &[&str])] = &[
    ("work queue", &[
        "ack all", "ack none", "deliver new", "deliver last", "last per subject", "from sequence",
        "from time",
    ]),
    ("discard new per subject", &["any history"]),
    ("counter", &["interest", "work queue", "discard new", "discard new per subject"]),
    ("short ttl", &["no headers", "rollup", "counter"]),
    ("ack none", &["2 pending", "short ack wait", "short backoff", "consumer limits"]),
    ("last per subject", &["no filter"]),
    ("short backoff", &["1 delivery"]),
    ("short schedule", &["discard new", "discard new per subject", "counter"]),
    ("short pulls", &["push", "push group", "flow control"]),
];

type Pair = (&'static str, &'static str);

fn fit(one: &str, other: &str) -> bool {
    !CONFLICTS.iter().any(|(name, others)| {
        (*name == one && others.contains(&other)) || (*name == other && others.contains(&one))
    })
}

/// All pairs of choices that can be made together.
pub(crate) fn all_pairs() -> BTreeSet<Pair> {
    let mut pairs = BTreeSet::new();
    for (at, (_, choices)) in SETTINGS.iter().enumerate() {
        for (other, _) in SETTINGS[at + 1..].iter().flat_map(|(_, later)| *later) {
            let fitting = choices.iter().filter(|(one, _)| fit(one, other));
            pairs.extend(fitting.map(|(one, _)| (*one, *other)));
        }
    }
    pairs
}

/// One choice for each setting.
#[derive(Clone)]
pub(crate) struct Row(Vec<Choice>);

impl Row {
    pub(crate) fn of_seed(seed: u64) -> Self {
        static LAST_ROUND: Mutex<Option<(u64, Vec<Row>)>> = Mutex::new(None);
        let round = seed / ROWS;
        let mut last = LAST_ROUND.lock().expect("no round has failed");
        last.take_if(|(known, _)| *known != round);
        let (_, rows) = last.get_or_insert_with(|| (round, Self::round(round)));
        rows[usize::try_from(seed % ROWS).expect("a small number")].clone()
    }

    fn round(round: u64) -> Vec<Self> {
        let mut random = Random(round);
        let mut missing = all_pairs();
        let next = |_| {
            let wanted = missing
                .first()
                .map_or(Vec::new(), |pair| vec![pair.0, pair.1]);
            let candidates = (0..20).map(|_| Self::with(&wanted, &mut random));
            let gain = |row: &Self| row.pairs().filter(|pair| missing.contains(pair)).count();
            let best = candidates.max_by_key(gain).expect("there are candidates");
            for pair in best.pairs() {
                missing.remove(&pair);
            }
            best
        };
        (0..ROWS).map(next).collect()
    }

    /// A random row that has the `wanted` choices.
    fn with(wanted: &[&'static str], random: &mut Random) -> Self {
        'row: loop {
            let mut row = Self(Vec::new());
            for (_, choices) in SETTINGS {
                let mut possible = choices.to_vec();
                if choices.iter().any(|(name, _)| wanted.contains(name)) {
                    possible.retain(|(name, _)| wanted.contains(name));
                }
                let made = || row.0.iter().map(|(name, _)| name).chain(wanted);
                possible.retain(|(name, _)| made().all(|other| fit(name, other)));
                if possible.is_empty() {
                    continue 'row;
                }
                row.0.push(random.pick(&possible));
            }
            return row;
        }
    }

    /// The same server and stream, with another consumer.
    pub(crate) fn with_another_consumer(&self, random: &mut Random) -> Self {
        let choices = SETTINGS.iter().zip(&self.0);
        let kept = choices.filter(|((part, _), _)| *part != Part::Consumer);
        Self::with(
            &kept.map(|(_, (name, _))| *name).collect::<Vec<_>>(),
            random,
        )
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = Pair> {
        let choices = self.0.iter().enumerate();
        choices.flat_map(|(at, one)| self.0[at + 1..].iter().map(|other| (one.0, other.0)))
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(chosen, _)| *chosen == name)
    }

    pub(crate) fn fields(&self, part: Part) -> Fields {
        let choices = SETTINGS.iter().zip(&self.0);
        let of_part = choices.filter(|((of, _), _)| *of == part);
        of_part.flat_map(|(_, (_, json))| fields(json)).collect()
    }
}

/// Reads the fields of a JSON object without its braces.
pub(crate) fn fields(json: &str) -> Fields {
    serde_json::from_str(&format!("{{{json}}}")).unwrap_or_else(|error| panic!("{json}: {error}"))
}
