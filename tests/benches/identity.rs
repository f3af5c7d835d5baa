//! Measures the overhead of caller identity: `cargo xtask bench identity`. Connections run over
//! loopback and over a veth pair, as between pods of one node. Variants are interleaved, so that
//! background load affects all alike.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the environment, the clock and sockets directly"
)]
#![expect(dead_code, reason = "the kernel suite uses more of the shared modules")]

#[path = "../tests/kernel/actor.rs"]
mod actor;
#[path = "identity/by_address.rs"]
mod by_address;
#[path = "../tests/kernel/fixture.rs"]
mod fixture;
#[path = "../tests/kernel/network.rs"]
mod network;

use actor::Actor;
use anyhow::Result;
use fixture::{FUNCTION, Fixture, Node, SHOP, TestPod, with_fixture};
use network::Network;
use slimfaas_ebpf::contract::{GuardFlags, Identity, IdentityFlags};

const WEB: Identity = Identity(600);
const ROUNDS: usize = 40;
const CONNECTS: usize = 2000;
const PUMP_MILLIS: u64 = 150;
const LOOKUPS: u32 = 20_000;

/// One kind of connection and its measurements.
struct Variant {
    name: &'static str,
    client: Actor,
    server: Actor,
    address: String,
    /// A server for measuring how long the lookup of the caller takes.
    lookup_server: Actor,
    /// Durations of the connects of all rounds.
    connect_nanos: Vec<u64>,
    rounds: Vec<Round>,
}

/// Variants on one network path. The first is the baseline of the others.
type Group = Vec<Variant>;

struct Round {
    median_connect_nanos: f64,
    connects_per_second: f64,
    bytes_per_second: f64,
    lookup_nanos: f64,
}

impl Variant {
    /// Starts a client and two servers: one accepts the timed connections, and the other keeps a
    /// single connection for timing lookups of the caller.
    fn new(
        name: &'static str,
        path: NetworkPath<'_>,
        client_pod: &TestPod,
        server_pod: &TestPod,
    ) -> Result<Self> {
        let mut client = client_pod.actor(path.from)?;
        let mut server = server_pod.actor(path.to)?;
        let address = path.listen(&mut server)?;
        server.send("serve")?;

        let mut lookup_server = server_pod.actor(path.to)?;
        let lookup_address = path.listen(&mut lookup_server)?;
        client.send(&format!("connect {lookup_address}"))?;
        lookup_server.send("accept")?;

        Ok(Self {
            name,
            client,
            server,
            address,
            lookup_server,
            connect_nanos: Vec::new(),
            rounds: Vec::new(),
        })
    }

    fn measure(&mut self) -> Result<()> {
        let address = &self.address;
        let connects = self.client.send(&format!("measure {address} {CONNECTS}"))?;
        let nanos: Vec<u64> = connects
            .split(' ')
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let throughput = self.client.send(&format!("pump {address} {PUMP_MILLIS}"))?;
        let lookup = self.lookup_server.send(&format!("question {LOOKUPS}"))?;

        self.rounds.push(Round {
            median_connect_nanos: median(&nanos) as f64,
            connects_per_second: CONNECTS as f64 * 1e9 / nanos.iter().sum::<u64>() as f64,
            bytes_per_second: throughput.parse()?,
            lookup_nanos: lookup.parse()?,
        });
        self.connect_nanos.extend(nanos);
        Ok(())
    }

    fn connect_micros(&self, percentile: usize) -> f64 {
        let mut nanos = self.connect_nanos.clone();
        nanos.sort_unstable();
        nanos[(nanos.len() - 1) * percentile / 100] as f64 / 1000.0
    }

    fn median(&self, value: fn(&Round) -> f64) -> f64 {
        median(&self.rounds.iter().map(value).collect::<Vec<_>>())
    }

    /// Compares each round with the same round of `baseline`, and returns the median difference.
    fn percent_over(&self, baseline: &Self, value: fn(&Round) -> f64) -> f64 {
        let ratios: Vec<f64> = std::iter::zip(&self.rounds, &baseline.rounds)
            .map(|(round, base)| value(round) / value(base))
            .collect();
        (median(&ratios) - 1.0) * 100.0
    }

    fn print_row(&self, baseline: &Self) {
        println!(
            "| {} | {:.0} | {:.1} µs | {:.1} µs | {:+.1} % | {:.2} GB/s ({:+.1} %) | {:.0} ns |",
            self.name,
            self.median(|round| round.connects_per_second),
            self.connect_micros(50),
            self.connect_micros(99),
            self.percent_over(baseline, |round| round.median_connect_nanos),
            self.median(|round| round.bytes_per_second) / 1e9,
            self.percent_over(baseline, |round| round.bytes_per_second),
            self.median(|round| round.lookup_nanos)
        );
    }
}

/// The network path of a measured connection.
#[derive(Clone, Copy)]
struct NetworkPath<'a> {
    from: &'a Network,
    to: &'a Network,
    /// IP address of the server in `to`.
    ip: &'static str,
    /// Actor command that opens the listener, with or without recording tags as a gateway does.
    listen: &'static str,
}

impl<'a> NetworkPath<'a> {
    fn new(from: &'a Network, to: &'a Network, ip: &'static str) -> Self {
        Self {
            from,
            to,
            ip,
            listen: "listen",
        }
    }

    /// The same path to a server that is not a gateway.
    fn without_gateway(self) -> Self {
        Self {
            listen: "listen-plainly",
            ..self
        }
    }

    /// Has `server` listen, and returns its address.
    fn listen(&self, server: &mut Actor) -> Result<String> {
        let port = server.send(&format!("{} {}:0", self.listen, self.ip))?;
        Ok(format!("{}:{port}", self.ip))
    }
}

/// The variants and their nodes. Dropping a node detaches its eBPF programs.
struct Testbed {
    bare: Node,
    node: Node,
    groups: [Group; 2],
}

fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(|one, other| one.partial_cmp(other).expect("numbers"));
    sorted[sorted.len() / 2]
}

fn main() -> Result<()> {
    let mut arguments = std::env::args()
        .skip_while(|argument| argument != by_address::SUBCOMMAND)
        .skip(1);
    if let Some(pods) = arguments.next() {
        return by_address::measure(pods.parse()?);
    }

    measure_kernel();
    by_address::report()
}

fn measure_kernel() {
    with_fixture("bench", |fixture| {
        let one = fixture.network("one")?;
        let two = fixture.network("two")?;
        one.connect("sfbench", &["10.77.0.1/24"], &two, &["10.77.0.2/24"])?;
        let mut testbed = testbed(fixture, &one, &two)?;

        for _ in 0..ROUNDS {
            for variant in testbed.groups.iter_mut().flatten() {
                variant.measure()?;
            }
        }

        let tagged: u64 = testbed.node.kernel.counters()?.counted.values().sum();
        report(&testbed.groups);
        println!("\ntags written and verified: {tagged}");
        Ok(())
    });
}

/// Creates a node with the eBPF programs and one without, and the variants to compare on loopback
/// and between two networks.
fn testbed(fixture: &Fixture, one: &Network, two: &Network) -> Result<Testbed> {
    let mut bare = fixture.bare_node("bare", None)?;
    let mut node = fixture.node("node")?;
    node.know(WEB, SHOP, IdentityFlags(0))?;

    let pods = BenchPods {
        bare_client: bare.pod("client", WEB)?,
        bare_server: bare.pod("server", FUNCTION)?,
        untagged: node.unknown_pod("unknown")?,
        tagged: node.pod("web", WEB)?,
        unguarded: node.pod("open", FUNCTION)?,
        guarded: node.pod("guarded", FUNCTION)?,
    };
    let groups = [
        pods.loopback_variants(NetworkPath::new(one, one, "127.0.0.1"))?,
        pods.veth_variants(NetworkPath::new(one, two, "10.77.0.2"))?,
    ];

    // Pods start with `GuardFlags::OPEN`; clearing it enforces the guard.
    node.guard(&pods.guarded, GuardFlags(0))?;
    Ok(Testbed { bare, node, groups })
}

struct BenchPods {
    // On the node without eBPF programs.
    bare_client: TestPod,
    bare_server: TestPod,

    // Clients on the node with eBPF programs.
    untagged: TestPod,
    tagged: TestPod,

    // Servers on the node with eBPF programs.
    unguarded: TestPod,
    guarded: TestPod,
}

impl BenchPods {
    /// Starts the variants whose client and server share a network namespace.
    fn loopback_variants(&self, path: NetworkPath<'_>) -> Result<Group> {
        Ok(vec![
            // Without an agent: `getsockopt` fails, and the gateway identifies the caller by
            // address.
            Variant::new(
                "nothing attached",
                path,
                &self.bare_client,
                &self.bare_server,
            )?,
            Variant::new("attached, untagged", path, &self.untagged, &self.unguarded)?,
            // Most connections of a node: the target is no gateway and has no guard.
            Variant::new(
                "tagged",
                path.without_gateway(),
                &self.tagged,
                &self.unguarded,
            )?,
            Variant::new(
                "tagged, to a guarded function",
                path.without_gateway(),
                &self.tagged,
                &self.guarded,
            )?,
            Variant::new("tagged, to a gateway", path, &self.tagged, &self.unguarded)?,
            // As between gateways, whose connections are few and long-lived.
            Variant::new(
                "tagged, to a gateway's guarded port",
                path,
                &self.tagged,
                &self.guarded,
            )?,
            // Repeats the baseline, to show the noise.
            Variant::new("nothing, again", path, &self.bare_client, &self.bare_server)?,
        ])
    }

    /// Starts the variants whose connections cross a veth pair.
    fn veth_variants(&self, veth: NetworkPath<'_>) -> Result<Group> {
        Ok(vec![
            Variant::new(
                "pod to pod, nothing attached",
                veth,
                &self.bare_client,
                &self.bare_server,
            )?,
            Variant::new(
                "pod to pod, tagged, to a guarded function",
                veth.without_gateway(),
                &self.tagged,
                &self.guarded,
            )?,
            Variant::new(
                "pod to pod, tagged, to a gateway",
                veth,
                &self.tagged,
                &self.unguarded,
            )?,
        ])
    }
}

fn report(groups: &[Group]) {
    println!(
        "{ROUNDS} rounds of {CONNECTS} connects and {PUMP_MILLIS} ms of sending, interleaved; \
         medians of rounds\n"
    );
    println!("| | connects/s | p50 | p99 | p50 over baseline, by rounds | throughput | lookup |");
    println!("|---|---|---|---|---|---|---|");

    for group in groups {
        for variant in group {
            variant.print_row(&group[0]);
        }
    }
}
