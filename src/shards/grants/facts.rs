//! Stream and consumer metadata fetched from JetStream, and each shard's cache of it. *Control
//! path.*
//!
//! A cache entry that is in use is refreshed in the background. Publishes, pulls and acks therefore
//! only wait for JetStream after an idle period, and an election does not block them.

use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::errors::{ApiError, CONSUMER_NOT_FOUND, STREAM_NOT_FOUND};
use trunkline_jetstream::owners::OWNER_KEY;
use trunkline_routing::auth::{Finding, Inquiry, InspectedConsumer, InspectedStream, Topic};

const RENEWED_AFTER: Duration = Duration::from_secs(5);
const VALID_FOR: Duration = Duration::from_secs(30);
/// Maximum number of cache entries per shard, and maximum total size of each entry's subjects.
const FACTS_MAX: usize = 8192;
const TEXT_BYTES_MAX: usize = 2048;

/// A cache of the streams and consumers that a shard's users have recently used.
#[derive(Debug, Default)]
pub struct AssetInfoCache(BTreeMap<(AccountId, Topic), Fact>);

#[derive(Debug)]
struct Fact {
    finding: Finding,
    found_at: Now,
    asked_at: Now,
}

impl Fact {
    fn valid(&self, now: Now) -> Option<&Finding> {
        (now.since(self.found_at) < VALID_FOR).then_some(&self.finding)
    }
}

impl AssetInfoCache {
    pub(super) fn get(&self, account: AccountId, topic: &Topic, now: Now) -> Option<&Finding> {
        self.0.get(&(account, topic.clone()))?.valid(now)
    }

    pub(super) fn streams(
        &self,
        account: AccountId,
        now: Now,
    ) -> impl Iterator<Item = &InspectedStream> {
        // Keys sort by variant, so this range holds exactly the account's `Stream` entries.
        let [first, end] =
            [Topic::Stream, Topic::StreamOf].map(|topic| (account, topic(String::new())));
        self.0
            .range(first..end)
            .filter_map(move |(_, fact)| match fact.valid(now)? {
                Finding::Stream(facts) => Some(facts),
                _ => None,
            })
    }

    /// Returns `true` if an entry is due for a refresh. The caller must then start one, because no
    /// other caller will until the next interval.
    pub fn take_renewal(&mut self, account: AccountId, topic: &Topic, now: Now) -> bool {
        let fact = self.0.get_mut(&(account, topic.clone()));
        let due = fact.filter(|fact| now.since(fact.asked_at) >= RENEWED_AFTER);
        due.map(|fact| fact.asked_at = now).is_some()
    }

    pub fn learn(&mut self, inquiry: &Inquiry, finding: &Finding, now: Now) {
        let (topic, texts) = match (&inquiry.topic, finding) {
            (_, Finding::Stream(it)) => (Topic::Stream(it.name.clone()), &it.subjects),
            (topic, Finding::Consumer(it)) => (topic.clone(), &it.filters),
            (topic, absent) if is_absent(absent) => return self.forget(inquiry.account, topic),
            _ => return,
        };
        self.forget(inquiry.account, &topic);
        let bytes = texts.iter().map(|text| size_of::<String>() + text.len());
        if bytes.sum::<usize>() > TEXT_BYTES_MAX {
            return;
        }
        if self.0.len() >= FACTS_MAX {
            self.0.retain(|_, fact| fact.valid(now).is_some());
            if self.0.len() > FACTS_MAX / 2 {
                self.0.clear();
            }
        }
        let fact = Fact {
            finding: finding.clone(),
            found_at: now,
            asked_at: now,
        };
        self.0.insert((inquiry.account, topic), fact);
    }

    pub fn forget(&mut self, account: AccountId, topic: &Topic) {
        self.0.remove(&(account, topic.clone()));
    }
}

pub(super) fn is_absent(finding: &Finding) -> bool {
    let codes = [STREAM_NOT_FOUND.err_code, CONSUMER_NOT_FOUND.err_code];
    matches!(finding, Finding::Failed(_, code, _) if codes.contains(code))
}

pub(super) fn failure(error: ApiError) -> Finding {
    Finding::Failed(error.code, error.err_code, error.description.into_owned())
}

/// Parses a JetStream response. An error response becomes the corresponding lookup result.
pub(super) fn answer_in(bytes: &[u8]) -> Result<Value, Finding> {
    let mut answer: Value = serde_json::from_slice(bytes).map_err(|_| Finding::Unknown)?;
    match answer.get_mut("error").map(Value::take) {
        Some(error) => Err(serde_json::from_value(error).map_or(Finding::Unknown, failure)),
        None if answer.is_object() => Ok(answer),
        None => Err(Finding::Unknown),
    }
}

fn texts(list: &Value) -> impl Iterator<Item = String> {
    let texts = list
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    texts.map(str::to_owned)
}

/// Extracts the metadata from a `STREAM.INFO` or `CONSUMER.INFO` response.
pub fn finding_in(topic: &Topic, bytes: &[u8]) -> Finding {
    let info = match answer_in(bytes) {
        Ok(info) if info["config"].is_object() => info,
        Ok(_) => return Finding::Unknown,
        Err(failed) => return failed,
    };
    if matches!(topic, Topic::Consumer(..)) {
        return Finding::Consumer(consumer_in(&info));
    }
    let config = &info["config"];
    let others = ["mirror", "sources", "subject_transform"];
    Finding::Stream(InspectedStream {
        name: config["name"].as_str().unwrap_or_default().to_owned(),
        subjects: texts(&config["subjects"]).collect(),
        has_other_subjects: others.iter().any(|key| !config[*key].is_null()),
        is_work_queue: config["retention"] == "workqueue",
        owner: config["metadata"][OWNER_KEY].as_str().map(str::to_owned),
    })
}

pub(super) fn consumer_in(info: &Value) -> InspectedConsumer {
    let config = &info["config"];
    let text = |value: &Value| {
        value
            .as_str()
            .filter(|it| !it.is_empty())
            .map(str::to_owned)
    };
    let filter = text(&config["filter_subject"]);
    InspectedConsumer {
        is_durable: text(&config["durable_name"]).is_some(),
        has_acks: config["ack_policy"] != "none",
        filters: texts(&config["filter_subjects"]).chain(filter).collect(),
        deliver_subject: text(&config["deliver_subject"]).unwrap_or_default(),
        owner: text(&config["metadata"][OWNER_KEY]),
    }
}

/// The first stream in a `STREAM.NAMES` response.
///
/// # Errors
/// If there is none, or the response is an error.
pub fn first_stream_in(bytes: &[u8]) -> Result<String, Finding> {
    let answer = answer_in(bytes)?;
    let found = texts(&answer["streams"]).next();
    found.ok_or_else(|| failure(STREAM_NOT_FOUND))
}
