//! The file `trunkline`, which says what format a store has. *At the start.*
//!
//! A store has the lowest format that covers its files, so that it stays open to earlier versions.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const FILE: &str = "trunkline";
const BEFORE_NUMBER: &str = "trunkline store ";
const NEWEST: u8 = 10;

/// What a store may have. Formats 1 and 2 have none of it, and a start makes them format 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Format {
    /// It is the store of a server in a cluster.
    pub(super) is_replicated: bool,
    /// Its files may be compressed or encrypted.
    pub(super) has_layers: bool,
    /// A stream may have the states of MQTT sessions, which earlier versions would remove.
    pub(super) has_sessions: bool,
}

fn text_of(number: u8) -> String {
    format!("{BEFORE_NUMBER}{number}\n")
}

pub(super) fn read(file: &mut File) -> io::Result<String> {
    let mut text = String::new();
    file.take(BEFORE_NUMBER.len() as u64 + 12)
        .read_to_string(&mut text)?;
    Ok(text)
}

/// Whether a first start has ended before it had written the whole text.
pub(super) fn is_unfinished(text: &str) -> bool {
    let written = text.trim_end_matches('\0');
    (1..=NEWEST)
        .map(text_of)
        .any(|whole| whole != text && whole.starts_with(written))
}

/// Whether the directory has the format file of a store.
pub fn is_store(directory: &Path) -> bool {
    let path = directory.join(FILE);
    let text = || read(&mut File::open(&path)?);
    path.is_file() && text().is_ok_and(|text| text.starts_with(BEFORE_NUMBER))
}

impl Format {
    /// # Errors
    /// If it is unknown, with a text for the operator.
    pub(super) fn parse(text: &str, store: &Path) -> Result<Format, String> {
        // A crash may have kept the text from getting its new length.
        let is_it = |number: &u8| match *number {
            9 => text.starts_with(&text_of(9)) && text.trim_end() == text_of(9).trim_end(),
            10 => text.trim_end_matches(['\n', '\0']) == text_of(10).trim_end(),
            _ => text_of(*number) == text,
        };
        match (1..=NEWEST).find(is_it).map(|it| it.saturating_sub(3)) {
            Some(bits) => Ok(Format {
                is_replicated: bits & 1 != 0,
                has_layers: bits & 2 != 0,
                has_sessions: bits & 4 != 0,
            }),
            None if is_unfinished(text) => Ok(Format::default()),
            None => Err(format!(
                "The store directory {} has the format {:?}, and this version of Trunkline knows {:?} and earlier ones only",
                store.display(),
                text.trim_end(),
                text_of(NEWEST).trim_end()
            )),
        }
    }

    pub(super) fn text(self) -> String {
        let bits = [self.is_replicated, self.has_layers, self.has_sessions].map(u8::from);
        text_of(3 + bits[0] + 2 * bits[1] + 4 * bits[2])
    }

    pub(super) fn write(self, file: &File) -> io::Result<()> {
        let text = self.text();
        file.write_all_at(text.as_bytes(), 0)?;
        if file.metadata()?.len() > text.len() as u64 {
            file.sync_all()?;
            file.set_len(text.len() as u64)?;
        }
        file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_read_as_it_is_written_also_after_a_crash() {
        let number_of = |text: &str| Format::parse(text, Path::new("")).map(Format::text);
        for number in 3..=NEWEST {
            assert_eq!(number_of(&text_of(number)), Ok(text_of(number)));
        }
        assert_eq!(number_of("trunkline store 9\n\n"), Ok(text_of(9)));
        assert_eq!(number_of("trunkline store 10"), Ok(text_of(10)));
        assert!(number_of("trunkline store 100\n").is_err());
    }
}
