//! Measures the overhead of caller identity: `cargo xtask bench identity`. Connections run over
//! loopback and over a veth pair, as between pods of one node. Variants are interleaved, so that
//! background load affects all alike.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the environment, the clock and sockets directly"
)]
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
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
    /// Index of the variant to compare with.
    base: usize,
    client: Actor,
    server: Actor,
    address: String,
    /// A server for measuring how long the lookup of the caller takes.
    asked: Actor,
    connects: Vec<u64>,
    medians: Vec<u64>,
    rates: Vec<f64>,
    bytes: Vec<f64>,
    lookups: Vec<f64>,
}

impl Variant {
    fn new(
        name: &'static str,
        base: usize,
        path: NetworkPath<'_>,
        client: &TestPod,
        function: &TestPod,
    ) -> Result<Self> {
        let (mut client, mut server) = (client.actor(path.from)?, function.actor(path.to)?);
        let (ip, listen) = (path.ip, format!("{} {}:0", path.listen, path.ip));
        let address = format!("{ip}:{}", server.send(&listen)?);
        server.send("serve")?;
        let mut asked = function.actor(path.to)?;
        let other = format!("connect {ip}:{}", asked.send(&listen)?);
        client.send(&other)?;
        asked.send("accept")?;
        let empty = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (connects, medians, rates, bytes) = empty;
        Ok(Self {
            name,
            base,
            client,
            server,
            address,
            asked,
            connects,
            medians,
            rates,
            bytes,
            lookups: Vec::new(),
        })
    }

    fn measure(&mut self) -> Result<()> {
        let answer = self
            .client
            .send(&format!("measure {} {CONNECTS}", self.address))?;
        let mut times: Vec<u64> = answer
            .split(' ')
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        self.rates
            .push(CONNECTS as f64 * 1e9 / times.iter().sum::<u64>() as f64);
        times.sort_unstable();
        self.medians.push(times[times.len() / 2]);
        self.connects.extend(times);
        self.bytes.push(
            self.client
                .send(&format!("pump {} {PUMP_MILLIS}", self.address))?
                .parse()?,
        );
        self.lookups
            .push(self.asked.send(&format!("question {LOOKUPS}"))?.parse()?);
        Ok(())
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

fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(|one, other| one.partial_cmp(other).expect("numbers"));
    sorted[sorted.len() / 2]
}

fn main() -> Result<()> {
    let mut arguments = std::env::args()
        .skip_while(|argument| argument != by_address::ARGUMENT)
        .skip(1);
    if let Some(pods) = arguments.next() {
        return by_address::measure(pods.parse()?);
    }
    measure_kernel();
    by_address::report()
}

fn measure_kernel() {
    with_fixture("bench", |fixture| {
        let (one, two) = (fixture.network("one")?, fixture.network("two")?);
        one.connect("sfbench", &["10.77.0.1/24"], &two, &["10.77.0.2/24"])?;
        let mut variants = variants(fixture, &one, &two)?;
        let nodes = &variants.0;
        for _ in 0..ROUNDS {
            variants.1.iter_mut().try_for_each(Variant::measure)?;
        }
        let tagged: u64 = nodes[1].kernel.counters()?.counted.values().sum();
        report(&mut variants.1);
        println!("\ntags written and verified: {tagged}");
        Ok(())
    });
}

/// Creates the variants. Returns their nodes too, since dropping those detaches the eBPF programs.
fn variants(fixture: &Fixture, one: &Network, two: &Network) -> Result<(Vec<Node>, Vec<Variant>)> {
    let loopback = NetworkPath {
        from: one,
        to: one,
        ip: "127.0.0.1",
        listen: "listen",
    };
    let veth = NetworkPath {
        from: one,
        to: two,
        ip: "10.77.0.2",
        listen: "listen",
    };
    let [plain, plain_veth] = [loopback, veth].map(|path| NetworkPath {
        listen: "listen-plainly",
        ..path
    });
    let mut bare = fixture.bare_node("bare", None)?;
    let mut node = fixture.node("node")?;
    node.know(WEB, SHOP, IdentityFlags(0))?;
    let (bare_client, bare_server) = (bare.pod("client", WEB)?, bare.pod("server", FUNCTION)?);
    let unknown = node.unknown_pod("unknown")?;
    let web = node.pod("web", WEB)?;
    let open = node.pod("open", FUNCTION)?;
    let guarded = node.pod("guarded", FUNCTION)?;
    let all = vec![
        // Without an agent: `getsockopt` fails, and the gateway identifies the caller by address.
        Variant::new("nothing attached", 0, loopback, &bare_client, &bare_server)?,
        Variant::new("attached, untagged", 0, loopback, &unknown, &open)?,
        // Most connections of a node: the target is no gateway and has no guard.
        Variant::new("tagged", 0, plain, &web, &open)?,
        Variant::new("tagged, to a guarded function", 0, plain, &web, &guarded)?,
        Variant::new("tagged, to a gateway", 0, loopback, &web, &open)?,
        // As between gateways, whose connections are few and long-lived.
        Variant::new(
            "tagged, to a gateway's guarded port",
            0,
            loopback,
            &web,
            &guarded,
        )?,
        // Repeats the baseline, to show the noise.
        Variant::new("nothing, again", 0, loopback, &bare_client, &bare_server)?,
        Variant::new(
            "pod to pod, nothing attached",
            7,
            veth,
            &bare_client,
            &bare_server,
        )?,
        Variant::new(
            "pod to pod, tagged, to a guarded function",
            7,
            plain_veth,
            &web,
            &guarded,
        )?,
        Variant::new("pod to pod, tagged, to a gateway", 7, veth, &web, &open)?,
    ];
    node.guard(&guarded, GuardFlags(0))?;
    Ok((vec![bare, node], all))
}

fn report(variants: &mut [Variant]) {
    println!(
        "{ROUNDS} rounds of {CONNECTS} connects and {PUMP_MILLIS} ms of sending, interleaved; medians of rounds\n"
    );
    println!("| | connects/s | p50 | p99 | p50 over baseline, by rounds | throughput | lookup |");
    println!("|---|---|---|---|---|---|---|");
    let bases: Vec<_> = variants
        .iter()
        .map(|variant| (variant.medians.clone(), variant.bytes.clone()))
        .collect();
    for variant in variants {
        let (base, base_bytes) = &bases[variant.base];
        variant.connects.sort_unstable();
        let at = |percent: usize| {
            variant.connects[(variant.connects.len() - 1) * percent / 100] as f64 / 1000.0
        };
        let ratios: Vec<f64> = variant
            .medians
            .iter()
            .zip(base)
            .map(|(one, base)| *one as f64 / *base as f64)
            .collect();
        let sent: Vec<f64> = variant
            .bytes
            .iter()
            .zip(base_bytes)
            .map(|(one, base)| one / base)
            .collect();
        println!(
            "| {} | {:.0} | {:.1} µs | {:.1} µs | {:+.1} % | {:.2} GB/s ({:+.1} %) | {:.0} ns |",
            variant.name,
            median(&variant.rates),
            at(50),
            at(99),
            (median(&ratios) - 1.0) * 100.0,
            median(&variant.bytes) / 1e9,
            (median(&sent) - 1.0) * 100.0,
            median(&variant.lookups),
        );
    }
}
