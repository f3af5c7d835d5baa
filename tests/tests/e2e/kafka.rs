//! Runs `deploy/examples/kafka.yaml` unchanged, except that the broker comes from this machine
//! instead of its image.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::tools;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install, repository};
use super::functions::with_host_directories;
use super::host::java_home;

/// Script that formats the broker's storage and starts the broker, as the example's image does.
const BROKER: &str = r#"
cat > /tmp/server.properties <<END
process.roles=$KAFKA_PROCESS_ROLES
node.id=$KAFKA_NODE_ID
controller.quorum.voters=$KAFKA_CONTROLLER_QUORUM_VOTERS
listeners=$KAFKA_LISTENERS
advertised.listeners=$KAFKA_ADVERTISED_LISTENERS
controller.listener.names=$KAFKA_CONTROLLER_LISTENER_NAMES
listener.security.protocol.map=$KAFKA_LISTENER_SECURITY_PROTOCOL_MAP
offsets.topic.replication.factor=$KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR
auto.create.topics.enable=$KAFKA_AUTO_CREATE_TOPICS_ENABLE
log.dirs=/tmp/data
initial.broker.registration.timeout.ms=600000
END
"$0" kafka.tools.StorageTool format -t MkU3OEVBNTcwNTJENDM2Qg -c /tmp/server.properties
KAFKA_LOG_LEVEL=info exec "$0" kafka.Kafka /tmp/server.properties
"#;

#[test]
fn a_record_starts_a_function_that_publishes_an_event() -> Result<()> {
    let Some(fixture) = Fixture::install("kafka", &Install::default())? else {
        return Ok(());
    };
    let read = |path: &str| {
        std::fs::read_to_string(repository().join(path)).with_context(|| path.to_owned())
    };
    let arguments = [
        "template",
        "--show-only=templates/kafka.yaml",
        "--namespace",
        &fixture.namespace,
    ];
    let connector =
        Renderer::find()?.helm(&arguments, &["kafka.enabled=true,kafka.image.tag=dev"])?;
    let example = read("deploy/examples/kafka.yaml")?
        .replace("slimfaas-example:0.1.0", "slimfaas-example:dev");
    fixture.apply(&example)?;
    fixture.apply(&connector)?;
    fixture.kubectl(&[
        "patch",
        "deployment",
        "kafka",
        "--patch",
        &broker()?.to_string(),
    ])?;
    wait("the broker is ready", TIMEOUT, || {
        Ok(is_ready(&fixture, "kafka")?.then_some(()))
    })
    .with_context(|| {
        let output = |arguments: &[&str]| fixture.kubectl(arguments).unwrap_or_default();
        output(&["describe", "pods", "--selector=app=kafka"])
            + &output(&["logs", "deployment/kafka", "--tail=20"])
    })?;
    fixture.wait_replicas("deployment", "checkout", 0, TIMEOUT)?;
    let produce = format!(
        "echo '{{\"order\": 7}}' | '{}' org.apache.kafka.tools.ConsoleProducer --bootstrap-server kafka:9092 --topic orders",
        tools::find("kafka")?.display()
    );
    wait("a record is stored", TIMEOUT, || {
        fixture
            .kubectl(&["exec", "deployment/kafka", "--", "/bin/sh", "-c", &produce])
            .map(Some)
    })?;
    let outcome = wait(
        "the function got the record, and its own event",
        TIMEOUT,
        || {
            let logs = fixture
                .kubectl(&["logs", "deployment/checkout"])
                .unwrap_or_default();
            let metrics = fixture.call("/metrics")?.text();
            let labels = [r#"event="com.example.paid""#, r#"outcome="delivered""#];
            let delivered =
                slimfaas_tests::metrics::sum(&metrics, "slimfaas_event_deliveries_total", &labels)?;
            Ok((delivered > 0).then_some(logs))
        },
    );
    outcome.map(drop).with_context(|| {
        fixture
            .kubectl(&["logs", "deployment/slimfaas-kafka", "--tail=20"])
            .unwrap_or_default()
            + &fixture.gateway_logs()
    })
}

fn is_ready(fixture: &Fixture, name: &str) -> Result<bool> {
    Ok(fixture.get("deployment", name)?["status"]["readyReplicas"]
        .as_u64()
        .is_some_and(|ready| ready > 0))
}

/// Returns the patch with which the broker's Deployment runs without its image.
fn broker() -> Result<Value> {
    let binary = tools::find("kafka")?;
    let java_home = java_home()?;
    let container = json!({
        "name": "kafka", "command": ["/bin/sh", "-euc", BROKER, binary],
        // On saturated CPUs a pod runs in proportion to its request. These options halve the work
        // of a JVM's start.
        "resources": {"requests": {"cpu": "500m"}},
        "env": [
            {"name": "KAFKA_OPTS", "value": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xverify:none"},
            {"name": "PATH", "value": format!("{java_home}/bin:/usr/bin")},
        ],
    });

    let pod = with_host_directories(container, &binary, &[&java_home])?;
    Ok(json!({"spec": {"template": {"spec": pod}}}))
}
