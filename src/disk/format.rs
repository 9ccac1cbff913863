//! The file `trunkline`, which records a store's format. *At startup.*
//!
//! ```text
//! trunkline store 11      the number, padded with spaces up to byte 27
//! -replicated             a feature that the store used to have
//! +layers                 a feature that it has
//! +wal
//! ```
//!
//! Formats 1 to 10 have only the first line. From 3 on, their number encodes three features.
//!
//! The file is locked, so it must be updated in place. A crash at any byte leaves either the old or
//! the new format, for three reasons. A line counts only when it is complete. Removing a feature
//! changes a single byte. And while the number changes, the line `+wal` decides whether the
//! features or the number apply.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use trunkline_configuration::config::jetstream::FORMAT_FILE;

pub(super) const FILE: &str = FORMAT_FILE;
const PREFIX: &str = "trunkline store ";
const NEWEST_FORMAT: u8 = 11;
/// The last format without named features.
const LAST_NUMBERED: u8 = 10;
/// Number of bytes that earlier versions read, and print when they reject the store.
const HEAD_BYTES: usize = 28;
const FILE_BYTES_MAX: u32 = 4096;
/// The features, in the order in which they are written. The last one commits the upgrade from a
/// numbered format.
const FEATURES: [&str; 7] = [
    "replicated",
    "layers",
    "mqtt-sessions",
    "mqtt-stores",
    "written",
    "unsynced-batches",
    "wal",
];

/// The features of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Format {
    /// The store belongs to a clustered server.
    pub(super) is_replicated: bool,
    /// Files may be compressed or encrypted.
    pub(super) has_layers: bool,
    /// A stream may hold MQTT session states, which earlier versions would remove.
    pub(super) has_mqtt_sessions: bool,
    /// An account may have several MQTT session stores, of which earlier versions would use only
    /// one. No numbered format has this.
    pub(super) has_extra_session_stores: bool,
    /// The WALs may contain the data of `durability: written` (early logs, and Raft members marked
    /// as suspect), which earlier versions would ignore.
    pub(super) has_early_logs: bool,
    /// A segment may end with batches that had no fsync of their own. Without an end mark, earlier
    /// versions would truncate them as a torn write.
    pub(super) has_unsynced_batches: bool,
    /// The store may have a write-ahead log. Without this feature, it has one of the
    /// formats 1 to 10.
    pub(super) has_wal: bool,
}

/// One change to the file. Each step is fsynced before the next.
#[derive(Debug)]
enum Step {
    Write(usize, String),
    Truncate(usize),
}

fn header_line(number: u8) -> String {
    format!("{PREFIX}{number}\n")
}

fn padded(text: &str) -> String {
    format!("{text:<width$}\n", width = HEAD_BYTES - 1)
}

fn newest_header() -> String {
    padded(header_line(NEWEST_FORMAT).trim_end())
}

pub(super) fn read(file: &File) -> io::Result<String> {
    let bytes = crate::work::read(file, 0, FILE_BYTES_MAX)?;
    String::from_utf8(bytes.into()).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Iterates over the complete lines after the number, with their offsets.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut end = HEAD_BYTES;
    let rest = text.get(HEAD_BYTES..).unwrap_or_default();
    rest.split_inclusive('\n').filter_map(move |line| {
        end += line.len();
        Some((end - line.len(), line.strip_suffix('\n')?))
    })
}

fn has_feature(text: &str, feature: &str) -> bool {
    lines(text).any(|(_, line)| line.strip_prefix('+') == Some(feature))
}

/// Whether the first start was interrupted before it had written the whole file.
pub(super) fn is_unfinished(text: &str) -> bool {
    let written = text.trim_end_matches('\0');
    let is_prefix_of = |complete: String| complete != text && complete.starts_with(written);
    (1..=LAST_NUMBERED).map(header_line).any(is_prefix_of)
        || is_prefix_of(newest_header())
        || text.starts_with(&newest_header()) && !has_feature(text, "wal")
}

/// Whether the directory has the format file of a store.
pub fn is_store(directory: &Path) -> bool {
    let path = directory.join(FILE);
    let text = || read(&File::open(&path)?);
    path.is_file() && text().is_ok_and(|text| text.starts_with(PREFIX))
}

impl Format {
    /// Parses the file's content.
    ///
    /// # Errors
    /// Returns a message for the operator if the format or a feature is unknown.
    pub(super) fn parse(text: &str, store: &Path) -> Result<Format, String> {
        let store = store.display();
        let head = text.get(..HEAD_BYTES).unwrap_or(text);
        let head = head.trim_end_matches(['\n', '\0', ' ']);
        let number = (1..=NEWEST_FORMAT).find(|number| header_line(*number).trim_end() == head);

        if number.is_some() && has_feature(text, "wal") {
            let mut present = lines(text).filter(|(_, line)| !line.starts_with('-'));
            let unknown = present.find(|(_, line)| {
                line.strip_prefix('+')
                    .is_none_or(|name| !FEATURES.contains(&name))
            });
            if let Some((_, unknown)) = unknown {
                return Err(format!(
                    "The store directory {store} has the feature {:?}, which this version of \
                     Trunkline does not know",
                    unknown.trim_start_matches('+')
                ));
            }

            let [
                is_replicated,
                has_layers,
                has_mqtt_sessions,
                has_extra_session_stores,
                has_early_logs,
                has_unsynced_batches,
                has_wal,
            ] = FEATURES.map(|feature| has_feature(text, feature));
            return Ok(Format {
                is_replicated,
                has_layers,
                has_mqtt_sessions,
                has_extra_session_stores,
                has_early_logs,
                has_unsynced_batches,
                has_wal,
            });
        }

        match number.filter(|number| *number <= LAST_NUMBERED) {
            Some(number) => {
                // Formats 3 to 10 are 3 plus a bit mask of three features.
                let bits = number.saturating_sub(3);
                Ok(Format {
                    is_replicated: bits & 1 != 0,
                    has_layers: bits & 2 != 0,
                    has_mqtt_sessions: bits & 4 != 0,
                    ..Format::default()
                })
            }
            None if is_unfinished(text) => Ok(Format::default()),
            None => Err(format!(
                "The store directory {store} has the format {head:?}, and this version of \
                 Trunkline supports only {:?} and earlier formats",
                header_line(NEWEST_FORMAT).trim_end()
            )),
        }
    }

    pub(super) fn number(self) -> u8 {
        let bits = [self.is_replicated, self.has_layers, self.has_mqtt_sessions].map(u8::from);
        if self.has_wal {
            NEWEST_FORMAT
        } else {
            3 + bits[0] + 2 * bits[1] + 4 * bits[2]
        }
    }

    /// Updates the file to this format. Writes nothing if it is already up to date.
    pub(super) fn write(self, file: &File) -> io::Result<()> {
        for step in self.plan_steps(&read(file)?) {
            match step {
                Step::Write(offset, text) => file.write_all_at(text.as_bytes(), offset as u64)?,
                Step::Truncate(length) => file.set_len(length as u64)?,
            }
            file.sync_all()?;
        }
        Ok(())
    }

    fn features(self) -> impl Iterator<Item = (&'static str, bool)> {
        let enabled = [
            self.is_replicated,
            self.has_layers,
            self.has_mqtt_sessions,
            self.has_extra_session_stores,
            self.has_early_logs,
            self.has_unsynced_batches,
            self.has_wal,
        ];
        FEATURES.into_iter().zip(enabled)
    }

    /// Returns the lines for this format's features that are missing from `text`.
    fn missing_lines(self, text: &str) -> String {
        self.features()
            .filter(|(feature, enabled)| *enabled && !has_feature(text, feature))
            .flat_map(|(feature, _)| ["+", feature, "\n"])
            .collect()
    }

    /// Plans the steps that turn a file containing `text` into this format.
    fn plan_steps(self, text: &str) -> Vec<Step> {
        let has_named_features = has_feature(text, "wal");
        if !self.has_wal {
            return self.steps_to_numbered_format(text, has_named_features);
        }

        let mut steps = Vec::new();
        if has_named_features {
            steps = self.steps_to_change_features(text);
        } else if is_unfinished(text) && Format::parse(text, Path::new("")) == Ok(Format::default())
        {
            if !text.is_empty() {
                steps.push(Step::Truncate(0));
            }
            steps.push(Step::Write(0, newest_header() + &self.missing_lines("")));
            return steps;
        } else {
            // Upgrade a numbered format. Pad the first line with spaces, because earlier versions
            // would treat a number followed by zeros as an unfinished file.
            let number = text.split(['\n', '\0']).next().unwrap_or_default();
            let mut rest = padded(&format!("{number}\n")).split_off(number.len());
            rest += &self.missing_lines("");
            if text.len() > HEAD_BYTES {
                steps.push(Step::Truncate(HEAD_BYTES));
            }
            steps.push(Step::Write(number.len(), rest));
        }

        if !text.starts_with(&newest_header()) {
            steps.push(Step::Write(0, newest_header()));
        }
        steps
    }

    /// Plans the changes to the feature lines of a file that already has named features.
    fn steps_to_change_features(self, text: &str) -> Vec<Step> {
        // Cut off an incomplete last line.
        let mut steps = Vec::new();
        let last_line = lines(text).last();
        let end = last_line.map_or(HEAD_BYTES, |(offset, line)| offset + line.len() + 1);
        if end < text.len() {
            steps.push(Step::Truncate(end));
        }

        // Flip the sign of a feature that has a line, and append the others.
        let mut added = self.missing_lines(text);
        for (offset, line) in lines(text) {
            let (sign, name) = line.split_at_checked(1).unwrap_or_default();
            match (sign, self.features().find(|(feature, _)| *feature == name)) {
                ("+", Some((_, false))) => steps.push(Step::Write(offset, "-".to_owned())),
                ("-", Some((_, true))) => {
                    added = added.replace(&format!("+{name}\n"), "");
                    steps.push(Step::Write(offset, "+".to_owned()));
                }
                _ => {}
            }
        }
        if !added.is_empty() {
            steps.push(Step::Write(end, added));
        }
        steps
    }

    fn steps_to_numbered_format(self, text: &str, has_named_features: bool) -> Vec<Step> {
        let target = header_line(self.number());
        let mut steps = Vec::new();
        if has_named_features {
            // Overwrite the second digit first, so that the file never shows a higher number.
            let offset = PREFIX.len() + 1;
            steps.push(Step::Write(offset, target[offset..].to_owned()));
        }
        if !text.starts_with(&target) {
            steps.push(Step::Write(0, target.clone()));
        }
        if text.len() > target.len() {
            steps.push(Step::Truncate(target.len()));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Format, String> {
        Format::parse(text, Path::new(""))
    }

    fn named(number: u8) -> Format {
        Format {
            has_wal: true,
            ..parse(&header_line(number)).expect("a known number")
        }
    }

    /// Returns every content that a crash could leave on the way to `format`. The last is the final
    /// content.
    fn texts_towards(format: Format, from: &str) -> Vec<String> {
        let mut text = from.as_bytes().to_vec();
        let mut all = vec![from.to_owned()];
        for step in format.plan_steps(from) {
            match step {
                Step::Truncate(length) => text.truncate(length),
                Step::Write(start, bytes) => {
                    for (offset, byte) in (start..).zip(bytes.bytes()) {
                        text.resize(text.len().max(offset + 1), 0);
                        text[offset] = byte;
                        all.push(String::from_utf8_lossy(&text).into_owned());
                    }
                }
            }
            all.push(String::from_utf8_lossy(&text).into_owned());
        }
        all
    }

    /// Returns the new content, after checking every crash point and the retry that follows it.
    fn change(from: &str, format: Format) -> String {
        let mut texts = texts_towards(format, from);
        let complete = texts.last().cloned().expect("a text");
        assert_eq!(parse(&complete), Ok(format), "{complete:?}");
        assert!(format.plan_steps(&complete).is_empty(), "{complete:?}");
        for text in texts.drain(..) {
            assert!(
                [parse(from), Ok(format)].contains(&parse(&text)),
                "{text:?}"
            );
            assert_eq!(
                texts_towards(format, &text).last(),
                Some(&complete),
                "{text:?}"
            );
        }
        complete
    }

    #[test]
    fn each_number_is_read_also_after_a_crash() {
        let number_of = |text: &str| parse(text).map(Format::number);
        for number in 3..=LAST_NUMBERED {
            assert_eq!(number_of(&header_line(number)), Ok(number));
        }
        assert_eq!(number_of("trunkline store 9\n\n"), Ok(9));
        assert_eq!(number_of("trunkline store 10"), Ok(10));
        assert!(number_of("trunkline store 100\n").is_err());
    }

    #[test]
    fn a_crash_at_any_byte_leaves_the_old_format_or_the_new_one() {
        for number in 3..=LAST_NUMBERED {
            let old = header_line(number);
            let new = named(number);
            let text = change(&old, new);
            assert_eq!(change("", new), text);
            assert_eq!(change(&text, parse(&old).expect("a known number")), old);
        }
        let mut text = change("trunkline store 1\n", named(3));
        for number in [4, 6, 5, 9, 10] {
            text = change(&text, named(number));
        }
        assert_eq!(
            text,
            newest_header() + "+wal\n+replicated\n+layers\n+mqtt-sessions\n"
        );
    }

    #[test]
    fn an_unknown_feature_is_rejected_by_its_name() {
        let rejected = parse(&(newest_header() + "+wal\n+tiers\n")).unwrap_err();
        assert!(rejected.contains("the feature \"tiers\""), "{rejected}");
        assert_eq!(parse(&(newest_header() + "+wal\n-tiers\n")), Ok(named(3)));
    }
}
