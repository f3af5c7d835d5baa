//! Connections that bypass the gateway and go to a guarded pod.

use std::time::Duration;

use anyhow::Result;
use slimfaas_ebpf::contract::{
    GuardFlags, Identity, IdentityFlags, NameDigest, PortFlags, PortKey, RuleFlags, RuleKey,
};
use slimfaas_ebpf::policy::GuardOutcome;

use super::actor::Actor;
use super::fixture::{
    BANK, FUNCTION, Fixture, Node, OTHER_KEY, SHOP, TestPod, installation_of, name_of, only,
    with_fixture,
};
use super::network::Network;

const GATEWAY: Identity = Identity(200);
const WEB: Identity = Identity(201);
const THIEF: Identity = Identity(202);
const UNTRUSTED: Identity = Identity(203);
const TRACKER: Identity = Identity(204);
const OTHER_GATEWAY: Identity = Identity(205);

/// The node of a function, which knows all identities, and the node of its callers.
struct GuardSetup {
    network: Network,
    callers: Node,
    functions: Node,
    pod: TestPod,
    function: Actor,
    port: u16,
}

fn setup(fixture: &Fixture, bind: &str, flags: GuardFlags) -> Result<GuardSetup> {
    let network = fixture.network("n")?;
    let (callers, mut functions) = (fixture.node("callers")?, fixture.node("functions")?);
    for (identity, namespace, flags) in [
        (GATEWAY, BANK, IdentityFlags::GATEWAY),
        (OTHER_GATEWAY, BANK, IdentityFlags::GATEWAY),
        (WEB, SHOP, IdentityFlags(0)),
        (THIEF, BANK, IdentityFlags(0)),
        (UNTRUSTED, SHOP, IdentityFlags::UNTRUSTED),
        (TRACKER, SHOP, IdentityFlags(0)),
        (FUNCTION, SHOP, IdentityFlags(0)),
    ] {
        functions.know(identity, namespace, flags)?;
    }
    let pod = functions.pod("function", FUNCTION)?;
    let mut function = pod.actor(&network)?;
    let port = function.send(&format!("listen {bind}:0"))?.parse()?;
    functions.guard(&pod, flags)?;
    let mut setup = GuardSetup {
        network,
        callers,
        functions,
        pod,
        function,
        port,
    };
    setup.set_rule(name_of(TRACKER), RuleFlags::EXCLUDED)?;
    setup.set_rule(installation_of(GATEWAY), RuleFlags::GATEWAY)?;
    Ok(setup)
}

impl GuardSetup {
    fn set_rule(&mut self, caller: NameDigest, flags: RuleFlags) -> Result<()> {
        self.functions.change(|state| {
            _ = state.rules.insert(
                RuleKey {
                    pod: self.pod.id,
                    caller,
                },
                flags,
            )
        })
    }

    fn set_port(&mut self, flags: PortFlags) -> Result<()> {
        self.functions.change(|state| {
            _ = state
                .ports
                .insert(PortKey::new(self.pod.id, self.port), flags)
        })
    }

    fn caller(&mut self, identity: Option<Identity>) -> Result<Actor> {
        match identity {
            Some(Identity::NODE) => Actor::start(&self.network.name, &self.callers.system()),
            Some(identity) => self
                .callers
                .pod(&format!("p{}", identity.0), identity)?
                .actor(&self.network),
            None => self.callers.unknown_pod("unknown")?.actor(&self.network),
        }
    }

    /// Checks the outcome of a connection from a pod with this identity, and that it is counted and
    /// recorded.
    fn check(
        &mut self,
        identity: Option<Identity>,
        host: &str,
        outcome: GuardOutcome,
    ) -> Result<()> {
        let mut caller = self.caller(identity)?;
        let before = self.functions.kernel.counters()?.outcomes[&outcome];
        let expected = if outcome.allows() {
            "connected"
        } else {
            "ignored"
        };
        let answer = caller.send(&format!("connect {host}:{}", self.port))?;
        assert_eq!(answer, expected, "{identity:?} {host} {outcome:?}");
        let counted = self.functions.kernel.counters()?.outcomes[&outcome] - before;
        // A dropped SYN is retransmitted until the caller times out.
        assert!(
            counted == 1 || !outcome.allows() && counted > 1,
            "{identity:?} {host} {outcome:?} {counted}"
        );
        if outcome.allows() {
            self.function.send("accept")?;
        } else if outcome != GuardOutcome::Unclassified {
            let caller = identity
                .filter(|_| outcome != GuardOutcome::Forged)
                .unwrap_or(Identity::NONE);
            let expected = (FUNCTION, caller, self.port, outcome);
            let denials = self.functions.kernel.denials()?;
            let denial = denials.iter().find(|denial| {
                (denial.function, denial.caller, denial.port, denial.outcome) == expected
            });
            let source = denial
                .filter(|denial| denial.count >= counted)
                .map(|denial| denial.source.to_string());
            assert_eq!(
                source.as_deref(),
                Some(host.trim_matches(['[', ']'])),
                "{expected:?} in {denials:?}"
            );
        }
        Ok(())
    }
}

#[test]
fn admits_only_authorized_callers() {
    with_fixture("admits_only_authorized_callers", |fixture| {
        let mut setup = setup(fixture, "[::]", GuardFlags(0))?;
        for host in ["127.0.0.1", "[::1]"] {
            for (identity, outcome) in [
                (Some(GATEWAY), GuardOutcome::Gateway),
                (Some(WEB), GuardOutcome::Neighbour),
                (Some(Identity::NODE), GuardOutcome::Node),
                (None, GuardOutcome::Untagged),
                (Some(Identity(999)), GuardOutcome::Foreign),
                (Some(OTHER_GATEWAY), GuardOutcome::OtherNamespace),
                (Some(UNTRUSTED), GuardOutcome::Untrusted),
                (Some(TRACKER), GuardOutcome::Excluded),
            ] {
                setup.check(identity, host, outcome)?;
            }
            setup.callers.change(|state| state.keys = only(OTHER_KEY))?;
            setup.check(Some(GATEWAY), host, GuardOutcome::Forged)?;
            setup
                .callers
                .change(|state| state.keys = only(super::fixture::KEY))?;
        }
        Ok(())
    });
}

#[test]
fn the_peer_port_is_for_the_same_installation() {
    with_fixture("the_peer_port_is_for_the_same_installation", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags::OPEN)?;
        setup.set_port(PortFlags::PEER)?;
        setup.check(Some(GATEWAY), "127.0.0.1", GuardOutcome::NotAPeer)?;
        setup.set_rule(installation_of(GATEWAY), RuleFlags::PEER)?;
        setup.check(Some(GATEWAY), "127.0.0.1", GuardOutcome::Gateway)?;
        setup.check(Some(WEB), "127.0.0.1", GuardOutcome::NotAPeer)?;
        setup.check(Some(Identity::NODE), "127.0.0.1", GuardOutcome::NotAPeer)?;
        setup.check(None, "127.0.0.1", GuardOutcome::Untagged)
    });
}

/// `SlimFaas/DirectAccess: Guarded` keeps even pods of the same namespace from bypassing the
/// gateway.
#[test]
fn a_guarded_function_is_for_gateways_and_probes() {
    with_fixture("a_guarded_function_is_for_gateways_and_probes", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags::GATEWAYS_ONLY)?;
        setup.check(Some(GATEWAY), "127.0.0.1", GuardOutcome::Gateway)?;
        setup.check(Some(Identity::NODE), "127.0.0.1", GuardOutcome::Node)?;
        setup.check(Some(WEB), "127.0.0.1", GuardOutcome::NotAGateway)?;
        setup.check(Some(Identity(999)), "127.0.0.1", GuardOutcome::Foreign)?;
        setup.check(None, "127.0.0.1", GuardOutcome::Untagged)
    });
}

#[test]
fn guards_all_ports_except_for_exemptions() {
    with_fixture("guards_all_ports_except_for_exemptions", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags(0))?;
        setup.set_rule(BANK, RuleFlags::MONITOR)?;
        setup.set_port(PortFlags::SCRAPE)?;
        setup.check(Some(THIEF), "127.0.0.1", GuardOutcome::Monitor)?;
        setup.set_port(PortFlags::OPEN)?;
        let mut unknown = setup.caller(None)?;
        assert_eq!(
            unknown.send(&format!("connect 127.0.0.1:{}", setup.port))?,
            "connected"
        );
        setup.port = setup
            .function
            .send("listen-multipath 127.0.0.1:9000")?
            .parse()?;
        setup.check(Some(THIEF), "127.0.0.1", GuardOutcome::OtherNamespace)?;
        setup.set_rule(name_of(THIEF), RuleFlags::ALLOWED)?;
        setup.check(Some(THIEF), "127.0.0.1", GuardOutcome::Allowed)?;
        let mut other = setup.functions.pod("other", WEB)?.actor(&setup.network)?;
        other.send("listen 127.0.0.2:9000")?;
        assert_eq!(unknown.send("connect 127.0.0.2:9000")?, "connected");
        Ok(())
    });
}

#[test]
fn admits_the_same_pod_but_not_its_replicas() {
    with_fixture("admits_the_same_pod_but_not_its_replicas", |fixture| {
        let mut setup = setup(fixture, "[::]", GuardFlags::GATEWAYS_ONLY)?;
        let elsewhere = fixture.network("e")?;
        setup
            .network
            .connect("v", &["10.91.0.1/24"], &elsewhere, &["10.91.0.2/24"])?;
        let mut sidecar = setup.pod.actor(&setup.network)?;
        for host in ["127.0.0.1", "[::1]", "10.91.0.1"] {
            assert_eq!(
                sidecar.send(&format!("connect {host}:{}", setup.port))?,
                "connected",
                "{host}"
            );
        }
        let mut replica = setup
            .functions
            .pod("replica", FUNCTION)?
            .actor(&elsewhere)?;
        assert_eq!(
            replica.send(&format!("connect 10.91.0.1:{}", setup.port))?,
            "ignored"
        );
        Ok(())
    });
}

#[test]
fn holds_unclassified_pods_until_the_deadline() {
    with_fixture("holds_unclassified_pods_until_the_deadline", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags::OPEN)?;
        setup
            .functions
            .kernel
            .hold_unclassified(Duration::from_secs(3600))?;
        let mut unknown = setup.caller(None)?;
        assert_eq!(
            unknown.send(&format!("connect 127.0.0.1:{}", setup.port))?,
            "connected"
        );
        setup.function = setup.functions.unknown_pod("new")?.actor(&setup.network)?;
        setup.port = setup.function.send("listen 127.0.0.1:9000")?.parse()?;
        setup.check(None, "127.0.0.1", GuardOutcome::Unclassified)?;
        setup.check(Some(Identity::NODE), "127.0.0.1", GuardOutcome::Node)?;
        setup.functions.kernel.hold_unclassified(Duration::ZERO)?;
        assert_eq!(unknown.send("connect 127.0.0.1:9000")?, "connected");
        Ok(())
    });
}

#[test]
fn a_syn_cookie_does_not_bypass_the_guard() {
    with_fixture("a_syn_cookie_does_not_bypass_the_guard", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags::OPEN)?;
        let connect = format!("connect 127.0.0.1:{}", setup.port);
        setup.network.sysctl("net.ipv4.tcp_syncookies=2")?;
        // The thief gets a valid cookie while the pod is open, but its ACK is lost.
        let only_syns = "table inet t { chain in { type filter hook input priority 0; tcp flags & syn == 0 drop; }\n}";
        setup.network.rules(only_syns)?;
        let (mut thief, mut web) = (setup.caller(Some(THIEF))?, setup.caller(Some(WEB))?);
        assert_eq!(thief.send(&connect)?, "connected");
        setup.functions.guard(&setup.pod, GuardFlags(0))?;
        setup.network.rules("flush ruleset")?;
        // The FIN carries the cookie, and would put a closed connection first in the accept queue.
        thief.send("close")?;
        assert_eq!(web.send(&connect)?, "connected");
        setup.function.accept()?;
        web.begin("exchange")?;
        assert_eq!(setup.function.send("echo")?, "echoed");
        assert_eq!(web.read()?, "exchanged");
        Ok(())
    });
}

/// Revoking access rejects new connections; established ones continue.
#[test]
fn revocation_rejects_only_new_connections() {
    with_fixture("revocation_rejects_only_new_connections", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags(0))?;
        let mut web = setup.caller(Some(WEB))?;
        let address = format!("127.0.0.1:{}", setup.port);
        assert_eq!(web.send(&format!("connect {address}"))?, "connected");
        setup.function.accept()?;
        setup.functions.know(WEB, SHOP, IdentityFlags::UNTRUSTED)?;
        assert_eq!(web.send(&format!("connect {address}"))?, "ignored");
        setup.functions.know(WEB, SHOP, IdentityFlags(0))?;
        assert_eq!(web.send(&format!("connect {address}"))?, "connected");
        // Another exchange on the first connection: the last one opened is not accepted yet.
        setup.functions.know(WEB, SHOP, IdentityFlags::UNTRUSTED)?;
        setup.function.accept()?;
        web.begin("exchange")?;
        assert_eq!(setup.function.send("echo")?, "echoed");
        assert_eq!(web.read()?, "exchanged");
        Ok(())
    });
}
