//! Renders the state to the screen, without modifying it.

use super::input::{Input, Mode};
use super::state::{SortKey, State};
use super::summary;
use super::table::Table;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Wrap};

/// Returns the number of table rows that fit on a screen of this height.
pub(super) fn page_rows(height: u16) -> usize {
    usize::from(height.saturating_sub(header_lines(height) + FOOTER_LINES))
}

/// Returns the number of lines above the table rows: the server summary, the history and the column
/// titles.
fn header_lines(height: u16) -> u16 {
    // The sparklines take 3 lines.
    if has_history(height) { 8 + 3 } else { 8 }
}

/// Whether to show the sparklines. A short screen omits them in favour of connections.
fn has_history(height: u16) -> bool {
    height >= 20
}

const FOOTER_LINES: u16 = 1;

pub(super) fn draw(frame: &mut Frame<'_>, state: &State, input: &Input) {
    let screen = frame.area();
    let [body, footer] =
        Layout::vertical([Constraint::Min(0), Constraint::Length(FOOTER_LINES)]).areas(screen);
    match (&input.mode, state.server()) {
        (Mode::Help, _) => frame.render_widget(Paragraph::new(help()), body),
        (_, None) => {
            let text = match state.error() {
                Some(reason) => no_response_text(state, reason),
                None => format!("Waiting for {} …", state.address),
            };
            frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), body);
        }
        (_, Some(_)) => {
            let lines = server_lines(state, input, screen);
            frame.render_widget(Paragraph::new(lines), body);
        }
    }
    let (text, style) = footer_line(state, input);
    frame.render_widget(Line::styled(text, style), footer);
}

fn server_lines(state: &State, input: &Input, screen: Rect) -> Vec<Line<'static>> {
    let width = usize::from(screen.width);
    let mut lines: Vec<Line<'_>> = summary::server(state).into_iter().map(Line::from).collect();
    if let Some(first) = lines.first_mut() {
        *first = std::mem::take(first).style(Style::new().add_modifier(Modifier::BOLD));
    }
    let has_slow_consumers = state
        .server()
        .is_some_and(|server| server.slow_consumers > 0);
    // The third line of the summary shows the load, including the slow consumer count.
    if let (true, Some(load)) = (has_slow_consumers, lines.get_mut(2)) {
        *load = std::mem::take(load).style(Style::new().fg(Color::Yellow));
    }
    if has_history(screen.height) {
        let history = state.history.lines(width, &state.options);
        lines.extend(history.into_iter().map(Line::from));
    }
    let alerts = summary::unassigned_alerts(state);
    lines.push(Line::styled(alerts, Style::new().fg(Color::Yellow)));
    lines.push(summary::table_heading(state).into());
    let (titles, rows) = Table::from_state(state).aligned(Some(width));
    let reversed = Style::new().add_modifier(Modifier::REVERSED);
    lines.push(Line::styled(format!("{titles:width$}"), reversed));
    let visible = rows.into_iter().skip(input.scroll);
    lines.extend(visible.take(page_rows(screen.height)).map(Line::from));
    lines
}

/// Returns the footer: the active prompt, the last error, or the key hints.
fn footer_line(state: &State, input: &Input) -> (String, Style) {
    let error_style = Style::new().fg(Color::Red).add_modifier(Modifier::BOLD);
    let options = &state.options;
    match &input.mode {
        Mode::Help => ("Press any key to continue".to_owned(), Style::new()),
        Mode::Sort(input_text) => {
            let text = format!("sort by [{}]: {input_text}_", options.sort.name());
            (text, Style::new())
        }
        Mode::Limit(input_text) => (
            format!("limit [{}]: {input_text}_", options.limit),
            Style::new(),
        ),
        Mode::Normal => {
            if let Some(error) = &input.error {
                (error.clone(), error_style)
            } else if let (Some(_), Some(reason)) = (state.server(), state.error()) {
                (no_response_text(state, reason), error_style)
            } else {
                let direction = if options.is_reversed { " reversed" } else { "" };
                let view_hint = if options.with_edges {
                    "e connections".to_owned()
                } else if options.with_streams {
                    "v connections".to_owned()
                } else {
                    format!("o sort [{}{direction}]", options.sort.name())
                };
                let text = format!("q quit  {view_hint}  n limit [{}]  ? help", options.limit);
                (text, Style::new().add_modifier(Modifier::DIM))
            }
        }
    }
}

fn no_response_text(state: &State, reason: &str) -> String {
    format!("No response from {}: {reason}; retrying", state.address)
}

fn help() -> String {
    let keys: Vec<&str> = SortKey::ALL.into_iter().map(SortKey::name).collect();
    let (first_half, second_half) = keys.split_at(keys.len() / 2);
    format!(
        "\
Key              What it does

o NAME Enter     sort connections by NAME (flag -sort):
                 {}
                 {}
n NUMBER Enter   show the first NUMBER lines (flag -n)
r                reverse the order
v                show streams and consumers, or connections (flag -streams)
e                show leaf nodes and gateways, or connections (flag -edges)
s                show or hide subscriptions (flag -u)
b                show bytes with units, or all digits (flag -b)
d                show addresses, or host names (flag -lookup)
space            show traffic since the start of a connection, or per second
t                show the history of this session, or of the last refreshes
arrows, page up, page down, home, end
                 move through the list
q                quit

MSGS_TO, TO/S: messages from the server to the connection.
MSGS_FROM, FROM/S: messages from the connection to the server.",
        first_half.join(" "),
        second_half.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::snapshot::tests::{sample, state};
    use crate::top::state::tests::options;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use std::time::Duration;

    fn drawn(state: &State, input: &Input, width: u16, height: u16) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, state, input)).unwrap();
        let text = terminal.backend().to_string();
        // The backend puts every line in quotes.
        let line = |line: &str| line.trim_matches('"').trim_end().to_owned();
        text.lines().map(line).collect()
    }

    #[test]
    fn a_server_on_a_screen_of_80_by_24() {
        let lines = drawn(&state(), &Input::default(), 80, 24);
        let mut expected = vec![
            "NATS server version 2.15.1  main  (uptime: 3m34s)",
            "Server: NA",
            "  Load: CPU: 58.2%  Memory: 8.2M  Slow Consumers: 2  Subscriptions: 3",
            "  In:  Msgs: 2.0M  Bytes: 1.9M  Msgs/Sec: 1.0M  Bytes/Sec: 976.6K",
            "  Out: Msgs: 2.0M  Bytes: 1.9M  Msgs/Sec: 1.0M  Bytes/Sec: 976.6K",
            "  Msgs/Sec                                                         █  max 2.0M",
            "  Bytes/Sec                                                        █  max 1.9M",
            "  In + Out   2 min ago                                           now",
            "",
            "Connections: 2",
            "HOST             CID  NAME            PENDING  MSGS_TO  MSGS_FROM  TO/S  FROM/S",
            "127.0.0.1:57487    5  ann, \"the\" one    12.0K     2.0M          0  1.0M       0",
            "127.0.0.1:57488    6                        0        0       2.0M     0    1.0M",
        ];
        expected.resize(23, "");
        expected.push("q quit  o sort [cid]  n limit [1024]  ? help");
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_server_that_does_not_answer_is_reported_and_its_stats_stay() {
        let mut state = state();
        state.set_error("Connection refused (os error 111)".to_owned());
        let lines = drawn(&state, &Input::default(), 100, 12);
        assert_eq!(lines[6], "Connections: 2");
        assert_eq!(
            lines[11],
            "No response from http://127.0.0.1:8222: Connection refused (os error 111); retrying"
        );
        let mut never_seen = State::new("http://127.0.0.1:1".to_owned(), options(), Duration::ZERO);
        let lines = drawn(&never_seen, &Input::default(), 60, 4);
        assert_eq!(lines[0], "Waiting for http://127.0.0.1:1 …");
        never_seen.set_error("the host is unknown".to_owned());
        let lines = drawn(&never_seen, &Input::default(), 60, 4);
        assert_eq!(
            lines[..2],
            [
                "No response from http://127.0.0.1:1: the host is unknown;",
                "retrying"
            ]
        );
    }

    #[test]
    fn expensive_no_screen_is_too_small() {
        for width in 1..40 {
            for height in 1..12 {
                for mode in [Mode::Normal, Mode::Help, Mode::Sort("x".to_owned())] {
                    let input = Input {
                        mode,
                        scroll: 1,
                        error: None,
                    };
                    let lines = drawn(&state(), &input, width, height);
                    assert_eq!(lines.len(), usize::from(height));
                }
            }
        }
    }

    #[test]
    fn rows_scroll_and_the_foot_shows_what_is_typed() {
        let input = Input {
            mode: Mode::Sort("bytes".to_owned()),
            scroll: 1,
            error: None,
        };
        let lines = drawn(&state(), &input, 80, 12);
        assert!(lines[8].starts_with("127.0.0.1:57488"), "{lines:#?}");
        assert_eq!(lines[11], "sort by [cid]: bytes_");
        let input = Input {
            error: Some("invalid order: x".to_owned()),
            ..Input::default()
        };
        assert_eq!(drawn(&state(), &input, 80, 12)[11], "invalid order: x");
    }

    #[test]
    fn the_help_fits_on_a_screen_and_names_every_order() {
        let input = Input {
            mode: Mode::Help,
            ..Input::default()
        };
        let lines = drawn(&state(), &input, 80, 24);
        let text = lines.join("\n");
        for key in SortKey::ALL {
            assert!(text.contains(key.name()), "{}", key.name());
        }
        assert!(text.contains("FROM/S: messages from"), "{text}");
        assert_eq!(lines[23], "Press any key to continue");
    }

    #[test]
    fn streams_and_consumers_replace_connections() {
        let mut state = state();
        state.options.with_streams = true;
        let lines = drawn(&state, &Input::default(), 80, 24);
        assert_eq!(
            lines[9..14],
            [
                "Streams: 2  Consumers: 1  Messages: 2.0M  Bytes: 2.0K",
                "STREAM  CONSUMER  MSGS  BYTES  MSGS/S  LAG  UNACKED  REDELIVERED  TROUBLE  LOST",
                "EVENTS               0      0       0",
                "ORDERS            2.0M   2.0K    1.0M",
                "ORDERS  billing                  1.0M    2        3            1",
            ]
        );
        assert_eq!(lines[23], "q quit  v connections  n limit [1024]  ? help");
    }

    #[test]
    fn a_partial_list_says_how_many_connections_it_shows() {
        let mut state = state();
        let mut more = sample(5, 0);
        more.connections.total = 50_000;
        state.update(more);
        let lines = drawn(&state, &Input::default(), 80, 24);
        assert_eq!(lines[9], "Connections: 50000  (2 shown)");
    }

    #[test]
    fn a_page_is_the_rest_of_the_screen() {
        assert_eq!(page_rows(24), 12);
        assert_eq!(page_rows(19), 10);
        assert_eq!(page_rows(9), 0);
        assert_eq!(page_rows(1), 0);
    }
}
