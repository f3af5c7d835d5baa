//! `cargo xtask sleep-sim`: runs seeds, one after another.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use slimfaas_sleep_sim::{SleepBug, SleepViolation, run};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// Default number of seeds.
const SEEDS: u64 = 100;

#[derive(Parser)]
struct SleepArguments {
    /// Number of seeds [default: 100, or 1 with --seed]
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed; 1 if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Plant a bug
    #[arg(long)]
    plant: Option<SleepBug>,
    /// Print all events and the gateways' logs, as far as RUST_LOG selects them
    #[arg(long)]
    show: bool,
}

fn main() -> io::Result<ExitCode> {
    let arguments = SleepArguments::parse();
    if arguments.show {
        enable_logs();
    }

    let first = arguments.seed.unwrap_or(1);
    let default_count = if arguments.seed.is_some() { 1 } else { SEEDS };
    let seeds = arguments.seeds.unwrap_or(default_count);

    let mut output = io::stdout();
    let mut failed = 0;
    let mut totals = BTreeMap::<_, u64>::new();
    for seed in first..first.saturating_add(seeds) {
        let outcome = run(seed, arguments.plant);
        if let Some(SleepViolation { invariant, problem }) = outcome.violation {
            failed += 1;
            writeln!(output, "seed {seed}: {invariant}: {problem}")?;
            writeln!(
                output,
                "  reproduce: cargo xtask sleep-sim --seed {seed} --show"
            )?;
        }
        for (event, count) in outcome.counts {
            *totals.entry(event).or_default() += count;
        }
    }

    writeln!(output, "{seeds} seeds, {failed} failed: {totals:?}")?;
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn enable_logs() {
    let filter = EnvFilter::builder()
        .with_default_directive(LevelFilter::INFO.into())
        .from_env_lossy();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .without_time()
        .with_target(false)
        .init();
}
