//! `slimfaas-kafka`: brings the records of Kafka topics to functions. Read `consumer`, then `partition` and `gateway`;
//! `monitor` measures lag and wakes functions that consume a topic themselves. What they decide is in the library's
//! `kafka`.

mod client;
mod consumer;
mod gateway;
mod monitor;
mod partition;
mod server;

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use gateway::Gateway;
use slimfaas_config::{Log, LogFormat, env};
use slimfaas_kafka::options::{self, DeliveryMode, KafkaOptions};
use slimfaas_kafka::report::Report;
use slimfaas_model::problem::Problem;
use slimfaas_runtime::drain;
use slimfaas_runtime::signal::Termination;
use slimfaas_runtime::workers::Workers;
use slimfaas_telemetry::log;

const EXIT_FAILURE: u8 = 1;
/// `EX_USAGE`, as the gateway.
const EXIT_CONFIG: u8 = 64;

/// After SIGTERM, for requests on their way; Kubernetes allows 30 s in total.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The Kafka connector of SlimFaas: brings the records of topics to functions
///
/// Options are environment variables: see docs/kafka.md.
#[derive(Parser)]
#[command(name = "slimfaas-kafka", version, after_help = "Exit status: 0 stopped, 1 failure, 64 invalid options.")]
struct KafkaCli {
    /// Log filter, for example `info` or `info,librdkafka=debug`
    #[arg(long, env = "SLIMFAAS_LOG", default_value = "info")]
    log: String,
}

fn main() -> ExitCode {
    let KafkaCli { log: filter } = KafkaCli::parse();
    let format = if io::stderr().is_terminal() { LogFormat::Text } else { LogFormat::Json };
    let read = |file: &str| std::fs::read_to_string(file).map_err(|error| error.to_string());
    let options = options::load(&env::process_variables(), read).and_then(|options| {
        let problems = client::check(&options);
        if problems.is_empty() { Ok(options) } else { Err(problems) }
    });
    let options = match options {
        Ok(options) => options,
        Err(problems) => return report_invalid(&problems),
    };
    let started = log::start(&Log { filter, format, no_color: false }, false).map_err(anyhow::Error::from);
    match started.and_then(|()| run(options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A closed stderr is no other failure.
            let _closed = writeln!(io::stderr(), "slimfaas-kafka: {error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn report_invalid(problems: &[Problem]) -> ExitCode {
    let mut text = "slimfaas-kafka: the environment has invalid options\n".to_owned();
    problems.iter().for_each(|problem| text += &format!("  {problem}\n"));
    let _closed = io::stderr().write_all(text.as_bytes());
    ExitCode::from(EXIT_CONFIG)
}

/// One thread for everything but Kafka's client, which has threads of its own.
fn run(options: KafkaOptions) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;
    let result = runtime.block_on(serve(&options));
    // Calls to Kafka may still block.
    runtime.shutdown_background();
    result
}

async fn serve(options: &KafkaOptions) -> anyhow::Result<()> {
    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let (trigger, watch) = drain::channel();
    let report = Arc::<Report>::default();
    let mut workers = Workers::default();
    let listener = server::listen(options.port).with_context(|| format!("cannot listen on port {}", options.port))?;
    workers.spawn("server", server::run(listener, Arc::clone(&report), watch.named("server")));
    for binding in &options.bindings {
        let name = format!("{} to {}", binding.topic, binding.target);
        let binding = Arc::new(binding.clone());
        let client = client::Settings::new(options, &binding);
        let gateway = Arc::new(Gateway::new(options, &binding, &report));
        let stop = watch.named(&name);
        workers.spawn(format!("monitor of {name}"), monitor::run(client.clone(), Arc::clone(&gateway), stop.clone()));
        if !matches!(binding.delivery, DeliveryMode::Wake(_)) {
            workers.spawn(format!("consumer of {name}"), consumer::run(client, gateway, stop));
        }
        tracing::info!(topic = binding.topic, group = binding.group, target = binding.target, delivery = ?binding.delivery, "started");
    }
    drop(watch);
    tokio::select! {
        // A failure first: its name must not be lost.
        biased;
        failure = workers.failed() => return Err(failure.into()),
        signal = termination.wait() => tracing::info!(signal, "stopping"),
    }
    trigger.drain(DRAIN_TIMEOUT).await;
    workers.join(Duration::from_secs(5)).await.map_or(Ok(()), |failure| Err(failure.into()))
}
