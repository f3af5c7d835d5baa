//! `cargo xtask sim`: runs seeds, one on each core at a time.

use std::io::Write;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::Parser;
use parking_lot::Mutex;
use slimfaas_sim::faults::{Fault, Scenario};
use slimfaas_sim::run::{Options, Outcome, Totals, run};
use slimfaas_sim::{limits, promise, scaling};
use tracing_subscriber::EnvFilter;

/// Default number of seeds: about a minute on two cores in an optimized build.
const SEEDS: u64 = 250;

const PROGRESS_EVERY: u64 = 500;
const REPRODUCE: &str = "reproduce: cargo xtask sim --seed";

/// Real time after which a seed counts as hung. It allows for a debug build at low priority on a
/// busy machine.
const SEED_MAX: Duration = Duration::from_secs(1200);

#[derive(Parser)]
struct Arguments {
    /// Number of seeds [default: 250, or 1 with --seed]
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed; 1 if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Simulated milliseconds with faults; 0 derives them from the seed
    #[arg(long, default_value_t = 0)]
    steps: u64,
    /// Clients that send keyed, ordered and delayed calls [default: 8 with every fourth seed]
    #[arg(long)]
    keyed: Option<usize>,
    /// Inject only these faults (comma-separated)
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Number of nodes, with --faults
    #[arg(long, default_value_t = 3)]
    size: usize,
    /// Mean interval between faults in milliseconds, with --faults
    #[arg(long, default_value_t = 2000)]
    every_ms: u64,
    /// Print how the demand rule serves loads beside KPA and HPA (docs/reference/benchmarks.md); 10
    /// seeds if --seeds is not given
    #[arg(long)]
    scaling: bool,
    /// Simulate only concurrency limits across several gateways
    #[arg(long)]
    limits: bool,
    /// Simulate only the queue's state machine, and check that each accepted call finishes once
    #[arg(long)]
    promise: bool,
    /// Print all events
    #[arg(long)]
    show: bool,
}

impl Arguments {
    fn seed_range(&self) -> Range<u64> {
        let first = self.seed.unwrap_or(1);
        let default_count = if self.seed.is_some() { 1 } else { SEEDS };
        first..first.saturating_add(self.seeds.unwrap_or(default_count))
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.scaling {
        print_line(&scaling::tables(arguments.seeds.unwrap_or(10).max(1)));
        return ExitCode::SUCCESS;
    }

    let failed = if arguments.limits {
        simulate_limits(arguments.seed_range())
    } else if arguments.promise {
        simulate_promise(&arguments)
    } else {
        simulate_store(arguments)
    };
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the number of seeds that failed.
fn simulate_limits(seeds: Range<u64>) -> u64 {
    let mut failed = 0;
    for seed in seeds {
        if let Err(error) = limits::run_long_calls(seed).and_then(|()| limits::run(seed)) {
            print_line(&format!("seed {seed}: {error}"));
            failed += 1;
        }
    }
    failed
}

/// Returns the number of seeds that failed.
fn simulate_promise(arguments: &Arguments) -> u64 {
    if arguments.show {
        enable_logs(EnvFilter::new("debug"));
    }

    let mut failed = 0;
    let mut totals = promise::PromiseTotals::new();
    for seed in arguments.seed_range() {
        let problem = match std::panic::catch_unwind(|| promise::run(seed, None)) {
            Ok(Ok(counts)) => {
                for (situation, count) in counts {
                    *totals.entry(situation).or_default() += count;
                }
                continue;
            }
            Ok(Err(violation)) => format!("{}: {}", violation.invariant, violation.problem),
            Err(_printed) => "panicked".to_owned(),
        };
        print_line(&format!(
            "seed {seed}: {problem}\n  {REPRODUCE} {seed} --promise"
        ));
        failed += 1;
    }

    let seeds = arguments.seed_range().count();
    print_line(&format!("{seeds} seeds, {failed} failed: {totals:?}"));
    failed
}

/// Makes the logs appear between the events.
fn enable_logs(filter: EnvFilter) {
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .without_time()
        .with_writer(std::io::stderr)
        .init();
}

/// Returns the number of seeds that failed.
fn simulate_store(arguments: Arguments) -> u64 {
    if arguments.show {
        enable_logs(EnvFilter::from_default_env());
    }

    let range = arguments.seed_range();
    let seeds = Seeds {
        arguments,
        next: AtomicU64::new(range.start),
        end: range.end,
        done: Mutex::default(),
    };
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| seeds.run());
        }
    });

    let done = seeds.done.into_inner();
    print_summary(&done);
    done.failed
}

fn print_summary(done: &Done) {
    let Totals {
        acknowledged,
        calls,
        keyed,
        simulated_ms,
        replies,
    } = &done.totals;
    print_line(&format!(
        "{} seeds, {} failed: {} s simulated, {acknowledged} requests acknowledged, {keyed} keys, \
         {calls} calls; replies: {replies:?}",
        done.seeds,
        done.failed,
        simulated_ms / 1000
    ));
}

/// The seeds to run, and the results so far.
struct Seeds {
    arguments: Arguments,
    next: AtomicU64,
    end: u64,
    done: Mutex<Done>,
}

#[derive(Default)]
struct Done {
    seeds: u64,
    failed: u64,
    totals: Totals,
}

impl Seeds {
    fn run(&self) {
        loop {
            let seed = self.next.fetch_add(1, Ordering::Relaxed);
            if seed >= self.end {
                return;
            }

            let outcome = self.watched(seed);
            if let Some((invariant, problem)) = &outcome.violation {
                print_line(&format!(
                    "seed {seed}: {invariant}: {problem}\n  {REPRODUCE} {seed}"
                ));
            }

            let mut done = self.done.lock();
            done.seeds += 1;
            done.failed += u64::from(outcome.violation.is_some());
            add(&mut done.totals, &outcome);
            if done.seeds.is_multiple_of(PROGRESS_EVERY) {
                print_line(&format!("{} seeds, {} failed", done.seeds, done.failed));
            }
        }
    }

    /// Runs a seed under a real-time watchdog, since simulated time stands still while a node
    /// spins.
    fn watched(&self, seed: u64) -> Outcome {
        let (done, ended) = mpsc::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(move || {
                if ended.recv_timeout(SEED_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
                    print_line(&format!(
                        "seed {seed}: does not end\n  {REPRODUCE} {seed} --show"
                    ));
                    std::process::exit(1);
                }
            });

            let outcome = run(seed, self.options(seed));
            drop(done);
            outcome
        })
    }

    fn options(&self, seed: u64) -> Options {
        let arguments = &self.arguments;
        let default_keyed = if seed.is_multiple_of(4) { 8 } else { 0 };
        let mut options = Options {
            steps: arguments.steps,
            keyed: arguments.keyed.unwrap_or(default_keyed),
            ..Options::default()
        };

        if arguments.show {
            options.output = Some(Box::new(std::io::stderr()));
        }
        if !arguments.faults.is_empty() {
            options.scenario = Some(Scenario {
                size: arguments.size,
                kinds: arguments.faults.clone(),
                every_ms: arguments.every_ms,
            });
        }
        options
    }
}

fn add(total: &mut Totals, outcome: &Outcome) {
    total.acknowledged += outcome.totals.acknowledged;
    total.keyed += outcome.totals.keyed;
    total.calls += outcome.totals.calls;
    total.simulated_ms += outcome.totals.simulated_ms;
    for (reply, count) in &outcome.totals.replies {
        *total.replies.entry(reply).or_default() += count;
    }
}

fn print_line(text: &str) {
    // A closed stdout is no reason to fail.
    let _ = writeln!(std::io::stdout(), "{text}");
}
