//! Configuration files as editors save them, and as they come out of a chat or a web page.

use super::check;
use crate::support::Folder;

const CLEAN: &str = "# The café\nserver_name: \"é-1\"\nport: 4222\ndebug: false\nmax_payload: 2MB\n\
    authorization {\n  users = [\n    { user: 'ann', password: hunter }\n  ]\n}\nserver_tags: [eu, west]\n";

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

/// The output of `-t` has the digest of all values.
#[test]
fn a_file_has_the_same_values_however_it_is_saved() {
    let clean = check(CLEAN.as_bytes(), &[]);
    assert!(clean.0 && clean.1.contains("sha256:"), "{clean:?}");
    let windows = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
    let with = |from: &str, to: &str| CLEAN.replace(from, to).into_bytes();
    for (name, file) in [
        ("BOM and CRLF", windows.clone().into_bytes()),
        ("UTF-16 LE", utf16(&windows, u16::to_le_bytes)),
        ("UTF-16 BE", utf16(&windows, u16::to_be_bytes)),
        ("UTF-16 without a mark", utf16(CLEAN, u16::to_le_bytes)),
        ("CR", with("\n", "\r")),
        ("no last line end", CLEAN.trim_end().into()),
        ("tabs", with(" ", "\t")),
        ("non-breaking spaces", with(" ", "\u{a0}")),
        ("such spaces at line ends", with("\n", "\u{202f}\n")),
        ("joined files", with("\nport", "\n\u{feff}port")),
        (
            "a Latin-1 comment",
            [b"# caf\xe9\n", CLEAN.as_bytes()].concat(),
        ),
    ] {
        assert_eq!(check(&file, &[]), clean, "{name}");
    }
}

#[test]
fn an_included_file_may_be_in_utf16() {
    let folder = Folder::create().expect("a folder");
    let path = folder.path().join("b.conf");
    std::fs::write(&path, utf16(&format!("\u{feff}{CLEAN}"), u16::to_le_bytes)).expect("a file");
    let including = format!("include '{}'", path.display());
    assert_eq!(
        check(including.as_bytes(), &[]),
        check(CLEAN.as_bytes(), &[])
    );
}

#[test]
fn a_file_that_cannot_be_read_as_meant_gets_the_cause() {
    let with = |from: &str, to: &str| CLEAN.replace(from, to).into_bytes();
    let marked = format!("\u{feff}{CLEAN}");
    let utf32 = marked.chars().flat_map(|one| u32::from(one).to_le_bytes());
    let appended = [&utf16(&marked, u16::to_le_bytes)[..], b"ping_max: 30\n"].concat();
    for (file, cause) in [
        (
            with("hunter", "“hunter”"),
            "a.conf:8:30: typographic (curly) quotes",
        ),
        (with("'ann'", "‘ann’"), "typographic (curly) quotes"),
        (
            with("port", "“port”"),
            "a.conf:3:1: typographic (curly) quotes",
        ),
        (with("é-1\"", "é-1”"), "line 2: typographic (curly) quotes"),
        (
            with("hunter", "hunter\u{200b}"),
            "invisible character U+200B",
        ),
        (utf32.collect(), "UTF-32: save it as UTF-8"),
        (appended, "UTF-16, but not all of it is"),
    ] {
        let (is_valid, text) = check(&file, &[]);
        assert!(!is_valid && text.contains(cause), "{cause}: {text}");
        assert!(!text.contains("hunter"), "{text}");
    }
    // Between straight quotes, they are letters.
    assert!(check(&with("hunter", "\"“a\u{a0}b\u{200b}”\""), &[]).0);
}
