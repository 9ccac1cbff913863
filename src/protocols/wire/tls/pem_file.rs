//! Normalizes PEM files that were concatenated or edited by hand. *At start and on reload.*
//!
//! A PEM parser skips everything that it does not recognize, so it would silently drop a section
//! whose first line is slightly wrong.

use rustls::pki_types::pem;

/// Ensures that each section starts on its own line, even if `cat` joined files that start with a
/// byte order mark or lack a final line feed.
pub(super) fn separate_sections(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text).replace('\u{feff}', "");
    text.replace("----------BEGIN", "-----\n-----BEGIN")
}

/// Like `separate_sections`, but also strips indentation. For files in which no section may be
/// missed.
///
/// # Errors
/// If the file has binary data or a damaged marker line. The parser would skip either, although it
/// might be a section.
pub(super) fn normalize_strict(text: &[u8]) -> Result<String, &'static str> {
    let mut normalized = String::new();
    for line in separate_sections(text).lines().map(str::trim) {
        let has_marker_prefix = line.starts_with("-----BEGIN ") || line.starts_with("-----END ");
        let is_marker = has_marker_prefix && line.ends_with("-----");
        if line.contains(|ch: char| ch.is_control() && ch != '\t') {
            return Err("it has binary data, such as a list in DER");
        } else if !is_marker && (line.starts_with('-') || line.contains("-----BEGIN")) {
            return Err("a line that begins or ends a section is incomplete");
        }
        normalized.extend([line, "\n"]);
    }
    Ok(normalized)
}

/// A readable reason for a PEM error. The library's own messages contain raw byte lists.
pub(super) fn reason(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a section has no END line",
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is incomplete",
        _ => "a section is damaged",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::CertificateRevocationListDer;
    use rustls::pki_types::pem::PemObject;

    const LIST: &str = "-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----";

    #[test]
    fn no_list_is_skipped_in_silence() {
        let indented = LIST.replace('\n', "\r\n  ");
        for (second, count) in [
            (LIST.to_owned(), Some(2)),
            (format!("\n\u{feff}{LIST}"), Some(2)),
            (format!("\nIssuer: é\n  {indented}\n"), Some(2)),
            ("\n0\u{2}\u{1}".to_owned(), None),
            ("\n-----BEG".to_owned(), None),
            (format!("\n# {LIST}"), None),
        ] {
            let text = normalize_strict(format!("{LIST}{second}").as_bytes()).ok();
            let lists = |text: String| {
                let all = CertificateRevocationListDer::pem_slice_iter(text.as_bytes());
                all.flatten().count()
            };
            assert_eq!(text.map(lists), count, "{second:?}");
        }
    }
}
