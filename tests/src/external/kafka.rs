//! A Kafka broker for one test, and the Kafka connector.

mod wire;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub use self::wire::RawRecord;
use crate::gateway::{loopback, reserve_ports};
use crate::process::{Scratch, Server, Signal, run};
use crate::{http1, metrics, tools};

/// JVM options for short-lived processes, which spend more CPU time on optimizing and concurrent GC
/// than they gain.
const JVM_OPTIONS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";
/// Timeout for one of Kafka's tools, each of which starts a JVM.
const TOOL_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// An arbitrary, well-formed cluster id.
const CLUSTER_ID: &str = "MkU3OEVBNTcwNTJENDM2Qg";

/// Broker and controller in one process. Dropping it kills it.
pub struct Broker {
    /// Listener without authentication or authorization.
    pub address: SocketAddr,
    /// Listener with SCRAM-SHA-256, whose users have no permissions at first, and with unsigned
    /// OAuth tokens, of which those for the subject `service` have all.
    pub secure: SocketAddr,
    binary: PathBuf,
    server: Option<Server>,
    scratch: Scratch,
}

impl Broker {
    /// Starts a broker without topics.
    ///
    /// # Errors
    /// Fails if Kafka is not installed; the message says how to install it.
    pub fn start() -> Result<Self> {
        let broker = Self::prepare()?;
        broker.started()
    }

    /// Configures a broker and formats its storage, without starting it.
    pub fn prepare() -> Result<Self> {
        let binary = tools::find("kafka")?;
        let first = reserve_ports(3)?;
        let [address, secure, controller] = [0, 1, 2].map(|offset| loopback(first + offset));
        let broker = Self {
            address,
            secure,
            binary,
            server: None,
            scratch: Scratch::new("kafka")?,
        };

        let properties = broker.properties();
        std::fs::write(&properties, broker.configuration(controller))?;
        broker.tool(
            "kafka.tools.StorageTool",
            &["format", "-t", CLUSTER_ID, "-c", &properties],
        )?;
        Ok(broker)
    }

    /// Returns the `server.properties` of a single node that is both broker and KRaft controller.
    /// Anonymous clients of the plaintext listener are superusers; the other listener requires
    /// SASL.
    fn configuration(&self, controller: SocketAddr) -> String {
        let listeners = format!("PLAINTEXT://{},SECURE://{}", self.address, self.secure);
        let protocols = "PLAINTEXT:PLAINTEXT,SECURE:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT";
        let login = "org.apache.kafka.common.security.scram.ScramLoginModule required;";
        let oauth_login = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule \
                           required unsecuredLoginStringClaim_sub=\"broker\";";

        format!(
            "process.roles=broker,controller\n\
             node.id=1\n\
             controller.quorum.voters=1@{controller}\n\
             listeners={listeners},CONTROLLER://{controller}\n\
             advertised.listeners={listeners}\n\
             listener.security.protocol.map={protocols}\n\
             controller.listener.names=CONTROLLER\n\
             inter.broker.listener.name=PLAINTEXT\n\
             listener.name.secure.sasl.enabled.mechanisms=SCRAM-SHA-256,OAUTHBEARER\n\
             listener.name.secure.oauthbearer.sasl.jaas.config={oauth_login}\n\
             listener.name.secure.scram-sha-256.sasl.jaas.config={login}\n\
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
             super.users=User:ANONYMOUS;User:service\n\
             log.dirs={data_dir}\n\
             auto.create.topics.enable=false\n\
             offsets.topic.num.partitions=3\n\
             offsets.topic.replication.factor=1\n\
             transaction.state.log.replication.factor=1\n\
             transaction.state.log.min.isr=1\n\
             group.initial.rebalance.delay.ms=0\n",
            data_dir = self.scratch.path().join("data").display(),
        )
    }

    /// Starts a prepared broker.
    pub fn started(mut self) -> Result<Self> {
        self.run()?;
        Ok(self)
    }

    fn run(&mut self) -> Result<()> {
        let mut command = self.command("-Xmx512m");
        command.args(["kafka.Kafka", &self.properties()]);
        let server = Server::start("broker", &mut command, self.address, self.scratch.path())?;
        self.server = Some(server);
        Ok(())
    }

    /// Stops the broker gracefully and starts it again with the same files.
    pub fn restart(&mut self) -> Result<()> {
        let mut server = self.server.take().context("the broker does not run")?;
        server.signal(Signal::TERM)?;
        server.wait(STOP_TIMEOUT)?;
        self.run()
    }

    /// Stops the broker with SIGSTOP: its connections stay open, and get no responses.
    pub fn hang(&self) -> Result<()> {
        let server = self.server.as_ref().context("the broker does not run")?;
        server.signal(Signal::STOP)
    }

    fn properties(&self) -> String {
        self.scratch
            .path()
            .join("server.properties")
            .display()
            .to_string()
    }

    fn command(&self, options: &str) -> Command {
        let mut command = Command::new(&self.binary);
        // Without a console log, and without logs in the directory of the test run.
        command
            .env("KAFKA_OPTS", format!("{JVM_OPTIONS} {options}"))
            .current_dir(self.scratch.path());
        command
    }

    /// Runs one of Kafka's tools by the name of its class; returns its output.
    pub fn tool(&self, class: &str, arguments: &[&str]) -> Result<String> {
        let mut command = self.command("-Xmx256m");
        command.arg(class).args(arguments);
        let (succeeded, text) = run("tool", &mut command, TOOL_TIMEOUT, self.scratch.path())?;
        ensure!(succeeded, "{class} {arguments:?}: {text}");
        Ok(text)
    }

    /// Runs a tool that connects to this broker.
    fn admin_tool(&self, class: &str, arguments: &[&str]) -> Result<String> {
        let server = self.address.to_string();
        let mut all_arguments = vec!["--bootstrap-server", &server];
        all_arguments.extend(arguments);
        self.tool(class, &all_arguments)
    }

    pub fn create_topic(&self, topic: &str, partitions: u32) -> Result<()> {
        wire::create_topic(self.address, topic, partitions)
    }

    /// Raises the number of a topic's partitions.
    pub fn set_partitions(&self, topic: &str, partitions: u32) -> Result<()> {
        let partitions = partitions.to_string();
        let arguments = ["--alter", "--topic", topic, "--partitions", &partitions];
        self.admin_tool("org.apache.kafka.tools.TopicCommand", &arguments)?;
        Ok(())
    }

    /// Writes records to a partition as one batch, and waits until the broker has them.
    pub fn produce_raw(&self, topic: &str, partition: i32, records: &[RawRecord]) -> Result<()> {
        wire::produce(self.address, topic, partition, records)
    }

    /// Writes `count` records in one transaction, whose marker takes another offset.
    pub fn produce_in_transaction(&self, topic: &str, count: u32) -> Result<()> {
        let arguments = format!(
            "--topic {topic} --num-records {count} --record-size 10 --throughput -1 \
             --transactional-id tests --transaction-duration-ms 600000 \
             --command-property bootstrap.servers={}",
            self.address
        );
        let arguments: Vec<&str> = arguments.split(' ').collect();
        self.tool("org.apache.kafka.tools.ProducerPerformance", &arguments)?;
        Ok(())
    }

    /// Starts a console producer with the additional arguments `more`.
    pub fn producer(&self, topic: &str, more: &[&str]) -> Result<Producer> {
        let mut command = self.command("-Xmx256m");
        command
            .arg("org.apache.kafka.tools.ConsoleProducer")
            .args(["--bootstrap-server", &self.address.to_string()])
            .args(["--topic", topic, "--reader-property", "parse.key=true"])
            .args(["--request-required-acks", "all"])
            .args(["--message-send-max-retries", "1000000", "--timeout", "20"])
            .args(more);

        let output = File::create(self.scratch.path().join("producer.log"))?;
        command
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output);

        let mut child = command.spawn().context("cannot start the producer")?;
        let records = BufWriter::new(child.stdin.take().context("it has a standard input")?);
        Ok(Producer { child, records })
    }

    /// Writes these records, keys and values, and waits until the broker has them.
    pub fn produce(
        &self,
        topic: &str,
        records: impl IntoIterator<Item = (String, String)>,
    ) -> Result<()> {
        let mut producer = self.producer(topic, &[])?;
        for (key, value) in records {
            producer.write(&key, &value)?;
        }
        producer.finish()
    }

    /// Returns the number of records in each partition of a topic.
    pub fn ends(&self, topic: &str) -> Result<BTreeMap<i32, i64>> {
        let text = self.admin_tool("org.apache.kafka.tools.GetOffsetShell", &["--topic", topic])?;
        let lines = text
            .lines()
            .filter_map(|line| line.strip_prefix(topic)?.strip_prefix(':')?.split_once(':'));
        lines
            .map(|(partition, end)| Ok((partition.parse()?, end.parse()?)))
            .collect()
    }

    /// Creates the user of the secure listener, or changes its password.
    pub fn set_password(&self, user: &str, password: &str) -> Result<()> {
        let secret = format!("SCRAM-SHA-256=[password={password}]");
        let mut arguments = vec!["--alter", "--add-config", &secret];
        arguments.extend(["--entity-type", "users", "--entity-name", user]);

        self.admin_tool("org.apache.kafka.tools.ConfigCommand", &arguments)?;
        Ok(())
    }

    /// Changes a user's read ACL. `change` is `--add` or `--remove`; `resource` is `--topic` or
    /// `--group`, and a name.
    pub fn change_permissions(&self, change: &str, user: &str, resource: [&str; 2]) -> Result<()> {
        let principal = format!("User:{user}");
        let mut arguments = vec![change, "--allow-principal", &principal];
        arguments.extend(["--operation", "Read"]);
        arguments.extend(resource);
        if change == "--remove" {
            arguments.push("--force");
        }

        self.admin_tool("org.apache.kafka.tools.AclCommand", &arguments)?;
        Ok(())
    }
}

/// Kafka's console producer.
pub struct Producer {
    child: Child,
    records: BufWriter<ChildStdin>,
}

impl Producer {
    pub fn write(&mut self, key: &str, value: &str) -> Result<()> {
        writeln!(self.records, "{key}\t{value}").context("the producer ended")
    }

    /// Returns once the broker has all records.
    pub fn finish(self) -> Result<()> {
        let Self { mut child, records } = self;
        drop(records.into_inner()?);
        let status = child.wait()?;
        ensure!(status.success(), "the producer failed: {status}");
        Ok(())
    }
}

/// The connector. Dropping it kills it.
pub struct Connector {
    pub address: SocketAddr,
    server: Server,
    command: Command,
    scratch: Scratch,
    logs: String,
}

impl Connector {
    /// Starts the connector. Each binding is a list of fields, such as `Topic=t FunctionName=f`.
    pub fn start(options: &[(&str, &str)], bindings: &[&str]) -> Result<Self> {
        let address = loopback(reserve_ports(1)?);
        let scratch = Scratch::new("connector")?;
        let mut command = Command::new(tools::connector_binary()?);
        command
            .env_clear()
            .env("SlimFaasKafka__Port", address.port().to_string())
            .envs(options.iter().copied());
        for (number, binding) in bindings.iter().enumerate() {
            for (name, value) in binding.split(' ').filter_map(|field| field.split_once('=')) {
                command.env(format!("SlimFaasKafka__Bindings__{number}__{name}"), value);
            }
        }

        let server = Server::start("connector", &mut command, address, scratch.path())?;
        Ok(Self {
            address,
            server,
            command,
            scratch,
            logs: String::new(),
        })
    }

    /// Kills the connector with SIGKILL and starts it again.
    pub fn restart(&mut self) -> Result<()> {
        self.server.signal(Signal::KILL)?;
        self.server.wait(STOP_TIMEOUT)?;
        self.logs += &self.server.output();
        self.server = Server::start(
            "connector",
            &mut self.command,
            self.address,
            self.scratch.path(),
        )?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> Result<std::process::ExitStatus> {
        self.server.terminate(STOP_TIMEOUT)
    }

    /// Returns the connector's log across all restarts.
    pub fn log(&self) -> String {
        self.logs.clone() + &self.server.output()
    }

    pub fn metric(&self, name: &str, labels: &[&str]) -> Result<u64> {
        metrics::sum(&http1::get(self.address, "/metrics")?.text(), name, labels)
    }

    /// Returns the connector's memory in KiB: `field` is `VmRSS` (current) or `VmHWM` (peak).
    pub fn memory(&self, field: &str) -> Result<u64> {
        self.server.memory_kib(field)
    }
}
