//! A pod with raw sockets cannot forge an identity.

use anyhow::Result;
use slimfaas_ebpf::contract::{Counter, GuardFlags, Identity, IdentityFlags, Verdict};
use slimfaas_ebpf::tag::Tag;
use slimfaas_tests::hostile::forge::to_hex;

use super::actor::Actor;
use super::fixture::{Fixture, KEY, OTHER_KEY, SHOP, with_fixture};
use super::network::Network;

const WEB: Identity = Identity(300);
const SERVER: Identity = Identity(301);
const ISN: u32 = 0x0A0B_0C0D;

struct ForgerySetup {
    _network: Network,
    server: Actor,
    node: super::fixture::Node,
    pod: super::fixture::TestPod,
    attacker: Actor,
    port: u16,
    next_port: u16,
}

/// The attacker is outside all nodes, so no program tags its packets.
fn setup(fixture: &Fixture) -> Result<ForgerySetup> {
    let network = fixture.network("n")?;
    let mut node = fixture.node("node")?;
    node.know(WEB, SHOP, IdentityFlags(0))?;
    let pod = node.pod("server", SERVER)?;
    let mut server = pod.actor(&network)?;
    let port = server.send("listen 127.0.0.1:0")?.parse()?;
    // The attacker's kernel does not know these connections and would reset them.
    network
        .rules("table inet raw { chain out { type filter hook output priority 0; tcp flags & rst == rst drop; }\n}")?;
    let elsewhere = fixture.bare_node("elsewhere", None)?;
    let attacker = Actor::start(&network.name, &elsewhere.system())?;
    Ok(ForgerySetup {
        _network: network,
        server,
        node,
        pod,
        attacker,
        port,
        next_port: 50_000,
    })
}

impl ForgerySetup {
    /// Sends a SYN with this TCP option. Returns `answered` or `ignored`.
    fn forge(&mut self, isn: u32, option: &[u8]) -> Result<String> {
        self.next_port += 1;
        let option = if option.is_empty() {
            "-".to_owned()
        } else {
            to_hex(option)
        };
        self.attacker.send(&format!(
            "forge 127.0.0.1:{} 127.0.0.1:{} {isn} {option}",
            self.next_port, self.port
        ))
    }

    #[track_caller]
    fn check(&mut self, isn: u32, option: &[u8], identity: Identity, verdict: Verdict) {
        assert_eq!(self.forge(isn, option).expect("an answer"), "answered");
        let caller = self.server.accept().expect("a caller");
        assert_eq!(
            (caller.identity, caller.verdict),
            (identity.0, verdict.as_u32()),
            "{caller:?}"
        );
    }
}

#[test]
fn rejects_tags_with_invalid_signatures() {
    with_fixture("rejects_tags_with_invalid_signatures", |fixture| {
        let mut setup = setup(fixture)?;
        let good = Tag::sign(WEB, ISN, KEY).encode();
        setup.check(ISN, &[], Identity::NONE, Verdict::Untagged);
        // Control: a handcrafted connection with a valid tag is accepted.
        setup.check(ISN, &good, WEB, Verdict::Known);
        let mut flipped = good;
        flipped[15] ^= 1;
        setup.check(ISN, &flipped, WEB, Verdict::Forged);
        let mut renamed = good;
        renamed[7] ^= 1;
        setup.check(ISN, &renamed, Identity(WEB.0 ^ 1), Verdict::Forged);
        setup.check(
            ISN,
            &Tag::sign(WEB, ISN, OTHER_KEY).encode(),
            WEB,
            Verdict::Forged,
        );
        // Replayed under another initial sequence number.
        setup.check(ISN + 1, &good, WEB, Verdict::Forged);
        // A valid signature for "no identity".
        setup.check(
            ISN,
            &Tag::sign(Identity::NONE, ISN, KEY).encode(),
            Identity::NONE,
            Verdict::Forged,
        );
        assert_eq!(
            setup.node.kernel.counters()?.counted[&Counter::TagForged],
            5
        );
        Ok(())
    });
}

#[test]
fn rejects_malformed_tag_options() {
    with_fixture("rejects_malformed_tag_options", |fixture| {
        let mut setup = setup(fixture)?;
        let good = Tag::sign(WEB, ISN, KEY).encode();
        // Too short, too long, another experiment ID, and after the end of the option list.
        let short = [&[254, 12], &good[2..12]].concat();
        let long = [&[254, 20], &good[2..], &[0; 4]].concat();
        let mut other = good;
        other[3] ^= 1;
        setup.check(ISN, &short, Identity::NONE, Verdict::Forged);
        setup.check(ISN, &long, Identity::NONE, Verdict::Forged);
        setup.check(ISN, &other, Identity::NONE, Verdict::Untagged);
        setup.check(
            ISN,
            &[&[0][..], &good].concat(),
            Identity::NONE,
            Verdict::Untagged,
        );
        // The first of two tags counts.
        let strange = Tag::sign(SERVER, ISN, OTHER_KEY).encode();
        setup.check(
            ISN,
            &[&strange[..], &good].concat(),
            SERVER,
            Verdict::Forged,
        );
        setup.check(ISN, &[&good[..], &strange].concat(), WEB, Verdict::Known);
        Ok(())
    });
}

/// The guard parses packets separately, and must reach the same verdicts.
#[test]
fn the_guard_drops_forgeries() {
    with_fixture("the_guard_drops_forgeries", |fixture| {
        let mut setup = setup(fixture)?;
        let pod = setup.node.unknown_pod("server")?;
        assert_eq!(pod.id, setup.pod.id);
        setup.node.guard(&pod, GuardFlags(0))?;
        let good = Tag::sign(WEB, ISN, KEY).encode();
        let strange = Tag::sign(WEB, ISN, OTHER_KEY).encode();
        let short = [&[254, 12], &good[2..12]].concat();
        let mut other = good;
        other[3] ^= 1;
        for (isn, option, expected) in [
            (ISN, &good[..], "answered"),
            (ISN + 1, &good, "ignored"),
            (ISN, &strange, "ignored"),
            (ISN, &short, "ignored"),
            (ISN, &other, "ignored"),
            (ISN, &[], "ignored"),
            (ISN, &[&[0][..], &good].concat(), "ignored"),
            (ISN, &[&[1, 1, 1][..], &good].concat(), "answered"),
            (ISN, &[&strange[..], &good].concat(), "ignored"),
            (ISN, &[&good[..], &strange].concat(), "answered"),
        ] {
            assert_eq!(setup.forge(isn, option)?, expected, "{isn} {option:?}");
        }
        Ok(())
    });
}
