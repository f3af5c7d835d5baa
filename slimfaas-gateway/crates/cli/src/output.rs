//! Prints results as tables or as JSON.

use std::io::{self, Write};

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::Value;
use slimfaas_api::report::UnreadNamespace;
use tabwriter::TabWriter;

/// The content of a table cell without a value.
const EMPTY_CELL: &str = "-";

/// Spaces between the columns of a table.
const COLUMN_GAP: usize = 3;

/// Width of wrapped text, in columns.
const WIDTH: usize = 80;

#[derive(Args)]
pub(super) struct OutputOptions {
    /// The format of the output.
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

impl OutputOptions {
    /// Prints `value` as JSON, or the result of `text`.
    pub(super) fn print(
        &self,
        value: &impl Serialize,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        match self.output {
            OutputFormat::Text => print(&text()),
            OutputFormat::Json => print(&pretty_json(value)?),
        }
    }

    /// Prints `items` as JSON, or as a table with a `row` for each.
    pub(super) fn list<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        titles: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<()> {
        self.print(&items, || table(titles, items.iter().map(row)))
    }
}

/// Formats indented JSON with sorted keys.
///
/// # Errors
/// Fails if a map has keys that are not strings.
pub fn pretty_json(value: &impl Serialize) -> Result<String> {
    Ok(format!("{:#}\n", serde_json::to_value(value)?))
}

/// Standard output is a pipe without a reader.
#[derive(Debug, thiserror::Error)]
#[error("standard output is closed")]
pub(super) struct ClosedOutput;

/// Writes to standard output.
///
/// # Errors
/// Fails if it is closed or full.
pub fn print(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<()> {
    let mut stdout = io::stdout();
    let written = stdout
        .write_all(text.as_ref())
        .and_then(|()| stdout.flush());

    match written {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ClosedOutput.into()),
        Err(error) => Err(error.into()),
    }
}

/// Prints a remark that is not part of the result.
pub fn note(text: &str) {
    let _ = write_note(io::stderr(), text);
}

/// Errors may quote what a tenant has written, so control characters within lines are removed.
fn write_note(mut out: impl Write, text: &str) -> io::Result<()> {
    let lines: Vec<String> = text.split('\n').map(printable).collect();
    writeln!(out, "{}", lines.join("\n"))
}

/// Returns the warning for output that lacks the counts of these gateways, if there are any.
pub(crate) fn describe_missing_gateways(names: &[String]) -> Option<String> {
    if names.is_empty() {
        return None;
    }
    let names = printable(&names.join(", "));
    Some(format!(
        "No answer from {names}, whose calls are not counted here."
    ))
}

/// Says why a namespace has no row.
pub(crate) fn describe_unread(namespace: &UnreadNamespace) -> String {
    let UnreadNamespace { name, reason } = namespace;
    printable(&format!(
        "Not covered: the namespace {name}, because {reason}."
    ))
}

/// Aligns columns. Cells may come from a cluster, so control characters are removed.
pub fn table<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut writer = TabWriter::new(Vec::new()).padding(COLUMN_GAP);
    for row in std::iter::once(titles.map(str::to_owned)).chain(rows) {
        let line = row.map(|cell| printable(&cell)).join("\t");
        writeln!(writer, "{line}").expect("writing to memory succeeds");
    }

    let aligned = writer.into_inner().expect("writing to memory succeeds");
    String::from_utf8(aligned).expect("the cells are UTF-8")
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Formats a field of a model for a table: as in JSON, but without quotes, and with a dash for a
/// missing or empty value.
pub(super) fn cell(field: &impl Serialize) -> String {
    match serde_json::to_value(field).expect("the models have string keys") {
        Value::Null => EMPTY_CELL.to_owned(),
        Value::String(text) if text.is_empty() => EMPTY_CELL.to_owned(),
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Appends `text` to `out`, wrapped at [`WIDTH`] columns.
pub(super) fn wrap(text: &str, indent: &str, out: &mut String) {
    let mut column = indent.len();
    for (index, word) in text.split_whitespace().enumerate() {
        let width_with_space = word.chars().count() + 1;
        if index == 0 {
            out.push_str(indent);
        } else if column + width_with_space > WIDTH {
            out.push('\n');
            out.push_str(indent);
            column = indent.len();
        } else {
            out.push(' ');
        }

        // Messages from the cluster are untrusted and may contain terminal escape sequences.
        out.extend(word.chars().filter(|symbol| !symbol.is_control()));
        column += width_with_space;
    }
    out.push('\n');
}

/// Like [`wrap`] for the first line of `text`. Further lines are settings to copy, and stay whole.
pub(super) fn wrap_advice(text: &str, indent: &str, out: &mut String) {
    let mut lines = text.lines();
    wrap(lines.next().unwrap_or_default(), indent, out);
    for setting in lines {
        *out += &format!("{indent}{}\n", printable(setting));
    }
}

/// Formats a size for people, such as `1.5 MiB`.
pub fn format_bytes(bytes: u64) -> String {
    for (unit, name) in [(1_u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes >= unit {
            return format!("{:.1} {name}", bytes as f64 / unit as f64);
        }
    }
    format!("{bytes} B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_cannot_control_the_terminal() {
        let mut out = Vec::new();

        write_note(&mut out, "unknown variant `\x1b[2J`\n  at line 1").unwrap();

        assert_eq!(out, b"unknown variant ` [2J`\n  at line 1\n");
    }

    #[test]
    fn cells_cannot_break_the_table_or_the_terminal() {
        let rows = [["a\tb\x1b[2J".to_owned(), "1\n2".to_owned()]];
        assert_eq!(
            table(["NAME", "N"], rows.into_iter()),
            "NAME      N\na b [2J   1 2\n"
        );
    }
}
