//! `slimfaas example-function` and `slimfaas example-job`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use slimfaas_platform::signal::Termination;

use crate::example::{self, SlowStart};
use crate::exit::CliFailure;

#[derive(Args)]
pub(crate) struct ExampleFunctionArguments {
    /// The IP address to listen on; by default, all of them.
    #[arg(long)]
    address: Option<IpAddr>,
    /// The port to listen on, or several separated by commas.
    #[arg(long, env = "PORT", default_value = "8080", value_delimiter = ',')]
    port: Vec<u16>,
    /// The name to show in responses.
    #[arg(long, env = "FUNCTION_NAME", default_value = "example")]
    name: String,
    /// The replica index, appended to the name.
    #[arg(long, env = "SLIMFAAS_REPLICA_INDEX", default_value_t = 0)]
    replica: u32,
    /// Delay before listening, in milliseconds, to simulate a slow start.
    #[arg(long, env = "START_DELAY_MS", default_value_t = 0)]
    start_delay_ms: u64,
    /// Time for which calls get 500 once it listens, in milliseconds. /health succeeds
    /// meanwhile.
    #[arg(long, env = "LOADING_MS", default_value_t = 0)]
    loading_ms: u64,
}

#[derive(Args)]
pub(crate) struct ExampleJobArguments {
    words: Vec<String>,
    /// Pause after each word, in milliseconds.
    #[arg(long, env = "PAUSE_MS", default_value_t = 0)]
    pause_ms: u64,
    /// The job's exit code.
    #[arg(long, env = "EXIT_CODE", default_value_t = 0)]
    exit_code: u8,
}

pub(crate) async fn run_function(arguments: ExampleFunctionArguments) -> Result<()> {
    let name = format!("{}-{}", arguments.name, arguments.replica);
    let start = SlowStart {
        delay: Duration::from_millis(arguments.start_delay_ms),
        loading: Duration::from_millis(arguments.loading_ms),
    };

    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let stop = async {
        termination.wait().await;
    };
    example::run(arguments.address, &arguments.port, &name, start, stop)
        .await
        .context("the example function failed")
}

pub(crate) async fn run_job(arguments: ExampleJobArguments) -> Result<(), CliFailure> {
    let pause = Duration::from_millis(arguments.pause_ms);
    example::work(&arguments.words, pause, io::stdout())
        .await
        .context("the example job cannot write")?;

    if arguments.exit_code != 0 {
        let error = anyhow!("the example job failed as requested");
        return Err(CliFailure::new(arguments.exit_code, error));
    }
    Ok(())
}
