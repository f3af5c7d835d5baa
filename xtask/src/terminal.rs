//! Terminal output: plain lines, in colour on a terminal or with `CLICOLOR_FORCE`, unless
//! `NO_COLOR` is set. Write errors are ignored: a closed pipe must not stop a run.

use std::io::{IsTerminal, Write};
use std::sync::LazyLock;

#[derive(Clone, Copy)]
pub enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
    Bold = 1,
    Dim = 2,
}

/// `text` in `colour`, if output is coloured.
pub fn paint(colour: Colour, text: &str) -> String {
    if coloured() {
        format!("\x1b[{}m{text}\x1b[0m", colour as u8)
    } else {
        text.to_owned()
    }
}

/// Returns whether output is coloured.
pub fn coloured() -> bool {
    static COLOURED: LazyLock<bool> = LazyLock::new(|| {
        if is_enabled("NO_COLOR") {
            return false;
        }
        is_enabled("CLICOLOR_FORCE") || std::io::stdout().is_terminal()
    });
    *COLOURED
}

fn is_enabled(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty() && value != "0")
}

/// Prints a result to standard output.
pub fn line(text: &str) {
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

/// Prints the progress of long work to standard error.
pub fn progress(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{}", paint(Colour::Dim, text));
}

/// Prints an error to standard error.
pub fn failure(text: &str) {
    let _ = writeln!(
        std::io::stderr().lock(),
        "{} {text}",
        paint(Colour::Red, "error:")
    );
}

/// The exit code of a command; `Ok(false)` means that it ran and reported a bad result.
pub fn exit_code(result: anyhow::Result<bool>) -> std::process::ExitCode {
    match result {
        Ok(true) => std::process::ExitCode::SUCCESS,
        Ok(false) => std::process::ExitCode::FAILURE,
        Err(error) => {
            failure(&format!("{error:#}"));
            std::process::ExitCode::FAILURE
        }
    }
}
