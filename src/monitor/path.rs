//! Finds the page for a path, by the rules of Go's `net/http`.
//!
//! - A path with empty, `.` or `..` parts is redirected to its clean form. Escapes are characters
//!   of a name, never slashes or dots.
//! - A redirect always leads to a path on this server, and contains only characters without a
//!   special meaning.

/// The answer for a path.
#[derive(Debug, PartialEq, Eq)]
pub enum PathMatch {
    Page(&'static str),
    /// A redirect to the clean form of the path.
    Redirect(String),
    NotFound,
    /// Not a path, or with a broken escape.
    Invalid,
}

/// Finds the answer for `path`. The pages are below `base` (see [`base_path`]). `page` finds a page
/// by its path from there.
pub fn resolve(path: &str, base: &str, page: impl Fn(&str) -> Option<&'static str>) -> PathMatch {
    let Some(name) = unescaped(path).filter(|_| path.starts_with('/')) else {
        return PathMatch::Invalid;
    };
    let clean = clean_path(path);
    if clean != path {
        return PathMatch::Redirect(escaped(&clean));
    }
    let below = match base {
        "/" => Some(name.as_str()),
        base if name == base => Some("/"),
        base => name
            .strip_prefix(base)
            .filter(|rest| rest.starts_with('/') && *rest != "/"),
    };
    below
        .and_then(page)
        .map_or(PathMatch::NotFound, PathMatch::Page)
}

/// The configured path with a slash at its beginning and none at its end.
pub fn base_path(configured: &str) -> String {
    let clean = clean_path(&format!("/{configured}"));
    match clean.strip_suffix('/') {
        Some("") | None => clean,
        Some(path) => path.to_owned(),
    }
}

/// Removes empty, `.` and `..` parts. A slash at the end stays.
fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() {
        "/"
    } else {
        ""
    };
    format!("/{}{end}", parts.join("/"))
}

/// Decodes the escapes, as Go's `net/url` does. `None` if one is broken.
pub(super) fn unescaped(text: &str) -> Option<String> {
    if !text.contains('%') {
        return Some(text.to_owned());
    }
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        plain.push(match byte {
            b'%' => {
                let high = char::from(bytes.next()?).to_digit(16)?;
                let low = char::from(bytes.next()?).to_digit(16)?;
                u8::try_from(high * 16 + low).ok()?
            }
            byte => byte,
        });
    }
    Some(String::from_utf8_lossy(&plain).into_owned())
}

/// Escapes characters that do not belong in a path. Browsers read a backslash as a slash.
fn escaped(path: &str) -> String {
    let mut shown = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/%".contains(&byte) {
            shown.push(char::from(byte));
        } else {
            shown.push_str(&format!("%{byte:02X}"));
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(path: &str, base: &str) -> PathMatch {
        let page = |path: &str| ["/", "/varz"].into_iter().find(|known| *known == path);
        super::resolve(path, base, page)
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

    /// nats-server answers in the same way: `tests/operations/monitor/rude_clients.rs` compares
    /// both.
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
