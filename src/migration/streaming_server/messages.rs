//! Reads the messages of one nats-streaming-server channel, in order. A channel is stored in
//! slices, each with a data file and an index file. A torn write from a crash only produces a note
//! in the report. Corruption is an error, unless the operator accepts the loss.

use crate::nats_server::reader::{list_dir, open_file};
use crate::streaming_server::records::{Crc, RecordError};
use crate::streaming_server::slice::{Item, Slice, UnreadableTail};
use crate::{CopyError, Findings, path_error};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use trunkline_log::Sequence;
use trunkline_stan::protocol::Delivery;

/// A callback that receives a message, its size as nats-streaming-server counts it, and its slice
/// number.
type StoredMessageFn<'a> =
    dyn FnMut(&mut Findings, Delivery, u64, u64) -> Result<(), CopyError> + 'a;

/// The slices of one channel.
#[derive(Debug)]
pub(crate) struct Slices<'a> {
    directory: &'a Path,
    crc: &'a Crc,
    numbers: BTreeSet<u64>,
}

/// The state of a scan over the slices.
#[derive(Debug, Default)]
struct ScanState {
    last: Sequence,
    /// The current run of consecutive messages with the same error: the first sequence, the last
    /// sequence and the error.
    lost_run: Option<(Sequence, Sequence, RecordError)>,
    /// The number of sequences missing from all files, and the first of them.
    gaps: Option<(u64, Sequence)>,
}

impl<'a> Slices<'a> {
    /// Lists a channel's slices. Archived slices end in `.bak` and are ignored.
    pub(crate) fn find(
        directory: &'a Path,
        crc: &'a Crc,
        findings: &mut Findings,
    ) -> Result<Slices<'a>, CopyError> {
        let mut numbers = BTreeSet::new();
        let mut index_numbers = BTreeSet::new();
        for (name, _) in list_dir(directory)? {
            let parts = name
                .strip_prefix("msgs.")
                .and_then(|stem| stem.rsplit_once('.'));
            match parts.map(|(number, extension)| (number.parse::<u64>(), extension)) {
                Some((Ok(number), "dat")) => drop(numbers.insert(number)),
                Some((Ok(number), "idx")) => drop(index_numbers.insert(number)),
                Some((Err(_), "dat")) => {
                    findings.record_loss(format_args!("{name:?} has no number"))?
                }
                _ => {}
            }
        }

        for number in index_numbers.difference(&numbers) {
            // The server deletes the data file of its oldest slice before the index file, so a
            // leftover index before the first slice is not a loss.
            if numbers.first().is_none_or(|first| number > first) {
                findings.record_loss(format_args!("msgs.{number}.dat is missing"))?;
            }
        }
        Ok(Slices {
            directory,
            crc,
            numbers,
        })
    }

    /// Passes all messages to `on_message`. Returns the last sequence used.
    pub(crate) fn read(
        &self,
        findings: &mut Findings,
        on_message: &mut StoredMessageFn<'_>,
    ) -> Result<Sequence, CopyError> {
        let mut scan = ScanState::default();
        for number in &self.numbers {
            self.read_slice(*number, &mut scan, findings, on_message)?;
        }
        if let Some((count, first)) = scan.gaps {
            let note =
                format!("sequences missing from all files: {count}. The first one is {first}");
            findings.notes.push(note);
        }
        Ok(scan.last)
    }

    fn read_slice(
        &self,
        number: u64,
        scan: &mut ScanState,
        findings: &mut Findings,
        on_message: &mut StoredMessageFn<'_>,
    ) -> Result<(), CopyError> {
        let next_slice_start = self.first_sequence_after(number)?;
        let name = format!("msgs.{number}.dat");
        let (mut slice, path) = self.open(number)?;
        // After a crash, the server may have reused a sequence for a message in the next slice.
        let is_reused = |sequence| next_slice_start.is_some_and(|start| sequence >= start);

        let tail = loop {
            match slice.read_next().map_err(path_error(&path))? {
                Item::Message(message, _)
                    if slice.is_past_index() && is_reused(message.sequence) => {}
                Item::Message(message, bytes) if message.sequence > scan.last => {
                    scan.report_lost(&name, findings)?;
                    scan.advance(message.sequence);
                    on_message(findings, message, bytes, number)?;
                }
                Item::Message(message, _) => {
                    scan.record_lost(message.sequence, RecordError::Order, &name, findings)?
                }
                Item::Lost(sequence, flaw) => scan.record_lost(sequence, flaw, &name, findings)?,
                Item::End(tail) => break tail,
            }
        };

        scan.report_lost(&name, findings)?;
        if !slice.is_index_intact() {
            let note = format!("msgs.{number}.idx is missing or damaged, and is not used");
            findings.notes.push(note);
        }

        // No message is missing if the next slice continues without a gap or, for the last slice,
        // if its index is intact.
        let is_complete = match next_slice_start {
            Some(next_slice_start) => next_slice_start == scan.last + 1,
            None => slice.is_index_intact(),
        };
        tail.map_or(Ok(()), |tail| {
            report_tail(&name, tail, is_complete, findings)
        })
    }

    /// Returns the first sequence in the slices after `number`.
    fn first_sequence_after(&self, number: u64) -> Result<Option<Sequence>, String> {
        for number in self.numbers.range(number..).skip(1) {
            let (mut slice, path) = self.open(*number)?;
            match slice.read_next().map_err(path_error(&path))? {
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
        let slice = Slice::open(messages, index, self.crc).map_err(path_error(&path))?;
        Ok((slice, path))
    }
}

impl ScanState {
    fn advance(&mut self, sequence: Sequence) {
        if self.last > 0 && sequence > self.last + 1 {
            self.gaps.get_or_insert((0, self.last + 1)).0 += sequence - self.last - 1;
        }
        self.last = self.last.max(sequence);
    }

    fn record_lost(
        &mut self,
        sequence: Sequence,
        flaw: RecordError,
        file: &str,
        findings: &mut Findings,
    ) -> Result<(), CopyError> {
        self.advance(sequence);
        match &mut self.lost_run {
            Some((_, last, run_flaw)) if (*last + 1, *run_flaw) == (sequence, flaw) => {
                *last = sequence
            }
            _ => {
                self.report_lost(file, findings)?;
                self.lost_run = Some((sequence, sequence, flaw));
            }
        }
        Ok(())
    }

    fn report_lost(&mut self, file: &str, findings: &mut Findings) -> Result<(), CopyError> {
        match self.lost_run.take() {
            Some((first, last, flaw)) if first == last => {
                findings.record_loss(format_args!("{file}, message {first}: {flaw}"))
            }
            Some((first, last, flaw)) => {
                findings.record_loss(format_args!("{file}, messages {first} to {last}: {flaw}"))
            }
            None => Ok(()),
        }
    }
}

/// Reports the unreadable tail of a file. `may_be_torn` is set if there is no other sign of damage.
/// A truncated record then counts as a torn write, not as a loss.
pub(crate) fn report_tail(
    file: &str,
    tail: UnreadableTail,
    may_be_torn: bool,
    findings: &mut Findings,
) -> Result<(), CopyError> {
    let offset = tail.offset;
    let flaw = tail.flaw;
    if flaw != RecordError::Truncated || !may_be_torn {
        return findings.record_loss(format_args!("{file}, from byte {offset} on: {flaw}"));
    }
    let bytes = tail.bytes;
    let note = format!("{file} ends with {bytes} bytes of an incomplete write");
    findings.notes.push(note);
    Ok(())
}
