//! Prints results as tables or as JSON.

use std::io::{self, Write};

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::Value;
use tabwriter::TabWriter;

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
    pub(super) fn is_json(&self) -> bool {
        self.output == OutputFormat::Json
    }

    /// Prints `value` as JSON, or the result of `text`.
    pub(super) fn print(&self, value: &Value, text: impl FnOnce() -> String) -> Result<()> {
        print(&if self.is_json() {
            format!("{value:#}\n")
        } else {
            text()
        })
    }

    /// Prints an array as JSON, or as a table with a `row` for each item.
    pub(super) fn list<const N: usize>(
        &self,
        list: &Value,
        titles: [&str; N],
        row: impl Fn(&Value) -> [String; N],
    ) -> Result<()> {
        self.print(list, || table(titles, items(list).map(row)))
    }
}

/// Standard output is a pipe without a reader.
#[derive(Debug, thiserror::Error)]
#[error("standard output is closed")]
pub(super) struct ClosedOutput;

pub(super) fn print(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<()> {
    match io::stdout()
        .write_all(text.as_ref())
        .and_then(|()| io::stdout().flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ClosedOutput.into()),
        written => Ok(written?),
    }
}

/// Prints a remark that is not part of the result.
pub(super) fn note(text: &str) {
    writeln!(io::stderr(), "{text}").ok();
}

/// Aligns columns. Cells may come from a cluster, so control characters are removed.
pub(super) fn table<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut writer = TabWriter::new(Vec::new()).padding(3);
    for row in std::iter::once(titles.map(str::to_owned)).chain(rows) {
        writeln!(writer, "{}", row.map(|cell| printable(&cell)).join("\t"))
            .expect("writing to memory");
    }
    String::from_utf8(writer.into_inner().expect("writing to memory")).expect("the cells are UTF-8")
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Formats a scalar for a table, with a dash for null.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_cannot_break_the_table_or_the_terminal() {
        let rows = [["a\tb\x1b[2J".to_owned(), "1\n2".to_owned()]];
        assert_eq!(
            table(["NAME", "N"], rows.into_iter()),
            "NAME      N\na b [2J   1 2\n"
        );
    }
}
