//! Groups the commands in `--help` by task.

use clap::Command;

/// The heading of each task, with its commands. A binary may lack some of them.
const TASKS: [(&str, &[&str]); 5] = [
    (
        "See what sleeps, and why",
        &["status", "why", "report", "dashboard"],
    ),
    (
        "Start and stop by hand",
        &["wake", "sleep", "restore-workloads"],
    ),
    ("Work with functions", &["logs", "queue", "job", "publish"]),
    ("Look after an installation", &["check", "test", "store"]),
    (
        "Run a gateway, or an example",
        &["local", "gateway", "example-function", "example-job"],
    ),
];

/// Replaces the list of commands in the help of a binary.
#[must_use]
pub fn group_by_task(binary: Command) -> Command {
    let names = binary.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();

    let mut list = String::new();
    for (heading, names) in TASKS {
        let commands = names.iter().filter_map(|name| binary.find_subcommand(name));
        let mut rows = String::new();
        for command in commands.filter(|command| !command.is_hide_set()) {
            let about = command.get_about().unwrap_or_default();
            rows += &format!("  {:width$}  {about}\n", command.get_name());
        }

        if !rows.is_empty() {
            list += &format!("{heading}:\n{rows}\n");
        }
    }

    binary.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}Options:\n{{options}}{{after-help}}"
    ))
}
