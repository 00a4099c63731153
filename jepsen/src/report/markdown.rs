//! Renders a report as Markdown. The plot is a separate file.

use super::content::{Block, Cell, Report, Table, Tone};

/// Renders the report. `plot` is the file name of the plot, if there is one.
pub fn render(report: &Report, plot: Option<&str>) -> String {
    let blocks = report.blocks.iter().map(|shown| format!("\n{}", block(shown, plot)));
    format!("# {}\n", report.title) + &blocks.collect::<String>()
}

fn block(block: &Block, plot: Option<&str>) -> String {
    match (block, plot) {
        (Block::Heading(heading), _) => format!("## {heading}\n"),
        (Block::Text(text), _) => format!("{}\n", escape(text)),
        (Block::Table(rows), _) => table(rows),
        (Block::Plot, Some(plot)) => format!("![Write gap during failover]({plot})\n"),
        (Block::Plot, None) => String::new(),
        (Block::Commands(lines), _) => format!("```\n{}\n```\n", lines.join("\n")),
    }
}

fn table(table: &Table) -> String {
    let names = table.head.iter().map(|name| name.trim_start_matches('#').to_owned());
    let rule = |name: &String| if name.starts_with('#') { "--:" } else { "---" }.to_owned();
    let rows = table.rows.iter().map(|cells| row(cells.iter().map(cell)));
    row(names) + &row(table.head.iter().map(rule)) + &rows.collect::<String>()
}

fn row(cells: impl Iterator<Item = String>) -> String {
    let cells: Vec<String> = cells.collect();
    format!("| {} |\n", cells.join(" | "))
}

fn cell(cell: &Cell) -> String {
    let text = escape(&cell.text);
    match (&cell.link, cell.tone) {
        (Some(link), _) => format!("[{text}]({link})"),
        (None, Tone::Bad) if !text.is_empty() => format!("**{text}**"),
        (None, _) => text,
    }
}

/// Escapes Markdown syntax, since failure messages can contain any character.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        match letter {
            '\n' | '\r' => escaped.push(' '),
            '|' | '*' | '_' | '`' | '<' | '[' | '\\' => escaped.extend(['\\', letter]),
            _ => escaped.push(letter),
        }
    }
    escaped
}
