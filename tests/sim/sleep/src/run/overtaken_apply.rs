//! Wakes a group between the reads and the patches of a client-side `kubectl apply`, which random
//! changes rarely achieve.

use super::{
    WAKE_TIMEOUT, check_removal, check_sleep, check_wake, end_faults, eventually, runtime,
};
use crate::invariants::{Checked, SleepViolation};
use crate::owner::DeployTool;
use crate::situation::GroupSituation;
use crate::timeline::Millis;
use crate::world::{Disturbance, Removal, SleepWorld};

/// Checks that the zeros of such an apply take effect and last, and returns the names of their
/// objects. A seed whose owner uses another tool, or that has a situation, has none.
pub fn overtake_apply(seed: u64) -> Result<Vec<&'static str>, SleepViolation> {
    runtime(seed).block_on(async {
        let mut world = SleepWorld::new(seed, None);
        if world.owner.tool == DeployTool::Kubectl && GroupSituation::of_seed(seed).is_none() {
            follow(&mut world).await?;
        }

        let components = world.oracle.stopped_for_owner.iter();
        Ok(components.map(|component| component.name()).collect())
    })
}

async fn follow(world: &mut SleepWorld) -> Checked {
    use Disturbance::{FlakyRequests, LeaderCrash, StaleWatch};

    wake_and_sleep(world).await?;
    world.owner.apply_zeros(&world.cluster, &mut world.time);
    world.call_until(Millis::MAX);

    let delay_max = world.time.one_of(&[3_000, 40_000]);
    world.owner.next_at = world.time.after(1_000..=delay_max);
    let fault = world.time.one_of(&[FlakyRequests, LeaderCrash, StaleWatch]);
    let fault_at = world.owner.next_at + world.time.within(0..=1_000);
    world.disturbances.add(fault_at, fault);
    end_faults(world).await?;

    wake_and_sleep(world).await?;
    wake_and_sleep(world).await?;
    world.remove(Removal::GroupAnnotation);
    eventually(world, WAKE_TIMEOUT, check_removal).await
}

async fn wake_and_sleep(world: &mut SleepWorld) -> Checked {
    eventually(world, WAKE_TIMEOUT, check_wake).await?;
    world.callers.hang_up();
    eventually(world, WAKE_TIMEOUT, check_sleep).await
}
