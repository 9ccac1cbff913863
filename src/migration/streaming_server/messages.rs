//! Reads the messages of one nats-streaming-server channel, in order. A channel is stored in
//! slices, each with a data file and an index file. A torn write from a crash only produces a note
//! in the report. Corruption is an error, unless the operator accepts the loss.

use crate::nats_server::reader::{names_in, open_file};
use crate::streaming_server::records::{Crc, Flaw};
use crate::streaming_server::slice::{Item, Rest, Slice};
use crate::{Failure, Findings, failure};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use trunkline_log::Sequence;
use trunkline_stan::protocol::Delivery;

/// A callback that receives a message, its size as nats-streaming-server counts it, and its slice
/// number.
type EachStored<'a> = dyn FnMut(&mut Findings, Delivery, u64, u64) -> Result<(), Failure> + 'a;

/// The slices of one channel.
#[derive(Debug)]
pub(crate) struct Slices<'a> {
    directory: &'a Path,
    crc: &'a Crc,
    numbers: BTreeSet<u64>,
}

/// The state of a scan over the slices.
#[derive(Debug, Default)]
struct Walk {
    last: Sequence,
    /// The current run of consecutive messages with the same error: the first sequence, the last
    /// sequence and the error.
    lost: Option<(Sequence, Sequence, Flaw)>,
    /// The number of sequences missing from all files, and the first of them.
    gaps: Option<(u64, Sequence)>,
}

impl<'a> Slices<'a> {
    /// Lists a channel's slices. Archived slices end in `.bak` and are ignored.
    pub(crate) fn find(
        directory: &'a Path,
        crc: &'a Crc,
        findings: &mut Findings,
    ) -> Result<Slices<'a>, Failure> {
        let mut numbers = BTreeSet::new();
        let mut indexes = BTreeSet::new();
        for (name, _) in names_in(directory)? {
            let parts = name
                .strip_prefix("msgs.")
                .and_then(|it| it.rsplit_once('.'));
            match parts.map(|(number, end)| (number.parse::<u64>(), end)) {
                Some((Ok(number), "dat")) => drop(numbers.insert(number)),
                Some((Ok(number), "idx")) => drop(indexes.insert(number)),
                Some((Err(_), "dat")) => findings.lose(format_args!("{name:?} has no number"))?,
                _ => {}
            }
        }
        for number in indexes.difference(&numbers) {
            // The server deletes the data file of its oldest slice before the index file, so a
            // leftover index before the first slice is not a loss.
            if numbers.first().is_none_or(|first| number > first) {
                findings.lose(format_args!("msgs.{number}.dat is missing"))?;
            }
        }
        Ok(Slices {
            directory,
            crc,
            numbers,
        })
    }

    /// Passes all messages to `each`. Returns the last sequence used.
    pub(crate) fn read(
        &self,
        findings: &mut Findings,
        each: &mut EachStored<'_>,
    ) -> Result<Sequence, Failure> {
        let mut walk = Walk::default();
        for number in &self.numbers {
            self.read_slice(*number, &mut walk, findings, each)?;
        }
        findings.notes.extend(walk.gaps.map(|(count, first)| {
            format!("sequences missing from all files: {count}. The first one is {first}")
        }));
        Ok(walk.last)
    }

    fn read_slice(
        &self,
        number: u64,
        walk: &mut Walk,
        findings: &mut Findings,
        each: &mut EachStored<'_>,
    ) -> Result<(), Failure> {
        let next = self.first_sequence_after(number)?;
        let name = format!("msgs.{number}.dat");
        let (mut slice, path) = self.open(number)?;
        // After a crash, the server may have reused a sequence for a message in the next slice.
        let is_reused = |sequence| next.is_some_and(|next| sequence >= next);
        let rest = loop {
            match slice.read_next().map_err(failure(&path))? {
                Item::Message(own, _) if slice.is_past_index() && is_reused(own.sequence) => {}
                Item::Message(own, bytes) if own.sequence > walk.last => {
                    walk.report_lost(&name, findings)?;
                    walk.advance(own.sequence);
                    each(findings, own, bytes, number)?;
                }
                Item::Message(own, _) => walk.lose(own.sequence, Flaw::Order, &name, findings)?,
                Item::Lost(sequence, flaw) => walk.lose(sequence, flaw, &name, findings)?,
                Item::End(rest) => break rest,
            }
        };
        walk.report_lost(&name, findings)?;
        if !slice.is_index_whole() {
            let note = format!("msgs.{number}.idx is missing or damaged, and is not used");
            findings.notes.push(note);
        }
        // No message is missing if the next slice continues without a gap or, for the last slice,
        // if its index is intact.
        let is_complete = match next {
            Some(next) => next == walk.last + 1,
            None => slice.is_index_whole(),
        };
        rest.map_or(Ok(()), |rest| {
            report_rest(&name, rest, is_complete, findings)
        })
    }

    /// Returns the first sequence in the slices after `number`.
    fn first_sequence_after(&self, number: u64) -> Result<Option<Sequence>, String> {
        for number in self.numbers.range(number..).skip(1) {
            let (mut slice, path) = self.open(*number)?;
            match slice.read_next().map_err(failure(&path))? {
                Item::Message(Delivery { sequence, .. }, _) | Item::Lost(sequence, _) => {
                    return Ok(Some(sequence));
                }
                Item::End(_) => {}
            }
        }
        Ok(None)
    }

    fn open(&self, number: u64) -> Result<(Slice<'a, File>, PathBuf), String> {
        let path = self.directory.join(format!("msgs.{number}.dat"));
        let messages = open_file(&path)?.ok_or_else(|| format!("{} is gone", path.display()))?;
        let index = open_file(&path.with_extension("idx"))?;
        let slice = Slice::open(messages, index, self.crc).map_err(failure(&path))?;
        Ok((slice, path))
    }
}

impl Walk {
    fn advance(&mut self, sequence: Sequence) {
        if self.last > 0 && sequence > self.last + 1 {
            self.gaps.get_or_insert((0, self.last + 1)).0 += sequence - self.last - 1;
        }
        self.last = self.last.max(sequence);
    }

    fn lose(
        &mut self,
        sequence: Sequence,
        flaw: Flaw,
        file: &str,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        self.advance(sequence);
        match &mut self.lost {
            Some((_, last, own)) if (*last + 1, *own) == (sequence, flaw) => *last = sequence,
            _ => {
                self.report_lost(file, findings)?;
                self.lost = Some((sequence, sequence, flaw));
            }
        }
        Ok(())
    }

    fn report_lost(&mut self, file: &str, findings: &mut Findings) -> Result<(), Failure> {
        match self.lost.take() {
            Some((first, last, flaw)) if first == last => {
                findings.lose(format_args!("{file}, message {first}: {flaw}"))
            }
            Some((first, last, flaw)) => {
                findings.lose(format_args!("{file}, messages {first} to {last}: {flaw}"))
            }
            None => Ok(()),
        }
    }
}

/// Reports the unreadable tail of a file. `may_be_torn` is set if there is no other sign of damage.
/// A truncated record then counts as a torn write, not as a loss.
pub(crate) fn report_rest(
    file: &str,
    rest: Rest,
    may_be_torn: bool,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let bytes = rest.bytes;
    let offset = rest.offset;
    let flaw = rest.flaw;
    if flaw != Flaw::Unfinished || !may_be_torn {
        return findings.lose(format_args!("{file}, from byte {offset} on: {flaw}"));
    }
    let note = format!("{file} ends with {bytes} bytes of an incomplete write");
    findings.notes.push(note);
    Ok(())
}
