//! Reads the files of a replica after its server has stopped, to compare it with the others.

use super::recovery::{STEPS_MAX, SimFiles};
use super::{Disks, Folder};
use std::collections::BTreeMap;
use trunkline::jetstream::recovery::read_log;
use trunkline::log::{APPLIED_STATE, Change, CheckpointMatch, CopyStatus, Losses, OpenedLog};

#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) messages: BTreeMap<u64, Vec<u8>>,
    pub(crate) losses: Losses,
    next: u64,
    /// By name: the value, and its changes.
    states: BTreeMap<String, Vec<Vec<u8>>>,
    /// Records of states are damaged. A start that reads them notices that, and gets a copy.
    has_doubts: bool,
}

impl Disks {
    /// `None` if the stream has no files here, and `Err` if they are damaged.
    pub(crate) fn content(&mut self, stream: &str) -> Option<Result<Content, String>> {
        let number = self.number_of(stream)?;
        let mut folder = self.folders.remove(&number)?;
        let files = folder.disk.list();
        let seed = self.rng.next_u64();
        let mut stream = SimFiles::new(self, &mut folder, STEPS_MAX);
        let opened = read_log(&mut stream, files, seed, |it| {
            it.with_checkpoint_match(CheckpointMatch::Behind)
        });
        let content = Content::read(*opened.expect("the log opens"), &mut folder);
        self.folders.insert(number, folder);
        Some(content)
    }
}

impl Content {
    fn read(opened: OpenedLog, folder: &mut Folder) -> Result<Content, String> {
        let OpenedLog {
            mut log,
            states,
            report,
        } = opened;
        let next = log.next_sequence();
        let mut from = 1;
        let mut bytes = Vec::new();
        for steps in 0.. {
            assert!(steps < 100_000, "{from} is never read: {log:?}");
            log.flush();
            match log.copy_messages(&mut from, next, usize::MAX, &mut bytes) {
                CopyStatus::Done => break,
                CopyStatus::Damaged => return Err(format!("{from} is damaged: {report:?}")),
                CopyStatus::More | CopyStatus::Reading => {}
            }
            let mut orders = Vec::new();
            log.take_requests(&mut orders);
            folder.disk.submit(orders);
            while let Some((ticket, result)) = folder.disk.step() {
                log.handle_completion(ticket, result);
            }
        }

        let mut rest = &bytes[..];
        let changes = std::iter::from_fn(|| Change::read(&mut rest));
        let messages = changes.filter_map(|change| match change {
            Change::Append(sequence, message) => Some((sequence, message.payload.to_vec())),
            _ => None,
        });
        let losses = Losses::from_states(&states);
        let shared = states
            .into_iter()
            .filter(|(name, _)| **name != *APPLIED_STATE);
        let states = shared.map(|(name, state)| {
            let name = String::from_utf8_lossy(&name).into_owned();
            (name, [vec![state.value], state.changes].concat())
        });
        Ok(Content {
            messages: messages.collect(),
            losses,
            next,
            states: states.collect(),
            // A state whose only record lay in a gap is absent, and so cannot be named as suspect.
            has_doubts: !report.suspect_states.is_empty() || !report.gaps.is_empty(),
        })
    }

    /// Names the first thing in which two replicas differ.
    pub(crate) fn difference(&self, other: &Content) -> Option<String> {
        let differs = |at: &&u64| self.messages.get(*at) != other.messages.get(*at);
        let mut sequences = self.messages.keys().chain(other.messages.keys());
        let message = sequences.find(differs);

        let differs = |name: &&String| self.states.get(*name) != other.states.get(*name);
        let state = self.states.keys().chain(other.states.keys()).find(differs);
        let state = state.filter(|_| !self.has_doubts && !other.has_doubts);

        let nexts = [self.next, other.next];
        (message.is_some() || state.is_some() || self.next != other.next)
            .then(|| format!("message {message:?}, state {state:?}, next {nexts:?}"))
    }
}
