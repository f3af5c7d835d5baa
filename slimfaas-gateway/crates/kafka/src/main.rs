//! The command line of the Kafka connector.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;

use clap::Parser;
use slimfaas_config::{Log, LogFormat, env};
use slimfaas_kafka::KafkaOptions;
use slimfaas_model::problem::Problem;
use slimfaas_telemetry::log;

const EXIT_FAILURE: u8 = 1;
/// Exit status for invalid options (`EX_USAGE`), as in the gateway.
const EXIT_CONFIG: u8 = 64;

/// The Kafka connector of SlimFaas: delivers the records of topics to functions
///
/// Options are environment variables: see docs/reference/kafka.md.
#[derive(Parser)]
#[command(
    name = "slimfaas-kafka",
    version,
    after_help = "Exit status: 0 stopped, 1 failure, 64 invalid options."
)]
struct KafkaCli {
    /// Log filter, for example `info` or `info,librdkafka=debug`
    #[arg(long, env = "SLIMFAAS_LOG", default_value = "info")]
    log: String,
}

fn main() -> ExitCode {
    let cli = KafkaCli::parse();
    let options = match slimfaas_kafka::load_options(&env::process_variables()) {
        Ok(options) => options,
        Err(problems) => return report_invalid(&problems),
    };

    match run(cli, &options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A closed stderr does not change the exit status.
            let _ = writeln!(io::stderr(), "slimfaas-kafka: {error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn run(cli: KafkaCli, options: &KafkaOptions) -> anyhow::Result<()> {
    let format = if io::stderr().is_terminal() {
        LogFormat::Text
    } else {
        LogFormat::Json
    };
    log::start(&Log {
        filter: cli.log,
        format,
        no_color: false,
    })?;

    slimfaas_kafka::run(options)
}

fn report_invalid(problems: &[Problem]) -> ExitCode {
    let mut text = "slimfaas-kafka: the environment has invalid options\n".to_owned();
    for problem in problems {
        text += &format!("  {problem}\n");
    }

    let _ = io::stderr().write_all(text.as_bytes());
    ExitCode::from(EXIT_CONFIG)
}
