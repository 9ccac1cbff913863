//! Tokens in files: bare, or between lines of dashes as in `.creds` files.

/// The first token of a file. A byte order mark, blanks around lines and empty lines do not count.
pub fn token_in(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}');
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_border = |line: &&str| line.starts_with("---") && line.ends_with("---");
    let is_token = |line: &&str| {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.=".contains(&byte);
        line.bytes().all(is_letter)
    };
    while lines.by_ref().any(|line| is_border(&line)) {
        if let Some(token) = lines.next().filter(is_token) {
            return token;
        }
    }
    text.trim()
}
