//! Scenario files in TOML. Each scenario is a table `[scenario.NAME]`, whose keys match the
//! command-line options. The table `[groups]` names sets of scenarios. The built-in scenarios are
//! such a file. Errors show the line, the column and the text of the line.

use super::Scenario;
use super::check::ScenarioError;
use super::form::ScenarioOptions;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::slice;
use toml::Spanned;

/// The built-in scenarios, in the order of the published results.
const BUILT_IN: &str = include_str!("../../scenarios.toml");

/// Scenarios in the order of their file.
#[derive(Debug, Clone, PartialEq)]
pub struct ScenarioFile {
    /// The name of the file in error texts.
    origin: String,
    scenarios: Vec<Scenario>,
    groups: Vec<Group>,
}

/// A named set of scenarios.
#[derive(Debug, Clone, PartialEq)]
pub struct Group {
    pub name: String,
    /// The names of its scenarios.
    pub members: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tables {
    #[serde(default)]
    groups: BTreeMap<Spanned<String>, Vec<Spanned<String>>>,
    #[serde(default)]
    scenario: BTreeMap<Spanned<String>, ScenarioOptions>,
}

impl ScenarioFile {
    pub fn built_in() -> ScenarioFile {
        ScenarioFile::parse("the built-in scenarios", BUILT_IN)
            .expect("the built-in scenarios are checked by a test")
    }

    pub fn read(path: &Path) -> Result<ScenarioFile, FileError> {
        let origin = path.display().to_string();
        let text = std::fs::read_to_string(path).map_err(|error| FileError {
            text: format!("cannot read the scenario file {origin}: {error}"),
        })?;
        ScenarioFile::parse(&origin, &text)
    }

    /// Reads and checks all scenarios of a file.
    pub fn parse(origin: &str, text: &str) -> Result<ScenarioFile, FileError> {
        let tables: Tables = toml::from_str(text).map_err(|error| {
            parse_error(&Source { origin, text }, &error, &ScenarioOptions::NAMES)
        })?;
        let source = Source { origin, text };
        let scenarios = scenarios(&source, tables.scenario)?;
        if scenarios.is_empty() {
            return Err(FileError {
                text: format!("{origin} names no scenario: write a table such as [scenario.mine]"),
            });
        }
        let groups = in_file_order(tables.groups)
            .map(|(name, members)| group(&source, name, members, &scenarios))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(ScenarioFile {
            origin: origin.to_owned(),
            scenarios,
            groups,
        })
    }

    pub fn scenarios(&self) -> &[Scenario] {
        &self.scenarios
    }

    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// The scenarios with these names, each once. A name may be that of a group.
    pub fn selected(&self, names: &[String]) -> Result<Vec<Scenario>, FileError> {
        let mut selected: Vec<Scenario> = Vec::new();
        for name in names {
            let group = self.groups.iter().find(|group| group.name == *name);
            let members = group.map_or_else(|| slice::from_ref(name), |group| &group.members);
            for member in members {
                if !selected.iter().any(|scenario| scenario.name == *member) {
                    selected.push(self.named(member)?.clone());
                }
            }
        }
        Ok(selected)
    }

    /// Returns the scenario called `name`. The error suggests the closest name.
    pub fn named(&self, name: &str) -> Result<&Scenario, FileError> {
        let found = self.scenarios.iter().find(|scenario| scenario.name == name);
        found.ok_or_else(|| {
            if let Some(group) = self.groups.iter().find(|group| group.name == name) {
                return FileError {
                    text: format!(
                        "`{name}` is a group of scenarios. Name one of them ({}), or run the group with \
                         `compare --scenarios {name}`",
                        group.members.join(", ")
                    ),
                };
            }
            let names: Vec<&str> = self.names().collect();
            let suggestion = nearest(name, &names)
                .map_or_else(String::new, |closest| format!(" Did you mean `{closest}`?"));
            FileError {
                text: format!(
                    "there is no scenario `{name}` in {}.{suggestion} It has: {}",
                    self.origin,
                    names.join(", ")
                ),
            }
        })
    }

    /// Returns the scenarios with these names, to be the loads of a combined scenario.
    pub fn loads(&self, names: &[String]) -> Result<Vec<Scenario>, FileError> {
        names.iter().map(|name| self.named(name).cloned()).collect()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.scenarios.iter().map(|scenario| scenario.name.as_str())
    }
}

/// Sorts tables by their position in the file.
fn in_file_order<T>(
    tables: BTreeMap<Spanned<String>, T>,
) -> impl Iterator<Item = (Spanned<String>, T)> {
    let mut tables: Vec<_> = tables.into_iter().collect();
    tables.sort_by_key(|(name, _)| name.span().start);
    tables.into_iter()
}

fn group(
    source: &Source<'_>,
    name: Spanned<String>,
    members: Vec<Spanned<String>>,
    scenarios: &[Scenario],
) -> Result<Group, FileError> {
    let is_scenario = |name: &str| scenarios.iter().any(|scenario| scenario.name == name);
    if is_scenario(name.get_ref()) {
        let reason = format!("`{}` is a scenario too; use another name", name.get_ref());
        return Err(source.error_at(name.span(), &reason));
    }
    if let Some(missing) = members.iter().find(|member| !is_scenario(member.get_ref())) {
        let reason = format!("there is no scenario `{}` in this file", missing.get_ref());
        return Err(source.error_at(missing.span(), &reason));
    }
    Ok(Group {
        name: name.into_inner(),
        members: members.into_iter().map(Spanned::into_inner).collect(),
    })
}

/// Builds and validates all scenarios, in the order of the file.
fn scenarios(
    source: &Source<'_>,
    tables: BTreeMap<Spanned<String>, ScenarioOptions>,
) -> Result<Vec<Scenario>, FileError> {
    let tables: Vec<_> = in_file_order(tables).collect();

    // A combined scenario may precede its loads, so the single ones are built first. Until its
    // turn, it has a placeholder as its load, which makes it an error to use it as a load itself.
    let mut file = ScenarioFile {
        origin: source.origin.to_owned(),
        scenarios: Vec::new(),
        groups: Vec::new(),
    };
    for (name, options) in &tables {
        file.scenarios.push(match options.loads {
            None => scenario(source, name, options, Vec::new())?,
            Some(_) => Scenario {
                name: name.get_ref().clone(),
                loads: vec![Scenario::default()],
                ..Scenario::default()
            },
        });
    }

    for (index, (name, options)) in tables.iter().enumerate() {
        let Some(load_names) = &options.loads else {
            continue;
        };
        let span = source.find_key(name.span().end, "loads");
        let span = span.unwrap_or_else(|| name.span());
        if load_names.is_empty() {
            return Err(source.error_at(span, "`loads` is empty; name at least two scenarios"));
        }

        let loads = file
            .loads(load_names)
            .map_err(|error| source.error_at(span, &error.text))?;
        file.scenarios[index] = scenario(source, name, options, loads)?;
    }
    Ok(file.scenarios)
}

/// Builds and validates a scenario. An error points to the field's key, or to the scenario's name
/// if the key is not in the file.
fn scenario(
    source: &Source<'_>,
    name: &Spanned<String>,
    options: &ScenarioOptions,
    loads: Vec<Scenario>,
) -> Result<Scenario, FileError> {
    let name_span = name.span();
    let mut scenario = Scenario {
        name: name.get_ref().clone(),
        loads,
        ..Scenario::default()
    };
    options
        .apply(&mut scenario)
        .map_err(|reason| source.error_at(name_span.clone(), &reason))?;
    scenario.check().map_err(|error| {
        let key = ScenarioOptions::option_name(error.field);
        let span = source.find_key(name_span.end, key).unwrap_or(name_span);
        source.error_at(span, &describe_error(&error))
    })?;
    Ok(scenario)
}

/// Formats a scenario error, naming the field as users write it in files and on the command line.
pub fn describe_error(error: &ScenarioError) -> String {
    format!(
        "`{}` {}",
        ScenarioOptions::option_name(error.field),
        error.reason
    )
}

/// An error in a file, as a message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileError {
    text: String,
}

impl FileError {
    pub(crate) fn new(text: String) -> FileError {
        FileError { text }
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl std::error::Error for FileError {}

/// Formats a parser error with its position and, for an unknown key, the closest known one.
pub(crate) fn parse_error(
    source: &Source<'_>,
    error: &toml::de::Error,
    known_keys: &[&str],
) -> FileError {
    let Some(span) = error.span() else {
        return FileError {
            text: format!("{}: {}", source.origin, error.message()),
        };
    };
    if !error.message().starts_with("unknown field") {
        return source.error_at(span, error.message());
    }
    let input = source.text.get(span.clone()).unwrap_or_default();
    let known_keys = if error.message().ends_with("expected `groups` or `scenario`") {
        &["groups", "scenario"][..]
    } else {
        known_keys
    };
    let reason = match nearest(input.trim_matches('"'), known_keys) {
        Some(closest) => format!("there is no key `{input}`; did you mean `{closest}`?"),
        None => format!(
            "there is no key `{input}`; there are: {}",
            known_keys.join(", ")
        ),
    };
    source.error_at(span, &reason)
}

/// The text of a file and its name, for errors that point into it.
pub(crate) struct Source<'a> {
    pub(crate) origin: &'a str,
    pub(crate) text: &'a str,
}

impl Source<'_> {
    /// Finds the span of `key` in the table whose header line contains the byte `offset`.
    fn find_key(&self, mut offset: usize, key: &str) -> Option<Range<usize>> {
        let mut lines = self.text.get(offset..)?.split_inclusive('\n');
        offset += lines.next()?.len();
        for line in lines.take_while(|line| !line.trim_start().starts_with('[')) {
            let start = offset + line.len() - line.trim_start().len();
            offset += line.len();
            if let Some(rest) = line.trim_start().strip_prefix(key)
                && rest.trim_start().starts_with('=')
            {
                return Some(start..start + key.len());
            }
        }
        None
    }

    /// Builds an error with the reason, the position, the line, and carets under the span.
    pub(crate) fn error_at(&self, span: Range<usize>, reason: &str) -> FileError {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        let line_number = before.matches('\n').count() + 1;
        let line = self.text[line_start..].lines().next().unwrap_or_default();
        let column = before[line_start..].chars().count();
        let span_end = span.end.min(line_start + line.len()).max(span.start);
        let marked = self.text.get(span.start..span_end).unwrap_or_default();
        let margin = " ".repeat(line_number.to_string().len());
        FileError {
            text: format!(
                "{}:{line_number}:{}: {reason}\n{margin} |\n{line_number} | {line}\n{margin} | {}{}",
                self.origin,
                column + 1,
                " ".repeat(column),
                "^".repeat(marked.chars().count().max(1)),
            ),
        }
    }
}

/// Returns the closest known name, if it is similar enough.
pub fn nearest<'a>(input: &str, candidates: &[&'a str]) -> Option<&'a str> {
    candidates
        .iter()
        .map(|name| (strsim::jaro_winkler(input, name), *name))
        .filter(|(similarity, _)| *similarity > 0.75)
        .max_by(|left, right| left.0.total_cmp(&right.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Exchange, Pick, Rate, Sharing, Size};

    fn error(text: &str) -> String {
        ScenarioFile::parse("mine.toml", text)
            .expect_err(text)
            .to_string()
    }

    #[test]
    fn every_built_in_scenario_is_valid() {
        let file = ScenarioFile::built_in();
        let names: Vec<&str> = file.names().collect();
        let published = [
            "one-to-one-128-at-100k",
            "one-to-one-128-at-300k",
            "one-to-one-128-at-670k",
            "fan-out-8-at-170k",
            "four-to-four-at-1m",
            "one-to-one-1k-at-300k",
            "one-to-one-16k-at-24k",
            "mixed-traffic-at-200k",
            "ping-pong-64-at-5k",
            "ping-pong-64-at-28k",
            "ping-pong-1-at-3k",
            "one-to-one-128-at-20k",
            "one-to-one-128-at-200k",
            "one-to-one-16-at-600k",
            "one-to-one-1k-at-50k",
            "mixed-traffic-at-100k",
            "ping-pong-1-at-200",
            "requests-beside-feed",
            "core-beside-stream",
            "slow-subscriber",
            "stream-window-at-1k",
            "stream-window-at-5k",
            "stream-window-at-50k",
            "stream-live-ack-at-2k",
            "kv-put-1-at-1k",
            "no-interest-16",
            "one-to-one-16",
            "one-to-one-128",
            "one-to-one-1k",
            "one-to-one-16k",
            "mixed-sizes",
            "mixed-traffic",
            "fan-out-8",
            "four-to-four",
            "pairs-64",
            "ping-pong-1",
            "ping-pong-64",
            "subjects-100k",
            "subjects-100k-each",
            "churn-1000",
            "queue-4",
            "stream-publish-1",
            "stream-publish-4",
            "stream-publish-8",
            "stream-publish-16",
            "stream-publish-64",
            "stream-publish-window",
            "stream-publish-memory",
            "streams-500",
            "streams-2-busy",
            "streams-64-busy",
            "streams-64-busy-16k",
            "stream-publish-16k",
            "stream-fetch",
            "stream-consume",
            "stream-consume-ack",
            "stream-queue-4",
            "kv-put",
            "kv-get",
            "stream-queue-1",
            "stream-queue-8",
            "kv-put-1",
            "kv-put-8",
            "kv-get-1",
            "stream-many-subjects",
            "stream-mixed-sizes",
            "stream-message-ids",
            "stream-filtered",
            "stream-consumers-10",
            "stream-mixed",
        ];
        assert_eq!(names, published);
        for scenario in file.scenarios() {
            assert_eq!(scenario.check(), Ok(()), "{}", scenario.name);
            assert!(!scenario.about.is_empty(), "{}", scenario.name);
        }
    }

    #[test]
    fn built_in_scenarios_match_their_names() {
        let file = ScenarioFile::built_in();
        let named = |name| file.named(name).unwrap();
        assert_eq!(named("one-to-one-16k").size, Size::Fixed(16_384));
        assert_eq!(named("no-interest-16").subscribers, 0);
        let streams = named("four-to-four");
        assert_eq!((streams.publishers, streams.subscribers), (4, 4));
        assert_eq!(streams.subjects.count, 4);
        assert_eq!(streams.sharing, Sharing::Dealt);
        assert_eq!(streams.subjects.pick, Pick::Own);
        let pings = named("ping-pong-64");
        assert_eq!(pings.publishers, 64);
        assert_eq!(pings.exchange, Exchange::Request { in_flight: 1 });
        assert_eq!(named("queue-4").sharing, Sharing::Groups(1));
        assert_eq!(named("subjects-100k").subjects.count, 100_000);
    }

    #[test]
    fn everyday_scenarios_have_the_load_of_their_saturation_ones_at_a_fixed_rate() {
        let file = ScenarioFile::built_in();
        let everyday = file.selected(&["everyday".to_owned()]).unwrap();
        let mut rates = Vec::new();
        for scenario in &everyday {
            let Rate::PerSecond(rate) = scenario.rate else {
                panic!("{} has no rate", scenario.name);
            };
            rates.push(rate);
            let (name, _) = scenario.name.rsplit_once("-at-").unwrap();
            let saturation = Scenario {
                name: scenario.name.clone(),
                about: scenario.about.clone(),
                rate: scenario.rate,
                length: scenario.length,
                warm_up_s: scenario.warm_up_s,
                ..file.named(name).unwrap().clone()
            };
            assert_eq!(*scenario, saturation);
        }
        let expected = [
            100e3, 300e3, 670e3, 170e3, 1e6, 300e3, 24e3, 200e3, 5e3, 28e3, 3e3,
        ];
        assert_eq!(rates, expected);
    }

    #[test]
    fn a_group_selects_its_scenarios_once() {
        let text = "[groups]\nboth = ['b', 'a']\n[scenario.a]\n[scenario.b]\n[scenario.c]\n";
        let file = ScenarioFile::parse("mine.toml", text).unwrap();
        let selected = |names: &[&str]| -> Vec<String> {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let selected = file.selected(&names).unwrap();
            selected.into_iter().map(|scenario| scenario.name).collect()
        };
        assert_eq!(selected(&["both"]), ["b", "a"]);
        assert_eq!(selected(&["a", "both", "c"]), ["a", "b", "c"]);
        let error = file.named("both").unwrap_err().to_string();
        assert!(
            error.starts_with("`both` is a group of scenarios"),
            "{error}"
        );
        assert!(file.selected(&["d".to_owned()]).is_err());
    }

    #[test]
    fn a_wrong_group_has_its_position() {
        let text = error("[groups]\nmine = ['a', 'b']\n[scenario.a]\n");
        assert!(
            text.starts_with("mine.toml:2:14: there is no scenario `b`"),
            "{text}"
        );
        let text = error("[groups]\na = ['a']\n[scenario.a]\n");
        assert!(
            text.starts_with("mine.toml:2:1: `a` is a scenario too"),
            "{text}"
        );
    }

    #[test]
    fn a_typo_has_its_position_and_the_nearest_key() {
        assert_eq!(
            error("[scenario.busy]\npublishers = 2\n  subscibers = 4\n"),
            "mine.toml:3:3: there is no key `subscibers`; did you mean `subscribers`?\n  \
             |\n3 |   subscibers = 4\n  |   ^^^^^^^^^^"
        );
        assert_eq!(
            error("[senario.busy]\n"),
            "mine.toml:1:2: there is no key `senario`; did you mean `scenario`?\n  \
             |\n1 | [senario.busy]\n  |  ^^^^^^^"
        );
    }

    #[test]
    fn a_wrong_value_has_its_position() {
        assert_eq!(
            error("[scenario.busy]\nsize = '12 apples'\n"),
            "mine.toml:2:8: `12 apples` is not a number of bytes: write 128, 16KiB or 1MiB\n  \
             |\n2 | size = '12 apples'\n  |        ^^^^^^^^^^^"
        );
        let text = error("[scenario.busy]\nrate = \n");
        assert!(text.starts_with("mine.toml:2:8: "), "{text}");
    }

    #[test]
    fn an_invalid_scenario_has_its_position() {
        let text = error("[scenario.fine]\n[scenario.idle]\npublishers = 0\n");
        assert!(
            text.starts_with("mine.toml:3:1: `publishers` is 0; it can be 1 to 65535\n"),
            "{text}"
        );
        assert!(
            text.ends_with("3 | publishers = 0\n  | ^^^^^^^^^^"),
            "{text}"
        );
        let text = error("[scenario.fine]\n[scenario.slow]\n  idle = '2M'\n");
        assert!(
            text.starts_with("mine.toml:3:3: `idle` is 2000000"),
            "{text}"
        );
        let text = error("[scenario.small]\nsubjects = 4\nwildcards = 1\ndepth = 1\n");
        assert!(
            text.starts_with("mine.toml:3:1: `wildcards` needs"),
            "{text}"
        );
        // The file does not have the key, so the error points to the scenario's name.
        let text = error("[scenario.small]\nrequest = true\nsubscribers = 3\n");
        assert!(
            text.starts_with("mine.toml:1:11: `sharing` lets 3"),
            "{text}"
        );
        let text = error("[scenario.both]\nduration = 1\nmessages = 2\n");
        assert!(
            text.contains("`duration` and `messages` cannot both be given"),
            "{text}"
        );
    }

    #[test]
    fn headers_and_reply_subjects_are_rejected_for_other_work() {
        for (work, name) in [
            ("request = true", "requests"),
            ("jetstream = 'publish'", "streams"),
            ("qos = 1", "MQTT"),
        ] {
            for key in ["headers", "reply-subjects"] {
                let text = error(&format!("[scenario.a]\n{key} = 0.5\n{work}\n"));
                let expected = format!(
                    "mine.toml:2:1: `{key}` is for one-way messages of NATS, not for {name};"
                );
                assert!(text.starts_with(&expected), "{text}");
            }
        }
    }

    #[test]
    fn an_empty_file_is_rejected() {
        assert!(error("# nothing\n").contains("names no scenario"));
    }

    #[test]
    fn the_order_is_that_of_the_file_and_numbers_need_no_quotes() {
        let text = "[scenario.zebra]\nrate = 1000\n[scenario.ant]\nrate = '1k'\n";
        let file = ScenarioFile::parse("mine.toml", text).unwrap();
        assert_eq!(file.names().collect::<Vec<_>>(), ["zebra", "ant"]);
        for scenario in file.scenarios() {
            assert_eq!(scenario.rate, Rate::PerSecond(1000.0));
        }
    }

    #[test]
    fn an_unknown_name_is_answered_with_the_nearest() {
        let text = ScenarioFile::built_in()
            .named("fanout-8")
            .unwrap_err()
            .to_string();
        assert!(text.contains("Did you mean `fan-out-8`?"), "{text}");
        assert!(text.contains("one-to-one-128"), "{text}");
    }
}
