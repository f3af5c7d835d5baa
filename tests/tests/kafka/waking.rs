//! Bindings as in SlimFaas (.NET), which consume nothing: the function is woken and consumes its
//! topic itself.

use std::time::Duration;

use anyhow::Result;
use slimfaas_tests::wait::eventually;

use super::broker::{Broker, Connector};
use super::recorded::RecordingFunction;

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn pending_records_wake_their_consumer() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 2)?;
    let timeout = "      SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"2\"\n";
    let function = RecordingFunction::start(0, timeout)?;
    let (servers, url) = (broker.address.to_string(), function.url());
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("Kafka__CheckIntervalSeconds", "1"),
        ("SlimFaas__BaseUrl", &*url),
    ];
    let connector = Connector::start(
        &options,
        &["Topic=orders ConsumerGroupId=shop FunctionName=shop CooldownSeconds=1"],
    )?;
    let ready = || {
        function
            .gateway
            .metric("slimfaas_autoscaler_ready_replicas", &[])
    };
    eventually("a measured group", LIMIT, || {
        Ok(connector.log().contains("started").then_some(()))
    })?;
    assert_eq!(
        (
            ready()?,
            connector.metric("slimfaaskafka_wakeups_total", &[])?
        ),
        (0, 0)
    );
    broker.produce(
        "orders",
        (0..5).map(|number| (number.to_string(), "x".to_owned())),
    )?;
    eventually("the function runs", LIMIT, || {
        Ok((ready()? == 1).then_some(()))
    })?;
    eventually("a wake for five pending records", LIMIT, || {
        let pending = connector.metric("slimfaaskafka_pending_messages", &["function=\"shop\""])?;
        let wakeups = connector.metric("slimfaaskafka_wakeups_total", &["reason=\"pending\""])?;
        Ok((pending == 5 && wakeups > 0).then_some(()))
    })?;
    assert_eq!(function.calls()?, 0, "the connector consumes nothing");

    // The function's own consumer, which catches up.
    let class = "org.apache.kafka.tools.consumer.ConsoleConsumer";
    let consume = [
        "--bootstrap-server",
        &servers,
        "--topic",
        "orders",
        "--group",
        "shop",
        "--from-beginning",
    ];
    broker.tool(class, &[&consume[..], &["--max-messages", "5"]].concat())?;
    eventually("no lag", LIMIT, || {
        Ok((connector.metric("slimfaaskafka_pending_messages", &[])? == 0).then_some(()))
    })
}
