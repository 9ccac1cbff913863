//! Extracts JWTs from files, either bare or between lines of dashes as in `.creds` files.

/// Returns the first JWT in a file. Ignores a byte order mark, whitespace around lines, and empty
/// lines.
pub fn extract_token(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}');
    delimited_lines(text).next().unwrap_or_else(|| text.trim())
}

/// Returns the nkey seed of a `.creds` file, which follows the JWT.
pub fn extract_seed(text: &str) -> Option<&str> {
    delimited_lines(text.trim_start_matches('\u{feff}')).nth(1)
}

/// Yields each JWT or seed that directly follows a line of dashes.
fn delimited_lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_delimiter = |line: &str| line.starts_with("---") && line.ends_with("---");
    let is_token = move |line: &str| {
        let is_token_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.=".contains(&byte);
        line.bytes().all(is_token_byte) && !is_delimiter(line)
    };
    let pairs = lines.clone().zip(lines.skip(1));
    let found = pairs.filter(move |(previous, line)| is_delimiter(previous) && is_token(line));
    found.map(|(_, token)| token)
}
