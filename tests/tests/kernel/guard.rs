//! Connections that bypass the gateway and go to a guarded port.

use anyhow::Result;
use slimfaas_ebpf::contract::{ExclusionKey, GuardFlags, Identity, IdentityFlags};
use slimfaas_ebpf::policy::GuardOutcome;

use super::actor::Actor;
use super::fixture::{BANK, FUNCTION, Fixture, Node, OTHER_KEY, SHOP, only, with_fixture};
use super::network::Network;

const GATEWAY: Identity = Identity(200);
const WEB: Identity = Identity(201);
const THIEF: Identity = Identity(202);
const UNTRUSTED: Identity = Identity(203);
const TRACKER: Identity = Identity(204);
const AGENT: Identity = Identity(205);

/// The node of a function, which knows all identities, and the node of its callers.
struct GuardSetup {
    network: Network,
    callers: Node,
    functions: Node,
    function: Actor,
    port: u16,
}

fn setup(fixture: &Fixture, bind: &str, flags: GuardFlags) -> Result<GuardSetup> {
    let network = fixture.network("n")?;
    let (callers, mut functions) = (fixture.node("callers")?, fixture.node("functions")?);
    for (identity, namespace, flags) in [
        (GATEWAY, BANK, IdentityFlags::GATEWAY),
        (AGENT, BANK, IdentityFlags::AGENT),
        (WEB, SHOP, IdentityFlags(0)),
        (THIEF, BANK, IdentityFlags(0)),
        (UNTRUSTED, SHOP, IdentityFlags::UNTRUSTED),
        (TRACKER, SHOP, IdentityFlags(0)),
        (FUNCTION, SHOP, IdentityFlags(0)),
    ] {
        functions.know(identity, namespace, flags)?;
    }
    functions.change(|state| _ = state.exclusions.insert(ExclusionKey { function: FUNCTION, caller: TRACKER }))?;
    let pod = functions.pod("function", FUNCTION)?;
    let mut function = pod.actor(&network)?;
    let port = function.send(&format!("listen {bind}:0"))?.parse()?;
    functions.guard(&pod, port, SHOP, flags)?;
    Ok(GuardSetup { network, callers, functions, function, port })
}

impl GuardSetup {
    fn caller(&mut self, identity: Option<Identity>) -> Result<Actor> {
        match identity {
            Some(Identity::NODE) => Actor::start(&self.network.name, &self.callers.system()),
            Some(identity) => self.callers.pod(&format!("p{}", identity.0), identity)?.actor(&self.network),
            None => self.callers.unknown_pod("unknown")?.actor(&self.network),
        }
    }

    /// Checks the outcome of a connection from a pod with this identity, and that it is counted once.
    fn check(&mut self, identity: Option<Identity>, host: &str, outcome: GuardOutcome) -> Result<()> {
        let mut caller = self.caller(identity)?;
        let before = self.functions.kernel.counters()?.outcomes[&outcome];
        let expected = if outcome.allows() { "connected" } else { "ignored" };
        let answer = caller.send(&format!("connect {host}:{}", self.port))?;
        assert_eq!(answer, expected, "{identity:?} {host} {outcome:?}");
        let counted = self.functions.kernel.counters()?.outcomes[&outcome] - before;
        // A dropped SYN is retransmitted until the caller times out.
        assert!(counted == 1 || !outcome.allows() && counted > 1, "{identity:?} {host} {outcome:?} {counted}");
        if outcome.allows() {
            self.function.accept()?;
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
                (Some(THIEF), GuardOutcome::OtherNamespace),
                (Some(UNTRUSTED), GuardOutcome::Untrusted),
                (Some(TRACKER), GuardOutcome::Excluded),
            ] {
                setup.check(identity, host, outcome)?;
            }
            setup.callers.change(|state| state.keys = only(OTHER_KEY))?;
            setup.check(Some(GATEWAY), host, GuardOutcome::Forged)?;
            setup.callers.change(|state| state.keys = only(super::fixture::KEY))?;
        }
        Ok(())
    });
}

#[test]
fn the_peer_port_is_for_gateways_and_agents() {
    with_fixture("the_peer_port_is_for_gateways_and_agents", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags::PEER_PORT)?;
        setup.check(Some(GATEWAY), "127.0.0.1", GuardOutcome::Gateway)?;
        setup.check(Some(AGENT), "127.0.0.1", GuardOutcome::Agent)?;
        setup.check(Some(WEB), "127.0.0.1", GuardOutcome::NotAPeer)?;
        setup.check(Some(Identity::NODE), "127.0.0.1", GuardOutcome::NotAPeer)?;
        setup.check(None, "127.0.0.1", GuardOutcome::Untagged)
    });
}

/// `SlimFaas/DirectAccess: Guarded` keeps even pods of the same namespace from bypassing the gateway.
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

/// Other ports of the pod, and the same port of other pods, are open to all callers.
#[test]
fn only_the_port_of_the_pod_is_guarded() {
    with_fixture("only_the_port_of_the_pod_is_guarded", |fixture| {
        let mut setup = setup(fixture, "127.0.0.1", GuardFlags(0))?;
        let mut unknown = setup.caller(None)?;
        let open = setup.function.send("listen 127.0.0.1:0")?;
        assert_eq!(unknown.send(&format!("connect 127.0.0.1:{open}"))?, "connected");
        let mut other = setup.functions.pod("other", WEB)?.actor(&setup.network)?;
        other.send(&format!("listen 127.0.0.2:{}", setup.port))?;
        assert_eq!(unknown.send(&format!("connect 127.0.0.2:{}", setup.port))?, "connected");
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
