//! The bytes in one direction of a link: the interest that they tell, and the faults of mutants.
//! No payload has a line end, or begins as a verb does.

use super::model::{NAMELESS, Wish, Wishes};
use crate::geography::{ACCOUNTS, name_of};
use std::collections::BTreeMap;
use std::io::BufRead;

/// `_GR_.`, and two hashes with their dots.
const MARK_BYTES: usize = 19;

/// A fault that the checks must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    None,
    TwoLinksInOneSlot,
    /// Messages overtake the interest before them.
    InterestComesLate,
    EndsOfInterestAreLost,
    MessagesAreLost,
    /// A route names another leaf site as the origin of a message.
    OriginsAreWrong,
    /// Reply subjects pass gateways without their marks.
    MarksAreLost,
    /// The servers are not told what leaf nodes are denied.
    NothingIsDenied,
    NobodyIsIsolated,
    /// The messages of leaf nodes for queue groups come twice.
    LeafsRepeatThemselves,
}

#[derive(Debug, Default)]
pub(super) struct Tap {
    /// The name of the link's only account. Its lines do not say it.
    account: Option<String>,
    is_leaf: bool,
    line: Vec<u8>,
    told: BTreeMap<Wish, u32>,
    /// Lines that [`Mutant::InterestComesLate`] holds back.
    pub(super) late: Vec<u8>,
}

impl Tap {
    pub(super) fn new(account: Option<&str>, is_leaf: bool) -> Tap {
        Tap {
            account: account.map(str::to_owned),
            is_leaf,
            ..Tap::default()
        }
    }

    pub(super) fn hear(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes.read_until(b'\n', &mut self.line).expect("memory");
            if self.line.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                if let [b'R' | b'L', b'S', b'+' | b'-', ..] = *line {
                    self.note(&String::from_utf8_lossy(&line));
                }
            }
        }
    }

    fn note(&mut self, line: &str) {
        let mut words = line.split_ascii_whitespace();
        let mut word = || words.next().unwrap_or_default();
        let verb = word();
        let has_origin = verb.starts_with('L') && !self.is_leaf;
        let origin = if has_origin { word() } else { "" };
        // What stream imports make of the subscriptions of a leaf site has this suffix.
        let origin = origin.trim_end_matches('+').to_owned();
        let name = self.account.as_deref().unwrap_or_else(&mut word);
        let pattern = word();
        let group = word();
        let weight = word();
        let is_of_clients = !pattern.starts_with(['$', '_']);
        let Some(account) = (0..ACCOUNTS).find(|it| name_of(*it) == name && is_of_clients) else {
            return;
        };
        let wish = Wish {
            origin,
            ..Wish::new(account, pattern, group)
        };
        if verb.ends_with('+') {
            self.told.insert(wish, weight.parse().unwrap_or(1))
        } else {
            self.told.remove(&wish)
        };
    }

    /// The interest that stands, without that of the servers themselves.
    pub(super) fn told(&self) -> Wishes {
        let mut all = Wishes::default();
        all.extend(self.told.clone().into_iter().map(|(mut wish, weight)| {
            if !wish.origin.is_empty() && !wish.origin.starts_with("site") {
                NAMELESS.clone_into(&mut wish.origin);
            }
            (wish, weight)
        }));
        all
    }

    /// Changes whole lines.
    pub(super) fn meddle(&mut self, mutant: Mutant, bytes: &[u8]) -> Vec<u8> {
        let mut passed = Vec::new();
        if bytes.is_empty() {
            passed.append(&mut self.late);
        }
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.split_inclusive('\n');
        while let Some(line) = lines.next() {
            match (mutant, line.get(..3).unwrap_or_default()) {
                (Mutant::InterestComesLate, "RS+" | "RS-" | "LS+" | "LS-") => {
                    self.late.extend(line.bytes());
                }
                (Mutant::EndsOfInterestAreLost, "RS-" | "LS-") => {}
                (Mutant::MessagesAreLost, "RMS" | "LMS") => _ = lines.next(),
                (Mutant::OriginsAreWrong, "LMS") => {
                    passed.extend(line.replace(" site", " other").bytes());
                }
                (Mutant::MarksAreLost, "RMS" | "HMS") => {
                    let unmarked = |at| [&line[..at], &line[at + MARK_BYTES..]].concat();
                    let line = line.find("_GR_.").map_or_else(|| line.to_owned(), unmarked);
                    passed.extend(line.bytes());
                }
                (Mutant::LeafsRepeatThemselves, "LMS") if self.is_leaf => {
                    let message = [line, lines.next().unwrap_or_default()].concat();
                    let has_groups = line.contains(" | ") || line.contains(" + ");
                    passed.extend(message.repeat(1 + usize::from(has_groups)).bytes());
                }
                _ => passed.extend(line.bytes()),
            }
        }
        passed
    }
}
