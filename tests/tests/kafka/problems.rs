//! Each problem has a clear message, and needs no restart once it is solved.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::tools;

use super::broker::{Broker, Connector};
use super::client::eventually;
use super::recorded::RecordingFunction;

const LIMIT: Duration = Duration::from_secs(90);

#[test]
fn problems_are_named_and_recovered_from() -> Result<()> {
    let broker = Broker::prepare()?;
    let function = RecordingFunction::start(0, "")?;
    let (servers, url) = (broker.secure.to_string(), function.url());
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("Kafka__SecurityProtocol", "SASL_PLAINTEXT"),
        ("Kafka__SaslMechanism", "SCRAM-SHA-256"),
        ("Kafka__SaslUsername", "reader"),
        ("Kafka__SaslPassword", "correct"),
        ("SlimFaas__BaseUrl", &url),
    ];
    let binding = "Topic=orders ConsumerGroupId=shop FunctionName=shop Deliver=Async";
    let connector = Connector::start(&options, &[binding])?;
    let logged = |text: &str| {
        eventually(text, LIMIT, || {
            Ok(connector.log().contains(text).then_some(()))
        })
    };

    logged("failed to connect to Kafka: check Kafka__BootstrapServers")?;
    let broker = broker.started()?;
    broker.set_password("reader", "wrong")?;
    logged("Kafka rejects the user or the password")?;
    broker.set_password("reader", "correct")?;
    broker.change_permissions("--add", "reader", ["--group", "shop"])?;
    broker.change_permissions("--add", "reader", ["--topic", "orders"])?;
    logged("the topic does not exist")?;
    broker.create_topic("orders", 2)?;
    let deliver = |from: usize, to: usize| -> Result<()> {
        broker.produce(
            "orders",
            (from..to).map(|number| (number.to_string(), "x".to_owned())),
        )?;
        eventually("all records", LIMIT, || {
            Ok((function.records()? == to).then_some(()))
        })
    };
    deliver(0, 10)?;
    logged("connected to Kafka again")?;

    for (resource, message) in [
        (["--topic", "orders"], "the user may not read the topic"),
        (
            ["--group", "shop"],
            "the user may not use the consumer group",
        ),
    ] {
        broker.change_permissions("--remove", "reader", resource)?;
        logged(message)?;
        broker.change_permissions("--add", "reader", resource)?;
    }
    deliver(10, 20)
}

#[test]
fn invalid_options_are_reported_at_once() -> Result<()> {
    let dir = Scratch::new("options")?;
    std::fs::write(
        dir.path().join("client"),
        "socket.timeout.ms=soon\nsecurity.protocol=tls\n",
    )?;
    let binding = |field: &str| format!("SlimFaasKafka__Bindings__0__{field}");
    let check = |options: &[(&str, &str)], expected: &[&str]| -> Result<()> {
        let mut command = Command::new(tools::connector_binary()?);
        command
            .env_clear()
            .current_dir(dir.path())
            .envs(options.iter().copied());
        command.envs(
            [("Topic", "t"), ("ConsumerGroupId", "g")]
                .map(|(field, value)| (binding(field), value)),
        );
        let (succeeded, text) = run("connector", &mut command, LIMIT, dir.path())?;
        ensure!(
            !succeeded && expected.iter().all(|part| text.contains(part)),
            "{text}"
        );
        Ok(())
    };
    check(
        &[("Kafka__Bootstrap", "k")],
        &[
            "0__FunctionName: is required",
            "Kafka__Bootstrap: is not an option",
        ],
    )?;
    let function = binding("FunctionName");
    let given = [
        ("Kafka__BootstrapServers", "k:9092"),
        (&*function, "shop"),
        ("Kafka__PropertiesFile", "client"),
    ];
    check(&given, &["socket.timeout.ms: ", "security.protocol: "])
}
