//! Tokens in files: bare, or between lines of dashes as in `.creds` files.

/// The first token of a file. A byte order mark, blanks around lines and empty lines do not count.
pub fn token_in(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}');
    between_borders(text).next().unwrap_or_else(|| text.trim())
}

/// The seed of a `.creds` file, which follows its token.
pub fn seed_in(text: &str) -> Option<&str> {
    between_borders(text.trim_start_matches('\u{feff}')).nth(1)
}

/// The tokens that follow a line of dashes.
fn between_borders(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_border = |line: &str| line.starts_with("---") && line.ends_with("---");
    let is_token = move |line: &str| {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.=".contains(&byte);
        line.bytes().all(is_letter) && !is_border(line)
    };
    let pairs = lines.clone().zip(lines.skip(1));
    let found = pairs.filter(move |(before, line)| is_border(before) && is_token(line));
    found.map(|(_, token)| token)
}
