//! The file `trunkline`, which says what format a store has. *At the start.*
//!
//! A store has the lowest format that covers its files, so that it stays open to earlier versions.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const FILE: &str = "trunkline";
const BEFORE_NUMBER: &str = "trunkline store ";
const NEWEST: u8 = 6;

/// What a store may have. Formats 1 and 2 have neither, and a start makes them format 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Format {
    /// It is the store of a server in a cluster.
    pub(super) is_replicated: bool,
    /// Its files may be compressed or encrypted.
    pub(super) has_layers: bool,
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
        match (1..=NEWEST).find(|number| text_of(*number) == text) {
            Some(number) => Ok(Format {
                is_replicated: number == 4 || number == 6,
                has_layers: number >= 5,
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
        text_of(3 + u8::from(self.is_replicated) + 2 * u8::from(self.has_layers))
    }

    pub(super) fn write(self, file: &File) -> io::Result<()> {
        file.write_all_at(self.text().as_bytes(), 0)?;
        file.sync_all()
    }
}
