//! Needs nothing but a loopback network: every public route, with its exact statuses, headers and bodies.
//!
//! Shows what clients of the original get. Where a response differs from the original, the test's comment says
//! `Differs:` and why. Numbers are those of the behaviour reference's route catalogue.

mod compat {
    mod fixture;

    mod asynchronous;
    mod calls;
    mod elsewhere;
    mod events;
    mod health;
    mod jobs;
    mod queues;
    mod status;
    mod wake;
}
