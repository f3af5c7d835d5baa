//! Simulations that take too long for unit tests. They use simulated time, so machine load does not
//! affect them.

mod simulation {
    mod clocks;
    mod disks;
    mod limits;
    mod planted;
    mod promise;
    mod scaling;
    mod switches;
    mod trace;
}
