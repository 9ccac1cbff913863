//! Converts a text file to UTF-8.
//!
//! *Control path.* No I/O. Notepad and PowerShell write UTF-16 and byte order marks.

/// Converts a file's contents to UTF-8 with no byte order mark, and with lines that end in a line
/// feed. Input other than UTF-16 is not validated, because a comment may be in any encoding.
///
/// # Errors
/// A description of the encoding problem, to be printed after the file name.
pub fn to_utf8(bytes: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let mut text = match bytes[..] {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err("the file is in UTF-32: save it as UTF-8");
        }
        // Without a byte order mark, detect UTF-16 from the first two characters, which are ASCII.
        [0xff, 0xfe, ..] | [1..=127, 0, 1..=127, 0, ..] => from_utf16(&bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=127, 0, 1..=127, ..] => from_utf16(&bytes, u16::from_be_bytes)?,
        _ => bytes,
    };
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len());
    }
    // A file without any line feed may end its lines with carriage returns alone.
    if !text.contains(&b'\n') {
        for byte in text.iter_mut().filter(|byte| **byte == b'\r') {
            *byte = b'\n';
        }
    }
    Ok(text)
}

fn from_utf16(bytes: &[u8], decode_unit: fn([u8; 2]) -> u16) -> Result<Vec<u8>, &'static str> {
    let (pairs, rest) = bytes.as_chunks();
    let text: Result<String, _> =
        char::decode_utf16(pairs.iter().copied().map(decode_unit)).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text.into_bytes()),
        _ => Err("the file begins as UTF-16, but not all of it is: save it as UTF-8"),
    }
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
