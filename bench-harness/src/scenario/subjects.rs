//! The subjects of a run: their names, the order in which publishers use them, and the
//! subscriptions. Together these determine which subscriber must get which message.
//!
//! - A *class* is a set of subjects with the same subscribers. With [`Sharing::Dealt`], the
//!   subjects `c`, `c + n` and so on are class `c`. Otherwise there is one class.
//! - With [`Scenario::jetstream`], a class is a stream, or a filter of a stream.
//! - A class is divided into *blocks*, whose subjects differ only in the last token, so that one
//!   wildcard matches a block. Each subject matches exactly one subscription of a subscriber, so a
//!   server must not deliver it twice.
//! - All names start with the scenario's prefix and the run's tag (a few random letters), so they
//!   do not collide with other clients. The exceptions are subjects named by the user.
//!
//! For example, with a depth of three, `runtag.0x12.5` is subject 5 of block 12 in class 0. A
//! greater depth inserts tokens before these.

use super::jetstream::{StreamName, StreamNames};
use super::{API_PREFIX, JetStream, Pick, Scenario, Sharing, Work};
use crate::rng::Rng;
use std::io::Write;

/// The names of subjects, and the patterns that match them.
#[derive(Debug, Clone)]
pub struct SubjectNames {
    /// The scenario's prefix and the tag, with which all generated names start.
    root: String,
    tag: String,
    inbox_root: String,
    api_prefix: String,
    /// The subjects that the user has named. If there are any, no names are generated.
    named: Vec<String>,
    streams: Option<StreamNames>,
    count: u32,
    depth: u32,
    classes: u32,
    block_size: u32,
    wildcard_share: f64,
}

impl SubjectNames {
    pub fn new(scenario: &Scenario, tag: &str) -> SubjectNames {
        let classes = classes(scenario);
        let subjects = &scenario.subjects;
        let root = match subjects.prefix.as_str() {
            "" => tag.to_owned(),
            prefix => format!("{prefix}.{tag}"),
        };
        let streams = scenario.jetstream.as_ref();
        SubjectNames {
            streams: streams.map(|streams| StreamNames::new(scenario, streams, tag, &root)),
            root,
            tag: tag.to_owned(),
            inbox_root: format!("{}.{tag}", subjects.inbox_prefix),
            api_prefix: API_PREFIX.to_owned(),
            named: subjects.names.clone(),
            count: subjects.count,
            depth: subjects.depth,
            classes,
            block_size: (subjects.count / classes / 8).clamp(1, BLOCK_SIZE_MAX),
            wildcard_share: subjects.wildcard_share,
        }
    }

    /// Sets the prefixes of reply subjects and of the JetStream API.
    #[must_use]
    pub fn with_prefixes(mut self, inbox_prefix: &str, api_prefix: &str) -> SubjectNames {
        self.inbox_root = format!("{inbox_prefix}.{}", self.tag);
        api_prefix.clone_into(&mut self.api_prefix);
        if let Some(streams) = &mut self.streams {
            streams.set_api_prefix(api_prefix);
        }
        self
    }

    pub fn api_prefix(&self) -> &str {
        &self.api_prefix
    }

    /// Patterns that overlap each existing subscription or stream that would get a generated
    /// subject. The tag is random, so those have a wildcard in its position.
    pub fn generated_subjects(&self) -> Vec<String> {
        let mut patterns = vec![format!("{}.>", self.root)];

        // Up to a depth of 2, numbers follow the tag within its token.
        if self.streams.is_none() {
            match self.depth {
                1 => patterns.push(format!("{}0x0", self.root)),
                2 => patterns.push(self.wildcard(0, 0)),
                _ => {}
            }
        }
        patterns
    }

    pub fn class_of(&self, subject: u32) -> u32 {
        subject % self.classes
    }

    /// The streams of the run. Empty without JetStream.
    pub fn streams(&self) -> &[StreamName] {
        self.streams.as_ref().map_or(&[], StreamNames::streams)
    }

    /// The stream of a class. Only with JetStream.
    pub fn stream_of(&self, class: u32) -> &StreamName {
        let streams = self.streams.as_ref();
        streams
            .expect("the scenario has streams")
            .stream_for_class(class)
    }

    /// The prefix of a publisher's reply subjects.
    pub fn inbox(&self, publisher: u16) -> String {
        format!("{}.{publisher}.", self.inbox_root)
    }

    /// The prefix of reply subjects that no client subscribes to. Once the caller has appended four
    /// characters, its last token is as long as in the inboxes of client libraries.
    pub fn unanswered_inbox(&self) -> String {
        format!("{}NeverAnswers", self.inbox_root)
    }

    /// The reply subject for a subscriber's pull requests.
    pub fn inbox_of_subscriber(&self, subscriber: u32) -> String {
        format!("{}.s{subscriber}", self.inbox_root)
    }

    /// A subject without traffic, for idle connections and subscription churn.
    pub fn unused_subject(&self, purpose: &str, number: u64) -> String {
        format!("{}.{purpose}.{number}", self.root)
    }

    /// Appends the name of a subject.
    pub fn write(&self, subject: u32, out: &mut Vec<u8>) {
        if let Some(name) = self.named.get(subject as usize) {
            out.extend_from_slice(name.as_bytes());
            return;
        }
        if let Some(streams) = &self.streams {
            streams.write(subject, out);
            return;
        }
        let class = subject % self.classes;
        let ordinal = subject / self.classes;
        self.write_prefix(class, false, out);
        match self.depth {
            1 => put(out, format_args!("{ordinal}")),
            _ => put(
                out,
                format_args!(
                    "{}.{}",
                    ordinal / self.block_size,
                    ordinal % self.block_size
                ),
            ),
        }
    }

    /// Appends the subject of a message that is stored before the run.
    pub fn write_stored(&self, subject: u32, out: &mut Vec<u8>) {
        match &self.streams {
            Some(streams) if self.named.is_empty() => streams.write_stored(subject, out),
            _ => self.write(subject, out),
        }
    }

    /// The prefix that is common to all names of a class. For generated names, it is also unique to
    /// the class.
    pub fn prefix(&self, class: u32) -> Vec<u8> {
        if !self.named.is_empty() {
            return common_prefix(&dealt_names(&self.named, class, self.classes));
        }
        if let Some(streams) = &self.streams {
            return streams.prefix(class);
        }
        let mut prefix = Vec::new();
        self.write_prefix(class, false, &mut prefix);
        prefix
    }

    /// The subscriptions that match all subjects of a class.
    pub fn patterns(&self, class: u32) -> Vec<String> {
        let class_size = self.class_size(class);
        let blocks = class_size.div_ceil(self.block_size);
        let mut patterns = Vec::new();
        for block in 0..blocks {
            if self.is_wildcard(block) {
                patterns.push(self.wildcard(class, block));
                continue;
            }
            let start = block * self.block_size;
            let end = (start + self.block_size).min(class_size);
            for ordinal in start..end {
                let mut name = Vec::new();
                self.write(ordinal * self.classes + class, &mut name);
                patterns.push(String::from_utf8_lossy(&name).into_owned());
            }
        }
        patterns
    }

    /// The number of subjects in a class.
    fn class_size(&self, class: u32) -> u32 {
        self.count / self.classes + u32::from(class < self.count % self.classes)
    }

    /// Whether a block is subscribed to with a wildcard. Such blocks are spread evenly.
    /// `wildcard_share` is a fraction of subscriptions, and one wildcard replaces a whole block's
    /// subscriptions, so it is converted to a fraction of blocks.
    fn is_wildcard(&self, block: u32) -> bool {
        let share = self.wildcard_share;
        let length = f64::from(self.block_size);
        let block_share = share * length / (1.0 + share * (length - 1.0));
        let wildcard_blocks_among = |blocks: u32| (f64::from(blocks) * block_share + 1e-9).floor();
        wildcard_blocks_among(block + 1) > wildcard_blocks_among(block)
    }

    /// Returns a block's wildcard pattern. Blocks cycle through three kinds: a trailing `*`, a
    /// trailing `>`, and a trailing `*` with a second `*` in the middle.
    fn wildcard(&self, class: u32, block: u32) -> String {
        let mut pattern = Vec::new();
        self.write_prefix(class, block % 3 == 2, &mut pattern);
        let end = if block % 3 == 1 { '>' } else { '*' };
        put(&mut pattern, format_args!("{block}.{end}"));
        String::from_utf8_lossy(&pattern).into_owned()
    }

    /// Appends the part of a name that precedes the block number or, with a depth of 1, the subject
    /// number.
    fn write_prefix(&self, class: u32, has_inner_wildcard: bool, out: &mut Vec<u8>) {
        out.extend_from_slice(self.root.as_bytes());
        if self.depth > 2 {
            out.push(b'.');
        }
        for token in 3..self.depth {
            if has_inner_wildcard && token == 3 {
                out.extend_from_slice(b"*.")
            } else {
                out.extend_from_slice(b"part.")
            }
        }
        // No separator is needed before the class number, because the tag ends with a letter.
        put(out, format_args!("{class}x"));
    }
}

/// Returns the names that the recipient at `index` gets, if they are dealt out to `count`.
pub(super) fn dealt_names(names: &[String], index: u32, count: u32) -> Vec<String> {
    let dealt = names.iter().skip(index as usize).step_by(count as usize);
    dealt.cloned().collect()
}

/// Returns the bytes with which all names start.
pub(super) fn common_prefix(names: &[String]) -> Vec<u8> {
    let mut prefix = names.first().cloned().unwrap_or_default().into_bytes();
    for name in names {
        while !name.as_bytes().starts_with(&prefix) {
            prefix.pop();
        }
    }
    prefix
}

/// The class of subjects that a subscriber gets.
pub fn class_of_subscriber(scenario: &Scenario, subscriber: u32) -> u32 {
    if let Some(jetstream) = &scenario.jetstream {
        return subscriber % jetstream.classes();
    }
    match scenario.sharing {
        Sharing::Dealt => subscriber,
        Sharing::All | Sharing::Groups(_) => 0,
    }
}

/// Returns a subscriber's queue group. The workers of one consumer also count as a group.
pub fn group_of_subscriber(scenario: &Scenario, subscriber: u32) -> Option<u32> {
    if let Some(jetstream) = &scenario.jetstream {
        return (jetstream.work == Work::Queue).then_some(subscriber % jetstream.classes());
    }
    match scenario.sharing {
        Sharing::Groups(groups) => Some(subscriber % groups),
        Sharing::All | Sharing::Dealt => None,
    }
}

/// The number of classes.
pub fn classes(scenario: &Scenario) -> u32 {
    if let Some(jetstream) = &scenario.jetstream {
        return jetstream.classes();
    }
    match scenario.sharing {
        Sharing::Dealt => scenario.subscribers.max(1),
        Sharing::All | Sharing::Groups(_) => 1,
    }
}

/// The number of deliveries for each message.
pub fn deliveries(scenario: &Scenario) -> u64 {
    if let Some(jetstream) = &scenario.jetstream {
        return match jetstream.work {
            Work::Queue => 1,
            _ => u64::from(scenario.subscribers / jetstream.classes()),
        };
    }
    u64::from(match scenario.sharing {
        _ if scenario.subscribers == 0 => 0,
        Sharing::All => scenario.subscribers,
        Sharing::Dealt => 1,
        Sharing::Groups(groups) => groups,
    })
}

/// The sequence of subjects of one publisher.
#[derive(Debug, Clone)]
pub struct SubjectPicker {
    order: Order,
    count: u32,
    rng: Rng,
}

#[derive(Debug, Clone)]
enum Order {
    RoundRobin {
        next: u32,
    },
    Own {
        first: u32,
        step: u32,
        next: u32,
    },
    Uniform,
    /// At random among the subjects `first`, `first + step`, and so on.
    UniformOwn {
        first: u32,
        step: u32,
        own_count: u32,
    },
    Zipf(Zipf),
    /// Random, using a table of cumulative probabilities.
    Table(Vec<f64>),
}

impl SubjectPicker {
    pub fn new(scenario: &Scenario, publisher: u32) -> SubjectPicker {
        let count = scenario.subjects.count;
        let first = publisher % count;
        let is_put = |jetstream: &JetStream| jetstream.work == Work::Put;
        let has_own_keys = scenario.jetstream.as_ref().is_some_and(is_put);
        let order = match scenario.subjects.pick {
            Pick::InTurn => Order::RoundRobin { next: first },
            Pick::Own => Order::Own {
                first,
                step: scenario.publishers,
                next: first,
            },
            _ if count == 1 => Order::RoundRobin { next: 0 },
            // Each publisher puts only its own keys, so that verification knows each key's last
            // value.
            Pick::Uniform if has_own_keys => Order::UniformOwn {
                first,
                step: scenario.publishers,
                own_count: (count - first).div_ceil(scenario.publishers),
            },
            Pick::Uniform => Order::Uniform,
            Pick::Zipf { exponent } if count <= TABLES_LENGTH_MAX / scenario.publishers.max(1) => {
                Order::Table(Zipf::new(count, exponent).table(count))
            }
            Pick::Zipf { exponent } => Order::Zipf(Zipf::new(count, exponent)),
        };
        SubjectPicker {
            order,
            count,
            rng: Rng::new(u64::from(publisher) + 1),
        }
    }

    #[inline(always)]
    pub fn pick(&mut self) -> u32 {
        match &mut self.order {
            Order::RoundRobin { next } => {
                let subject = *next;
                *next = if subject + 1 == self.count {
                    0
                } else {
                    subject + 1
                };
                subject
            }
            Order::Own { first, step, next } => {
                let subject = *next;
                let successor = subject + *step;
                *next = if successor < self.count {
                    successor
                } else {
                    *first
                };
                subject
            }
            Order::Uniform => self.rng.below(self.count),
            Order::UniformOwn {
                first,
                step,
                own_count,
            } => *first + *step * self.rng.below(*own_count),
            Order::Zipf(zipf) => zipf.sample(&mut self.rng),
            #[expect(clippy::cast_possible_truncation, reason = "less than the count")]
            Order::Table(sums) => {
                let share = self.rng.next_f64();
                sums.partition_point(|sum| *sum <= share) as u32
            }
        }
    }
}

/// Samples `k - 1` with probability proportional to `1 / k^exponent`, for `k` from 1 to `count`.
///
/// Uses rejection-inversion by Hörmann and Derflinger: it inverts the area under `x^-exponent`, and
/// rejects the few samples that fall between the curve and its steps. It needs no table, so ten
/// million subjects need no memory.
#[derive(Debug, Clone)]
struct Zipf {
    count: f64,
    exponent: f64,
    /// The range from which areas are sampled. `first_area` is the integral up to 1.5, minus the
    /// first subject's weight of 1. `last_area` is the integral up to `count + 0.5`.
    first_area: f64,
    last_area: f64,
    /// A sample within this distance of its subject is always below the step, and so accepted.
    accept_distance: f64,
}

impl Zipf {
    fn new(count: u32, exponent: f64) -> Zipf {
        let mut zipf = Zipf {
            count: f64::from(count),
            exponent,
            first_area: 0.0,
            last_area: 0.0,
            accept_distance: 0.0,
        };
        zipf.first_area = zipf.area(1.5) - 1.0;
        zipf.last_area = zipf.area(zipf.count + 0.5);
        zipf.accept_distance = 2.0 - zipf.inverse_area(zipf.area(2.5) - zipf.height(2.0));
        zipf
    }

    fn sample(&self, rng: &mut Rng) -> u32 {
        loop {
            let area = self.last_area + rng.next_f64() * (self.first_area - self.last_area);
            let x = self.inverse_area(area);
            let rank = x.round().clamp(1.0, self.count);
            if rank - x <= self.accept_distance || area >= self.area(rank + 0.5) - self.height(rank)
            {
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "1 to count"
                )]
                return rank as u32 - 1;
            }
        }
    }

    /// Returns the cumulative probabilities, the last of which is exactly 1. Searching them is
    /// several times faster than [`sample`](Self::sample).
    fn table(&self, count: u32) -> Vec<f64> {
        let mut total = 0.0;
        let add = |rank| {
            total += self.height(f64::from(rank));
            total
        };
        let sums: Vec<f64> = (1..=count).map(add).collect();
        sums.into_iter().map(|sum| sum / total).collect()
    }

    fn height(&self, x: f64) -> f64 {
        (-self.exponent * x.ln()).exp()
    }

    /// The integral of the curve from 1 to `x`: `(x^(1-e) - 1) / (1-e)`. Also exact for `e` near 1.
    fn area(&self, x: f64) -> f64 {
        let log = x.ln();
        let one_minus_exponent = 1.0 - self.exponent;
        let power = one_minus_exponent * log;
        if power.abs() < 1e-8 {
            log * (1.0 + power / 2.0)
        } else {
            power.exp_m1() / one_minus_exponent
        }
    }

    /// The inverse of [`area`](Self::area).
    fn inverse_area(&self, area: f64) -> f64 {
        let one_minus_exponent = 1.0 - self.exponent;
        let power = (one_minus_exponent * area).max(-1.0);
        if power.abs() < 1e-8 {
            (area * (1.0 - power / 2.0)).exp()
        } else {
            (power.ln_1p() / one_minus_exponent).exp()
        }
    }
}

fn put(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a Vec cannot fail");
}

/// Maximum total length of all publishers' tables, chosen to fit a core's L2 cache.
const TABLES_LENGTH_MAX: u32 = 1 << 15;
/// Maximum number of subjects that one wildcard matches.
const BLOCK_SIZE_MAX: u32 = 16;

#[cfg(test)]
#[path = "subjects_tests.rs"]
mod tests;
