//! Resolves a path to a page, following the rules of Go's `net/http`.
//!
//! - A path with empty, `.` or `..` segments is redirected to its clean form. Percent-encoded
//!   characters are always part of a name, and never act as slashes or dots.
//! - A redirect always targets a path on this server, and contains no special characters.

/// The result of resolving a path.
#[derive(Debug, PartialEq, Eq)]
pub enum PathMatch {
    Page(&'static str),
    /// A redirect to the clean form of the path.
    Redirect(String),
    NotFound,
    /// Not an absolute path, or it has an invalid percent escape.
    Invalid,
}

/// Resolves `path`. The pages are under `base` (see [`base_path`]). `find_page` looks up a page by
/// its path relative to `base`.
pub fn resolve(
    path: &str,
    base: &str,
    find_page: impl Fn(&str) -> Option<&'static str>,
) -> PathMatch {
    if !path.starts_with('/') {
        return PathMatch::Invalid;
    }
    let Some(decoded) = percent_decode(path) else {
        return PathMatch::Invalid;
    };

    let clean = clean_path(path);
    if clean != path {
        return PathMatch::Redirect(percent_encode(&clean));
    }

    let relative = match base {
        "/" => Some(decoded.as_str()),
        base if decoded == base => Some("/"),
        base => decoded
            .strip_prefix(base)
            .filter(|rest| rest.starts_with('/') && *rest != "/"),
    };
    relative
        .and_then(find_page)
        .map_or(PathMatch::NotFound, PathMatch::Page)
}

/// Normalizes the configured base path to have a leading slash and no trailing one.
pub fn base_path(configured: &str) -> String {
    let clean = clean_path(&format!("/{configured}"));
    match clean.strip_suffix('/') {
        Some("") | None => clean,
        Some(path) => path.to_owned(),
    }
}

/// Removes empty, `.` and `..` segments. A trailing slash is kept.
fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }

    let suffix = if path.ends_with('/') && !parts.is_empty() {
        "/"
    } else {
        ""
    };
    format!("/{}{suffix}", parts.join("/"))
}

/// Decodes percent escapes, as Go's `net/url` does. Returns `None` if one is invalid.
pub(super) fn percent_decode(text: &str) -> Option<String> {
    if !text.contains('%') {
        return Some(text.to_owned());
    }

    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'%' => {
                let high = char::from(bytes.next()?).to_digit(16)?;
                let low = char::from(bytes.next()?).to_digit(16)?;
                u8::try_from(high * 16 + low).ok()?
            }
            byte => byte,
        });
    }
    Some(String::from_utf8_lossy(&out).into_owned())
}

/// Percent-encodes the characters that do not belong in a path. That includes the backslash, which
/// browsers treat as a slash.
fn percent_encode(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/%".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(path: &str, base: &str) -> PathMatch {
        let find_page = |path: &str| ["/", "/varz"].into_iter().find(|known| *known == path);
        super::resolve(path, base, find_page)
    }

    #[test]
    fn paths_are_cleaned_as_go_cleans_them() {
        for (path, clean) in [
            ("/", "/"),
            ("/varz", "/varz"),
            ("/varz/", "/varz/"),
            ("//varz", "/varz"),
            ("/a/../varz", "/varz"),
            ("/../../varz", "/varz"),
            ("/./varz/.", "/varz"),
            ("//", "/"),
            ("", "/"),
        ] {
            assert_eq!(clean_path(path), clean, "{path}");
        }
    }

    #[test]
    fn the_base_path_may_be_written_with_or_without_slashes() {
        for (configured, base) in [
            ("", "/"),
            ("/", "/"),
            ("mon/x/", "/mon/x"),
            ("/mon", "/mon"),
            ("a//b", "/a/b"),
        ] {
            assert_eq!(base_path(configured), base, "{configured}");
        }
    }

    /// nats-server behaves the same, which `tests/operations/monitor/rude_clients.rs` verifies.
    #[test]
    fn escapes_are_characters_of_names() {
        let redirect = |path: &str| PathMatch::Redirect(path.to_owned());
        for (path, wanted) in [
            ("/varz", PathMatch::Page("/varz")),
            ("/%76arz", PathMatch::Page("/varz")),
            ("/VARZ", PathMatch::NotFound),
            ("/varz%2f", PathMatch::NotFound),
            ("/%2fvarz", PathMatch::NotFound),
            ("/varz%00", PathMatch::NotFound),
            ("/varz%ff", PathMatch::NotFound),
            ("/%2e%2e/varz", PathMatch::NotFound),
            ("/varz%zz", PathMatch::Invalid),
            ("/varz%7", PathMatch::Invalid),
            ("//varz%", PathMatch::Invalid),
            ("varz", PathMatch::Invalid),
            ("*", PathMatch::Invalid),
            ("", PathMatch::Invalid),
            ("%2fvarz", PathMatch::Invalid),
            ("/./varz", redirect("/varz")),
            ("/.//evil.example/x", redirect("/evil.example/x")),
            ("/./\\evil.example", redirect("/%5Cevil.example")),
            ("/a//%2f", redirect("/a/%2f")),
        ] {
            assert_eq!(resolve(path, "/"), wanted, "{path}");
        }
        assert_eq!(resolve("/m%6Fn/varz", "/mon"), PathMatch::Page("/varz"));
        assert_eq!(resolve("/mon", "/mon"), PathMatch::Page("/"));
        assert_eq!(resolve("/mon/", "/mon"), PathMatch::NotFound);
        assert_eq!(resolve("/varz", "/mon"), PathMatch::NotFound);
    }
}
